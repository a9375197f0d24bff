"""Describes the model that an order's nodes work on, if the ServerApp chooses it and not the plan.

Under ``serverless``, a project's strategy decides which weighted mean the nodes train or evaluate,
but the arrays stay at the nodes. So the ServerApp sends a :class:`ModelOrder`, which says how to
compute or fetch this *server-directed* model. Gossip with ``wait_for`` uses these orders too.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated, NamedTuple

import msgspec

from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import Signature

INITIAL_NUMBER = 0

AT_SERVER = -2
"""The number of a checkpoint's model that no node has. The checkpoint has its arrays."""

COPIES = 2
"""How many nodes of a deployment store a model that cannot be recomputed, in case one fails."""

MOST_HOLDERS = 4
"""How many holders are asked for a server-directed model before it counts as lost."""


class Update(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a node's update, which its peer stores for rounds in which that node is late."""

    round: int
    """The round in which the training began."""
    arrived: int
    """The round in which the node has replied."""
    place: int
    """The index of the buffer that holds the update; the node's peer has two."""
    examples: float

    def delay(self, round: int) -> int:
        """Return how many rounds late this update has arrived.

        If the node's next update is already later than that by ``round``, return its delay instead.
        """
        return max(self.arrived - self.round, round - self.arrived)


class Sealed(msgspec.Struct, frozen=True):
    """The copies of a masked sum that its members cannot read; see :mod:`.sealed_sums`."""

    slot: int
    """The slot in their ids."""
    key: str
    """What opens them, in hex; "" in an order to nodes that may not read the mean."""
    holders: tuple[int, ...]


class ModelAtNodes(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A model that the nodes have, or can compute. The default is the initial model."""

    number: int = INITIAL_NUMBER
    """Identifies the model within a training. A node that knows it can fetch the model."""
    round: int = 0
    weights: dict[int, float] = {}
    """In a mean: slot -> the weight of its trained model of ``round``. Otherwise empty."""
    holders: tuple[int, ...] = ()
    """The nodes whose peers store the model. If there are none, it is computed."""
    stored: int = 0
    """The round under which the holders have stored the model."""
    names: Names = ()
    """The array names of the model's :class:`.ArrayLayout`."""
    stand_ins: dict[int, Update | None] = {}
    """In a mean: the slot of each late node -> the stale update that replaces its model, if any."""
    start: ModelAtNodes | None = None
    """With ``stand_ins``: the starting model of ``round``, to which the stale updates are added."""
    catch_up: Annotated[float, msgspec.Meta(gt=0, le=1)] = 1.0
    """With ``stand_ins``: the factor c in h_i + c (z - z_i); see :mod:`.stale_updates`.

    Below 1, the late nodes' trained models h_i are needed as well as their updates.
    """
    step_settings: dict[str, float] = {}
    """The settings of the server optimizer for its step towards this mean; by default the plan's.

    They belong to the mean, since the strategy may have others by the time that it is computed.
    """
    sealed: Sealed | None = None
    """In a mean: its sealed sum, which is stored under ``round``."""
    arrays: frozenset[str] = frozenset()
    """In a sealed mean of only some arrays: their names. Only the ServerApp ever opens it."""

    @property
    def included_slots(self) -> set[int]:
        """The slots whose trained models are in this mean."""
        return {slot for slot, weight in self.weights.items() if weight}

    def summed(self, signature: Signature) -> Signature:
        """Return the arrays of a model that are in this mean."""
        return tuple(spec for spec in signature if not self.arrays or spec.name in self.arrays)

    def without(self, slots: Collection[int]) -> ModelAtNodes:
        """Return this mean without ``slots``. If no slot remains, the mean cannot be computed."""
        if not slots:
            return self
        weights = {slot: 0.0 if slot in slots else w for slot, w in self.weights.items()}
        return msgspec.structs.replace(self, weights=weights if any(weights.values()) else {})


class Vote(NamedTuple):
    """The ServerApp's choice among the nodes' differing averages for a server-directed mean.

    Averages differ if nodes miss some models. The default means that no node has missed any.
    """

    absent: frozenset[int] = frozenset()
    """The slots whose models are excluded from the mean from now on."""
    holders: frozenset[int] = frozenset()
    """The nodes that have stored the winning average."""
    outvoted: frozenset[int] = frozenset()
    """The nodes that have stored another average under the mean's id."""
    diverged: frozenset[int] = frozenset()
    """The nodes that have done the work of the order with another average."""


class ModelOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Instructs the nodes of an order how to get its model, and which of them store it."""

    model: ModelAtNodes = ModelAtNodes()
    averagers: tuple[int, ...] = ()
    """Slot -> the node that averages its part, or -1. Empty if one node computes the whole mean."""
    parents: dict[int, int] = {}
    """Node -> the node of the same order that passes the model on to it."""
    keepers: frozenset[int] = frozenset()
    """The replicas: the nodes that store the model, under the last round of the order."""
    upload: int = 0
    """If set, the arrays in the message replace the model's, and the result has this number."""
    change_from: int = -1
    """The node that may send the mean as a delta from the round's start, which the server has.

    Of a masked sum, it sends the header, and all members send their parts.
    """
    start_digest: str = ""
    """For a masked sum: the digest of that start. If the node has another one, it sends that."""
    seal: str = ""
    """If set, the averagers store their sum sealed with this public key, in hex, and no model."""
    discarded: tuple[tuple[int, int], ...] = ()
    """The round and the slot of each sealed sum that the nodes may drop."""
    update_places: dict[int, int] = {}
    """Node -> the buffer (:attr:`Update.place`) for its new update, if it is to store it."""

    @property
    def is_sealed(self) -> bool:
        """True if the nodes only compute or send a sealed sum, and get no model."""
        return bool(self.seal or (self.model.sealed and not self.model.sealed.key))

    @property
    def is_initial(self) -> bool:
        """True if the order is about the initial model."""
        return self.model.number == INITIAL_NUMBER and not self.upload
