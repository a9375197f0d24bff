"""Lets the newest updates of late nodes stand in for their models in an ordered mean.

A late node i has trained h_i from z_i, and the round began from z. If a way of averaging asks for
that node's model or a part of it, it gets::

    h_i + c (z - z_i)          c = min(1, 0.5 / sum_i s_i (d_i - 1))

Here s_i is a node's share of the mean's weight, and d_i the rounds that it needs for a training.
With any c, the mean comes to rest where that of FedAvg does. With c = 1, it is that of MIFA (X. Gu
et al., "Fast Federated Learning in the Presence of Arbitrary Device Unavailability", NeurIPS 2021),
and only the update u = h_i - z_i is fetched. That adds one update d_i times, which diverges if late
nodes have much of the weight. An array that the training has not changed is taken from z.

Only weights are reused. All other arrays, such as BatchNorm's statistics, are averaged over the
nodes that were on time: an old step can take a variance below zero. So a stand-in notes that it is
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
    cuts_of,
    has_model,
    has_shard_spec,
    is_of_round,
    model_buffer,
    num_shards,
    shard_id,
    signed_in,
)


class StaleUpdatePeerClient:
    """A :class:`.PeerClient` that never asks another one for the late models of a ``mean``."""

    def __init__(
        self,
        link: PeerClient,
        mean: ModelAtNodes,
        parts: ModelParts,
        validator: ModelValidator,
        timeouts: FetchTimeouts,
    ) -> None:
        self._link = link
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
        self._joined: dict[int, dict[int, Model | Missing]] = {}  # by place, of the latest node
        self._findings: set[tuple[Finding, str]] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._link, name)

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
        """Yield the answers; pieces of updates are fetched together with all other messages."""
        asked = [self._asked_for(id) for id in wants]
        answers = iter(self._link.fetch_each(list(chain(*asked)), timeouts, oldest, into))
        for id, instead in zip(wants, asked, strict=True):
            if not instead:
                yield Missing(id, "known", f"node {id.node} is still training")
            elif instead == [id]:
                yield next(answers)
            else:
                yield self._stand_in(id, [next(answers) for _ in instead])

    def completed(self, mixed: Mixed) -> Mixed:
        """Return an average of the mean's models, with what the ServerApp is to learn of it."""
        mean = self._mean
        left_out = mean.stand_ins.keys() - mean.weights.keys()  # the ServerApp knows them
        missing = [
            one for one in mixed.missing if one.round != mean.round or one.slot not in left_out
        ]
        return replace(mixed, missing=missing, findings=mixed.findings | self._findings)

    def _asked_for(self, id: ModelId) -> list[ModelId]:
        """Return the ids to fetch for ``id``; none if it is of a late node without an update."""
        is_trained = id.round == self._mean.round and id.kind in (Kind.HALF_STEP, Kind.PART)
        if not is_trained or id.node not in self._slots:
            return [id]
        if id.node not in self._updates:
            return []
        place = self._updates[id.node].place
        places = [place, model_buffer(place)] if self._mean.catch_up < 1 else [place]
        return [shard_id(id.node, one, self._number(id)) for one in places]

    def _number(self, id: ModelId) -> int:
        """Return which part of its model ``id`` is."""
        names = self._parts.part_slots(self._slots[id.node], id.round)
        return names.index(id.slot) if id.kind == Kind.PART else 0

    def _stand_in(self, id: ModelId, fetched: Sequence[Model | Missing]) -> Model | Missing:
        """Return the message ``id``, from the answers to :meth:`_asked_for`."""
        slot, signature = self._slots[id.node], self._parts.signature
        update = self._updates[id.node]
        cut = cuts_of(self._parts, slot, id.round)[self._number(id)]
        piece = self._piece(id.node, update.place, cut, fetched[0])
        if isinstance(piece, Missing):
            return Missing(id, piece.kind, piece.reason)
        try:
            notes = ModelMetadata.of(piece, id.node, signature)
        except WireError as error:
            return Missing(id, "damaged", f"the update of node {id.node}: {error}")
        model = dict(self._start)
        if id.kind == Kind.PART:
            model = self._parts.part(id.round, id.slot, of_slot=slot).of(model)
        catch_up = self._mean.catch_up
        # Without h, the stand-in is z + c u, which is stable too.
        trained: Model | Missing = model
        if catch_up < 1 and has_model(piece):
            trained = self._piece(id.node, model_buffer(update.place), cut, fetched[1])
        if isinstance(trained, Missing):
            return Missing(id, trained.kind, trained.reason)
        signed = signed_in(piece, signature)
        for name, step in piece.items():
            z = model.get(name)
            fits = z is not None and _fits(step, z) and _fits(trained.get(name), z)
            if z is None or not fits or not self._validator.roles.is_trained(name, z):
                return Missing(id, "refused", f"the update of node {id.node} has other arrays")
            moved = np.add(z.reshape(-1), step.reshape(-1))
            if catch_up < 1:
                h = trained[name].reshape(-1)
                moved = (h + catch_up * (moved - h)).astype(z.dtype, copy=False)
            moved = moved.reshape(z.shape)
            model[name] = moved if name in signed else self._kept_positive(name, moved, z)
        for name in ties.omitted_ties(notes.tied, signature) & model.keys():
            if id.kind == Kind.PART:
                del model[name]
            else:
                model[name] = model[notes.tied[name]]
        own = ModelMetadata(
            examples=update.examples, late_share=1.0, names=notes.names, tied=notes.tied
        )
        return own.attached_to(model, signature)

    def _kept_positive(self, name: str, moved: Array, z: Array) -> Array:
        """Return a ``moved`` part of z, without the steps that would spoil a possible variance."""
        roles = self._validator.roles
        if not roles.is_positive(name, self._start[name]):  # all of z, so that all parts agree
            return moved
        kept = roles.kept_positive(name, moved, z)
        if kept is not moved:
            self._findings.add(("update kept positive", name))
        return kept

    def _piece(
        self, node: int, place: int, cut: ShardSpec, fetched: Model | Missing
    ) -> Model | Missing:
        """Return a cut of an update or its model: usually the piece that was ``fetched``."""
        if isinstance(fetched, Missing):
            if fetched.kind != "dropped":  # else the update may only have fewer pieces
                return fetched
        elif is_of_round(fetched, self._updates[node].round) and has_shard_spec(fetched, cut):
            return fetched
        if node not in self._joined:
            self._joined = {node: {}}
        if place not in self._joined[node]:
            self._joined[node][place] = self._whole(node, place)
        whole = self._joined[node][place]
        if isinstance(whole, Missing):
            return whole
        piece = {name: whole[name][where] for name, where in cut if name in whole}
        return with_metadata(piece, **raw_metadata_of(whole))

    def _whole(self, node: int, place: int) -> Model | Missing:
        """Return the flattened arrays of all pieces, with the metadata of the first."""
        update = self._updates[node]
        id = partial(shard_id, node, place)
        (first,) = self._link.fetch([id(0)], self._timeouts)
        if isinstance(first, Missing):
            return first
        others = [id(number) for number in range(1, num_shards(first))]
        slices: dict[str, list[Array]] = {}
        for piece in [first, *self._link.fetch(others, self._timeouts)]:
            if isinstance(piece, Missing):
                return piece
            if not is_of_round(piece, update.round):
                reason = f"node {node} no longer has its update of round {update.round}"
                return Missing(id(0), "dropped", reason)
            for name, array in piece.items():
                slices.setdefault(name, []).append(array.reshape(-1))
        whole = {name: np.concatenate(arrays) for name, arrays in slices.items()}
        return with_metadata(whole, **raw_metadata_of(first))

    @cached_property
    def _start(self) -> Model:
        """The model z from which the round began, from the own peer if that has it."""
        start, node = self._mean.start or ModelAtNodes(), self._link.context.node
        if start.number == INITIAL_NUMBER:
            return initial_arrays(self._link, self._timeouts)
        has_own = node in self._active and node not in self._slots
        advice = "Check that this peer can reach theirs."
        for holder in dict.fromkeys([*([node] if has_own else []), *start.holders]):
            id = ModelId(start.stored, start.number, holder, Kind.ORDERED)
            (answer,) = self._link.fetch([id], without_waiting(self._timeouts))
            if isinstance(found := self._validator.accept(id, answer), ValidModel):
                # An own copy that lacks models may have lost the vote.
                if holder in start.holders or not found.metadata.missing_slots:
                    return found.model
            elif found.kind == "dropped":
                advice = "This node began so late that they no longer had it."
        raise PeerError(
            f"no node has delivered the model from which round {self._mean.round} began; it was at "
            f"{node_list(start.holders)}. {advice}"
        )


def _fits(array: Array | None, z: Array) -> bool:
    return array is not None and array.dtype == z.dtype and array.size == z.size
