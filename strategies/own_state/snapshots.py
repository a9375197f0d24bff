"""Saves the project's own state with each round of a checkpoint, and restores it in a resume.

Only variables that have changed since the training began are stored. All others are as the app's
code makes them, so a resumed run can still be given another learning rate.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from logging import INFO, WARNING
from typing import Any, NamedTuple

from msgspec import UNSET, structs

from ...server_free.errors import CheckpointError, one_line
from ...server_free.support.generators import global_generators
from ...server_free.support.logs import listed, log, warn_once
from ..records.checkpoint import Checkpoint
from .sharing import FirstReading, Labeller, Originals, SharedObjects
from .state_files import StateFiles, StoredState, StoredValue
from .values import (
    Mark,
    Models,
    TooLarge,
    Tree,
    Unstorable,
    Untouched,
    ValueReader,
    ValueWriter,
    digest_of,
)
from .variables import find_variables

_MODELS = 4
_FIRST_BYTES, _FIRST_ITEMS = 1 << 20, 5_000
"""Limits for a variable when the run begins, or as many bytes as ``_MODELS`` models. Each variable
is read in every round, and one that is larger from the start is usually data."""
_GROWTH = 20
"""A variable may grow to so many times these limits."""


@dataclass(frozen=True, slots=True)
class _First:
    """A variable when the run began."""

    value: Any
    digest: str
    """That of its tree, if it has one."""
    too_large: str


class _Change(NamedTuple):
    """A variable that has changed."""

    tree: Tree
    buffers: Mapping[str, bytes | memoryview]


class OwnState:
    """The state of ``strategy``, of the values ``given`` to ``start``, and of global generators."""

    def __init__(
        self, checkpoint: Checkpoint, strategy: object, given: Mapping[str, Any], model_bytes: int
    ) -> None:
        self.is_restored = False
        self._checkpoint = checkpoint
        self._files = StateFiles(checkpoint.folder)
        self._max_bytes = max(_FIRST_BYTES, _MODELS * model_bytes)
        self._generators = {f"{name}'s generator": one for name, one in global_generators().items()}
        self._variables = find_variables(strategy, {**given, **self._generators})
        self._models: Models | None = None
        self._changed: set[str] = set()
        self._before_stop: StoredState | None = None
        self._warned: set[str] = set()
        self._originals, self._first = self._read_first()

    def begin(self, models: Models | None = None) -> None:
        """Restore the state of the run to resume, if any; raises ``CheckpointError``."""
        self._models = models
        saved, state = self._checkpoint.saved, self._read()
        if state is None:
            if saved and saved.state.last and self._variables.has_code:
                text = "The checkpoint lacks the strategy's own state, so that begins anew."
                log(WARNING, "%s", text)
            return
        self.is_restored = True
        lost = state.lost | self._restore_all(state.values)
        if own := sorted(self._changed - self._generators.keys()):
            log(INFO, "Restored from the checkpoint: %s.", listed(own, 10))
        if lost:
            text = (
                "Not in the checkpoint: %s. If these change during the run, they now begin "
                "anew. Numbers, texts, arrays, records and collections of them are restored."
            )
            log(WARNING, text, listed([f"{name} ({why})" for name, why in lost.items()], 20))

    def rewind_to_stop(self, models: Models | None = None) -> None:
        """Restore the state in which the run to resume has last asked ``should_stop``.

        A resumed run asks again about that round, which must not count twice for a patience.
        :meth:`begin` then restores the state after that.
        """
        self._models = models
        if state := self._read():
            self._restore_all(state.values if state.before_stop is UNSET else state.before_stop)

    def note_before_stop(self) -> None:
        """Keep the present state for :meth:`rewind_to_stop`, in case the run ends here."""
        self._before_stop = None
        with suppress(OSError):  # save meets the same error, and reports it
            self._before_stop = self._snapshot()

    def save(self, round: int, is_last: bool) -> bool:
        """Write the state after a round, and return whether that has worked."""
        try:
            state = self._snapshot()
            if is_last and self._before_stop:
                state = structs.replace(state, before_stop=self._before_stop.values)
            self._files.write(round, state, self._checkpoint.round)
        except OSError as error:
            text = "could not write the strategy's own state to %s: %s"
            warn_once(self._warned, "write", text, self._checkpoint.folder, error.strerror)
            return False
        return True

    def _read(self) -> StoredState | None:
        saved = self._checkpoint.saved
        return self._files.read(saved.state.last) if saved else None

    def _restore_all(self, values: Mapping[str, StoredValue]) -> dict[str, str]:
        """Restore variables, and return those for which that has failed, with the reasons."""
        present, lost = self._variables.values(), {}
        origins = {label: one for value in values.values() for label, one in value.origins.items()}
        shared = SharedObjects(self._originals.match(origins))
        for name, stored in values.items():
            reader = ValueReader(self._models, self._files.buffers_of(stored), shared.restore)
            try:
                self._restore(name, stored.tree, present.get(name), reader)
                self._changed.add(name)
            except CheckpointError:
                raise
            except Exception as error:  # also of the project's load_state_dict
                lost[name] = str(error) if isinstance(error, Unstorable) else one_line(error)
        if shared.copied:
            text = (
                "The resumed app no longer makes %s as before. The restored variables have copies "
                "with the values of the earlier run; any other name refers to the app's new object."
            )
            log(WARNING, text, listed(shared.copied, 10))
        if shared.uncertain:
            text = (
                "The resumed app cannot tell %s from similar objects, and restores them by "
                "position or name. That is right only if the app makes them in the same order each "
                "time: sort what comes from a set or a folder, or use a dict with fixed keys."
            )
            log(WARNING, text, listed(shared.uncertain, 10))
        return lost

    def _snapshot(self) -> StoredState:
        """Return the variables that have changed; raises ``OSError``."""
        changes, lost, labeller = {}, {}, Labeller(self._originals)
        if self._variables.left_out:
            lost[f"{self._variables.left_out} and what follows"] = "too many objects"
        for name, value in self._variables.values().items():
            try:
                change = self._change(name, value, labeller.mark)
            except Unstorable as reason:
                lost[name] = str(reason)
                continue
            if change:
                changes[name] = change
        values = {
            name: self._files.store(tree, self._originals.origins_in(tree), buffers)
            for name, (tree, buffers) in changes.items()
        }
        return StoredState(values, lost)

    def _read_first(self) -> tuple[Originals, dict[str, _First]]:
        """Return the objects and the variables as they are when the run begins."""
        values = self._variables.values()
        readings, too_large = {}, {}
        for name, value in values.items():
            if self._variables.has_no_state(value):
                continue
            try:
                readings[name] = self._reading(value)
            except TooLarge as reason:
                too_large[name] = str(reason)
            except Unstorable:
                continue  # each snapshot tries again, and keeps the reason
        originals = Originals(values, readings)
        digests = {name: digest_of(one.tree) for name, one in readings.items()}
        return originals, {
            name: _First(value, digests.get(name, ""), too_large.get(name, ""))
            for name, value in values.items()
        }

    def _reading(self, value: Any) -> FirstReading:
        parts: list[tuple[Any, Tree]] = []

        def note(part: Any, tree: Tree) -> Tree:
            parts.append((part, tree))
            return tree

        return FirstReading(
            ValueWriter(None, self._max_bytes, _FIRST_ITEMS, note).whole(value), parts
        )

    def _change(self, name: str, value: Any, mark: Mark) -> _Change | None:
        """Return a variable if it has changed; raises ``Unstorable``."""
        first = self._first.get(name)
        is_original = first is not None and first.value is value
        if first and is_original and first.too_large:
            raise TooLarge(first.too_large)
        if is_original and self._variables.has_no_state(value):
            return None
        writer = ValueWriter(self._models, _GROWTH * self._max_bytes, _GROWTH * _FIRST_ITEMS, mark)
        try:
            tree = writer.whole(value)
        except Untouched:
            return None
        if first and name not in self._changed and first.digest == digest_of(tree):
            return None
        self._changed.add(name)
        return _Change(tree, writer.buffers)

    def _restore(self, name: str, tree: Tree, present: Any, reader: ValueReader) -> None:
        if name.endswith("'s generator") and present is None:
            raise Unstorable("its library is not imported yet")
        value = reader.value(tree)
        if value is None or value is not present:  # a default or an argument cannot be assigned
            self._variables.write(name, value)
