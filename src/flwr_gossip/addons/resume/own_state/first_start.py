"""Recognises an app that has resumed by itself, and takes its variables back to its first start.

A resume runs the app's ``main`` again. An app with checkpoints of its own then loads its newest
model, asks for the remaining rounds, and adds the finished ones to the numbers of its files. The
checkpoint counts those rounds too, so the run must go on with the values of the first start.

A checkpoint has the digest of each start value, by *path* (:mod:`.start_values`), and the small
numbers among these values. Texts and large numbers may be secrets, or tell the time, so they stay
as the app gives them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from numbers import Integral, Real
from typing import Any

from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.support.logs import format_list

from .start_values import Digests, shape_in, stored_path
from .values import MAPPINGS, attributes_of, is_plain

_MAPPINGS: Any = tuple(MAPPINGS.values())
_MAX_INT = 1_000_000
_MAX_FLOAT = 100.0
_CONFIGS = ("train_config[", "evaluate_config[")

Write = Callable[[Any], None]


def is_small(value: object) -> bool:
    """Return True for None, and for a number such as a counter, a rate or a best score."""
    if isinstance(value, float):
        return abs(value) <= _MAX_FLOAT or not math.isfinite(value)
    return value is None or (isinstance(value, Integral) and abs(int(value)) <= _MAX_INT)


@dataclass(frozen=True, slots=True)
class Difference:
    """A value with which the app did not begin at its first start."""

    path: str
    undo: Callable[[], object] | None
    """Puts the first value back; None if the checkpoint lacks it."""
    is_reached: bool
    """True if the run itself had arrived at this value, so that it is no edit."""
    first: int = 0
    rise: int = 0
    """For a whole number, how far it is above ``first``."""
    is_switch: bool = False
    """True if a single value is None, a bool or a text now, which counts nothing."""

    @property
    def may_follow_rounds(self) -> bool:
        """True for what an app may compute from its rounds: a rate, a history, or a step count."""
        return self.first == 0 and not self.is_switch


@dataclass(frozen=True, slots=True)
class Comparison:
    """Compares the app's start values with those of its first start.

    ``first`` has their digests by stored path, and ``known`` maps a digest to its value.
    ``reached`` has the digests of what the run had made of them.
    """

    first: Digests
    present: Digests
    reached: Digests
    known: Mapping[str, Any]

    def differences(
        self, path: str, value: Any, write: Write, is_reached: bool = False
    ) -> Iterator[Difference]:
        """Yield the differences within a value, which ``write`` replaces."""
        old, new = self._first_at(path), self.present.get(path)
        if not (old and new) or old == new:
            return
        is_reached = is_reached or self.reached.get(path) == new
        if old in self.known:
            first = self.known[old]
            undo = partial(write, first)
            if isinstance(value, bool) or not isinstance(value, Real):
                yield Difference(path, undo, is_reached, is_switch=True)
            elif isinstance(value, Integral) and isinstance(first, int | None):
                yield Difference(path, undo, is_reached, first or 0, int(value) - (first or 0))
            else:
                yield Difference(path, undo, is_reached)
        elif isinstance(value, Integral) and is_small(value):
            yield Difference(path, None, is_reached)
        elif isinstance(value, list) and shape_in(old).isdecimal():
            yield from self._in_list(path, value, int(shape_in(old)), is_reached)
        elif isinstance(value, _MAPPINGS) or is_plain(value):
            yield from self._in_entries(path, value, is_reached)

    def _in_list(
        self, path: str, items: list[Any], length: int, is_reached: bool
    ) -> Iterator[Difference]:
        paths = [f"{path}[{index}]" for index in range(length)]
        digests = [self._first_at(inner) for inner in paths]
        if len(items) == length:
            for index, item in enumerate(items):
                write = partial(items.__setitem__, index)
                yield from self.differences(paths[index], item, write, is_reached)
        elif all(digest in self.known for digest in digests):
            first = [self.known[digest] for digest in digests]
            yield Difference(path, partial(items.__setitem__, slice(None), first), is_reached)
        elif digests == [self.present.get(inner) for inner in paths]:  # a history has grown
            yield Difference(path, partial(items.__delitem__, slice(length, None)), is_reached)

    def _in_entries(self, path: str, value: Any, is_reached: bool) -> Iterator[Difference]:
        if isinstance(value, _MAPPINGS):
            entries, step = dict(value), "[{!r}]"
            write, delete = value.__setitem__, value.__delitem__
        else:
            entries, step = attributes_of(value), ".{}"
            write, delete = partial(object.__setattr__, value), partial(object.__delattr__, value)
        for key, item in entries.items():
            inner = path + step.format(key)
            if inner in self.present and not self._first_at(inner):
                yield Difference(inner, partial(delete, key), is_reached)
            else:
                yield from self.differences(inner, item, partial(write, key), is_reached)

    def _first_at(self, path: str) -> str:
        return self.first.get(stored_path(path), "")


@dataclass(frozen=True, slots=True, kw_only=True)
class SecondStart:
    """The ways in which a start differs from the first start of the run that it resumes."""

    num_rounds: int
    first_rounds: int
    differences: Sequence[Difference]
    last: int
    """The checkpoint's round."""
    furthest: int
    """The last round that was ordered, which the app may have saved."""
    loaded: int | None
    """The round whose model the app gives as its initial arrays; None for an unknown model."""

    def of_own_resume(self, is_same_app: bool) -> Sequence[Difference] | None:
        """Return the differences to undo if the app has resumed by itself, else None.

        ``is_same_app`` means that its code and options are known to be unchanged. Raises
        ``CheckpointError`` if the differences could also be edits.
        """
        fewer = self.first_rounds - self.num_rounds
        rises = {difference.rise for difference in self.differences if difference.rise > 0}
        if is_same_app:
            if not (fewer > 0 or rises or (self.loaded and self.differences)):
                return None
            if fewer < 0:
                raise self.question()
            return self.differences
        # Two signs must agree on the number of rounds that the app has counted itself.
        done = fewer if fewer in rises else self.loaded
        if done and done in (fewer, *rises):
            return self._without_edits(done, fewer)
        least = max(1, self.last) if self.loaded == 0 else 1  # it may have loaded an older model
        may_be_remaining = least <= fewer <= self.furthest or (self.loaded and fewer)
        if may_be_remaining or any(map(self._may_count_rounds, self.differences)):
            raise self.question()
        return None

    def _without_edits(self, done: int, fewer: int) -> list[Difference]:
        """Return the differences that come from the app's ``done`` rounds."""
        # Counters begin alike, from 0 or 1. A higher number, such as a last round, is an edit.
        lowest = min((d.first for d in self.differences if d.rise == done), default=0)
        own = []
        for difference in self.differences:
            is_counter = difference.rise == done and difference.first <= lowest + 1
            is_remaining = difference.rise == -done and difference.first == self.first_rounds
            if is_counter or is_remaining or difference.is_reached:
                own.append(difference)
            elif difference.may_follow_rounds:
                raise self.question()
        # After a finished run, as many rounds as before may also be those that are to be added.
        is_same_total = fewer == 0 and lowest <= 1 and self.last < self.first_rounds
        if not (fewer == done or is_same_total):
            raise self.question()
        return own

    def _may_count_rounds(self, difference: Difference) -> bool:
        if difference.path.startswith(_CONFIGS):  # these are there to be edited
            return False
        # The app's own checkpoint may be older than this one, or include round 0.
        least = max(1, self.last) if difference.first else 1
        return difference.first <= 1 and least <= difference.rise <= self.furthest + 1

    def question(self) -> CheckpointError:
        """Return the error that asks the user which start to go on from."""
        changes = [f"another {difference.path}" for difference in self.differences]
        if self.num_rounds != self.first_rounds:
            changes.insert(0, f"num_rounds {self.num_rounds} instead of {self.first_rounds}")
        if self.loaded:
            changes.append(f"the model of round {self.loaded}")
        return CheckpointError(
            f"the checkpoint has completed {self.last} of {self.first_rounds} rounds, and the app "
            f"now begins with {format_list(changes, 10)}. Has it loaded a checkpoint of its own? "
            "The finished rounds would then count twice. To go on from the app's checkpoint, "
            "start a new run. To go on from this one, let the app begin as it did at first, with "
            "the total number of rounds. If you have edited these values, set them in a callback "
            "instead, and end a run early with should_stop."
        )
