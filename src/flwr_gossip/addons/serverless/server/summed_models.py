"""The models from which the nodes of a secure run have opened a sum. None is trained again."""

from __future__ import annotations

from dataclasses import dataclass, field
from weakref import WeakSet

from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.flower_internals import from_record

from .model_store import ModelRef, ModelStore


@dataclass
class SummedModels:
    """Recognizes those models, and the strategy's copies of them.

    Only the sites' ledgers know the models of the rounds before a resume.
    """

    store: ModelStore
    _refs: WeakSet[ModelRef] = field(default_factory=WeakSet)
    _undigested: WeakSet[ModelRef] = field(default_factory=WeakSet)
    _digests: set[str] = field(default_factory=set)

    def add(self, ref: ModelRef) -> None:
        """Take note of a model whose training has gone into a sum."""
        self._refs.add(ref)
        self._undigested.add(ref)

    def __contains__(self, ref: ModelRef) -> bool:
        store = self.store
        # The strategy can only have copies of models that the ServerApp has fetched.
        for one in [one for one in self._undigested if one in store.records]:
            self._undigested.remove(one)
            self._digests.add(self._digest(one))
        if ref in self._refs:
            return True
        # A new mean may well equal an older model, if no node has changed anything.
        return not store.is_at_nodes(ref) and self._digest(ref) in self._digests

    def _digest(self, ref: ModelRef) -> str:
        return content_digest(from_record(self.store.record(ref)))
