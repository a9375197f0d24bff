"""The algorithm of ``Teleportation.for_devices``: momentum, on a graph that spares slow uplinks.

A slow device uploads only one model in a *turn*, a round in which it trains. Below, z is the mixed
model, h the trained model, and W the mixing matrix.

**Momentum stays on the device.** A device keeps the velocity v, and the mixed model z0 of its last
turn, g rounds ago. With g = 1, this is the quasi-global momentum of :mod:`.momentum`::

    v <- beta^g v + (1 - beta^g) (z - z0) / g;   v = 0 in its first turn

**Fast uplinks serve the second readers.** In the one-peer exponential graph, each model has two
readers. The slowest holder's second reader is reassigned to the fastest holder, the next slowest's
to the next fastest, and so on, as long as three uploads of the fast holder take less time than two
of the slow one. A node that was not timed yet is assumed to have the lower quartile of the others'
speeds. While there are fewer live nodes than slots, the graph stays as it is.

**All devices count alike.** A slot's column of W then sums to c = 0.5, 1 or 1.5, so it publishes::

    p = z + (h - z) / c + beta v

Only the update of the weights is divided by c. In statistics such as BatchNorm's, fast devices
count more.

So that the measured speeds can be used, all slots wait for each other after rounds 1, 3, 9, 27 and
so on.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import numpy as np

from flwr_gossip.server_free.support.validation import check_number
from flwr_gossip.server_free.topologies import Topology

from .algorithm import Algorithm, State, Vector, elementwise, zero_where
from .dsgd import DSGD

TOPOLOGY = "one-peer-exponential"

MAX_SLOTS = 32
"""More slots hardly save rounds, and each round waits for a slower device."""

PEER_TIMEOUT_S = 2.0
"""Devices go offline often, and it costs less to do without a model than to wait for it."""


def num_slots(num_nodes: int) -> int:
    """Return the default number of slots. Half the nodes are idle, so uploads seldom queue up."""
    return min(MAX_SLOTS, num_nodes, max(2, num_nodes // 2))


@dataclass(frozen=True)
class ForDevices(Algorithm):
    """Momentum at the nodes, on a graph adapted to their speeds; ``beta`` is as in Momentum."""

    beta: float = 0.8

    name: ClassVar[str] = "for-devices"
    local: ClassVar[tuple[str, ...]] = ("velocity", "seen")
    uses_speeds: ClassVar[bool] = True
    spares_frozen: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_number("momentum", self.beta, 0.0, 0.999)

    @property
    def _options_alone(self) -> dict[str, Any]:
        return {"algorithm": DSGD.name, "momentum": self.beta}

    def works_with(self, topology: Topology) -> bool:
        """Return whether the topology is "one-peer-exponential", where a slot reads one other."""
        return topology.spec == TOPOLOGY

    def by_speed(self, topology: Topology, round: int, speeds: Sequence[float | None]) -> Topology:
        """Return one round's graph, with slow holders' second readers moved to fast holders."""
        measured = sorted(filter(None, speeds))
        # Assume that an unmeasured node is slow: sparing a node that turns out fast costs little.
        estimates = [speed or measured[(len(measured) - 1) // 4] for speed in speeds]
        slots = sorted(range(len(estimates)), key=estimates.__getitem__)
        new_partners: dict[int, int] = {}
        for slow, fast in zip(slots, reversed(slots), strict=True):
            if 2 * estimates[fast] <= 3 * estimates[slow]:
                break
            (reader,) = topology.readers(slow, round)
            if reader != fast:
                new_partners[reader] = fast
        return _with_partners(topology, round, new_partners) if new_partners else topology

    def init(self, model: Vector) -> State:
        """Return the state with zero velocity. Its entry "seen" is z0."""
        return State(model, local={"velocity": elementwise(np.zeros_like, model), "seen": model})

    def before_training(self, state: State) -> tuple[Vector, State]:
        """Compute the momentum from the movement of the mixed model since the node's last turn."""
        z, decay = state.model, self.beta**state.gap
        movement = (1.0 - decay) / state.gap * (z - state.local["seen"])
        local = {"velocity": decay * state.local["velocity"] + movement, "seen": z}
        return z, replace(state, local=local)

    def after_training(self, trained: Vector, kept: State) -> State:
        """Publish p, except for the pruned weights."""
        published = trained + self.beta * kept.local["velocity"]
        if kept.mass != 1.0:
            published = published + (1.0 / kept.mass - 1.0) * (trained - kept.model)
        return State(zero_where(published, trained), local=kept.local)


def _with_partners(topology: Topology, round: int, new_partners: dict[int, int]) -> Topology:
    """Return one round of a one-peer graph; ``new_partners`` maps a slot to the slot it reads."""
    size = topology.num_nodes
    partners = [
        new_partners[slot]
        if slot in new_partners
        else max(topology.weights(slot, round).keys() - {slot})
        for slot in range(size)
    ]
    readers: list[list[int]] = [[] for _ in partners]
    for slot, partner in enumerate(partners):
        readers[partner].append(slot)
    column_sums = (1 + np.bincount(partners, minlength=size)) / 2
    return Topology(
        spec=f"<partners {partners}>",
        num_nodes=size,
        period=1,
        row_of=lambda slot, _: {slot: 0.5, partners[slot]: 0.5},
        readers_of=lambda slot, _: readers[slot],
        max_degree=1,
        symmetric=False,
        masses_of=lambda _: column_sums,
    )
