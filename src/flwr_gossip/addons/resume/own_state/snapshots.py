"""Checkpoints the variables of the user's ServerApp code, and restores them when a run resumes.

Each variable is serialized to a JSON *tree* (:mod:`.values`). Only what has changed since the
training began is stored. All else is as the app's code makes it, so a resumed run can be given
another learning rate; see :mod:`.start_values`.

*Labels* keep shared objects shared. An *original* is a mutable object that existed at the start;
its stored *origin* finds its counterpart in the resumed app.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from logging import INFO, WARNING
from pathlib import Path
from typing import Any

from msgspec import UNSET, structs

from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.server_free.errors import CheckpointError, one_line
from flwr_gossip.server_free.support.generators import GeneratorStates, global_generators
from flwr_gossip.server_free.support.logs import format_list, log, warn_once
from flwr_gossip.strategies.loop.start_arguments import CurrentModel

from .first_start import Comparison, Difference, Entry, counts_in, is_small
from .sharing import FirstReading, Labeller, Originals, SharedObjects
from .start_values import (
    STATE_DICT,
    Digests,
    Merge,
    StartValues,
    changes_only,
    digests_in,
    stored_path,
)
from .state_files import StateFiles, StoredState, StoredValue
from .values import (
    Buffers,
    Mark,
    TooLarge,
    Tree,
    Unstorable,
    Untouched,
    ValueReader,
    ValueWriter,
    digest_of,
    is_plain,
)
from .variables import find_variables

MODELS = 4
FIRST_BYTES = 1 << 20
FIRST_ITEMS = 5_000
"""Limits for a variable when the run begins, or as many bytes as ``MODELS`` models. Each variable
is read in every round, and one that is larger from the start is usually data."""
GROWTH = 20
"""The factor by which a variable may exceed these limits later in the run."""

_ENDED: dict[Path, tuple[Digests, Digests]] = {}
"""Checkpoint -> the digests at the start and at the end of its latest run in this process."""

_USUAL = {digests_in({"": value})[""]: value for value in (None, 0, 1, "")}
"""Digest -> value, for the usual start values. Version 0.15 has stored only digests."""

_ONLY_LISTED = (
    "Only this state of the ServerApp's code was restored: %s. All else begins anew, such as other "
    "modules' variables, an unlisted optimizer of your own, and files that the app writes again.%s "
    "To keep more, give the strategy or a callback an object with state_dict and load_state_dict."
)
_NOT_SAVED = (
    "From round %d on, the checkpoint lacks %s (%s), so a resumed run would begin it anew. Keep "
    "what a resume needs of it in an object with state_dict and load_state_dict, and write long "
    "histories to a file."
)
_LOST = (
    "Not in the checkpoint: %s. If these change during the run, they now begin anew. Numbers, "
    "texts, arrays, records, collections of them and objects with a state_dict are restored."
)
_RESET = (
    "The app now gives other start values to %s. These replace what the earlier run had made of "
    "them. To continue a value instead, begin it as in that run."
)
_OVERRULED = (
    "The checkpoint overrules the app's values of %s: a new start value has no effect on arrays "
    "that the run has changed, or on state from version 0.9. If you have changed one on purpose, "
    "set it in a callback."
)
_COPIED = (
    "The resumed app no longer makes %s as before. The restored variables have copies; any other "
    "name refers to the app's new object."
)
_UNCERTAIN = (
    "The resumed app cannot tell %s from similar objects, and restores them by position or name. "
    "That is right only if the app makes them in the same order each time: sort what comes from a "
    "set or a folder, or use a dict with fixed keys."
)
_OLD_IDS = (
    "The restored state has node ids that no node has now, in %s. A SuperNode without "
    "authentication gets a new id when it restarts, so its entries begin anew. Authenticate the "
    "SuperNodes, or keep such state under a name that each site reports."
)


@dataclass(frozen=True, slots=True)
class _First:
    """A variable when the run began."""

    value: Any
    digest: str
    """The digest of its tree, if it has one."""
    too_large: str


class OwnState:
    """The state of ``strategy``, of the ``arguments`` of ``start``, and of global generators.

    ``num_rounds`` is stored with it.
    """

    def __init__(
        self,
        checkpoint: Checkpoint,
        strategy: object,
        arguments: Mapping[str, Any],
        model_bytes: int,
    ) -> None:
        self.is_restored = False
        self.num_rounds: int | None = None
        self._checkpoint = checkpoint
        self._files = StateFiles(checkpoint.folder)
        self._max_bytes = max(FIRST_BYTES, MODELS * model_bytes)
        self._generators = {f"{name}'s generator": g for name, g in global_generators().items()}
        self._generators |= {n: g for n, g in arguments.items() if isinstance(g, GeneratorStates)}
        self._variables = find_variables(strategy, {**arguments, **self._generators})
        self._current: CurrentModel | None = None
        self._changed: set[str] = set()
        self._before_stop: StoredState | None = None
        self._warned: set[str] = set()
        self._has_code = self._variables.has_code
        self._numbers: dict[str, Any] = {}
        self._undone: Sequence[Difference] = ()
        self._note_start()

    def _note_start(self) -> None:
        """Take the variables' present values as those with which the app begins."""
        self._start, self._first = self._read_first()
        self._digests = self._start.digests
        if self._checkpoint.saved and self._checkpoint.folder in _ENDED:
            self._digests = _without_leftovers(self._digests, *_ENDED[self._checkpoint.folder])
        self._stored_digests = {stored_path(path): d for path, d in self._digests.items()}
        trees = self._start.trees
        self._numbers |= {
            d: trees[at] for at, d in self._start.digests.items() if is_small(trees[at])
        }

    def compare_starts(self) -> tuple[int | None, list[Difference]]:
        """Return the ``num_rounds`` of the run to resume, and how the app has begun otherwise."""
        state = self._read() or StoredState()
        self._numbers |= state.numbers  # the app's objects may have what that run has left in them
        comparison = Comparison(state.digests or {}, self._digests, self._numbers | _USUAL)
        values = self._variables.values()
        entries = [Entry(n, v, partial(self._variables.write, n)) for n, v in values.items()]
        entries += counts_in(values, {name for name, first in self._first.items() if first.digest})
        return state.num_rounds, [d for entry in entries for d in comparison.differences(entry)]

    def undo(self, differences: Sequence[Difference]) -> bool:
        """Take the variables back to the app's first start; return whether that was possible."""
        for difference in differences:
            if difference.write is None:
                return False
            try:
                difference.write(difference.first)
            except Unstorable:
                return False
        self._undone = differences
        self._note_start()
        return True

    def save_start(self) -> None:
        """Write the start values before round 1, since the app may save a round before the run."""
        with suppress(OSError):  # save meets the same error, and reports it
            self._files.write(0, self._state_with({}, {}), 0)

    def close(self) -> None:
        """Note how the run leaves the variables, in case this process resumes it.

        What :meth:`undo` has replaced and the run has not changed goes back to the app's value:
        the rest of ``main`` combines it with local variables, which still belong to this start.
        """
        last = self._read_first()[0].digests
        _ENDED[self._checkpoint.folder] = self._digests, last
        for difference in self._undone:
            if difference.write and last.get(difference.path) == self._digests.get(difference.path):
                difference.write(difference.value)

    def begin(self, current: CurrentModel | None = None) -> None:
        """Restore the state of the run to resume, if any; raises ``CheckpointError``."""
        self._current = current
        saved, state = self._checkpoint.saved, self._read()
        if not (saved and saved.state.last):
            return
        if state is None:
            if self._has_code:
                text = "The checkpoint lacks the strategy's own state, so that begins anew."
                log(WARNING, "%s", text)
            return
        self.is_restored = True
        merge, lost = self._restore_all(state.values, state.digests)
        restored = (
            format_list(sorted(self._changed - self._generators.keys()), 30) or "random generators"
        )
        paths = merge.new_values()
        suffix = (
            f" The app now begins with other values of {format_list(paths, 10)}." if paths else ""
        )
        if self._has_code:
            log(WARNING, _ONLY_LISTED, restored, suffix)
        elif self._changed or suffix:
            log(INFO, "Restored from the checkpoint: %s.%s", restored, suffix)
        warnings = {
            _LOST: [f"{name} ({why})" for name, why in (state.lost | lost).items()],
            _RESET: sorted(merge.reset),
            # Nobody expects a module to go back to its first weights.
            _OVERRULED: sorted(path for path in merge.overruled if not path.endswith(STATE_DICT)),
            _COPIED: merge.shared.copied,
            _UNCERTAIN: merge.shared.uncertain,
        }
        for text, names in warnings.items():
            if names:
                log(WARNING, text, format_list(names, 20))

    def check_node_ids(self, node_ids: Sequence[int]) -> None:
        """Warn, before the first save, if the state to restore has node ids that are gone."""
        state = self._read() or StoredState()
        gone = {id for id in state.node_ids if id > 0}.difference(node_ids)
        if gone and (names := [name for name, v in state.values.items() if _has_any(v, gone)]):
            log(WARNING, _OLD_IDS, format_list(names))

    def rewind_to_stop(self, current: CurrentModel | None = None) -> None:
        """Restore the state as it was before the earlier run last called ``should_stop``.

        A resumed run repeats that call, and early stopping must not count the round twice.
        :meth:`begin` then restores the state after the call.
        """
        self._current = current
        if state := self._read():
            values = state.values if state.before_stop is UNSET else state.before_stop
            self._restore_all(values, state.digests)

    def note_before_stop(self) -> None:
        """Keep the present state for :meth:`rewind_to_stop`, in case the run ends here."""
        self._before_stop = None
        with suppress(OSError):  # save meets the same error, and reports it
            self._before_stop = self._snapshot()

    def save(self, round: int, is_last: bool, node_ids: Sequence[int]) -> bool:
        """Write the state after a round, and return whether that has worked."""
        try:
            state = structs.replace(self._snapshot(), node_ids=tuple(node_ids))
            if is_last and self._before_stop:
                state = structs.replace(state, before_stop=self._before_stop.values)
            self._files.write(round, state, self._checkpoint.round)
        except OSError as error:
            text = "could not write the strategy's own state to %s: %s"
            warn_once(self._warned, "write", text, self._checkpoint.folder, error.strerror)
            return False
        for name, value in self._variables.values().items():
            if name in state.lost and name not in self._warned:
                self._warned.add(name)
                first = self._first.get(name)
                # One that was never readable, and is still the same object, is usually data.
                is_data = first and first.value is value and not first.digest
                log(INFO if is_data else WARNING, _NOT_SAVED, round, name, state.lost[name])
        return True

    def _read(self) -> StoredState | None:
        saved = self._checkpoint.saved
        return self._files.read(saved.state.last) if saved else None

    def _restore_all(
        self, values: Mapping[str, StoredValue], digests: Digests | None
    ) -> tuple[Merge, dict[str, str]]:
        """Restore variables; return the merge, and name -> reason for each failed variable."""
        present, lost = self._variables.values(), {}
        origins = {label: o for value in values.values() for label, o in value.origins.items()}
        shared = SharedObjects(self._start.originals.match(origins))
        merge = Merge(self._start, digests, self._digests, origins, shared)
        for name, stored in values.items():
            reader = ValueReader(self._current, self._files.buffers_of(stored), merge.restore)
            try:
                self._restore(name, merge.variable(name, stored.tree), present.get(name), reader)
                if name not in merge.reset:
                    self._changed.add(name)
            except CheckpointError:
                raise
            except Exception as error:  # also of the project's load_state_dict
                lost[name] = str(error) if isinstance(error, Unstorable) else one_line(error)
        return merge, lost

    def _snapshot(self) -> StoredState:
        """Return the variables that have changed; raises ``OSError``."""
        changes, lost, labeller = {}, {}, Labeller(self._start.originals)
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
        values = {}
        for name, (whole_tree, buffers) in changes.items():
            tree = changes_only(name, whole_tree, self._digests)
            origins = self._start.originals.origins_in(tree)
            values[name] = self._files.store(name, tree, origins, buffers)
        return self._state_with(values, lost)

    def _state_with(self, values: dict[str, StoredValue], lost: dict[str, str]) -> StoredState:
        digests = self._stored_digests
        return StoredState(
            values, lost, digests=digests, numbers=self._numbers, num_rounds=self.num_rounds
        )

    def _read_first(self) -> tuple[StartValues, dict[str, _First]]:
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
        digests = {name: digest_of(reading.tree) for name, reading in readings.items()}
        # The attributes of these objects are variables, but the run may replace a whole object.
        trees = {
            name: originals.marked(value, ["object", "", []])
            for name, value in values.items()
            if is_plain(value) and name not in readings
        }
        for path, count, _ in counts_in(values, readings):
            trees[path] = None if count is None else int(count)
        buffers: Buffers = {}
        for name, reading in readings.items():
            trees[name] = reading.tree
            buffers |= reading.buffers
        return StartValues(originals, trees, buffers), {
            name: _First(value, digests.get(name, ""), too_large.get(name, ""))
            for name, value in values.items()
        }

    def _reading(self, value: Any) -> FirstReading:
        parts: list[tuple[Any, Tree]] = []

        def note(part: Any, tree: Tree) -> Tree:
            parts.append((part, tree))
            return tree

        writer = ValueWriter(None, self._max_bytes, FIRST_ITEMS, note)
        return FirstReading(writer.whole(value), parts, writer.buffers)

    def _change(self, name: str, value: Any, mark: Mark) -> tuple[Tree, Buffers] | None:
        """Return the tree and the arrays of a changed variable; raises ``Unstorable``."""
        first = self._first.get(name)
        is_original = first is not None and first.value is value
        if first and is_original and first.too_large:
            raise TooLarge(first.too_large)
        if is_original and self._variables.has_no_state(value):
            return None
        writer = ValueWriter(self._current, GROWTH * self._max_bytes, GROWTH * FIRST_ITEMS, mark)
        try:
            tree = writer.whole(value)
        except Untouched:
            return None
        if first and name not in self._changed and first.digest == digest_of(tree):
            return None
        self._changed.add(name)
        return tree, writer.buffers

    def _restore(self, name: str, tree: Tree, present: Any, reader: ValueReader) -> None:
        if name.endswith("'s generator") and present is None:
            raise Unstorable("its library is not imported yet")
        value = reader.value(tree)
        if value is None or value is not present:  # an argument of start cannot be assigned
            self._variables.write(name, value)


def _without_leftovers(present: Digests, first: Digests, last: Digests) -> dict[str, str]:
    """Return the digests of start values, as if an earlier run in this process had changed none.

    A notebook resumes with the same objects. What the run has left in them is no user's change.
    """
    leftovers = {path: d for path, d in first.items() if present.get(path) == last.get(path)}
    return leftovers | {path: d for path, d in present.items() if d != last.get(path)}


def _has_any(value: StoredValue, node_ids: set[int]) -> bool:
    """Return whether a value has one of these ids: as a number, in a text or in a small array."""
    numbers = set(re.findall(r"(?<![\d.])\d+", str(value.tree)))
    arrays = b"".join(value.inline.values())
    return any(str(id) in numbers or id.to_bytes(8, "little") in arrays for id in node_ids)
