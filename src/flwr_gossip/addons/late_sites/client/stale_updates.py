"""Substitutes stale updates for the models of stragglers when a client computes a mean.

This serves the option ``wait_for``, for means that the ServerApp directs. A late node's peer stores
its newest update in *shards*, one for each part of the model, and in one of two buffers
(``place``). The mean's ``stand_ins`` has each late slot's update, if any, and ``catch_up`` is c
below.

A late node i has trained h_i from z_i, and the round began from z. If the averaging code fetches
that node's model or a part of it, it gets::

    h_i + c (z - z_i)          c = min(1, 0.5 / sum_i s_i (d_i - 1))

Here s_i is a node's share of the mean's weight, and d_i the rounds that it needs for a training.
With any c, the mean comes to rest where that of FedAvg does. With c = 1, it is that of MIFA (X. Gu
et al., "Fast Federated Learning in the Presence of Arbitrary Device Unavailability", NeurIPS 2021),
and only the update u = h_i - z_i is fetched. That adds one update d_i times, which diverges if late
nodes have much of the weight. An array that the training has not changed is taken from z.

Only weights are reused. All other arrays, such as BatchNorm's statistics, are averaged over the
nodes that were on time: an old step can take a variance below zero. So a substitute is marked as
late, and has no weight in their sums.

Weights may be a variance too, if they began without a negative number, and have none in z or after
the late node's training. Such a number keeps its value of z if the update would take it to zero or
below, and the ServerApp warns of that.

For d_i, the ServerApp takes the rounds of the node's last training, or the least that its current
one takes, if that is more. A late node sends its update again in each round, and its model too if c
is below 1.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from itertools import chain
from typing import Any

import numpy as np
from msgspec.structs import replace

from flwr_gossip.clients.exchange import ties
from flwr_gossip.clients.exchange.averaging import Mixed
from flwr_gossip.clients.exchange.fetcher import initial_arrays, without_waiting
from flwr_gossip.clients.exchange.metadata import ModelMetadata
from flwr_gossip.clients.exchange.model_parts import ModelParts
from flwr_gossip.clients.exchange.validator import ModelValidator, ValidModel
from flwr_gossip.server_free.arrays.models import Model, raw_metadata_of, with_metadata
from flwr_gossip.server_free.arrays.roles import Array
from flwr_gossip.server_free.errors import PeerError, WireError
from flwr_gossip.server_free.messages import Finding
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import NO_DESTINATIONS, Destinations
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId
from flwr_gossip.server_free.sections.model_orders import INITIAL_NUMBER, ModelAtNodes
from flwr_gossip.server_free.support.logs import node_list

from .stored_updates import (
    ShardSpec,
    has_model,
    has_shard_spec,
    is_of_round,
    model_buffer,
    num_shards,
    shard_id,
    shard_specs_of,
    signed_in,
)


class StaleUpdatePeerClient:
    """Wraps a :class:`.PeerClient`, and builds the late models of ``mean`` from stale updates."""

    def __init__(
        self,
        peer_client: PeerClient,
        mean: ModelAtNodes,
        parts: ModelParts,
        validator: ModelValidator,
        timeouts: FetchTimeouts,
    ) -> None:
        self._peer_client = peer_client
        self._mean = mean
        self._parts = parts
        self._validator = validator
        self._timeouts = timeouts
        self._active = parts.plan.active(mean.round)
        self._slots = {self._active[slot]: slot for slot in mean.stand_ins}
        self._updates = {
            self._active[slot]: update
            for slot, update in mean.stand_ins.items()
            if update and slot in mean.weights
        }
        self._joined: dict[int, dict[int, Model | Missing]] = {}  # by buffer, for the latest node
        self._findings: set[tuple[Finding, str]] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._peer_client, name)

    def fetch(self, wants: Sequence[ModelId], timeouts: FetchTimeouts) -> list[Model | Missing]:
        """Return the answers in the order of ``wants``."""
        return list(self.fetch_each(wants, timeouts))

    def fetch_each(
        self,
        wants: Sequence[ModelId],
        timeouts: FetchTimeouts,
        oldest: int = 0,
        into: Destinations = NO_DESTINATIONS,
    ) -> Iterator[Model | Missing]:
        """Yield the answers; shards of updates are fetched together with all other messages."""
        requests = [self._ids_to_fetch(id) for id in wants]
        answers = iter(self._peer_client.fetch_each(list(chain(*requests)), timeouts, oldest, into))
        for id, requested in zip(wants, requests, strict=True):
            if not requested:
                yield Missing(id, "known", f"node {id.node} is still training")
            elif requested == [id]:
                yield next(answers)
            else:
                yield self._build_substitute(id, [next(answers) for _ in requested])

    def completed(self, mixed: Mixed) -> Mixed:
        """Add the findings to ``mixed``, and do not report left-out late nodes as missing."""
        mean = self._mean
        left_out = mean.stand_ins.keys() - mean.weights.keys()  # the ServerApp knows them
        missing = [
            model
            for model in mixed.missing
            if model.round != mean.round or model.slot not in left_out
        ]
        return replace(mixed, missing=missing, findings=mixed.findings | self._findings)

    def _ids_to_fetch(self, id: ModelId) -> list[ModelId]:
        """Return the ids to fetch for ``id``; none for a late node without an update."""
        is_trained = id.round == self._mean.round and id.kind in (Kind.HALF_STEP, Kind.PART)
        if not is_trained or id.node not in self._slots:
            return [id]
        if id.node not in self._updates:
            return []
        buffer = self._updates[id.node].place
        buffers = [buffer, model_buffer(buffer)] if self._mean.catch_up < 1 else [buffer]
        return [shard_id(id.node, buffer, self._part_index(id)) for buffer in buffers]

    def _part_index(self, id: ModelId) -> int:
        """Return which part of its model ``id`` is."""
        part_slots = self._parts.part_slots(self._slots[id.node], id.round)
        return part_slots.index(id.slot) if id.kind == Kind.PART else 0

    def _build_substitute(self, id: ModelId, fetched: Sequence[Model | Missing]) -> Model | Missing:
        """Build the model or part ``id`` from the shards that :meth:`_ids_to_fetch` has named."""
        slot, signature = self._slots[id.node], self._parts.signature
        update = self._updates[id.node]
        shard_spec = shard_specs_of(self._parts, slot, id.round)[self._part_index(id)]
        shard = self._shard(id.node, update.place, shard_spec, fetched[0])
        if isinstance(shard, Missing):
            return Missing(id, shard.kind, shard.reason)
        try:
            metadata = ModelMetadata.of(shard, id.node, signature)
        except WireError as error:
            return Missing(id, "damaged", f"the update of node {id.node}: {error}")
        model = dict(self._start)
        if id.kind == Kind.PART:
            model = self._parts.part(id.round, id.slot, of_slot=slot).of(model)
        catch_up = self._mean.catch_up
        # Without h, the substitute is z + c u, which is stable too.
        trained: Model | Missing = model
        if catch_up < 1 and has_model(shard):
            trained = self._shard(id.node, model_buffer(update.place), shard_spec, fetched[1])
        if isinstance(trained, Missing):
            return Missing(id, trained.kind, trained.reason)
        # The arrays in which the training has left a negative number are no variances.
        signed = signed_in(shard, signature)
        for name, step in shard.items():
            z = model.get(name)
            fits = z is not None and _fits(step, z) and _fits(trained.get(name), z)
            if z is None or not fits or not self._validator.roles.is_trained(name, z):
                return Missing(id, "refused", f"the update of node {id.node} has other arrays")
            updated = np.add(z.reshape(-1), step.reshape(-1))
            if catch_up < 1:
                h = trained[name].reshape(-1)
                updated = (h + catch_up * (updated - h)).astype(z.dtype, copy=False)
            updated = updated.reshape(z.shape)
            model[name] = updated if name in signed else self._keep_positive(name, updated, z)
        for name in ties.omitted_ties(metadata.tied, signature) & model.keys():
            if id.kind == Kind.PART:
                del model[name]
            else:
                model[name] = model[metadata.tied[name]]
        late_metadata = ModelMetadata(
            examples=update.examples, late_share=1.0, names=metadata.names, tied=metadata.tied
        )
        return late_metadata.attached_to(model, signature)

    def _keep_positive(self, name: str, updated: Array, z: Array) -> Array:
        """Return an ``updated`` part of z, without steps that would spoil a possible variance."""
        roles = self._validator.roles
        # Test all of z, so that all parts agree.
        if not roles.is_positive(name, self._start[name]):
            return updated
        positive = roles.kept_positive(name, updated, z)
        if positive is not updated:
            self._findings.add(("update kept positive", name))
        return positive

    def _shard(
        self, node: int, buffer: int, shard_spec: ShardSpec, fetched: Model | Missing
    ) -> Model | Missing:
        """Return the ``fetched`` shard if it matches; else slice it from the joined shards."""
        if isinstance(fetched, Missing):
            if fetched.kind != "dropped":  # else the update may only have fewer shards
                return fetched
        elif is_of_round(fetched, self._updates[node].round) and has_shard_spec(
            fetched, shard_spec
        ):
            return fetched
        if node not in self._joined:
            self._joined = {node: {}}
        if buffer not in self._joined[node]:
            self._joined[node][buffer] = self._join_shards(node, buffer)
        joined = self._joined[node][buffer]
        if isinstance(joined, Missing):
            return joined
        shard = {name: joined[name][where] for name, where in shard_spec if name in joined}
        return with_metadata(shard, **raw_metadata_of(joined))

    def _join_shards(self, node: int, buffer: int) -> Model | Missing:
        """Fetch all shards, and join their flat arrays; keep the first shard's metadata."""
        update = self._updates[node]
        id = partial(shard_id, node, buffer)
        (first,) = self._peer_client.fetch([id(0)], self._timeouts)
        if isinstance(first, Missing):
            return first
        other_ids = [id(number) for number in range(1, num_shards(first))]
        slices: dict[str, list[Array]] = {}
        for shard in [first, *self._peer_client.fetch(other_ids, self._timeouts)]:
            if isinstance(shard, Missing):
                return shard
            if not is_of_round(shard, update.round):
                reason = f"node {node} no longer has its update of round {update.round}"
                return Missing(id(0), "dropped", reason)
            for name, array in shard.items():
                slices.setdefault(name, []).append(array.reshape(-1))
        joined = {name: np.concatenate(arrays) for name, arrays in slices.items()}
        return with_metadata(joined, **raw_metadata_of(first))

    @cached_property
    def _start(self) -> Model:
        """The model z from which the round began, preferably from the local peer."""
        start, node = self._mean.start or ModelAtNodes(), self._peer_client.context.node
        if start.number == INITIAL_NUMBER:
            return initial_arrays(self._peer_client, self._timeouts)
        has_local = node in self._active and node not in self._slots
        advice = "Check that this peer can reach theirs."
        for holder in dict.fromkeys([*([node] if has_local else []), *start.holders]):
            id = ModelId(start.stored, start.number, holder, Kind.ORDERED)
            (answer,) = self._peer_client.fetch([id], without_waiting(self._timeouts))
            if isinstance(validated := self._validator.accept(id, answer), ValidModel):
                # A local copy with missing models may have lost the vote.
                if holder in start.holders or not validated.metadata.missing_slots:
                    return validated.model
            elif validated.kind == "dropped":
                advice = "This node began so late that they no longer had it."
        raise PeerError(
            f"no node has delivered the model from which round {self._mean.round} began; it was at "
            f"{node_list(start.holders)}. {advice}"
        )


def _fits(array: Array | None, z: Array) -> bool:
    return array is not None and array.dtype == z.dtype and array.size == z.size
