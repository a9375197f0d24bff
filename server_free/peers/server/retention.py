"""Enforces a peer's memory limit: reserves space for incoming models, and evicts other runs.

Models are grouped by *training*, a run together with the runs that resume it. This module also
loads trainings from the *store*, the peer's optional folder on disk.

A run may be evicted for another run once it has finished or been idle for 15 minutes. That can hit
a run that is only waiting for its turn. With a checkpoint and a store, its models stay on disk.
Without a store it loses them only to another run's models, never to a saved ``Context.state``.
Trainings that version 0.1.0 stored count as having a checkpoint.

A peer usually holds the initial model and the models of two rounds. After an evaluation round it
holds the last model, the mixed model and, at one site, the mean.

A round's models are dropped when nobody needs them. A run's last models, and up to four copies of
its client's ``Context.state``, stay until the peer exits or another run needs the memory. In a
store they stay permanently if the run has a checkpoint. Otherwise their files are deleted on
eviction, or a week after their last use, when the peer starts or another run begins.
``flwr-gossip run`` has them deleted as soon as it has finished; see :meth:`.Trainings.release`.
Those of a stopped run stay until :meth:`.Trainings.drop`.

Beyond its limit, a peer needs up to 256 MB for files that it reuses, and a buffer for each
connection. The system may page out large models that are in a store, but they count toward the
limit, since a restarted peer loads them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from logging import INFO, WARNING

from flwr_gossip.server_free.errors import MailboxFull
from flwr_gossip.server_free.peers.types import Kind, ModelId
from flwr_gossip.server_free.support.logs import RateLimitedLog, log, time_text

from .trainings import Trainings

IDLE_S = 900.0
"""When memory runs low, a training that was idle for this long may be evicted.

Between two messages of a run its peers are idle for some seconds, but up to ten minutes while its
SuperNodes work on a segment of another run.
"""


def is_saved_state(id: ModelId) -> bool:
    """Return whether ``id`` is a piece of a client's saved state, which a run can do without.

    The small index in slot 0 does not count: the client needs it to detect that a piece is lost.
    """
    return id.kind == Kind.STATE and id.slot > 0


@dataclass(slots=True)
class Reservation:
    """Memory reserved for a model that is being received; 0 bytes once it is released."""

    nbytes: int


class PeerMemory:
    """Keeps the models of ``trainings`` within ``max_bytes``; see :class:`.Mailbox`.

    When memory runs low, whole trainings without an attached client are evicted: first the ones
    that were idle for 15 minutes, then the finished ones. Their final models are evicted last, and
    their privacy accounts stay. A training with a checkpoint only leaves the memory: its files stay
    in the store, and are reloaded when it is opened again.

    Callers must hold ``trainings.lock``, except for the methods that take it themselves.
    """

    def __init__(self, trainings: Trainings, max_bytes: int, limit_hint: str) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes must be above 0, got {max_bytes}")
        self.max_bytes = max_bytes
        self._limit_hint = limit_hint
        self._trainings = trainings
        self._states = trainings.states
        self._disk = trainings.disk
        self._lock = trainings.lock
        self._reserved = 0  # bytes of the models that are being received
        self._log = RateLimitedLog()

    # ----- loading

    def restore(self) -> None:
        """Lock the store for this process and load its trainings and models, newest first.

        Models that exceed the memory limit stay on disk until their training is opened. If this
        fails, the store is unlocked and nothing remains loaded.
        """
        with self._lock:
            old_states = dict(self._states)
            try:
                restored = self._trainings.restore()
                for training in restored:
                    if training.name in self._states:
                        self.load(training.name, make_room=False)
                        count = len(self._states[training.name].ids())
                        template = "store: loaded %d models from %s, last used %s ago"
                        log(INFO, template, count, training.folder, time_text(training.age_s))
                self._disk.flush()
            except BaseException:
                self._states.clear()
                self._states.update(old_states)
                self._disk.close()
                raise

    def load(self, training: str, num_slots: int = 0, *, make_room: bool) -> None:
        """Read the models of a training that are on disk only, as many as fit."""
        with self._lock:
            state = self._states.get(training)
            if state is not None and num_slots and training in self._disk.provisional:
                # Decoding the ids in an earlier release's files needs num_slots. Drop the models
                # whose slot is out of range, so that they are read again with the right id.
                self._disk.provisional.remove(training)
                state.drop(lambda id: id.slot >= num_slots)
                state.is_loaded = False
            if state is None or state.is_loaded:
                return
            # Set this before reading, since another training may evict the models meanwhile.
            state.is_loaded = True
            loaded_ids = state.ids()
        is_complete = False
        try:
            for stored in self._disk.models(training, loaded_ids, state.num_slots or num_slots):
                with self._lock:
                    if make_room:
                        self._make_room(training, stored.model.nbytes, 0)
                    if not self._fits(stored.model.nbytes):
                        template = "store: %s was not loaded: the memory limit is reached. %s"
                        log(WARNING, template, stored.id, self._limit_hint)
                        return
                    state.put(
                        stored.id, stored.model, stored.readers, stored.keep, stored.segment_no
                    )
            is_complete = True
        finally:
            if not is_complete:
                state.is_loaded = False

    def check_loaded(self, training: str) -> None:
        """Raise ``MailboxFull`` if :meth:`load` had to leave models of ``training`` on disk."""
        if not self._states[training].is_loaded:
            raise MailboxFull(
                f"the stored models of the run to resume do not fit into the peer's limit of "
                f"{self.max_bytes} bytes. {self._limit_hint}"
            )

    # ----- reservations

    @contextmanager
    def reserve(
        self, training: str, nbytes: int, round: int = 0, *, is_optional: bool = False
    ) -> Iterator[Reservation]:
        """Reserve ``nbytes`` for a model of ``round`` that is being received.

        Pass the reservation to :meth:`.Mailbox.put`. Raises ``MailboxFull`` if the model does not
        fit. With ``is_optional``, no other training loses models that it needs for a resume.
        """
        with self._lock:
            reservation = self.allocate(training, nbytes, round, is_optional=is_optional)
        try:
            yield reservation
        finally:
            with self._lock:
                self.release(reservation)

    def allocate(
        self, training: str, nbytes: int, round: int, *, is_optional: bool = False
    ) -> Reservation:
        """Make room for ``nbytes`` and reserve them; the caller must :meth:`release` them."""
        self._make_room(training, nbytes, round, is_optional)
        if not self._fits(nbytes):
            incoming_text = f" and is receiving {self._reserved} bytes" if self._reserved else ""
            other_size = sum(s.nbytes for name, s in self._states.items() if name != training)
            other_text = ""
            if other_size:
                other_text = (
                    f" Other runs have {other_size} bytes, freed {IDLE_S:g} s after their last use."
                )
            raise MailboxFull(
                f"the peer holds {self._trainings.nbytes} bytes{incoming_text} of its limit of "
                f"{self.max_bytes}, so a model of {nbytes} bytes does not fit. {self._limit_hint}; "
                f"a model is deleted when all its receivers have it.{other_text}"
            )
        self._reserved += nbytes
        return Reservation(nbytes)

    def release(self, reservation: Reservation) -> None:
        """End a reservation, once the model is stored or has failed to arrive.

        Does nothing the second time, so that error handling may always call it.
        """
        self._reserved -= reservation.nbytes
        reservation.nbytes = 0

    def _fits(self, nbytes: int) -> bool:
        """Return whether ``nbytes`` more fit.

        A model counts from the moment it is announced. Otherwise several clients that publish at
        the same time could each find enough space, and exceed the limit together.
        """
        return self._trainings.nbytes + self._reserved + nbytes <= self.max_bytes

    def _make_room(self, training: str, nbytes: int, round: int, is_optional: bool = False) -> None:
        """Drop unneeded models, and then evict other trainings, until ``nbytes`` more fit."""
        if self._fits(nbytes) or nbytes > self.max_bytes:  # do not evict other runs in vain
            return
        for name, state in self._states.items():
            incoming = round if name == training else 0
            self._disk.remove(name, state.drop_unneeded(incoming, low_memory=True))
        # A run that has just finished may still evaluate its models, so it is evicted last.
        idle_since = time.monotonic() - IDLE_S
        evictable = [
            (state.used_at >= idle_since, state.checkpointed, state.used_at, name)
            for name, state in self._states.items()
            if name != training and not state.attached
            if state.finished or state.used_at < idle_since
        ]
        requesting = self._states.get(training)
        saved_bytes = (
            sum(map(requesting.size, filter(is_saved_state, requesting.ids())))
            if requesting and round
            else 0
        )
        # Final models are evicted last: nodes that were absent when a run ended may ask for them.
        for keep_final in (True, False):
            for *_, name in sorted(evictable):
                if name not in self._states or self._fits(nbytes):
                    continue
                # Spare the only copy of a checkpoint's models if the new model is optional, or if
                # dropping this training's saved states would make enough room.
                can_spare = is_optional or self._fits(nbytes - saved_bytes)
                if not (can_spare and self._is_only_in_memory(name)):
                    self._evict(name, keep_final)
        if round and not self._fits(nbytes):
            self._drop_saved_states(training)

    def _is_only_in_memory(self, training: str) -> bool:
        """Return whether ``training`` has a checkpoint whose models an eviction would lose."""
        state = self._states[training]
        if not state.checkpointed:
            return False
        has_store = self._trainings.store is not None
        ids = (id for id in state.ids() if id.round)
        return any(not (has_store and self._disk.has(training, id)) for id in ids)

    def _drop_saved_states(self, training: str) -> None:
        """Drop the clients' crash-recovery state, so that the training can continue."""
        state = self._states.get(training)
        dropped = state.drop(is_saved_state) if state else []
        self._disk.remove(training, dropped)
        if dropped:
            self._log.warning(
                f"gossip peer: dropped the saved Context.state of run {training} to make room "
                f"for a model, so a resumed run would lack it. {self._limit_hint}."
            )

    def _evict(self, training: str, keep_final: bool) -> None:
        state = self._states[training]
        # Privacy accounts stay, or else a resumed run would count its budget from zero.
        kept_kinds = (Kind.ACCOUNT, Kind.FINAL) if keep_final else (Kind.ACCOUNT,)
        dropped = state.drop(lambda id: id.kind not in kept_kinds)
        if state.checkpointed and self._trainings.store is not None:
            state.is_loaded = False
            if any(id.round and not self._disk.has(training, id) for id in dropped):
                template = (
                    "gossip peer: dropped models of run %s to free memory, although they are "
                    "not in the store, so its checkpoint cannot be resumed with them. Free some "
                    "space there."
                )
                log(WARNING, template, training)
            return
        if state.checkpointed and any(id.round for id in dropped):
            template = (
                "gossip peer: dropped the models of run %s to free memory, so its checkpoint "
                "cannot be resumed with them. To keep such models, give the PeerHost a store."
            )
            log(WARNING, template, training)
        self._disk.remove(training, dropped)
        if not state.ids():
            self._trainings.close(training)
