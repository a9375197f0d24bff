"""Simulates the default masks: the same integers as at real sites, added in the open.

The nodes exchange their models as in a run without masks, which also decides what happens if some
are missing. Only the numbers of each mean are replaced. The first reader in a process computes
them, and the others share its result.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from flwr_gossip.addons.secure.pooling import open_mean
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.clients.exchange.averaging import Averaging, Mixed, MixingScope, SentModel
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.server_free.arrays.models import Model, same_bits
from flwr_gossip.server_free.arrays.serialization import SharedModel
from flwr_gossip.server_free.messages import Arrived, ExchangeOptions
from flwr_gossip.server_free.peers.types import Traffic

from .terms import StoredTerms, Term

_KEPT_MEANS = 2
"""If a network withholds models, the mean that most nodes get must outlast the others."""

_latest: dict[Hashable, Model] = {}
"""The process's LRU cache of means. On a miss, each thread computes the mean, so none blocks."""

Weights = Mapping[int, Mapping[int, float]]
"""Node -> slot -> weight."""


@dataclass(slots=True)
class OpenMean:
    """Wraps the ``plain`` :class:`.Averaging`; ``number`` names a server-directed mean."""

    plain: Averaging
    stored: StoredTerms
    options: ExchangeOptions
    first: int
    arrived: Arrived | None
    number: int
    _extra_bytes: int = 0
    _extra_fetches: int = 0

    def publish(
        self, slot: int, round: int, h: Model, private: Model, metadata: ModelMetadata
    ) -> SentModel:
        """Publish the whole model."""
        return self.plain.publish(slot, round, h, private, metadata)

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the plain mixed model, with the bits that it would have under masks."""
        mixed = self.plain.average(slot, round, scope)
        if round < self.first or not mixed.is_average:
            return mixed
        context, arrived = self.stored.peer_client.context, self.arrived
        if arrived and arrived.round == round and arrived.is_lost:
            for node, slots in self._weights(mixed).items():
                start = self.stored.term(round, node, slots).base.model
                return structs.replace(mixed, model={**mixed.model, **start})
        withheld = frozenset(arrived.missing if arrived and arrived.round == round else ())
        key = context.key, context.training, round, self.number, withheld
        mean = _latest.get(key)
        if mean is None:
            before = self.stored.peer_client.traffic
            mean = self._compute(round, self._weights(mixed))
            after = self.stored.peer_client.traffic
            self._extra_bytes += after.bytes_fetched - before.bytes_fetched
            self._extra_fetches += after.fetches - before.fetches
        _latest.pop(key, None)
        _latest[key] = mean
        for old in list(_latest)[:-_KEPT_MEANS]:
            _latest.pop(old, None)
        return structs.replace(mixed, model={**mixed.model, **mean})

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return the traffic of the plain exchange."""
        traffic = self.plain.logical_traffic(traffic)
        if not self._extra_fetches:
            return traffic
        return replace(
            traffic,
            bytes_fetched=traffic.bytes_fetched - self._extra_bytes,
            fetches=traffic.fetches - self._extra_fetches,
        )

    def _weights(self, mixed: Mixed) -> Weights:
        weights: dict[int, dict[int, float]] = {}
        for id, metadata in mixed.received_metadata.by_model.items():
            weight = metadata.examples if self.options.weighted_by else 1.0
            if weight and metadata.failure is None:
                weights.setdefault(id.node, {})[id.slot] = weight
        return weights

    def _compute(self, round: int, weights: Weights) -> Model:
        """Return the mean in arrays that a peer stores without a copy; none without weights."""
        nodes, roles = tuple(sorted(weights)), self.options.roles
        if not nodes:
            return {}

        def term_of(node: int) -> Term:
            return self.stored.term(round, node, weights[node])

        if roles.growing:  # a sum leaves out the nodes whose vectors have other lengths
            lengths = {node: tuple(term_of(node).lengths(roles)) for node in nodes}
            usual = Counter(lengths.values()).most_common(1)[0][0]
            nodes = tuple(node for node in nodes if lengths[node] == usual)
        return SharedModel.of(self._mean(round, nodes, term_of)).decoded()

    def _mean(self, round: int, nodes: Sequence[int], term_of: Callable[[int], Term]) -> Model:
        """Return the mean of ``nodes``. Their models are read anew each time: they may be large."""
        base = term_of(nodes[0]).base
        if not all(_is_same(base, term_of(node).base) for node in nodes[1:]):
            base = StartModel.unknown(base.model)

        def members() -> Iterable[tuple[int, Model, float]]:
            for node in nodes:
                term = term_of(node)
                yield node, term.model, term.weight

        return open_mean(base, members, len(nodes), self.options, round)


def _is_same(base: StartModel, other: StartModel) -> bool:
    pairs = zip(base.model.values(), other.model.values(), strict=True)
    return all(a is b or same_bits(a, b) for a, b in pairs)
