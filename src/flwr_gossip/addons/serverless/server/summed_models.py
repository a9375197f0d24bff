"""Remembers the starting models of a run's secure sums, so that none is trained twice.

Two sums from the same model could reveal a single node's update.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from weakref import WeakSet

from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.flower_internals import from_record

from .access import ModelRef
from .model_store import ModelStore


@dataclass
class SummedModels:
    """The set of these models. It recognizes the strategy's copies by their digests.

    Only the sites' ledgers know the models of the rounds before a resume.
    """

    store: ModelStore
    _refs: WeakSet[ModelRef] = field(default_factory=WeakSet)
    _undigested: WeakSet[ModelRef] = field(default_factory=WeakSet)
    _digests: set[str] = field(default_factory=set)

    def add(self, ref: ModelRef) -> None:
        """Add a model whose updates have gone into a secure sum."""
        self._refs.add(ref)
        self._undigested.add(ref)

    def __contains__(self, ref: ModelRef) -> bool:
        store = self.store
        # The strategy can only have copies of models that the ServerApp has fetched.
        for fetched in [r for r in self._undigested if r in store.records]:
            self._undigested.remove(fetched)
            self._digests.add(self._digest(fetched))
        if ref in self._refs:
            return True
        # A new mean may well equal an older model, if no node has changed anything.
        return not store.is_at_nodes(ref) and self._digest(ref) in self._digests

    def _digest(self, ref: ModelRef) -> str:
        return content_digest(from_record(self.store.record(ref)))
