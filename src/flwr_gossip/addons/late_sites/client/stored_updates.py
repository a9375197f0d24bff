"""A node's newest update, which its peer keeps for the rounds that do not wait for the node.

The update is u = h - z for the weights that the training has changed, and h is kept beside it. Both
are cut like the node's model, so that whoever adds up a part fetches only that piece. Each piece
says which cut it is of: after the members have changed, a reader joins all and cuts them anew.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from flwr_gossip.clients.exchange import ties
from flwr_gossip.clients.exchange.metadata import ROUND, ModelMetadata
from flwr_gossip.clients.exchange.model_parts import ModelParts
from flwr_gossip.server_free.arrays.models import (
    Model,
    Signature,
    raw_metadata_of,
    same_bits,
    with_metadata,
)
from flwr_gossip.server_free.arrays.roles import Roles
from flwr_gossip.server_free.arrays.trees import MAX_SUBGROUP_SIZE
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.client.interface import Publication
from flwr_gossip.server_free.peers.types import Kind, ModelId

ShardSpec = Sequence[tuple[str, slice]]
"""The name of each array of a piece, and its slice when the array is flattened."""

_CUT, _PIECES, _SIGNED = "cut", "pieces", "signed"
_HAS_MODEL = "has-model"


def model_buffer(place: int) -> int:
    """Return the place of the model h, whose update has one of the places 0 and 1."""
    return place + 2 * MAX_SUBGROUP_SIZE


def shard_id(node: int, place: int, piece: int) -> ModelId:
    """Return the id of a piece of the update or the model that a node has stored in a place."""
    return ModelId(0, 2 * piece + place, node, Kind.UPDATE)


def cuts_of(parts: ModelParts, slot: int, round: int) -> list[ShardSpec]:
    """Return the cuts of a slot's model; a whole one has a single cut."""
    in_parts = [parts.part(round, one).slices() for one in parts.part_slots(slot, round)]
    return [*in_parts] or [[(spec.name, slice(None)) for spec in parts.signature]]


def is_of_round(piece: Model, round: int) -> bool:
    """Return whether a piece says that it is of the training in this round."""
    return raw_metadata_of(piece).get(ROUND) == str(round)


def has_shard_spec(piece: Model, cut: ShardSpec) -> bool:
    """Return whether a piece says that it is of this cut."""
    return raw_metadata_of(piece).get(_CUT) == _digest(cut)


def has_model(piece: Model) -> bool:
    """Return whether a piece says that h is stored too. Before version 0.10 it was not."""
    return _HAS_MODEL in raw_metadata_of(piece)


def num_shards(piece: Model) -> int:
    """Return how many pieces the update has by the word of this one; 0 if that is invalid."""
    text = raw_metadata_of(piece).get(_PIECES, "")
    is_number = text.isascii() and text.isdigit() and len(text) < 9
    return int(text) if is_number and int(text) <= MAX_SUBGROUP_SIZE else 0


def signed_in(piece: Model, signature: Signature) -> set[str]:
    """Return the arrays in which the training has left a negative number: they are no variances."""
    marks = zip(signature, raw_metadata_of(piece).get(_SIGNED, ""), strict=False)
    return {spec.name for spec, mark in marks if mark == "1"}


@dataclass(frozen=True, slots=True)
class UpdatePublisher:
    """Stores this node's update in a ``buffer`` of its peer, over the one that was there."""

    peer_client: PeerClient
    parts: ModelParts
    roles: Roles
    buffer: int

    def publish(self, slot: int, round: int, z: Model, h: Model, notes: ModelMetadata) -> None:
        """Store the update from ``z`` to ``h``; ``notes`` are those of ``h``."""
        signature, node = self.parts.signature, self.peer_client.context.node
        tied = ties.notable(self.roles.handling(h, notes.frozen).tied, signature)
        changed = {
            name
            for name in h.keys() & z.keys() - ties.omitted_ties(tied, signature)
            if self.roles.is_trained(name, h[name]) and not same_bits(h[name], z[name])
        }
        notes = replace(notes, round=round, tied=tied, missing=(), frozen=frozenset())
        signed = {name for name in changed & self.roles.positive if h[name].min() < 0}
        marks = "".join("1" if spec.name in signed else "0" for spec in signature).rstrip("0")
        cuts = cuts_of(self.parts, slot, round)
        publications = []
        for number, cut in enumerate(cuts):
            slices = {name: where for name, where in cut if name in changed}
            trained = {name: h[name].reshape(-1)[where] for name, where in slices.items()}
            update = {
                name: np.subtract(trained[name], z[name].reshape(-1)[where])
                for name, where in slices.items()
            }
            about = {_CUT: _digest(cut), _PIECES: str(len(cuts)), _SIGNED: marks, _HAS_MODEL: "1"}
            for place, piece in ((model_buffer(self.buffer), trained), (self.buffer, update)):
                message = with_metadata(notes.attached_to(piece, signature), **about)
                publications.append(Publication(shard_id(node, place, number), message, ()))
        self.peer_client.publish_all(publications)


def _digest(cut: ShardSpec) -> str:
    return hashlib.sha256(repr(list(cut)).encode()).hexdigest()[:16]
