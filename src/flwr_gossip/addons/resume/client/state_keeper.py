"""Saves versions of a node's ``Context.state`` in its local peer, and restores the right one.

Each version is an *entry* of an index. A state is saved after each message that has changed it, and
at a real site before each model is published. So a site that crashes has the state of all its
models that the others have used. A resumed run goes back to the state at its checkpoint, unless it
takes the masked mean of the next round, so the states for both cases are kept.

An entry consists of *portions* (groups of records), each in a numbered storage *slot*. If a message
without training made it, ``Entry.checkpoint`` is the checkpoint's round at that time: a run resumed
from there repeats the message.

The *reference* (``ref``) in Flower's context names the entry from which the live state descends. A
crash can leave it outdated or missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace as with_fields
from logging import WARNING

import msgspec
from flwr.app import RecordDict
from msgspec.structs import replace

from flwr_gossip.clients.repetitions import replace_state
from flwr_gossip.server_free.errors import MailboxFull, one_line
from flwr_gossip.server_free.flower_internals.packed_records import (
    RecordHeads,
    read_header,
    read_records,
)
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.platforms import this_process

from .checkpoint_ref import CheckpointRef
from .state_store import INDEX, NOWHERE, Entry, Index, Snapshot, StateStore, free_slot

_NO_ENTRY = Entry(number=0, round=0, is_trained=False, portions=())

_BEGINS_ANEW = "so Context.state and the private layers do not go on from where they were"


class StateKeeper:
    """The saved states of one node during one message; ``state`` is the live ``Context.state``.

    Attributes
    ----------
    index : Index
        The peer's index, without the entries that no longer count.
    has_index : bool
        False if the peer had nothing of this node.
    warning : str
        The first reason why a state was not saved or not restored.
    """

    def __init__(
        self, peer_client: PeerClient, state: RecordDict, ref: CheckpointRef | None
    ) -> None:
        self.state_store = StateStore(peer_client)
        self._peer_client = peer_client
        self._state = state
        same_training = ref is not None and ref.context.training == peer_client.context.training
        self._ref = ref if same_training else None
        self.warning = self._ref.warning if self._ref else ""
        stored = self._read_index()
        self.has_index = stored is not None
        self.index = stored or Index()
        valid = self._valid_entries()
        if len(valid) < len(self.index.entries) or self._has_gone_back():
            self._write_index(valid)
        self.index = replace(self.index, entries=valid)
        self._current = _newest(valid)  # the entry from which the state descends
        if self._ref:
            self._current = _newest(e for e in valid if e.number == self._ref.entry)

    def after(self, round: int) -> Entry:
        """Return the state for an order after ``round``."""
        context, entries = self._peer_client.context, self.index.entries
        is_early = round <= context.resumed < context.kept_round  # the kept rounds are yet to come
        return _newest(entry for entry in entries if entry.round <= round or not is_early)

    def create_index(self) -> None:
        """Write an index even without a state, so that a resumed run can tell if it is lost."""
        if not (self.has_index or self.index.entries):
            self._write_index(())

    def go_on_from(self, entry: Entry, round: int) -> None:
        """Restore the state of ``entry`` after ``round``, unless the context has it already."""
        ref = self._ref
        self._current = entry
        if self._is_ahead():  # of unknown age, so every resumed run may go on from it
            self._save(round if ref else 0, is_trained=False, checkpoint=-1)
        elif ref is None or ref.entry != entry.number:
            self._restore(entry)

    def save(self, round: int, *, is_trained: bool = False) -> None:
        """Save the state after ``round``, if it has changed."""
        if is_trained:
            self._save(round, is_trained, checkpoint=-1)
        else:  # a message that was sent during a segment is handled after it
            self._save(max(round, self._current.round), False, self._peer_client.context.checkpoint)

    def checkpoint_ref(self, peer: str, round: int) -> CheckpointRef:
        """Return the reference after an order up to ``round``; ``peer`` is the local address."""
        context = with_fields(
            self._peer_client.context, segment="", first=0, last=0, readers=frozenset()
        )
        current = self._current
        process = this_process()
        return CheckpointRef(
            current.number, current.digest, round, context, peer, process, self.warning
        )

    def check_held(self) -> None:
        """Warn if the peer has dropped saved states, and let the next save write them again."""
        entries = self.index.entries
        slots = {slot for entry in entries for _, slot in entry.portions} - {NOWHERE}
        if not slots:
            return
        lost = slots - {id.slot for id in self.state_store.inventory() if id.kind == Kind.STATE}
        if not lost:
            return
        self.warn(
            "its peer has dropped its saved Context.state, so a resumed run may lack it. If the "
            "peer has too little memory, its log says how to raise the limit."
        )
        self._write_index(tuple(_without(entry, lost) for entry in entries))

    def warn(self, text: str) -> None:
        """Log the first problem, and keep it for the ServerApp."""
        if not self.warning:
            self.warning = text
            log(WARNING, "gossip: %s", text)

    def _read_index(self) -> Index | None:
        data = self.state_store.read(INDEX)
        try:
            return None if data is None else msgspec.msgpack.decode(data, type=Index)
        except (msgspec.MsgspecError, ValueError) as error:
            self.warn(f"the index of its saved states is damaged ({error}), {_BEGINS_ANEW}.")
            return None

    def _valid_entries(self) -> tuple[Entry, ...]:
        """Return the index's entries, except for work that is repeated."""
        context = self._peer_client.context
        entries = self.index.entries
        if self.index.run_no == context.run_no:
            return entries
        if self._has_gone_back():  # the ServerApp does not repeat the messages that it has sent
            return tuple(entry for entry in entries if entry.round <= context.resumed)
        # A resumed run repeats all messages after its checkpoint, except for a kept round.
        return tuple(
            e
            for e in entries
            if e.is_before(context.resumed) or (e.is_trained and e.round <= context.kept_round)
        )

    def _has_gone_back(self) -> bool:
        """Return whether the same ServerApp has taken a new run number, to repeat later rounds."""
        context = self._peer_client.context
        return 0 <= context.first_run_no <= self.index.run_no < context.run_no

    def _is_ahead(self) -> bool:
        """Return whether the context is newer than all entries, as after a restart of the peer."""
        ref = self._ref
        if ref is None or not ref.is_of(self._peer_client.context):
            return not self.has_index
        return ref.entry > self.index.num_entries

    def _restore(self, entry: Entry) -> None:
        saved = RecordDict()
        try:
            for digest, slot in entry.portions:
                data = None if slot == NOWHERE else self.state_store.read(slot, digest)
                if data is None:
                    raise ValueError("it was not stored, or its peer has dropped it")
                saved.update(read_records(*read_header(data, RecordHeads)))
        except (msgspec.MsgspecError, ValueError, TypeError) as error:
            self.warn(f"its state after round {entry.round} is lost ({error}), {_BEGINS_ANEW}.")
            return
        replace_state(self._state, saved)

    def _snapshot(self) -> Snapshot | None:
        try:
            return Snapshot.of(self._state)
        except (TypeError, OverflowError, UnicodeError, msgspec.MsgspecError) as error:
            self.warn(f"its Context.state is not saved, so a resumed run would lack it: {error}.")
            return None

    def _save(self, round: int, is_trained: bool, checkpoint: int) -> None:
        snapshot = self._snapshot()
        if snapshot and snapshot.digest == self._current.digest:
            return
        newest_checkpoint = self._peer_client.context.checkpoint
        retained = _needed(self.index.entries, newest_checkpoint)
        portions = self._write_portions(snapshot, retained) if snapshot else (("unknown", NOWHERE),)
        if is_trained:  # a node that was cut off may have trained rounds that do not count
            retained = tuple(entry for entry in retained if entry.round <= round)
        # The numbers go on even if the peer has lost the index.
        number = max(self.index.num_entries, self._ref.entry if self._ref else 0) + 1
        self._current = Entry(number, round, is_trained, portions, checkpoint)
        self.index = replace(self.index, num_entries=number)
        self._write_index(_needed([*retained, self._current], newest_checkpoint))

    def _write_portions(
        self, snapshot: Snapshot, needed: Sequence[Entry]
    ) -> tuple[tuple[str, int], ...]:
        """Write the portions that the ``needed`` entries lack; return ``Entry.portions``."""
        slots = {digest: slot for e in needed for digest, slot in e.portions if slot != NOWHERE}
        for portion in snapshot.portions:
            if portion.digest in slots:
                continue
            slot = free_slot(slots.values())
            try:
                self.state_store.write(slot, portion.pieces, portion.digest)
            except MailboxFull as error:
                self._warn_peer_full(error)
                break
            slots[portion.digest] = slot
        return tuple((p.digest, slots.get(p.digest, NOWHERE)) for p in snapshot.portions)

    def _write_index(self, entries: tuple[Entry, ...]) -> None:
        self.index = Index(self._peer_client.context.run_no, self.index.num_entries, entries)
        try:
            self.state_store.write(INDEX, [msgspec.msgpack.encode(self.index)])
        except MailboxFull as error:
            self._warn_peer_full(error)

    def _warn_peer_full(self, error: MailboxFull) -> None:
        self.warn(
            f"its Context.state is not saved, so a resumed run would lack it: {one_line(error)}"
        )


def _newest(entries: Iterable[Entry]) -> Entry:
    return max(entries, key=lambda entry: (entry.round, entry.number), default=_NO_ENTRY)


def _without(entry: Entry, slots: set[int]) -> Entry:
    portions = ((digest, NOWHERE if slot in slots else slot) for digest, slot in entry.portions)
    return replace(entry, portions=tuple(portions))


def _needed(entries: Sequence[Entry], checkpoint: int) -> tuple[Entry, ...]:
    """Return the entries that a client may still have to restore."""
    needed = {
        _newest(entry for entry in entries if entry.is_before(checkpoint)),
        _newest(entry for entry in entries if entry.round <= checkpoint),
        _newest(entry for entry in entries if entry.is_trained),
        _newest(entries),
    }
    return tuple(entry for entry in entries if entry in needed)
