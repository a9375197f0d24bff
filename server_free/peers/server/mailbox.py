"""The mailbox: stores models within a memory limit.

A model stays until its live readers have it and two newer rounds are there.

One lock guards the mailbox and everything in it (:mod:`.training` has none of its own). Models are
written to disk without the lock, so that a slow disk does not delay heartbeats and other readers.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from logging import getLogger

from ...errors import MailboxFull
from ...serialization import ModelBuffer
from ..auth import fingerprint
from ..types import Answer, ModelId, NotReady, Ready, StaleRun, Unregistered
from .store import NoStore, Store, record_of
from .training import StoredModel, TrainingState


@dataclass(slots=True)
class Reservation:
    """Memory reserved for a model that is being received; 0 bytes once it is released."""

    nbytes: int


Wake = Callable[[], None]

DEFAULT_MAX_BYTES = 4 << 30
LIMIT_HINT = "Raise the limit with Mailbox(max_bytes=...)"
IDLE_S = 300.0
"""When memory runs low, a training that was idle for this long may be deleted. Between two messages
of a run its peers are idle for some seconds, or minutes if other runs use the same SuperNodes."""
MAX_AGE_S = 7 * 24 * 3600.0
"""A training without a checkpoint, which nobody can resume, leaves a store after this idle time."""

log = getLogger("flwr")


@dataclass(frozen=True, slots=True)
class Attachment:
    """A client at work on a segment. It ends by a call of :meth:`Mailbox.detach`."""

    number: int
    training: str
    node: int
    segment: str


class Mailbox:
    """Models by training and id, and the rules for how long they are kept.

    A model of round >= 1 is deleted when two newer rounds are here and no reader needs it any more.
    A reader no longer needs a model when it

    - has received it, and has had time to notice a broken connection and ask again (this time is
      cut short when memory runs low),
    - is known to be missing,
    - has asked for a later round, or
    - needed it for a segment before the last two.

    A model published with ``keep`` stays until two newer segments have begun. Models of round 0
    stay until :meth:`close_training`. When memory runs low, whole trainings without an attached
    client are deleted: first those that were idle for five minutes, then those that have finished.
    Their final models go last, and their privacy budgets stay. A training with a checkpoint only
    leaves the memory: its files stay in the store, and are read when it is opened again.

    Methods that write take ``run``, the fingerprint of the run's key. They raise ``StaleRun`` if a
    newer run has resumed the training, so that clients of the old run cannot overwrite its models.

    Parameters
    ----------
    max_bytes : int (default: 4 GiB)
        Memory limit for all models together, including those being received.
    limit_hint : str (default: LIMIT_HINT)
        Advice on how to raise the limit, for the error when it is reached.
    store : Store, optional
        Keeps everything on disk too; see :meth:`restore`.
    """

    def __init__(
        self,
        max_bytes: int = DEFAULT_MAX_BYTES,
        limit_hint: str = LIMIT_HINT,
        store: Store | None = None,
    ) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes is {max_bytes}, must be > 0")
        self.max_bytes, self.limit_hint, self.store = max_bytes, limit_hint, store
        self._disk = store or NoStore()
        self._lock = threading.RLock()
        self._opening = threading.Lock()  # taken first; no run is resumed while its models load
        self._trainings: dict[str, TrainingState] = {}
        self._reserved = 0  # bytes of the models that are being received
        self._wakes: dict[str, dict[int, dict[object, Wake]]] = {}  # by training and node
        self._attachments = 0

    # ----- trainings

    def open(
        self,
        training: str,
        key: bytes,
        addresses: tuple[str, ...] = (),
        final: bool = False,
        resumed: int = 0,
        run_no: int = 0,
        checkpoint: int = -1,
    ) -> None:
        """Register ``training`` with the key of its run, which may resume an earlier one.

        ``final`` marks the training's last segment, after which its models may make room for
        others. ``resumed`` is the last round of an earlier run that this run continues from, or 0
        for a new training. ``run_no`` is the number of earlier runs. The models of round
        ``checkpoint`` stay until a later one is named; -1 stands for a run without a checkpoint.

        Raises ``StaleRun`` if a run with this number or a higher one is registered with another
        key, and ``MailboxFull`` if the stored models of the run to resume do not fit into memory.
        """
        with self._opening:
            self._load(training, make_room=True)
            with self._lock:
                state = self._trainings.get(training)
                before = None if state is None else record_of(training, state)
                if state is None:
                    self._close_outdated()
                    state = TrainingState(key, resumed=resumed, run_no=run_no)
                    self._trainings[training] = state
                elif state.key != key:
                    self._resume(training, key, resumed, run_no)
                state.addresses = addresses or state.addresses
                state.finished = state.finished or final
                state.checkpoint = max(state.checkpoint, checkpoint)
                # Clients open the training again for every segment, mostly without a change. Then
                # there is no need to wait for the disk.
                if record_of(training, state) != before:
                    self._disk.note(training, state)
                self._changed(training)

    def _resume(self, training: str, key: bytes, resumed: int, run_no: int) -> None:
        state = self._trainings[training]
        # Two runs have the same number only if they resume copies of one checkpoint. The first one
        # wins, or else they would delete each other's models in turn.
        if run_no <= state.run_no:
            raise StaleRun(training)
        if not state.is_loaded:
            raise MailboxFull(
                f"the stored models of the run to resume do not fit into the peer's limit of "
                f"{self.max_bytes} bytes. {self.limit_hint}"
            )
        self._disk.remove(training, state.rekey(key, resumed, run_no))

    def close_training(self, training: str) -> None:
        """Delete ``training`` with its models."""
        with self._lock:
            self._trainings.pop(training, None)
            self._disk.forget(training)
            self._changed(training)

    def _state(self, training: str, run: bytes | None = None) -> TrainingState:
        """Return the state of a training; ``run`` is the fingerprint of the calling run's key.

        Raises
        ------
        Unregistered
            If the training is not registered.
        StaleRun
            If another run has resumed it.
        """
        state = self._trainings.get(training)
        if state is None:
            raise Unregistered(
                f"training {training!r} is not registered with this peer (it may have restarted); "
                "connect again"
            )
        if run is not None and run != fingerprint(state.key):
            raise StaleRun(training)
        return state

    def key(self, training: str) -> bytes | None:
        """Return the key of ``training``, None if it is not registered."""
        with self._lock:
            state = self._trainings.get(training)
            return None if state is None else state.key

    def last_used(self, training: str) -> float:
        """Return the monotonic time at which ``training`` last changed.

        Returns infinity while a client is attached to it, and -infinity if it is not registered.
        """
        with self._lock:
            state = self._trainings.get(training)
            if state is None:
                return -math.inf
            return math.inf if state.attached else state.used_at

    def addresses(self, training: str) -> tuple[str, ...]:
        """Return the addresses of all nodes' peers, as a local client stated them; may be empty."""
        with self._lock:
            state = self._trainings.get(training)
            return () if state is None else state.addresses

    # ----- the clients of this host's nodes

    def attach(
        self,
        training: str,
        node: int,
        segment: str,
        first: int = 0,
        last: int = 0,
        *,
        run: bytes | None = None,
    ) -> Attachment:
        """Record that the client of ``node`` works on ``segment``, rounds ``first`` to ``last``."""
        with self._lock:
            self._attachments += 1
            attachment = Attachment(self._attachments, training, node, segment)
            state = self._state(training, run)
            if state.attach(node, segment, attachment.number, first, last):
                self._disk.note(training, state)
            self._changed(training, node)
            return attachment

    def detach(self, attachment: Attachment, failure: str | None = None) -> None:
        """End ``attachment``; with a ``failure``, its node is gone for that reason.

        Only the first call for an attachment counts.
        """
        with self._lock:
            state = self._trainings.get(attachment.training)
            if state is not None:
                state.detach(attachment.node, attachment.number, failure)
                self._changed(attachment.training, attachment.node)

    def wait(self, attachment: Attachment, waiting: bool) -> None:
        """Record that a client waits for other nodes' models, or has stopped waiting.

        Its own readers are told, since a node that only waits is not to blame for the delay.
        """
        with self._lock:
            state = self._trainings.get(attachment.training)
            if state is not None:
                state.wait(attachment.node, attachment.number, waiting)
                self._changed(attachment.training, attachment.node)

    def report_missing(
        self,
        training: str,
        segment: str,
        missing: Mapping[int, str],
        found: Iterable[int] = (),
        *,
        run: bytes | None = None,
    ) -> None:
        """Record the nodes missing in ``segment``, by reason, and those ``found`` alive after all.

        Everyone who waits in the training is told, so that one dead node costs one timeout and not
        one for each of its neighbours.
        """
        with self._lock:
            state = self._state(training, run)
            state.missing.found(found)
            if missing:
                state.missing.report(segment, missing)
                self._disk.remove(training, state.drop_read())
                self._changed(training)

    def mark_alive(self, training: str, node: int) -> None:
        """Record that ``node`` has sent a request, so it is not missing."""
        with self._lock:
            if (state := self._trainings.get(training)) is not None:
                state.missing.found([node])

    # ----- models

    def put(
        self,
        training: str,
        id: ModelId,
        model: ModelBuffer,
        readers: Collection[int] = (),
        *,
        keep: bool = False,
        reservation: Reservation | None = None,
        run: bytes | None = None,
    ) -> None:
        """Store ``model`` until ``readers`` have it, or with ``keep`` for two more segments.

        With a store, the model is on disk before anyone can read it. Pass the ``reservation`` from
        :meth:`reserve` if there is one. Publishing the same model again does nothing, so a client
        may repeat the call after a broken connection.

        Raises
        ------
        MailboxFull
            If it does not fit.
        PeerError
            If ``id`` was published with other content, or the training is not registered.
        """
        with self._lock:
            state = self._state(training, run)
            if not state.is_news(id, model):
                return
            if reservation is None:
                grows = max(0, model.nbytes - state.size(id))
                reservation = self._reserve(training, grows, id.round)
            segment_no = state.segment_no
        try:
            if self.store is not None:
                # Without the lock, which readers need too. Until the model is in the state, nobody
                # sees it, and its reservation keeps the memory free.
                stored = StoredModel(id, model.encoded(), frozenset(readers), keep, segment_no)
                self._disk.write(training, stored)
            with self._lock:
                self._release(reservation)
                # Meanwhile the training may have been closed, or resumed by another run.
                state = self._state(training, run)
                state.put(id, model, readers, keep)
                self._disk.remove(training, state.drop_read())
                self._changed(training, id.node)
        finally:
            with self._lock:
                self._release(reservation)
                if self.store is not None:
                    self._remove_orphan(training, id)

    def _remove_orphan(self, training: str, id: ModelId) -> None:
        """Delete the file of ``id`` if the model was written in vain.

        While it was written without the lock, the training may have been closed, which deleted its
        folder, and the file created it again. Or another run resumed the training. If that run has
        published the same ``id``, the file may be of either run and stays.
        """
        state = self._trainings.get(training)
        if state is None:
            self._disk.forget(training)
        elif id not in state:
            self._disk.remove(training, [id])

    def peek(
        self, training: str, id: ModelId, reader: int, segment: str = "", max_staleness: int = 0
    ) -> Answer:
        """Return the model for node ``reader``, or why it is not here and if it may still come.

        With ``max_staleness``, another model of the slot will do; see :meth:`TrainingState.peek`.
        """
        with self._lock:
            if (state := self._trainings.get(training)) is None:
                return self.unknown_run(training)
            answer = state.peek(id, reader, segment, max_staleness)
            if isinstance(answer, NotReady) and not answer.started:
                return replace(answer, busy=self._is_busy(training))
            return answer

    def unknown_run(self, training: str) -> NotReady:
        """Return the answer for an unregistered run and for a wrong key.

        They must look the same: otherwise a stranger could find out which trainings exist.
        """
        with self._lock:
            return NotReady(started=False, round=0, known_missing={}, busy=self._is_busy(training))

    def _is_busy(self, training: str) -> bool:
        """Return whether a client works on another run; a SuperNode handles one at a time."""
        others = (state for name, state in self._trainings.items() if name != training)
        return any(state.attached for state in others)

    def get(self, training: str, key: bytes, id: ModelId, reader: int, segment: str) -> Answer:
        """Do the same as :meth:`peek`, and count a model as delivered and its reader as alive.

        For readers in this process: no connection can break, so no retry is expected. With a wrong
        ``key`` the training looks unregistered, as it does to readers on the network.
        """
        with self._lock:
            state = self._trainings.get(training)
            if state is None or state.key != key:
                return NotReady(started=False, round=0, known_missing={})
            state.missing.found([reader])
            answer = state.peek(id, reader, segment)
            if isinstance(answer, Ready):
                state.delivered(id, reader)
                self._disk.remove(training, state.drop_read())
            return answer

    def delivered(self, training: str, id: ModelId, reader: int, retry_s: float = 0.0) -> None:
        """Record that ``reader`` was sent the model, and may ask again for ``retry_s`` seconds."""
        with self._lock:
            if (state := self._trainings.get(training)) is not None:
                state.delivered(id, reader, retry_s)
                self._disk.remove(training, state.drop_read())

    def known_missing(self, training: str, segment: str) -> Mapping[int, str]:
        """Return node -> reason for the nodes known to be missing in ``segment``."""
        with self._lock:
            return self._state(training).missing.known(segment)

    def held(self, training: str) -> tuple[ModelId, ...]:
        """Return the ids of the stored models of ``training``."""
        with self._lock:
            state = self._trainings.get(training)
            return () if state is None else tuple(state.ids())

    # ----- disk

    def restore(self) -> None:
        """Lock the store for this process and load its trainings and models, newest first.

        Models that exceed the memory limit stay on disk until their training is opened. If this
        fails, the store is unlocked and nothing remains loaded.
        """
        with self._lock:
            before = dict(self._trainings)
            try:
                for restored in self._disk.restored():
                    if restored.name not in before:
                        state = self._trainings[restored.name] = restored.state
                        state.used_at = time.monotonic() - restored.age_s
                        state.is_loaded = False
                        self._load(restored.name, make_room=False)
                        text = "store: loaded %d models from %s, last used %.0f days ago"
                        log.info(text, len(state.ids()), restored.folder, restored.age_s / 86400)
                self._close_outdated()
                self._disk.flush()
            except BaseException:
                self._trainings = before
                self._disk.close()
                raise

    def _load(self, training: str, make_room: bool) -> None:
        """Read the models of a training that are on disk only, as many as fit."""
        with self._lock:
            state = self._trainings.get(training)
            if state is None or state.is_loaded:
                return
            # Before reading, since another training may push the models out again meanwhile.
            state.is_loaded = True
            held = state.ids()
        is_complete = False
        try:
            for one in self._disk.models(training, held):
                with self._lock:
                    if make_room:
                        self._make_room(training, one.model.nbytes, 0)
                    if not self._fits(one.model.nbytes):
                        text = "store: %s was not loaded: the memory limit is reached. %s"
                        log.warning(text, one.id, self.limit_hint)
                        return
                    state.put(one.id, one.model, one.readers, one.keep, one.segment_no)
            is_complete = True
        finally:
            if not is_complete:
                state.is_loaded = False

    @property
    def failed_writes(self) -> int:
        """The number of files that could not be written to the store."""
        return self.store.failed_writes if self.store else 0

    def close_store(self) -> None:
        """Unlock the store."""
        self._disk.close()

    def _close_outdated(self) -> None:
        """Delete the trainings without a checkpoint that have been idle for ``MAX_AGE_S``."""
        if self.store is not None:
            oldest = time.monotonic() - MAX_AGE_S
            for name, state in list(self._trainings.items()):
                if state.used_at < oldest and not (state.attached or state.checkpointed):
                    log.info("store: deleted training %s, which has no checkpoint", name)
                    self.close_training(name)

    # ----- memory

    @property
    def nbytes(self) -> int:
        """The size of all models in bytes."""
        with self._lock:
            return sum(state.nbytes for state in self._trainings.values())

    @property
    def num_models(self) -> int:
        """The number of stored models."""
        with self._lock:
            return sum(len(state.ids()) for state in self._trainings.values())

    def newest_rounds(self, most: int) -> dict[str, int]:
        """Return training -> newest stored round, for the ``most`` most recently used trainings."""
        with self._lock:
            recent = sorted(self._trainings.items(), key=lambda pair: pair[1].used_at)[-most:]
            return {
                name: max((id.round for id in state.ids()), default=0) for name, state in recent
            }

    @contextmanager
    def reserve(self, training: str, nbytes: int, round: int = 0) -> Iterator[Reservation]:
        """Reserve ``nbytes`` for a model of ``round`` that is being received.

        Pass the reservation to :meth:`put`. Raises ``MailboxFull`` if the model does not fit.
        """
        with self._lock:
            reservation = self._reserve(training, nbytes, round)
        try:
            yield reservation
        finally:
            with self._lock:
                self._release(reservation)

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
        for name, state in self._trainings.items():
            incoming = round if name == training else 0
            self._disk.remove(name, state.drop_read(incoming, low_memory=True))
        # A run that has just finished may still evaluate its models, so it goes last.
        idle_since = time.monotonic() - IDLE_S
        others = [
            (state.used_at >= idle_since, state.checkpointed, state.used_at, name)
            for name, state in self._trainings.items()
            if name != training and not state.attached
            if state.finished or state.used_at < idle_since
        ]
        # Final models go last: nodes that were away when a run ended may ask for them.
        for keep_final in (True, False):
            for *_, name in sorted(others):
                if name in self._trainings and not self._fits(nbytes):
                    self._evict(name, keep_final)

    def _evict(self, training: str, keep_final: bool) -> None:
        state = self._trainings[training]
        dropped = state.drop_models(keep_final)
        if state.checkpointed and self.store is not None:
            state.is_loaded = False
            return
        if state.checkpointed and any(id.round for id in dropped):
            text = (
                "gossip peer: dropped the models of training %s to free memory, so its checkpoint "
                "cannot be resumed with them. To keep such models, start the peer with --store DIR."
            )
            log.warning(text, training)
        self._disk.remove(training, dropped)
        if not state.ids():
            self.close_training(training)

    def _reserve(self, training: str, nbytes: int, round: int) -> Reservation:
        """Reserve ``nbytes``, after making room for them."""
        self._make_room(training, nbytes, round)
        if not self._fits(nbytes):
            incoming_too = f" and is receiving {self._reserved} bytes" if self._reserved else ""
            other_runs = sum(s.nbytes for name, s in self._trainings.items() if name != training)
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

    def _release(self, reservation: Reservation) -> None:
        """End a reservation, once the model is stored or has failed to arrive.

        Does nothing the second time, so that error handling may always call it.
        """
        self._reserved -= reservation.nbytes
        reservation.nbytes = 0

    # ----- subscriptions

    @contextmanager
    def watch(self, training: str, node: int, wake: Wake) -> Iterator[None]:
        """Call ``wake`` at every change that may concern a model of ``node``.

        The thread that makes the change calls it while holding the lock. So it must return at once
        and must not wait for anything: that could deadlock.
        """
        watch = object()
        with self._lock:
            self._wakes.setdefault(training, {}).setdefault(node, {})[watch] = wake
        try:
            yield
        finally:
            with self._lock:
                of_training = self._wakes[training]
                del of_training[node][watch]
                if not of_training[node]:  # anybody may ask for endless nodes and trainings
                    del of_training[node]
                if not of_training:
                    del self._wakes[training]

    def wake_all(self) -> None:
        """Wake everyone who waits, for example because the host stops."""
        with self._lock:
            for training in list(self._wakes):
                self._changed(training)

    def _changed(self, training: str, node: int | None = None) -> None:
        """Wake those who wait for ``node`` of ``training``, or for any of its nodes if None."""
        if (state := self._trainings.get(training)) is not None:
            state.used_at = time.monotonic()
        of_training = self._wakes.get(training, {})
        for wakes in of_training.values() if node is None else [of_training.get(node, {})]:
            for wake in wakes.values():
                wake()
