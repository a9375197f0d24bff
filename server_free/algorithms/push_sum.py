"""Push-sum: averaging over directed graphs, in which each sender splits its model evenly.

M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep
Learning", ICML 2019, arXiv:1811.10792, Algorithm 1. A slot has a sum x and a mass w. It keeps one
share of both and gives an equal one to each reader, so only the columns of P sum to 1::

    z = x / w;   x' = P (x + h - z);   w' = P w;   w = 1 at first

Here every node knows the graph, so it computes w instead of receiving it. The same z follow from::

    p = z + (h - z) / w;   z' = W p;   W[s, r] = P[s, r] w[r] / w'[s]

The rows of this W sum to 1, so the usual rules for missing models, integers and BatchNorm apply. If
w were sent, each missing model would reduce it for good, and the steps would grow without bound.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache, lru_cache
from typing import TYPE_CHECKING, ClassVar

import numpy as np
from numpy.typing import NDArray

from ..errors import PlanError
from ..topologies import Topology
from .algorithm import Algorithm, State, Vector

if TYPE_CHECKING:
    from scipy.sparse import csr_array

_STRIDE = 64
"""The masses are stored after every so many rounds, and recomputed for the rounds in between."""


@dataclass(frozen=True)
class PushSum(Algorithm):
    """Stochastic gradient push. It uses the edges of a topology, but not its weights."""

    name: ClassVar[str] = "push-sum"

    def works_with(self, topology: Topology) -> bool:
        """Return whether the graphs repeat. Else a client would have to draw all earlier ones."""
        return topology.period is not None

    def fit(self, topology: Topology) -> Topology:
        """Return the topology as it is."""
        if not self.works_with(topology):
            raise PlanError(
                "algorithm 'push-sum' needs a graph that is fixed or repeats, but topology "
                f"{topology.spec!r} draws a new one each round; use another topology, or leave "
                "algorithm out."
            )
        return topology

    def reweighted(self, topology: Topology) -> Topology:
        """Return the same graph with the W and the masses of each round."""
        stored = {0: np.ones(topology.num_nodes)}

        @cache
        def edges(phase: int) -> csr_array:
            from scipy.sparse import csr_array, identity

            found = topology.sparse(phase + 1) + identity(topology.num_nodes)
            return csr_array(found > 0, dtype=np.float64)

        @cache
        def num_shares(phase: int) -> NDArray[np.intp]:
            return np.bincount(edges(phase).indices)

        @lru_cache(maxsize=4)
        def masses(after: int) -> NDArray[np.float64]:
            # All nodes get the same bits: there are only divisions, and sums in a fixed order.
            start = min(after // _STRIDE, len(stored) - 1) * _STRIDE
            w = stored[start]
            for round in range(start + 1, after + 1):
                phase = topology.phase(round)
                w = edges(phase) @ (w / num_shares(phase))
                if round % _STRIDE == 0:
                    stored[round] = w
            return w

        # Without a period, the phase of a round is the number of rounds before it.
        def row(node: int, before: int) -> dict[int, float]:
            senders = sorted({node, *topology.weights(node, before + 1)})
            shares = masses(before)[senders] / num_shares(topology.phase(before + 1))[senders]
            return dict(zip(senders, (shares / masses(before + 1)[node]).tolist(), strict=True))

        return replace(
            topology,
            period=None,
            row_of=row,
            readers_of=lambda node, before: topology.readers(node, before + 1),
            symmetric=False,
            modes_of=None,
            masses_of=masses,
        )

    def before_training(self, state: State) -> tuple[Vector, State]:
        """Keep z and w."""
        return state.model, state

    def after_training(self, trained: Vector, kept: State) -> State:
        """Publish z + (h - z) / w, written such that all but the weights is from ``trained``."""
        return State(trained + (1.0 / kept.mass - 1.0) * (trained - kept.model))
