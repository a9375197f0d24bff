"""Publishes and looks up the base models for delta compression, on the client's side.

Some codecs send an *update*: the difference from the *base*, the model from which training began.
Each update names its base by a digest, and the base stays in the sender's peer. A reader whose own
base has another digest fetches the sender's. So all readers decode the same model, and only the
traffic depends on what they already have.

In an all-reduce, each part has its own base, and a part's average is sent as an update too.

The base of codecs such as "bf16" is the initial model, which every node has. With them, the final
model is a mean of exact models, so the plan's last round has no base and is not rounded. A run can
also stop after any segment. So a node keeps the exact arrays of a segment's last round in its peer,
under the id that a base would have, and readers fetch them if that round has become the last one.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice

from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Array, Roles
from flwr_gossip.server_free.compression import Base, NoBase, base_name
from flwr_gossip.server_free.compression.compressor import INITIAL_BASE
from flwr_gossip.server_free.compression.encoding import rounded_names
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.support.logs import sanitize

from .fetcher import without_waiting
from .model_parts import ModelParts
from .omissions import sent_bytes

_NAME = re.compile(r"([0-9]{1,9}),([0-9]{1,9}),([0-9a-f]{64})")
"""The name of a base: its slot, its node and its digest."""

_INITIAL_NAME = re.compile(INITIAL_BASE + r"(?:,([0-9]{1,9}))?")
"""The name of the initial model, or of the part of it that a slot names."""

_SPARE_HOLDERS = 2
"""How many other nodes are asked for a base if the update's sender does not deliver it."""


@dataclass(frozen=True, slots=True)
class _Stored:
    """A base: the weights to which an update is added, and their id at a peer."""

    id: ModelId
    arrays: Model
    digest: str

    @property
    def base(self) -> Base:
        return Base(f"{self.id.slot},{self.id.node},{self.digest}", self.arrays)


@dataclass(slots=True)
class Bases:
    """Publishes this node's bases, and finds the bases that other nodes' updates name.

    Lookups work with any codec, since "auto" may have switched codecs after an update was
    published. With ``is_initial``, this node's own base is the ``initial`` model. ``bytes_fetched``
    and ``transfers`` count the bases fetched from other nodes.
    """

    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    parts: ModelParts
    roles: Roles
    initial: Callable[[], Model] = dict
    is_initial: bool = False
    bytes_fetched: int = 0
    transfers: Counter[int] = field(default_factory=Counter)  # by holder
    _initial_arrays: Model = field(default_factory=dict)
    _start: Model | None = None
    _local: dict[ModelId, _Stored | None] = field(default_factory=dict)  # None if the peer lacks it
    _fetched: dict[int, _Stored] = field(default_factory=dict)  # the latest base for each part

    def begin(self, start: Model | None) -> None:
        """Free the previous round's bases, and keep ``start``, the next training's base, if any."""
        self._start = None if start is None else dict(start)
        self._initial_arrays = {}
        self._local.clear()
        self._fetched.clear()

    def publish(self, slot: int, round: int, h: Model) -> dict[int, Base]:
        """Store the base of ``h`` in the local peer. Call this before publishing the update.

        Returns the bases, keyed by the model's slot or by the slots that name its parts.
        """
        if self.is_initial and round < self.plan.num_rounds:
            part_slots = self.parts.part_slots(slot, round)
            by_part = {part_slot: self._initial(round, part_slot) for part_slot in part_slots}
            return by_part or {slot: self._initial(round, None)}
        if self._start is None:
            return {}
        roles, context = self.roles, self.peer_client.context
        weights = {
            name: self._start[name]
            for name in (spec.name for spec in self.parts.signature)
            if roles.is_trained(name, h[name]) and not roles.is_unchanged(name, h[name])
            if h[name].shape == self._start[name].shape
        }
        readers: dict[int, Collection[int]] = {**self.parts.readers(slot, round)}
        base_arrays = {} if readers else {slot: weights}
        for part_slot in readers:
            base_arrays[part_slot] = self._sliced(weights, round, part_slot)
        readers = readers or {slot: self.plan.readers(context.node, round)}
        bases, publications = {}, []
        for part_slot, arrays in base_arrays.items():
            id = ModelId(round, part_slot, context.node, Kind.BASE)
            remote_readers = set(readers[part_slot]) - {context.node}
            publications.append(Publication(id, arrays, remote_readers))
            stored = _Stored(id, arrays, quick_digest(arrays))
            self._local[id] = stored
            bases[part_slot] = stored.base
        self.peer_client.publish_all(publications, keep=round == context.last)
        return bases

    def keep_exact(self, h: Model, publications: Sequence[Publication]) -> None:
        """Store the arrays of ``h`` that these messages have rounded, for :meth:`exact`."""
        copies = []
        for id, message, *_ in publications if self.is_initial else ():
            arrays = {name: h[name] for name in sorted(rounded_names(message))}
            if id.kind == Kind.PART:
                arrays = self._sliced(arrays, id.round, id.slot)
            if arrays:
                copies.append(Publication(replace(id, kind=Kind.BASE), arrays, ()))
        if copies:
            self.peer_client.publish_all(copies, keep=True)

    def exact(self, id: ModelId, message: Model) -> Model:
        """Return a message of the model ``id``, unrounded if the run has stopped after its round.

        The rounded message serves if the sender does not deliver the exact arrays.
        """
        match = _INITIAL_NAME.fullmatch(base_name(message) or "")
        if not match or id.round != self.plan.num_rounds or not rounded_names(message):
            return message
        copy = self._fetch(replace(id, slot=int(match[1] or id.slot), kind=Kind.BASE), waits=False)
        return {**message, **copy.arrays} if copy else message

    def named(self, name: str, round: int) -> Base:
        """Return the base that an update of ``round`` names; raises ``NoBase`` if it is missing."""
        active = self.plan.active(round)
        if match := _INITIAL_NAME.fullmatch(name):
            if not match[1]:
                return self._initial(round, None)
            slot = int(match[1])
            if slot < len(active) and slot in self.parts.part_slots(slot, round):
                return self._initial(round, slot)
        if match := _NAME.fullmatch(name):
            slot, node = int(match[1]), int(match[2])
            if slot < len(active) and active[slot] != VACANT and node in active:
                return self._find(ModelId(round, slot, node, Kind.BASE), match[3]).base
        raise WireError(f"its base is {sanitize(name)!r}, which no node of round {round} can have")

    def _initial(self, round: int, part_slot: int | None) -> Base:
        """Return the initial model as a base, or the part of it that ``part_slot`` names."""
        self._initial_arrays = self._initial_arrays or self.initial()
        if part_slot is None:
            return Base(INITIAL_BASE, self._initial_arrays)
        arrays = self._sliced(self._initial_arrays, round, part_slot)
        return Base(f"{INITIAL_BASE},{part_slot}", arrays)

    def _sliced(self, arrays: Model, round: int, part_slot: int) -> dict[str, Array]:
        slices = self.parts.part(round, part_slot).slices()
        return {name: arrays[name].reshape(-1)[cut] for name, cut in slices if name in arrays}

    def _find(self, id: ModelId, digest: str) -> _Stored:
        """Return the base with this digest, and fetch it only if this node does not have it."""
        reader = self.peer_client.context.node
        local_id = self._counterpart(id, reader)
        part = id.slot if self.parts.group(id.slot, id.round) else 0
        # After the end of a segment, only the peer still has the local base.
        if local_id and local_id not in self._local:
            self._local[local_id] = self._fetch(local_id, waits=False)
        for cached in (local_id and self._local[local_id], self._fetched.get(part)):
            if cached and cached.digest == digest:
                return replace(cached, id=id)
        # The sender may have gone down since it delivered the update.
        spare_nodes = (n for n in self.plan.active(id.round) if n not in (id.node, reader, VACANT))
        for node in (id.node, *islice(spare_nodes, _SPARE_HOLDERS)):
            base_id = self._counterpart(id, node)
            base = self._fetch(base_id, waits=node == id.node) if base_id else None
            if base and base.digest == digest:
                self.roles.check_values(base.arrays, str(base.id))
                self._fetched[part] = base
                return base
        raise NoBase(f"it is an update, and node {id.node} has not delivered the model before it")

    def _counterpart(self, id: ModelId, node: int) -> ModelId | None:
        """Return the id that the base ``id`` would have at ``node``; None if the node was idle."""
        if (slot := self.plan.slot(node, id.round)) is None:
            return None
        is_part = self.parts.group(id.slot, id.round)
        return replace(id, node=node, slot=id.slot if is_part else slot)

    def _fetch(self, id: ModelId, waits: bool) -> _Stored | None:
        """Fetch a base, or return None. Only a node that published an update is sure to have it."""
        timeouts = self.timeouts if waits else without_waiting(self.timeouts)
        arrays = self.peer_client.fetch([id], timeouts)[0]
        if isinstance(arrays, Missing):
            return None
        if id.node != self.peer_client.context.node:
            self.transfers[id.node] += 1
            self.bytes_fetched += sent_bytes(arrays)
        return _Stored(id, arrays, quick_digest(arrays))
