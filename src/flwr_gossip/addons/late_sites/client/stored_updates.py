"""Stores a node's newest update at its peer, for reuse when ``wait_for`` leaves the node behind.

The update is u = h - z, the trained minus the starting model, for the weights that the training has
changed, and h is stored with it. Both are split into *shards* like the node's model, so that the
node that reduces a part fetches only that shard. Each shard records its slices: after the members
have changed, a reader joins all shards and splits them anew. Updates alternate between two
*buffers*, so that the previous update stays readable.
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
"""The name of each array in a shard, and its slice of the flattened array."""

_CUT, _PIECES, _SIGNED = "cut", "pieces", "signed"
_HAS_MODEL = "has-model"


def model_buffer(update_buffer: int) -> int:
    """Return the buffer for the model h whose update is in buffer 0 or 1."""
    return update_buffer + 2 * MAX_SUBGROUP_SIZE


def shard_id(node: int, buffer: int, index: int) -> ModelId:
    """Return the id of a shard of the update or model in one of a node's buffers."""
    return ModelId(0, 2 * index + buffer, node, Kind.UPDATE)


def shard_specs_of(parts: ModelParts, slot: int, round: int) -> list[ShardSpec]:
    """Return the shard specs of a slot's model; an unsplit model has a single shard."""
    in_parts = [
        parts.part(round, part_slot).slices() for part_slot in parts.part_slots(slot, round)
    ]
    return [*in_parts] or [[(spec.name, slice(None)) for spec in parts.signature]]


def is_of_round(shard: Model, round: int) -> bool:
    """Return whether a shard's metadata assigns it to the training of ``round``."""
    return raw_metadata_of(shard).get(ROUND) == str(round)


def has_shard_spec(shard: Model, shard_spec: ShardSpec) -> bool:
    """Return whether a shard's metadata matches ``shard_spec``."""
    return raw_metadata_of(shard).get(_CUT) == _digest(shard_spec)


def has_model(shard: Model) -> bool:
    """Return whether a shard says that h is stored too. Before version 0.10 it was not."""
    return _HAS_MODEL in raw_metadata_of(shard)


def num_shards(shard: Model) -> int:
    """Return the update's number of shards according to ``shard``, or 0 if it is invalid."""
    text = raw_metadata_of(shard).get(_PIECES, "")
    is_number = text.isascii() and text.isdigit() and len(text) < 9
    return int(text) if is_number and int(text) <= MAX_SUBGROUP_SIZE else 0


def signed_in(shard: Model, signature: Signature) -> set[str]:
    """Return the arrays in which the training has left a negative number: they are no variances."""
    marks = zip(signature, raw_metadata_of(shard).get(_SIGNED, ""), strict=False)
    return {spec.name for spec, mark in marks if mark == "1"}


@dataclass(frozen=True, slots=True)
class UpdatePublisher:
    """Stores this node's update in a ``buffer`` of its peer, overwriting the previous content."""

    peer_client: PeerClient
    parts: ModelParts
    roles: Roles
    buffer: int

    def publish(self, slot: int, round: int, z: Model, h: Model, metadata: ModelMetadata) -> None:
        """Store ``h`` and the update from ``z`` to ``h``, with the ``metadata`` of ``h``."""
        signature, node = self.parts.signature, self.peer_client.context.node
        tied = ties.notable(self.roles.handling(h, metadata.frozen).tied, signature)
        changed = {
            name
            for name in h.keys() & z.keys() - ties.omitted_ties(tied, signature)
            if self.roles.is_trained(name, h[name]) and not same_bits(h[name], z[name])
        }
        metadata = replace(metadata, round=round, tied=tied, missing=(), frozen=frozenset())
        signed = {name for name in changed & self.roles.positive if h[name].min() < 0}
        marks = "".join("1" if spec.name in signed else "0" for spec in signature).rstrip("0")
        shard_specs = shard_specs_of(self.parts, slot, round)
        publications = []
        for index, shard_spec in enumerate(shard_specs):
            slices = {name: where for name, where in shard_spec if name in changed}
            trained = {name: h[name].reshape(-1)[where] for name, where in slices.items()}
            update = {
                name: np.subtract(trained[name], z[name].reshape(-1)[where])
                for name, where in slices.items()
            }
            header = {
                _CUT: _digest(shard_spec),
                _PIECES: str(len(shard_specs)),
                _SIGNED: marks,
                _HAS_MODEL: "1",
            }
            for buffer, shard in ((model_buffer(self.buffer), trained), (self.buffer, update)):
                message = with_metadata(metadata.attached_to(shard, signature), **header)
                publications.append(Publication(shard_id(node, buffer, index), message, ()))
        self.peer_client.publish_all(publications)


def _digest(shard_spec: ShardSpec) -> str:
    return hashlib.sha256(repr(list(shard_spec)).encode()).hexdigest()[:16]
