"""The trainings of a peer in memory and on disk: their memory limit, loading and eviction."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from logging import INFO, WARNING

from ...errors import MailboxFull
from ...membership import NO_MEMBERS, Membership
from ...support.logs import log
from ..auth import fingerprint
from ..types import Kind, ModelId, StaleRun, Unregistered
from .store import NoStore, Store
from .training import TrainingState

IDLE_S = 900.0
"""When memory runs low, a training that was idle for this long may be deleted. Between two messages
of a run its peers are idle for some seconds, but up to ten minutes while its SuperNodes work on a
segment of another run."""
MAX_AGE_S = 7 * 24 * 3600.0
"""A training without a checkpoint, which nobody can resume, leaves a store after this idle time."""


@dataclass(slots=True)
class Reservation:
    """Memory reserved for a model that is being received; 0 bytes once it is released."""

    nbytes: int


class Trainings:
    """The trainings of a :class:`.Mailbox`, which describes the arguments.

    When memory runs low, whole trainings without an attached client are deleted: first those that
    were idle for 15 minutes, then those that have finished. Their final models go last, and their
    privacy budgets stay. A training with a checkpoint only leaves the memory: its files stay in the
    store, and are read when it is opened again.

    Callers hold ``lock``, except for the methods that take it themselves.
    """

    def __init__(
        self, max_bytes: int, limit_hint: str, store: Store | None, on_close: Callable[[str], None]
    ) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes is {max_bytes}, must be > 0")
        self.max_bytes = max_bytes
        self.limit_hint = limit_hint
        self.store = store
        self.disk = store or NoStore()
        self.lock = threading.RLock()
        self.states: dict[str, TrainingState] = {}
        self._on_close = on_close
        self._reserved = 0  # bytes of the models that are being received

    def state(self, training: str, run: bytes | None = None) -> TrainingState:
        """Return the state of a training; ``run`` is the fingerprint of the calling run's key.

        Raises
        ------
        Unregistered
            If the training is not registered.
        StaleRun
            If another run has resumed it.
        """
        state = self.states.get(training)
        if state is None:
            raise Unregistered(
                f"training {training!r} is not registered with this peer (it may have restarted); "
                "connect again"
            )
        if run is not None and run != fingerprint(state.key):
            raise StaleRun(training)
        return state

    def members(self, training: str) -> Membership:
        """Return the newest member list of ``training``; an empty one if it is not registered."""
        with self.lock:
            state = self.states.get(training)
            return NO_MEMBERS if state is None else state.members

    def certificates(self) -> set[str]:
        """Return the self-made certificates of the members of all trainings."""
        with self.lock:
            lists = [state.members for state in self.states.values()]
        return {
            certificate
            for members in lists
            for node, certificate in enumerate(members.certificates)
            if node not in members.removed
        }

    def server_certificates(self) -> set[str]:
        """Return those of their ServerApps, which pass TLS but cannot read a model."""
        with self.lock:
            return {state.members.server for state in self.states.values()}

    def last_used(self, training: str) -> float:
        """Return the monotonic time at which ``training`` last changed.

        Returns infinity while a client is attached to it, and -infinity if it is not registered.
        """
        with self.lock:
            state = self.states.get(training)
            if state is None:
                return -math.inf
            return math.inf if state.attached else state.used_at

    def is_busy(self, training: str) -> bool:
        """Return whether a client works on another run; a SuperNode handles one at a time."""
        others = (state for name, state in self.states.items() if name != training)
        return any(state.attached for state in others)

    def resume(self, training: str, key: bytes, resumed: int, run_no: int) -> None:
        """Hand ``training`` over to a later run; see :meth:`.Mailbox.open`."""
        state = self.states[training]
        # Two runs have the same number only if they resume copies of one checkpoint. The first one
        # wins, or else they would delete each other's models in turn.
        if run_no <= state.run_no:
            raise StaleRun(training)
        if not state.is_loaded:
            raise MailboxFull(
                f"the stored models of the run to resume do not fit into the peer's limit of "
                f"{self.max_bytes} bytes. {self.limit_hint}"
            )
        self.disk.remove(training, state.rekey(key, resumed, run_no))

    def close(self, training: str) -> None:
        """Delete ``training`` with its models."""
        with self.lock:
            self.states.pop(training, None)
            self.disk.forget(training)
            self._on_close(training)

    def remove_orphan(self, training: str, id: ModelId) -> None:
        """Delete the file of ``id`` if the model was written in vain.

        While it was written without the lock, the training may have been closed, which deleted its
        folder, and the file created it again. Or another run resumed the training. If that run has
        published the same ``id``, the file may be of either run and stays.
        """
        state = self.states.get(training)
        if state is None:
            self.disk.forget(training)
        elif id not in state:
            self.disk.remove(training, [id])

    # ----- disk

    def restore(self) -> None:
        """Lock the store for this process and load its trainings and models, newest first.

        Models that exceed the memory limit stay on disk until their training is opened. If this
        fails, the store is unlocked and nothing remains loaded.
        """
        with self.lock:
            before = dict(self.states)
            try:
                for restored in self.disk.restored():
                    if restored.name not in before:
                        state = self.states[restored.name] = restored.state
                        state.used_at = time.monotonic() - restored.age_s
                        state.is_loaded = False
                        self.load(restored.name, make_room=False)
                        text = "store: loaded %d models from %s, last used %.0f days ago"
                        log(INFO, text, len(state.ids()), restored.folder, restored.age_s / 86400)
                self.close_outdated()
                self.disk.flush()
            except BaseException:
                self.states.clear()
                self.states.update(before)
                self.disk.close()
                raise

    def load(self, training: str, num_slots: int = 0, *, make_room: bool) -> None:
        """Read the models of a training that are on disk only, as many as fit."""
        with self.lock:
            state = self.states.get(training)
            if state is not None and num_slots and training in self.disk.provisional:
                # The models whose ids cannot be right are read again.
                self.disk.provisional.remove(training)
                state.drop(lambda id: id.slot >= num_slots)
                state.is_loaded = False
            if state is None or state.is_loaded:
                return
            # Before reading, since another training may push the models out again meanwhile.
            state.is_loaded = True
            held = state.ids()
        is_complete = False
        try:
            for one in self.disk.models(training, held, state.num_slots or num_slots):
                with self.lock:
                    if make_room:
                        self._make_room(training, one.model.nbytes, 0)
                    if not self._fits(one.model.nbytes):
                        text = "store: %s was not loaded: the memory limit is reached. %s"
                        log(WARNING, text, one.id, self.limit_hint)
                        return
                    state.put(one.id, one.model, one.readers, one.keep, one.segment_no)
            is_complete = True
        finally:
            if not is_complete:
                state.is_loaded = False

    def close_outdated(self) -> None:
        """Delete the trainings without a checkpoint that have been idle for ``MAX_AGE_S``."""
        if self.store is not None:
            oldest = time.monotonic() - MAX_AGE_S
            for name, state in list(self.states.items()):
                if state.used_at < oldest and not (state.attached or state.checkpointed):
                    log(INFO, "store: deleted training %s, which has no checkpoint", name)
                    self.close(name)

    # ----- memory

    @property
    def nbytes(self) -> int:
        """The size of all models in bytes."""
        with self.lock:
            return sum(state.nbytes for state in self.states.values())

    @property
    def num_models(self) -> int:
        """The number of stored models."""
        with self.lock:
            return sum(len(state.ids()) for state in self.states.values())

    def newest_rounds(self, most: int) -> dict[str, int]:
        """Return training -> newest stored round, for the ``most`` most recently used trainings."""
        with self.lock:
            recent = sorted(self.states.items(), key=lambda pair: pair[1].used_at)[-most:]
            return {
                name: max((id.round for id in state.ids()), default=0) for name, state in recent
            }

    @contextmanager
    def reserve(self, training: str, nbytes: int, round: int = 0) -> Iterator[Reservation]:
        """Reserve ``nbytes`` for a model of ``round`` that is being received.

        Pass the reservation to :meth:`.Mailbox.put`. Raises ``MailboxFull`` if it does not fit.
        """
        with self.lock:
            reservation = self.hold(training, nbytes, round)
        try:
            yield reservation
        finally:
            with self.lock:
                self.release(reservation)

    def _fits(self, nbytes: int) -> bool:
        """Return whether ``nbytes`` more fit.

        A model counts from the moment it is announced. Otherwise several clients that publish at
        the same time could each find enough space, and exceed the limit together.
        """
        return self.nbytes + self._reserved + nbytes <= self.max_bytes

    def _make_room(self, training: str, nbytes: int, round: int) -> None:
        """Drop unneeded models, and then those of other trainings, until ``nbytes`` more fit."""
        if self._fits(nbytes):
            return
        for name, state in self.states.items():
            incoming = round if name == training else 0
            self.disk.remove(name, state.drop_read(incoming, low_memory=True))
        # A run that has just finished may still evaluate its models, so it goes last.
        idle_since = time.monotonic() - IDLE_S
        others = [
            (state.used_at >= idle_since, state.checkpointed, state.used_at, name)
            for name, state in self.states.items()
            if name != training and not state.attached
            if state.finished or state.used_at < idle_since
        ]
        # Final models go last: nodes that were absent when a run ended may ask for them.
        for keep_final in (True, False):
            for *_, name in sorted(others):
                if name in self.states and not self._fits(nbytes):
                    self._evict(name, keep_final)

    def _evict(self, training: str, keep_final: bool) -> None:
        state = self.states[training]
        # The accounts of privacy budgets stay, or else a resumed run would count from zero.
        kept = (Kind.ACCOUNT, Kind.FINAL) if keep_final else (Kind.ACCOUNT,)
        dropped = state.drop(lambda id: id.kind not in kept)
        if state.checkpointed and self.store is not None:
            state.is_loaded = False
            return
        if state.checkpointed and any(id.round for id in dropped):
            text = (
                "gossip peer: dropped the models of training %s to free memory, so its checkpoint "
                "cannot be resumed with them. To keep such models, start the peer with --store DIR."
            )
            log(WARNING, text, training)
        self.disk.remove(training, dropped)
        if not state.ids():
            self.close(training)

    def hold(self, training: str, nbytes: int, round: int) -> Reservation:
        """Reserve ``nbytes``, after making room for them."""
        self._make_room(training, nbytes, round)
        if not self._fits(nbytes):
            incoming_too = f" and is receiving {self._reserved} bytes" if self._reserved else ""
            other_runs = sum(s.nbytes for name, s in self.states.items() if name != training)
            of_others = ""
            if other_runs:
                of_others = (
                    f" Other runs have {other_runs} bytes, freed {IDLE_S:g} s after their last use."
                )
            raise MailboxFull(
                f"the peer holds {self.nbytes} bytes{incoming_too} of its limit of "
                f"{self.max_bytes}, so a model of {nbytes} bytes does not fit. {self.limit_hint}; "
                f"a model is deleted when all its readers have it.{of_others}"
            )
        self._reserved += nbytes
        return Reservation(nbytes)

    def release(self, reservation: Reservation) -> None:
        """End a reservation, once the model is stored or has failed to arrive.

        Does nothing the second time, so that error handling may always call it.
        """
        self._reserved -= reservation.nbytes
        reservation.nbytes = 0
