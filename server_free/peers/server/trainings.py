"""The registry of a peer's trainings: looks up their state and members, and deletes old ones.

A *training* is a run together with the runs that resume it. Its models are in memory, and also on
disk if the peer has a *store*. Its *accounts*, the nodes' records of their privacy budgets and
secure sums, are stored like models but outlive them.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Collection
from dataclasses import replace
from logging import INFO

from flwr_gossip.server_free.peers.auth import fingerprint
from flwr_gossip.server_free.peers.types import (
    CLEARED,
    INITIAL,
    Kind,
    ModelId,
    StaleRun,
    Unregistered,
)
from flwr_gossip.server_free.sites.membership import NO_MEMBERS, Membership
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.platforms import return_free_memory

from .store import NoStore, Restored, Store
from .training_state import TrainingState

MAX_AGE_S = 7 * 24 * 3600.0
"""Idle time after which a store deletes a training that has no checkpoint to resume from."""


class Trainings:
    """The trainings of a :class:`.Mailbox` by name, in memory and in its ``store``.

    ``on_close`` is called with the name of each training that is deleted. Callers must hold
    ``lock``, except for the methods that take it themselves.
    """

    def __init__(self, store: Store | None, on_close: Callable[[str], None]) -> None:
        self.store = store
        self.disk = store or NoStore()
        self.lock = threading.RLock()
        self.states: dict[str, TrainingState] = {}
        self._on_close = on_close

    def restore(self) -> list[Restored]:
        """Lock the store, register its trainings without their models, and return them.

        Outdated ones are deleted at once, so that their models are not read in vain.
        """
        restored = [t for t in self.disk.restored() if t.name not in self.states]
        for training in restored:
            used_at = time.monotonic() - training.age_s
            self.states[training.name] = replace(training.state, used_at=used_at, is_loaded=False)
        self.close_outdated()
        return restored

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
            member_lists = [state.members for state in self.states.values()]
        return {
            certificate
            for members in member_lists
            for node, certificate in enumerate(members.certificates)
            if node not in members.removed
        }

    def offering_final_models(self) -> list[tuple[str, tuple[bytes, ...]]]:
        """Return the name and relay tickets of each training with relays whose final model is here.

        Right after the store was loaded, the oldest training comes first, since loading begins with
        the newest.
        """
        with self.lock:
            return [
                (name, state.tickets)
                for name, state in reversed(self.states.items())
                if state.tickets and any(id.kind == Kind.FINAL for id in state.ids())
            ]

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

    def newest_rounds(self, count: int) -> dict[str, int]:
        """Return training -> newest stored round, for the ``count`` last used trainings."""
        with self.lock:
            recent = sorted(self.states.items(), key=lambda pair: pair[1].used_at)[-count:]
            return {
                name: max((id.round for id in state.ids()), default=0) for name, state in recent
            }

    def close(self, training: str) -> None:
        """Delete ``training`` with its models."""
        with self.lock:
            self.states.pop(training, None)
            self.disk.forget(training)
            self._on_close(training)

    def release(self, training: str, node: int, mark: int) -> None:
        """Delete the models of a node whose run has finished, except for its accounts.

        The final model also stays if ``mark`` is ``RELEASED``, but not if it is ``CLEARED``.
        """
        lasting_kinds = (Kind.ACCOUNT, Kind.FINAL)
        kept_kinds = (Kind.ACCOUNT,) if mark == CLEARED else lasting_kinds
        with self.lock:
            state = self.state(training)
            dropped = state.drop(lambda id: id.node == node and id.kind not in kept_kinds)
            # Another node on this peer may have failed to save its final model.
            if all(id.kind in lasting_kinds or id == INITIAL for id in state.ids()):
                dropped += state.drop(lambda id: id == INITIAL)
                state.checkpoint = -1
                self.disk.save_state(training, state)
        self.disk.remove(training, dropped)
        return_free_memory()

    def drop(self, training: str, saving_nodes: Collection[int]) -> None:
        """Give up the checkpoint of a training that nobody will continue.

        Its models are deleted at once if its nodes are among the ``saving_nodes``, which have a
        final model on disk. Otherwise they expire like those of any run without a checkpoint.
        """
        with self.lock:
            state = self.states.get(training)
            if state is None or state.attached or not state.checkpointed:
                return
            state.checkpoint = -1
            self.disk.save_state(training, state)
            nodes = {id.node for id in state.ids() if id != INITIAL}
            if self.store and saving_nodes and nodes.issubset(saving_nodes):
                self._keep_only_accounts(training, self.store)
        return_free_memory()

    def close_outdated(self) -> None:
        """Delete the trainings without a checkpoint that have been idle for ``MAX_AGE_S``.

        Their accounts of privacy and of secure sums stay.
        """
        if self.store is None:
            return
        oldest = time.monotonic() - MAX_AGE_S
        for name, state in list(self.states.items()):
            if state.used_at < oldest and not (state.attached or state.checkpointed):
                self._keep_only_accounts(name, self.store)

    def _keep_only_accounts(self, training: str, store: Store) -> None:
        state = self.states[training]
        if store.keep_only_accounts(training):
            state.drop(lambda id: id.kind != Kind.ACCOUNT)
            state.members = NO_MEMBERS  # or their certificates would be trusted for good
        else:
            log(INFO, "store: deleted training %s, which has no checkpoint", training)
            self.close(training)

    def remove_orphan(self, training: str, id: ModelId) -> None:
        """Delete the file of ``id`` if the model was written in vain.

        The file was written outside the lock. Meanwhile the training may have been closed, in which
        case the write has recreated its deleted folder. Or another run may have resumed the
        training. If that run has published the same ``id``, the file may belong to either run, and
        stays.
        """
        state = self.states.get(training)
        if state is None:
            self.disk.forget(training)
        elif id not in state:
            self.disk.remove(training, [id])
