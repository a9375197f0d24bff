"""Simulates secure aggregation for clients that run sequentially: the same integers, without masks.

Each node publishes its trained model, and beside it the model that it began with. The first reader
in a process adds up the vectors of all members, and the others share its result.

A vector's *head* has the weight, and its *body* the quantized update. The ``_spared`` counters
correct the measured traffic to a deployment's, without the sums, which the ServerApp adds.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from msgspec import structs

from flwr_gossip.addons.secure.masks import Vector, added_up
from flwr_gossip.addons.secure.metrics import Reply
from flwr_gossip.addons.secure.noise import NoisyBodies, noise_key
from flwr_gossip.addons.secure.pooling import NO_MODEL, Heads, Input, group_of, open_mean
from flwr_gossip.addons.secure.protocol import SumParams
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.clients.exchange.averaging import Mixed, MixingScope, SentModel
from flwr_gossip.clients.exchange.fallback import NotArrived, missing_models
from flwr_gossip.clients.exchange.fetcher import Fetcher, initial_arrays
from flwr_gossip.clients.exchange.metadata import ModelMetadata, ReceivedMetadata
from flwr_gossip.clients.exchange.omissions import OmittingPeerClient
from flwr_gossip.clients.exchange.publisher import Publisher
from flwr_gossip.clients.exchange.validator import ValidModel, not_trained, received_metadata_in
from flwr_gossip.clients.user.records import split
from flwr_gossip.server_free.arrays.models import Model, Signature, num_bytes
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.messages import (
    FROM_SCRATCH,
    Arrived,
    ExchangeOptions,
    Replacement,
    replaced_by,
)
from flwr_gossip.server_free.peers.types import FAILED, FetchTimeouts, Missing, ModelId, Traffic
from flwr_gossip.server_free.plans import Plan, Source, in_fetch_order
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, SUM_SKIPPED, Secure

from .group_mean import publish_whole


class _Sum(NamedTuple):
    """The result of a round for all its readers."""

    mean: Model | None
    """None if the sum is skipped."""
    not_arrived: NotArrived
    received: ReceivedMetadata
    members: frozenset[int]
    holders: frozenset[int] = frozenset()
    """The members that would have the mean."""
    mean_bytes: int = 0


_latest: dict[Hashable, _Sum] = {}
"""The sum used last in this process. Threads that miss it compute it too, so that none waits."""


@dataclass(slots=True)
class UnmaskedMean:
    """An :class:`.Averaging` with the results of :class:`.GroupMean`.

    ``arrived`` has the slots that the ServerApp has left out of the sum. If nobody has trained in
    the latest round, it is about an earlier one.
    """

    plan: Plan
    peer_client: OmittingPeerClient
    timeouts: FetchTimeouts
    signature: Signature
    options: ExchangeOptions
    secure: Secure
    fetcher: Fetcher
    publisher: Publisher
    arrived: Arrived | None
    _spared_bytes: int = 0
    _spared_fetches: int = 0

    def publish(
        self, slot: int, round: int, h: Model, private: Model, metadata: ModelMetadata
    ) -> SentModel:
        """Publish a trained model; ``private`` is the model with which its training began."""
        if self.secure.noise:  # drawn here, so that all who compute the mean get the same noise
            metadata = structs.replace(metadata, noise_key=noise_key())
        return publish_whole(self.publisher, slot, round, h, private, metadata)

    def average(self, slot: int, round: int, scope: MixingScope) -> Mixed:
        """Return the mean, or the model that the round began with if its sum is skipped."""
        if self.arrived and self.arrived.round < round:
            last_mixed = self.average(slot, self.arrived.round, scope)
            return Mixed(last_mixed.model, round + 1, is_average=False)
        context = self.peer_client.context
        left_out = frozenset(self._left_out(round))
        key = context.key, context.training, round, self.plan.active(round), left_out
        summed = _latest.get(key)
        if summed is None:
            old_traffic = self.peer_client.traffic
            summed = self._sum(round)
            self._spared_bytes -= self.peer_client.traffic.bytes_fetched - old_traffic.bytes_fetched
            self._spared_fetches -= self.peer_client.traffic.fetches - old_traffic.fetches
            _latest.clear()
            _latest[key] = summed
        if summed.mean is None:
            return self._unchanged(slot, round, summed)
        if context.node not in summed.holders:
            self._spared_bytes += summed.mean_bytes
            self._spared_fetches += 1
        replacement = replaced_by(has_own=False, is_exact=True)
        missing = missing_models(summed.not_arrived, context.node, slot, replacement)
        model = dict(summed.mean)
        return Mixed(
            model, round + 1, missing=missing, received_metadata=summed.received, is_common=True
        )

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return the traffic of a node that fetches only a mean; the ServerApp adds the sums."""
        return replace(
            traffic,
            bytes_fetched=traffic.bytes_fetched + self._spared_bytes,
            fetches=traffic.fetches + self._spared_fetches,
        )

    def _left_out(self, round: int) -> Mapping[int, str]:
        return self.arrived.missing if self.arrived and self.arrived.round == round else {}

    def _sum(self, round: int) -> _Sum:
        """Read the models of a round, and add them up unless there are too few."""
        row = self.plan.row(0, round)
        inputs: dict[int, Input] = {}
        metadata: dict[ModelId, ModelMetadata] = {}
        not_arrived: NotArrived = []
        for source, answer, member_input in self._read(row, round):
            metadata |= received_metadata_in(answer).by_model
            if member_input is not None:
                inputs[source.node] = member_input
            if isinstance(answer, Missing):
                not_arrived.append((source, answer))
        group = group_of(inputs, self.secure)
        params = SumParams.of_training(frozenset(source.node for source in row))
        members = frozenset(inputs)
        heads = Heads(self.secure, group)
        if reason := heads.shortage(params):
            not_arrived = _skipped(row, round, dict(not_arrived), reason)
            return _Sum(None, not_arrived, ReceivedMetadata(metadata), members)

        total = added_up([Vector(heads.head(member_input)) for member_input in inputs.values()])
        weight = heads.weight(total.head)
        trainers = [source for source in row if source.node in heads.with_model]
        base = self._base(round, trainers[0])
        if self.secure.noise:
            bodies = NoisyBodies(base, self.secure.noise, len(group.hiding))
            mean = self._noisy_mean(round, [s for s in trainers if s.node in group.hiding], bodies)
        else:
            models = partial(self._models, trainers, round)
            mean = open_mean(base, models, len(members), self.options, round)
        examples = weight / len(trainers)
        for id, entry in metadata.items():
            if id.node in heads.with_model and entry.examples is not None:
                metadata[id] = structs.replace(entry, examples=examples)
        omitted = set(self.peer_client.omitted(mean))
        mean_bytes = num_bytes({name: array for name, array in mean.items() if name not in omitted})
        return _Sum(
            mean, not_arrived, ReceivedMetadata(metadata), members, heads.with_model, mean_bytes
        )

    def _base(self, round: int, trainer: Source) -> StartModel:
        start = self.fetcher.untrained(trainer.slot, round)
        if start is None:
            raise PeerError(f"the model from which round {round} began is gone.")
        return StartModel(split(start.model, ())[0])

    def _noisy_mean(self, round: int, trainers: list[Source], bodies: NoisyBodies) -> Model:
        """Return the mean of the clipped updates, with each member's share of the noise."""
        total = None
        for source, answer, _ in self._read(trainers, round):
            if isinstance(answer, Missing) or not answer.metadata.noise_key:
                raise PeerError(f"the model of node {source.node} from round {round} is gone.")
            vector = Vector((), bodies.body(answer.model, answer.metadata.noise_key))
            total = vector if total is None else added_up([total, vector])
        return bodies.mean(total.body if total else ())

    def _models(self, trainers: list[Source], round: int) -> Iterator[tuple[int, Model, float]]:
        """Yield each node with its model and its weight, one at a time, since they may be large."""
        for source, answer, member_input in self._read(trainers, round):
            if member_input is None or isinstance(answer, Missing):
                raise PeerError(f"the model of node {source.node} from round {round} is gone.")
            yield source.node, answer.model, member_input.weight

    def _read(
        self, sources: Sequence[Source], round: int
    ) -> Iterator[tuple[Source, ValidModel | Missing, Input | None]]:
        """Yield each source with its answer, and with its input if it is a member."""
        ids = [ModelId(round, source.slot, source.node) for source in sources]
        left_out = self._left_out(round)
        base = None
        messages = self.peer_client.fetch_each(ids, self.timeouts)
        for source, id, message in zip(sources, ids, messages, strict=True):
            answer = self.fetcher.accept(id, message)
            if left_out.get(source.slot) == LEFT_OUT:
                yield source, Missing(id, "known", f"node {id.node} {LEFT_OUT}"), None
            elif isinstance(message, Missing):
                yield source, message, None
            elif isinstance(answer, Missing):
                yield source, answer, NO_MODEL if answer.kind == FAILED else None
            else:
                # Read the node's own weight: in ``answer``, the order's weight has replaced it.
                metadata = ModelMetadata.of(message, id.node, self.signature)
                reply = Reply({}, {}) if metadata.is_trained else None
                base = base or self._base(round, source)
                is_unchanged = base.equals(answer.model)
                examples, weighted_by = metadata.examples or 0.0, self.options.weighted_by
                member_input = Input.of_training(
                    reply, examples, weighted_by, self.secure, is_unchanged
                )
                yield source, answer, member_input

    def _unchanged(self, slot: int, round: int, summed: _Sum) -> Mixed:
        """Return the model with which a skipped round began, preferably a member's copy."""
        not_arrived, received = summed.not_arrived, summed.received
        row = in_fetch_order(self.plan.row(slot, round), slot)
        for source in sorted(row, key=lambda source: source.node not in summed.members):
            if untrained := self.fetcher.untrained(source.slot, round):
                model, replacement = untrained.model, Replacement.untrained(source.slot)
                not_arrived = [(s, why) for s, why in not_arrived if s != source] or not_arrived
                received |= received_metadata_in(untrained)
                break
        else:
            model = initial_arrays(self.peer_client, self.timeouts)
            replacement = Replacement(FROM_SCRATCH)
        missing = missing_models(not_arrived, self.peer_client.context.node, slot, replacement)
        return Mixed(
            dict(model), round + 1, missing=missing, is_average=False, received_metadata=received
        )


def _skipped(
    row: Sequence[Source], round: int, not_arrived: Mapping[Source, Missing], reason: str
) -> NotArrived:
    """Return all models of a round as missing, as they are if its nodes have skipped their sum."""
    missing: NotArrived = []
    for source in row:
        id = ModelId(round, source.slot, source.node)
        text = not_trained(id.node, f"{SUM_SKIPPED}: {reason}")
        missing.append((source, not_arrived.get(source) or Missing(id, FAILED, text)))
    return missing
