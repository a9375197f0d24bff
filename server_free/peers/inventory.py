"""Encodes the list of models that a peer holds for a node, so that it can be fetched like a model.

A client that resumes after a crash fetches this *inventory* from its local peer, to learn which
models and saved states have survived without reading any of them.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from flwr_gossip.server_free.arrays.models import Model

from .types import Kind, ModelId


def inventory_id(node: int) -> ModelId:
    """Return the id under which a client fetches the inventory from its local peer."""
    return ModelId(0, 0, node, Kind.INVENTORY)


def to_inventory(ids: Iterable[ModelId], node: int) -> Model:
    """Return one array of (round, slot) rows for each kind of ``node``'s models.

    Ids with round 0 are omitted, except for saved states.
    """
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
