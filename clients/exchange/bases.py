"""The bases of updates: the models from which trainings began.

Each update names its base by a digest, and the base stays in the sender's peer. A reader whose own
base has another digest fetches that one. So a message means the same model to all readers, and only
the traffic depends on what they have.

A model in parts has a base for each part. The average of a part is sent as an update too.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field, replace
from itertools import islice

from flwr_gossip.server_free.arrays.checksums import quick_digest
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.compression import Base, NoBase
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId, Traffic
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.support.logs import sanitize

from .fetcher import without_waiting
from .model_parts import ModelParts, in_models
from .omissions import sent_bytes

_NAME = re.compile(r"([0-9]{1,9}),([0-9]{1,9}),([0-9a-f]{64})")
"""The name of a base: its slot, its node and its digest."""

_SPARE_HOLDERS = 2
"""Other nodes that are asked for a base if the sender of the update does not deliver it."""


@dataclass(frozen=True, slots=True)
class _Stored:
    """The weights to which an update is added, and the id under which a peer has them."""

    id: ModelId
    arrays: Model
    digest: str

    @property
    def base(self) -> Base:
        return Base(f"{self.id.slot},{self.id.node},{self.digest}", self.arrays)


@dataclass(slots=True)
class Bases:
    """Publishes a node's own bases, and finds those that other nodes name.

    It finds them whatever the codec is, since "auto" may have changed that after an update was
    published. ``bytes_fetched`` counts the bases that have come from other nodes.
    """

    plan: Plan
    peer_client: PeerClient
    timeouts: FetchTimeouts
    parts: ModelParts
    roles: Roles
    bytes_fetched: int = 0
    _transfers: Counter[int] = field(default_factory=Counter)  # by holder
    _start: Model | None = None
    _own: dict[ModelId, _Stored | None] = field(default_factory=dict)  # None if the peer lacks it
    _fetched: dict[int, _Stored] = field(default_factory=dict)  # the latest one for each part

    def begin(self, start: Model | None) -> None:
        """Free the bases of the round before; keep the ``start`` of a training that needs one."""
        self._start = None if start is None else dict(start)
        self._own.clear()
        self._fetched.clear()

    def publish(self, slot: int, round: int, h: Model) -> dict[int, Base]:
        """Store the base of ``h`` in the own peer. It must be there before the update is.

        Returns it by the slot of each message: that of the model, or those of its parts.
        """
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
        pieces = {} if readers else {slot: weights}
        for part_slot in readers:
            slices = self.parts.part(round, part_slot).slices()
            pieces[part_slot] = {
                n: weights[n].reshape(-1)[cut] for n, cut in slices if n in weights
            }
        readers = readers or {slot: self.plan.readers(context.node, round)}
        bases, publications = {}, []
        for part_slot, arrays in pieces.items():
            id = ModelId(round, part_slot, context.node, Kind.BASE)
            others = set(readers[part_slot]) - {context.node}
            publications.append(Publication(id, arrays, others))
            stored = _Stored(id, arrays, quick_digest(arrays))
            self._own[id] = stored
            bases[part_slot] = stored.base
        self.peer_client.publish_all(publications, keep=round == context.last)
        return bases

    def named(self, name: str, round: int) -> Base:
        """Return the base that an update of ``round`` names; raises ``NoBase`` if it is missing."""
        active = self.plan.active(round)
        if found := _NAME.fullmatch(name):
            slot, node = int(found[1]), int(found[2])
            if slot < len(active) and active[slot] != VACANT and node in active:
                return self._find(ModelId(round, slot, node, Kind.BASE), found[3]).base
        raise WireError(f"its base is {sanitize(name)!r}, which no node of round {round} can have")

    def logical_traffic(self, traffic: Traffic) -> Traffic:
        """Return the traffic in which a base does not count as a further model."""
        return in_models(traffic, self._transfers)

    def _find(self, id: ModelId, digest: str) -> _Stored:
        """Return the base with this digest, which is fetched only if this node lacks it."""
        reader = self.peer_client.context.node
        own_id = self._counterpart(id, reader)
        part = id.slot if self.parts.group(id.slot, id.round) else 0
        if own_id and own_id not in self._own:  # after the end of a segment, only the peer has it
            self._own[own_id] = self._fetch(own_id, waits=False)
        for known in (own_id and self._own[own_id], self._fetched.get(part)):
            if known and known.digest == digest:
                return replace(known, id=id)
        # The sender may have gone down since it delivered the update.
        others = (n for n in self.plan.active(id.round) if n not in (id.node, reader, VACANT))
        for node in (id.node, *islice(others, _SPARE_HOLDERS)):
            wanted = self._counterpart(id, node)
            base = self._fetch(wanted, waits=node == id.node) if wanted else None
            if base and base.digest == digest:
                self.roles.check_values(base.arrays, str(base.id))
                self._fetched[part] = base
                return base
        raise NoBase(f"it is an update, and node {id.node} has not delivered the model before it")

    def _counterpart(self, id: ModelId, node: int) -> ModelId | None:
        """Return the id that the base ``id`` would have at ``node``; None if that was idle."""
        if (slot := self.plan.slot(node, id.round)) is None:
            return None
        is_part = self.parts.group(id.slot, id.round)
        return replace(id, node=node, slot=id.slot if is_part else slot)

    def _fetch(self, id: ModelId, waits: bool) -> _Stored | None:
        """Return a base, or None. Only a node that has published an update is sure to have one."""
        timeouts = self.timeouts if waits else without_waiting(self.timeouts)
        arrays = self.peer_client.fetch([id], timeouts)[0]
        if isinstance(arrays, Missing):
            return None
        if id.node != self.peer_client.context.node:
            self._transfers[id.node] += 1
            self.bytes_fetched += sent_bytes(arrays)
        return _Stored(id, arrays, quick_digest(arrays))
