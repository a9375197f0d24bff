"""Recognises an app that has resumed by itself, and takes its variables back to its first start.

A resume runs the app's ``main`` again. An app with checkpoints of its own then loads its newest
model, asks for the remaining rounds, and adds the finished ones to the numbers of its files. The
checkpoint counts those rounds too, so the run must go on with the values of the first start.

A checkpoint has the digest of each start value, by *path* (:mod:`.start_values`), and the small
numbers among these values. Texts and large numbers may be secrets, or tell the time, so they cannot
be taken back. If such a value may hold the app's count, the resume stops and asks.
"""

from __future__ import annotations

import math
import re
from collections import deque
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from numbers import Integral
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, NamedTuple

from msgspec import UNSET

from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.support.logs import format_list

from .start_values import STATE_DICT, Digests, shape_in, stored_path
from .values import MAPPINGS, attributes_of, has_state_dict, is_plain

_MAPPINGS: Any = tuple(MAPPINGS.values())
_WHOLE = (str, PurePath, tuple, set, deque)
"""The types whose values have one digest, and none for their parts."""
_MAX_INT = 1_000_000
_MAX_FLOAT = 100.0
_MAX_ENTRIES = 100
_CONFIGS = ("train_config[", "evaluate_config[")
_TIME_OR_TOKEN = re.compile(r"[\da-f:-]{8,}|\d+(_\d+){2,}")


def is_small(value: object) -> bool:
    """Return True for None, and for a number such as a counter, a rate or a best score."""
    if isinstance(value, float):
        return abs(value) <= _MAX_FLOAT or not math.isfinite(value)
    return value is None or (isinstance(value, Integral) and abs(int(value)) <= _MAX_INT)


class Entry(NamedTuple):
    """A variable, or a value within one. ``write`` replaces it, unless it is immutable."""

    path: str
    value: Any
    write: Callable[[Any], None] | None


def counts_in(variables: Mapping[str, Any], stored: Container[str]) -> Iterator[Entry]:
    """Yield the possible counters that would otherwise lack a digest of their own.

    These are in tuples, and in variables that are not ``stored``, such as a dict with a function.
    """
    for name, value in variables.items():
        is_lost = type(value) in (dict, range, SimpleNamespace) and name not in stored
        if is_lost or isinstance(value, tuple):
            entries = list(islice(_entries_in(name, value), _MAX_ENTRIES + 1))
            if len(entries) <= _MAX_ENTRIES:  # else it is data
                yield from (e for e in entries if e.value is None or _is_count(e.value))


def _is_count(value: object) -> bool:
    return type(value) is not bool and isinstance(value, Integral) and is_small(value)


def _entries_in(path: str, value: Any) -> Iterator[Entry]:
    if isinstance(value, _MAPPINGS):
        for key, item in value.items():
            yield Entry(f"{path}[{key!r}]", item, partial(value.__setitem__, key))
    elif isinstance(value, list | tuple):
        for index, item in enumerate(value):
            write = partial(value.__setitem__, index) if isinstance(value, list) else None
            yield Entry(f"{path}[{index}]", item, write)
    elif isinstance(value, range):
        yield Entry(f"{path}.start", value.start, None)
        yield Entry(f"{path}.stop", value.stop, None)
    elif is_plain(value):
        for key, item in attributes_of(value).items():
            yield Entry(f"{path}.{key}", item, partial(object.__setattr__, value, key))


@dataclass(frozen=True, slots=True)
class Difference:
    """A value with which the app did not begin at its first start."""

    path: str
    value: Any
    write: Callable[[Any], None] | None = None
    """Replaces the value; None if it is immutable, or if the checkpoint lacks the first one."""
    first: Any = UNSET

    @property
    def base(self) -> int:
        """The first value of a whole number. None counts as 0."""
        return self.first or 0

    @property
    def rise(self) -> int:
        """How far a whole number is above its first value; 0 for other values."""
        is_whole = _is_count(self.value) and isinstance(self.first, int | None)
        return int(self.value) - self.base if is_whole else 0


@dataclass(frozen=True, slots=True)
class Comparison:
    """Compares the app's start values with those of its first start.

    ``first`` has their digests by stored path, and ``known`` maps a digest to its value.
    """

    first: Digests
    present: Digests
    known: Mapping[str, Any]

    def differences(self, entry: Entry) -> Iterator[Difference]:
        """Yield the differences within a value, except in arrays, dates and large numbers."""
        path, value, write = entry
        old, new = self._first_at(path), self.present.get(path)
        if not (old and new) or old == new:
            return
        if old in self.known:
            yield Difference(path, value, write, self.known[old])
        elif _is_count(value) or isinstance(value, _WHOLE) or shape_in(old) != shape_in(new):
            yield Difference(path, value)
        elif has_state_dict(value):
            copy = Entry(path + STATE_DICT, dict(value.state_dict()), None)
            yield from (replace(found, write=None) for found in self.differences(copy))
        elif shape_in(new):
            for inner in _entries_in(path, value):
                if inner.path in self.present and not self._first_at(inner.path):
                    yield Difference(inner.path, inner.value)
                yield from self.differences(inner)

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
        differences, fewer = self._relevant, self._fewer
        if is_same_app:
            has_risen = any(difference.rise > 0 for difference in differences)
            if not (fewer > 0 or has_risen or (self.loaded and differences)):
                return None
            if fewer < 0:
                raise self.question()
            return differences
        if done := self._own_rounds():
            return self._without_edits(done)
        if self._may_have_resumed():
            raise self.question()
        return None

    @property
    def _fewer(self) -> int:
        return self.first_rounds - self.num_rounds

    @property
    def _relevant(self) -> list[Difference]:
        """The differences, without those that many apps have in each start, such as a time."""
        counts = {count for count in (self._fewer, self.loaded) if count and count > 0}
        relevant = []
        for difference in self.differences:
            shows_count = bool(counts)
            if isinstance(difference.value, str | PurePath):
                numbers = re.findall(r"\d+", _TIME_OR_TOKEN.sub(" ", str(difference.value)))
                shows_count = any(number.lstrip("0") in map(str, counts) for number in numbers)
            if difference.write or shows_count or self._may_count_rounds(difference):
                relevant.append(difference)
        return relevant

    def _own_rounds(self) -> int | None:
        """Return the round of the app's trained model, if its other arguments agree with it."""
        done, counters = self.loaded, list(filter(self._may_count_rounds, self.differences))
        # A checkpoint may lack the app's model. A count from 0 must then confirm the lower total.
        if done is None and any(d.base == 0 and d.rise == self._fewer for d in counters):
            done = self._fewer
        # After a finished run, as many rounds as before may also be those that are to be added.
        is_unfinished = self.last < self.first_rounds
        is_same_total = not self._fewer and is_unfinished and done in [d.rise for d in counters]
        return done if self._fewer == done or is_same_total else None

    def _without_edits(self, done: int) -> list[Difference]:
        """Return the differences that come from the app's ``done`` rounds."""
        # Counters begin alike, from 0 or 1. A higher number, such as a last round, is an edit.
        lowest = min((d.base for d in self.differences if d.rise == done), default=0)
        own = []
        for difference in self._relevant:
            is_counter = difference.rise == done and difference.base <= lowest + 1
            is_remaining = difference.rise == -done and difference.base == self.first_rounds
            if is_counter or is_remaining:
                own.append(difference)
            elif not (_is_count(difference.first) and difference.first > 0):
                raise self.question()  # a rate, a score or a step count may follow the rounds
        return own

    def _may_have_resumed(self) -> bool:
        differences, fewer = self._relevant, self._fewer
        may_follow_model = any(d.rise == self.loaded or not d.write for d in differences)
        if self.loaded and (fewer or may_follow_model):
            return True
        # An app may also load its model elsewhere, such as in its strategy.
        is_counted = fewer > 0 and any(d.rise == fewer and d.base == 0 for d in differences)
        may_be_remaining = (is_counted or self._least <= fewer) and fewer <= self.furthest
        return may_be_remaining or any(map(self._may_count_rounds, differences))

    @property
    def _least(self) -> int:
        """The fewest rounds that the app may have counted: a model that it loads may be older."""
        return max(1, self.last) if self.loaded == 0 else 1

    def _may_count_rounds(self, difference: Difference) -> bool:
        if not difference.rise or difference.path.startswith(_CONFIGS):  # configs are for edits
            return False
        base = difference.base
        least = max(1, self.last) if base else self._least
        # The number of the next round, or of files that include round 0, is one higher.
        return base <= 1 and least <= difference.rise <= self.furthest + 1 - max(0, base)

    def question(self) -> CheckpointError:
        """Return the error that asks the user which start to go on from."""
        changes = [f"another {difference.path}" for difference in self._relevant]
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
