"""Guards against differencing attacks: records the members of this node's secure sums by model.

Two trainings from one model give nearly the same update. Two sums of them, with and without a node,
would reveal that node's update. So all readable sums from one model must have the same members.

The ledger is stored in the local peer, like the account of a privacy budget. It outlasts the client
and a resumed run, and the store keeps it over a restart. Each training has one, but a site that
*insists* on secure sums (``gossip-min-group``) keeps one for all, in which members count by their
peers' keys or addresses. A ledger has the latest 32,768 models, and recognizes a model by its exact
bits.

Two sums with the same members can differ by one update too, if only that one is clipped or weighted
differently. So a site that insists also keeps a digest of its *conditions*: its own weights, the
clipping and the config. Entries without one, such as those of format 1, bind only the members.

Two configs count as the same if only the round's number differs, under a usual key such as
``server-round``.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial

import msgspec
import numpy as np

from flwr_gossip.addons.secure.protocol import OTHER_CONDITIONS, STRANGER
from flwr_gossip.server_free.arrays.models import raw_metadata_of, with_metadata
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.migrations.formats import SUM_LEDGER
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.types import (
    KEY_BYTES,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    PeerInfo,
    RunContext,
)
from flwr_gossip.server_free.sites.membership import Membership

_DIGEST_BYTES = 12
_MAX_MODELS = 1 << 15
_SLOT = 1  # the privacy budget has slot 0

OF_THE_SITE = "ledger"
"""The training under which a peer keeps the ledger of all runs. Only local clients can read it, so
its key need not be secret."""


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    groups: list[frozenset[int]]
    models: list[tuple[bytes, int]]
    """Each model's digest and its index into ``groups``, oldest first."""
    conditions: dict[bytes, bytes] = {}


@dataclass(slots=True)
class Ledger:
    """A ledger in the peer that ``open_peer_client`` reaches; ``names`` maps nodes to stored ids.

    A ``key`` is a digest of a model and of the kind of sum.
    """

    open_peer_client: Callable[[], AbstractContextManager[PeerClient]]
    names: Sequence[int]
    binds_conditions: bool = False
    _groups: dict[bytes, frozenset[int]] | None = None
    _conditions: dict[bytes, bytes] = field(default_factory=dict)

    @staticmethod
    def of_training(peer_client: PeerClient, num_nodes: int) -> Ledger:
        """Return the ledger of the peer client's node for its current training."""
        return Ledger(lambda: nullcontext(peer_client), range(num_nodes))

    @staticmethod
    def of_site(local: str, peer: PeerInfo, identities: Sequence[str]) -> Ledger:
        """Return the ledger for all runs of the peer at ``local``; ``identities`` is by node."""
        context = RunContext(
            training=OF_THE_SITE,
            key=bytes(KEY_BYTES),
            node=0,
            segment="",
            addresses=(peer.address,),
            members=Membership(1, (peer.certificate,) if peer.certificate else ()),
            checkpoint=0,  # so that a store keeps it for good
        )
        digests = (hashlib.sha256(identity.encode()).digest() for identity in identities)
        names = [int.from_bytes(digest[:8]) for digest in digests]
        return Ledger(partial(connect, local, context), names, binds_conditions=True)

    def members(self, key: bytes) -> frozenset[int] | None:
        """Return the members of the sums from a model that may be readable, if there are any."""
        group = self._load().get(key[:_DIGEST_BYTES])
        if group is None:
            return None
        nodes = {name: node for node, name in enumerate(self.names)}
        return frozenset(nodes.get(name, STRANGER) for name in group)

    def bound_to(self, key: bytes, conditions: bytes) -> frozenset[int] | None:
        """Return ``SumParams.bound_to`` for a sum; ``conditions`` is a digest, or empty."""
        members = self.members(key)
        stored_conditions = self._conditions.get(key[:_DIGEST_BYTES], b"")
        if members and conditions and not conditions.startswith(stored_conditions):
            return members | {OTHER_CONDITIONS}
        return members

    def note(self, key: bytes, members: frozenset[int] | None, conditions: bytes = b"") -> None:
        """Store the members for a model; None means that none of its sums is readable."""
        key, groups = key[:_DIGEST_BYTES], self._load()
        if self.binds_conditions and conditions and key not in self._conditions:
            self._conditions[key] = conditions[:_DIGEST_BYTES]
        elif members == self.members(key):
            return
        if members is None:
            del groups[key]
            self._conditions.pop(key, None)
        else:
            groups[key] = frozenset(self.names[node] for node in members)
        latest = list(groups.items())[-_MAX_MODELS:]
        indices = {group: index for index, group in enumerate({group for _, group in latest})}
        models = [(digest, indices[group]) for digest, group in latest]
        retained = {
            digest: self._conditions[digest] for digest, _ in latest if digest in self._conditions
        }
        stored = _Stored(list(indices), models, retained)
        data = {"data": np.frombuffer(msgspec.msgpack.encode(stored), np.uint8)}
        with self.open_peer_client() as peer_client:
            peer_client.publish(
                _id(peer_client), with_metadata(data, format=str(SUM_LEDGER.number)), ()
            )

    def _load(self) -> dict[bytes, frozenset[int]]:
        if self._groups is None:
            with self.open_peer_client() as peer_client:
                self._groups, self._conditions = _read(peer_client)
        return self._groups


def _id(peer_client: PeerClient) -> ModelId:
    return ModelId(0, _SLOT, peer_client.context.node, Kind.ACCOUNT)


def _read(peer_client: PeerClient) -> tuple[dict[bytes, frozenset[int]], dict[bytes, bytes]]:
    """Return the members and the conditions, by the digest of the model."""
    subject = "this node's ledger of secure sums"
    (answer,) = peer_client.fetch([_id(peer_client)], FetchTimeouts())
    if isinstance(answer, Missing):
        if answer.kind == "dropped":  # the peer answers, and has none
            return {}, {}
        raise PeerError(f"{subject} cannot be read: {answer.reason}")
    answer = SUM_LEDGER.upgrade(answer, raw_metadata_of(answer).get("format"), subject)
    try:
        stored = msgspec.msgpack.decode(answer["data"].tobytes(), type=_Stored)
        return {digest: stored.groups[index] for digest, index in stored.models}, stored.conditions
    except (LookupError, msgspec.MsgspecError) as error:
        raise PeerError(f"{subject} is damaged: {error}. Move the peer's store away.") from None
