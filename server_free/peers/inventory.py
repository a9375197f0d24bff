"""The list of the models that a peer holds for a node, in the form of a model.

A client thus learns what has survived a death without reading any of these models.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from flwr_gossip.server_free.arrays.models import Model

from .types import Kind, ModelId


def inventory_id(node: int) -> ModelId:
    """Return the id under which a client asks its own peer for the list."""
    return ModelId(0, 0, node, Kind.INVENTORY)


def to_inventory(ids: Iterable[ModelId], node: int) -> Model:
    """Return for each kind an array with the round and the slot of ``node``'s models and states."""
    rows: dict[str, list[tuple[int, int]]] = {}
    for id in ids:
        if id.node == node and (id.round > 0 or id.kind == Kind.STATE):
            rows.setdefault(id.kind.value, []).append((id.round, id.slot))
    return {kind: np.array(pairs, np.int64) for kind, pairs in rows.items()}


def from_inventory(inventory: Model, node: int) -> set[ModelId]:
    """Return the ids in the result of :func:`to_inventory`."""
    return {
        ModelId(round, slot, node, Kind(kind))
        for kind, pairs in inventory.items()
        for round, slot in pairs.tolist()
    }
