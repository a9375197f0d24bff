"""A real site's masked sums in a server-directed run, whose strategy chooses the weights later.

A node keeps its trained model at its peer, which serves it to nobody else, until an order names a
mean. The result is the mean itself, or a sealed sum (:mod:`..sealed_sums`).

Both are decoded relative to the *start*, the model from which the node has trained. Its peer
usually has that model already, so a trained model and a sealed sum only name it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Set
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import msgspec
from msgspec.structs import replace

from flwr_gossip.addons.secure.pooling import Bodies
from flwr_gossip.addons.secure.protocol import Skipped
from flwr_gossip.addons.secure.sealed_sums import SealedSum
from flwr_gossip.clients.exchange.averaging import Averaging, Mixed, MixingScope, SentModel
from flwr_gossip.clients.exchange.fallback import missing_models
from flwr_gossip.clients.exchange.fetcher import without_waiting
from flwr_gossip.clients.exchange.metadata import ModelMetadata, ReceivedMetadata
from flwr_gossip.clients.exchange.publisher import Publisher
from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model, raw_metadata_of, with_metadata
from flwr_gossip.server_free.errors import GossipError, PeerError
from flwr_gossip.server_free.messages import OTHER_MODELS, MissingModel, Replacement
from flwr_gossip.server_free.peers.client.resource_cache import current_resource_cache
from flwr_gossip.server_free.peers.types import FAILED, INITIAL, Kind, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Source
from flwr_gossip.server_free.sections.model_orders import ModelOrder
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, SUM_SKIPPED

from .group_mean import publish_whole
from .masked_exchange import left_out
from .means import MaskedMeans, Mean
from .terms import Term, mean_of_slots

_START_AT = "start-at"
"""The metadata key for the id under which the node's peer has the start."""


@dataclass(slots=True)
class _CachedStart:
    """Keeps a start between orders: reading it from the peer costs as much CPU as a transfer.

    ``bodies`` has the decoder of the latest sealed sum from that start, under the sum's id.
    """

    key: tuple[object, ...]
    model: Model
    bodies: dict[ModelId, Bodies | None]

    def close(self) -> None:
        self.model, self.bodies = {}, {}


@dataclass(slots=True)
class OrderedMean(Averaging):
    """An :class:`.Averaging` whose only mean is that of the ``order``, among its averagers."""

    order: ModelOrder
    means: MaskedMeans
    publisher: Publisher
    send_part: Callable[[bytes], None]
    _start_at: ModelId | None = None  # the start's id at this node's peer, if that has it
    _pack: Callable[[], bytes] = bytes

    def begin_training(self, stored_at: ModelId | None, start: Model) -> None:
        """Note the start of a training, and its id at this node's peer if that has it."""
        self._start_at = stored_at or (INITIAL if self.order.is_initial else None)
        self._cache_start(stored_at, start)

    def keep_start(
        self, slot: int, round: int, start: Model, trained: Model, metadata: ModelMetadata
    ) -> None:
        """Store the model with which a training began, unless the peer has it."""
        if self._start_at is None:
            self._start_at = self._id(round, slot, Kind.START)
            self.publisher.peer_client.publish(self._start_at, self._shared(start), (), keep=True)
            self._cache_start(self._start_at, start)

    def publish(
        self, slot: int, round: int, h: Model, private: Model, metadata: ModelMetadata
    ) -> SentModel:
        """Store the model for this node alone, and publish only that it has been trained."""
        id, own = self._id(round, slot, Kind.TRAINED), ModelMetadata(start=metadata.start)
        self.publisher.peer_client.publish(id, self._annotated(h, own), (), keep=True)
        metadata = replace(metadata, frozen=frozenset())
        return publish_whole(self.publisher, slot, round, {}, private, metadata)

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the mean; or this node's start if the sum is sealed, or lacks all models."""
        order, node = self.order, self.means.peer_client.context.node
        own = {s: order.model.weights[s] for s, n in enumerate(order.averagers) if n == node}
        if round != order.model.round or not own:
            raise PeerError(f"it has no part in a masked mean of round {round}.")
        models = {own_slot: self._read(self._id(round, own_slot, Kind.TRAINED)) for own_slot in own}
        signature, weight = self.publisher.parts.signature, math.fsum(own.values())
        start = self._start_of(models[min(own)]).model
        digest = ModelMetadata.of(models[min(own)], node, signature).start
        trained = mean_of_slots(models, own, self.means.options.roles)
        term = Term.of(trained, start, weight, order.model.summed(signature))
        nodes = set(order.averagers) - {VACANT}
        send_part = self.send_part if order.change_from in nodes else None
        masks = self.means.options.masks
        bound_to = masks.bound_to(nodes) if masks else None
        mean = self.means.mean(round, nodes, term, bytes.fromhex(order.seal), send_part, bound_to)
        added = frozenset() if isinstance(mean, Skipped) else mean.members
        missing = self._missing(slot, added, mean)
        if isinstance(mean, Mean):
            grown = {n: a.size for n, a in term.base.model.items() if a.shape != start[n].shape}
            summed = mean.sum._replace(header=replace(mean.sum.header, grown=grown))
            if order.seal:
                self._keep(summed, start, tuple(entry.slot for entry in missing))
            if send_part:
                self._pack = partial(self._packed, summed, start, is_in_parts=True)
        metadata = ModelMetadata(examples=weight, start=digest)
        return Mixed(
            dict(start if isinstance(mean, Skipped) or order.seal else mean.model),
            round + 1,
            missing=missing,
            is_average=bool(added),
            received_metadata=ReceivedMetadata({ModelId(round, slot, node): metadata}),
        )

    def unsealed(self) -> Mixed | None:
        """Return the order's mean from this node's sealed sum, or None if that is impossible.

        Without the key, return the start instead, and let :meth:`packed` return the sum.
        """
        model, options = self.order.model, self.means.options
        node, signature = self.means.peer_client.context.node, self.publisher.parts.signature
        if not (model.sealed and node in model.sealed.holders and options.masks):
            return None
        with suppress(GossipError):  # the ServerApp asks another member
            stored = self._read(id := self._id(model.round, model.sealed.slot, Kind.SEALED))
            cached = self._start_of(stored)
            start = cached.model
            sealed = SealedSum.of_model(stored)._replace(bodies=cached.bodies.get(id))
            if not model.sealed.key:
                self._pack = partial(self._packed, sealed, start, is_in_parts=False)
                return Mixed(dict(start), next_round=0)
            mean = sealed.mean(model.sealed.key, start, options.masks.update_bits, options.roles)
            absent = ModelMetadata.of(stored, node, signature).missing_slots
            return Mixed(dict(mean), next_round=0, metadata=ModelMetadata(missing_slots=absent))
        return None

    def packed(self, mean: Model) -> bytes:
        """Return the masked sum for the ServerApp; no bytes if this node has none."""
        return self._pack()

    def _packed(self, sealed: SealedSum, start: Model, is_in_parts: bool) -> bytes:
        signature = self.order.model.summed(self.publisher.parts.signature)
        start = {spec.name: start[spec.name] for spec in signature}
        is_needed = sealed.header.is_common and quick_digest(start) != self.order.start_digest
        return sealed.packed(start if is_needed else None, is_in_parts)

    def _keep(self, sealed: SealedSum, start: Model, absent: tuple[int, ...]) -> None:
        """Store a sealed sum."""
        id = self._id(self.order.model.round, self.order.model.number, Kind.SEALED)
        message = self._annotated(sealed.to_model(), ModelMetadata(missing_slots=absent))
        self.means.peer_client.publish(id, message, (), keep=True)
        self._cache_start(self._start_at, start, {id: sealed.bodies})

    def _missing(self, slot: int, added: Set[int], mean: Mean | Skipped) -> list[MissingModel]:
        """Return the order's models that are not in the sum."""
        model, peer_client = self.order.model, self.means.peer_client
        not_arrived, active = [], self.publisher.plan.active(model.round)
        for other in sorted(model.included_slots):
            if active[other] not in added:
                id = ModelId(model.round, other, active[other])
                answer = left_out(peer_client, id, has_failed=False)
                if isinstance(mean, Skipped) and answer.reason.endswith(LEFT_OUT):
                    answer = Missing(id, FAILED, f"{SUM_SKIPPED}: {mean.reason}")
                not_arrived.append((Source(other, id.node, 0.0), answer))
        node = peer_client.context.node
        return missing_models(not_arrived, node, slot, Replacement(OTHER_MODELS))

    def _annotated(self, message: Model, metadata: ModelMetadata) -> Model:
        start_at = {_START_AT: msgspec.json.encode(self._start_at).decode()}
        return with_metadata(metadata.attached_to(message, ()), **start_at)

    def _start_of(self, message: Model) -> _CachedStart:
        """Return the start that a message names, and remove it from the cache."""
        self._start_at = msgspec.json.decode(raw_metadata_of(message)[_START_AT], type=ModelId)
        cache = current_resource_cache.get()
        cached = cache.take(_CachedStart) if cache else None
        if cached and cached.key == self._cache_key(self._start_at):
            return cached
        return _CachedStart((), self._shared(self._read(self._start_at)), {})

    def _shared(self, start: Model) -> Model:
        """Return a start without the arrays beside it, such as a server optimizer's state."""
        return {spec.name: start[spec.name] for spec in self.publisher.parts.signature}

    def _cache_start(
        self, id: ModelId | None, start: Model, bodies: dict[ModelId, Bodies | None] | None = None
    ) -> None:
        if cache := current_resource_cache.get():
            cache.put(
                _CachedStart(self._cache_key(id), self._shared(start) if id else {}, bodies or {})
            )

    def _cache_key(self, id: ModelId | None) -> tuple[object, ...]:
        context = self.means.peer_client.context
        return context.training, context.key, context.run_no, id  # a resume may reuse the ids

    def _read(self, id: ModelId) -> Model:
        (answer,) = self.publisher.peer_client.fetch([id], without_waiting(self.means.timeouts))
        if isinstance(answer, Missing):
            raise PeerError(f"its peer has lost a model of round {id.round}: {answer.reason}.")
        return answer

    def _id(self, round: int, slot: int, kind: Kind) -> ModelId:
        return ModelId(round, slot, self.means.peer_client.context.node, kind)
