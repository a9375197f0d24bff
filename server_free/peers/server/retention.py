"""The memory of a peer: its limit, and which trainings are loaded into it or evicted from it.

A run gives way to another once it has finished or been idle for 15 minutes. That can hit one that
only waits for its turn. With a checkpoint and a store, its models stay on disk. Without a store it
loses them only to another run's models, never to a saved ``Context.state``. Trainings that version
0.1.0 stored count as having a checkpoint. The whole folder of an automatic peer can be deleted a
week after it has ended, checkpoint or not.

A peer usually holds the initial model and those of two rounds. After an evaluation round it holds
the last model, the mixed one and, at one site, the mean.

A round's models are dropped when nobody needs them. A run's last ones, and up to four copies of its
client's ``Context.state``, stay until the peer ends or another run needs the memory. In a store
they stay for good if the run has a checkpoint. Otherwise they are deleted with those in memory, or
a week after their last use, when the peer starts or another run begins. ``flwr-gossip run`` has
them deleted as soon as it has finished; see :meth:`.Trainings.release`.

Beyond its limit, a peer needs up to 256 MB for files that it reuses, and a buffer for each
connection. Large models in a store count toward the limit, although the system may drop them from
memory, since a restarted peer loads them.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from logging import INFO, WARNING

from flwr_gossip.server_free.errors import MailboxFull
from flwr_gossip.server_free.peers.types import Kind, ModelId
from flwr_gossip.server_free.support.logs import RateLimitedLog, log, time_text

from .trainings import Trainings

IDLE_S = 900.0
"""When memory runs low, a training that was idle for this long may be deleted. Between two messages
of a run its peers are idle for some seconds, but up to ten minutes while its SuperNodes work on a
segment of another run."""


def is_saved_state(id: ModelId) -> bool:
    """Return whether this is something that a client has saved, and that a run can do without.

    The small index in slot 0 is not: from it, the client learns that something is lost.
    """
    return id.kind == Kind.STATE and id.slot > 0


@dataclass(slots=True)
class Reservation:
    """Memory reserved for a model that is being received; 0 bytes once it is released."""

    nbytes: int


class PeerMemory:
    """Keeps the models of ``trainings`` within ``max_bytes``; see :class:`.Mailbox`.

    When memory runs low, whole trainings without an attached client are deleted: first those that
    were idle for 15 minutes, then those that have finished. Their final models go last, and their
    privacy budgets stay. A training with a checkpoint only leaves the memory: its files stay in the
    store, and are read when it is opened again.

    Callers hold the lock of the trainings, except for the methods that take it themselves.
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
            before = dict(self._states)
            try:
                found = [one for one in self._disk.restored() if one.name not in before]
                for one in found:
                    used_at = time.monotonic() - one.age_s
                    self._states[one.name] = replace(one.state, used_at=used_at, is_loaded=False)
                self._trainings.close_outdated()  # first, so that their models are not read in vain
                for one in found:
                    if one.name in self._states:
                        self.load(one.name, make_room=False)
                        count = len(self._states[one.name].ids())
                        text = "store: loaded %d models from %s, last used %s ago"
                        log(INFO, text, count, one.folder, time_text(one.age_s))
                self._disk.flush()
            except BaseException:
                self._states.clear()
                self._states.update(before)
                self._disk.close()
                raise

    def load(self, training: str, num_slots: int = 0, *, make_room: bool) -> None:
        """Read the models of a training that are on disk only, as many as fit."""
        with self._lock:
            state = self._states.get(training)
            if state is not None and num_slots and training in self._disk.provisional:
                # The models whose ids cannot be right are read again.
                self._disk.provisional.remove(training)
                state.drop(lambda id: id.slot >= num_slots)
                state.is_loaded = False
            if state is None or state.is_loaded:
                return
            # Before reading, since another training may push the models out again meanwhile.
            state.is_loaded = True
            held = state.ids()
        is_complete = False
        try:
            for one in self._disk.models(training, held, state.num_slots or num_slots):
                with self._lock:
                    if make_room:
                        self._make_room(training, one.model.nbytes, 0)
                    if not self._fits(one.model.nbytes):
                        text = "store: %s was not loaded: the memory limit is reached. %s"
                        log(WARNING, text, one.id, self._limit_hint)
                        return
                    state.put(one.id, one.model, one.readers, one.keep, one.segment_no)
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

        Pass the reservation to :meth:`.Mailbox.put`. Raises ``MailboxFull`` if it does not fit.
        One that ``is_optional`` leaves other trainings the models that a resume needs.
        """
        with self._lock:
            reservation = self.hold(training, nbytes, round, is_optional=is_optional)
        try:
            yield reservation
        finally:
            with self._lock:
                self.release(reservation)

    def hold(
        self, training: str, nbytes: int, round: int, *, is_optional: bool = False
    ) -> Reservation:
        """Reserve ``nbytes``, after making room for them."""
        self._make_room(training, nbytes, round, is_optional)
        if not self._fits(nbytes):
            incoming_too = f" and is receiving {self._reserved} bytes" if self._reserved else ""
            other_runs = sum(s.nbytes for name, s in self._states.items() if name != training)
            of_others = ""
            if other_runs:
                of_others = (
                    f" Other runs have {other_runs} bytes, freed {IDLE_S:g} s after their last use."
                )
            raise MailboxFull(
                f"the peer holds {self._trainings.nbytes} bytes{incoming_too} of its limit of "
                f"{self.max_bytes}, so a model of {nbytes} bytes does not fit. {self._limit_hint}; "
                f"a model is deleted when all its receivers have it.{of_others}"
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
        """Drop unneeded models, and then those of other trainings, until ``nbytes`` more fit."""
        if self._fits(nbytes) or nbytes > self.max_bytes:  # no other run must give way in vain
            return
        for name, state in self._states.items():
            incoming = round if name == training else 0
            self._disk.remove(name, state.drop_read(incoming, low_memory=True))
        # A run that has just finished may still evaluate its models, so it goes last.
        idle_since = time.monotonic() - IDLE_S
        others = [
            (state.used_at >= idle_since, state.checkpointed, state.used_at, name)
            for name, state in self._states.items()
            if name != training and not state.attached
            if state.finished or state.used_at < idle_since
        ]
        own = self._states.get(training)
        saved_bytes = sum(map(own.size, filter(is_saved_state, own.ids()))) if own and round else 0
        # Final models go last: nodes that were absent when a run ended may ask for them.
        for keep_final in (True, False):
            for *_, name in sorted(others):
                if name not in self._states or self._fits(nbytes):
                    continue
                # Saved states give way before the models of a checkpoint, if that is enough.
                can_spare = is_optional or self._fits(nbytes - saved_bytes)
                if not (can_spare and self._is_only_in_memory(name)):
                    self._evict(name, keep_final)
        if round and not self._fits(nbytes):
            self._drop_saved_states(training)

    def _is_only_in_memory(self, training: str) -> bool:
        """Return whether an eviction would cost a checkpoint its models."""
        state = self._states[training]
        if not state.checkpointed:
            return False
        has_store = self._trainings.store is not None
        ids = (id for id in state.ids() if id.round)
        return any(not (has_store and self._disk.has(training, id)) for id in ids)

    def _drop_saved_states(self, training: str) -> None:
        """Give up what the clients have saved for their death, so that the training can go on."""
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
        # The accounts of privacy budgets stay, or else a resumed run would count from zero.
        kept = (Kind.ACCOUNT, Kind.FINAL) if keep_final else (Kind.ACCOUNT,)
        dropped = state.drop(lambda id: id.kind not in kept)
        if state.checkpointed and self._trainings.store is not None:
            state.is_loaded = False
            if any(id.round and not self._disk.has(training, id) for id in dropped):
                text = (
                    "gossip peer: dropped models of run %s to free memory, although they are "
                    "not in the store, so its checkpoint cannot be resumed with them. Free some "
                    "space there."
                )
                log(WARNING, text, training)
            return
        if state.checkpointed and any(id.round for id in dropped):
            text = (
                "gossip peer: dropped the models of run %s to free memory, so its checkpoint "
                "cannot be resumed with them. To keep such models, start the peer with --store DIR."
            )
            log(WARNING, text, training)
        self._disk.remove(training, dropped)
        if not state.ids():
            self._trainings.close(training)
