"""Push-sum: averaging over directed graphs, in which each sender splits its model evenly.

M. Assran, N. Loizou, N. Ballas, M. Rabbat, "Stochastic Gradient Push for Distributed Deep
Learning", ICML 2019, arXiv:1811.10792, Algorithm 1. A slot has a sum x and a mass w, and trains h
from z. It keeps one share of x and w and gives an equal share to each reader, so only the columns
of the matrix P sum to 1::

    z = x / w;   x' = P (x + h - z);   w' = P w;   w = 1 at first

Here every node knows the graph, so it computes w instead of receiving it. The same z follow from::

    p = z + (h - z) / w;   z' = W p;   W[s, r] = P[s, r] w[r] / w'[s]

The rows of this W sum to 1, so the usual rules for missing models, integers and BatchNorm apply. If
w were sent, each missing model would reduce it for good, and the steps would grow without bound.

- Push-sum uses the edges of a topology, and ignores its weights. So Base-(K+1) graphs may no longer
  average exactly. But a matrix of which only the columns sum to 1 is taken as P.
- On a ring and on the one-peer exponential graph, w stays 1, and push-sum is plain averaging.
- A node with a small mass takes larger steps. On a very uneven graph they can be thousands of times
  as large, so that the training diverges.
- While a node is away, the others use plain averaging.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import lru_cache
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.server_free.topologies.explicit import has_way_back, rows_of

from .algorithm import Algorithm, State, Vector, zero_where

_STRIDE = 64
"""The number of rounds between cached masses. The masses in between are recomputed."""


@dataclass(frozen=True)
class PushSum(Algorithm):
    """Stochastic gradient push. It uses the edges of a topology, but not its weights."""

    name: ClassVar[str] = "push-sum"
    needs_planned_weights: ClassVar[bool] = True

    def works_with(self, topology: Topology) -> bool:
        """Return whether the topology is periodic, and mass flows back to each node.

        Without a period, computing w would require drawing all earlier graphs. Without a way back,
        w would go to 0.
        """
        if topology.period is None:
            return False
        return topology._sums == "both" or has_way_back(rows_of(topology, topology.period))

    def reweighted(self, topology: Topology) -> Topology:
        """Return the same graph with the W and the masses of each round."""
        from scipy.sparse import csr_array, identity

        matrices = [topology.sparse(phase + 1) for phase in range(topology.period or 0)]
        edges = [
            csr_array(matrix + identity(topology.num_nodes) > 0, dtype=float) for matrix in matrices
        ]
        num_shares = [np.bincount(matrix.indices) for matrix in edges]
        is_column_stochastic = topology._sums == "columns"
        if is_column_stochastic:
            edges, num_shares = matrices, [np.ones(topology.num_nodes, np.int64)] * len(matrices)
        # If the topology splits evenly already, w stays 1. Keep its period, so that caches work.
        elif all(
            np.allclose(matrix.data * count[matrix.indices], 1.0, rtol=0.0, atol=1e-12)
            for matrix, count in zip(matrices, num_shares, strict=True)
        ):
            return topology
        stored = {0: np.ones(topology.num_nodes)}

        @lru_cache(maxsize=4)
        def masses(past_rounds: int) -> NDArray[np.float64]:
            # All nodes get the same bits: there are only divisions, and sums in a fixed order.
            start = min(past_rounds // _STRIDE, len(stored) - 1) * _STRIDE
            w = stored[start]
            for round in range(start + 1, past_rounds + 1):
                phase = topology.phase(round)
                w = edges[phase] @ (w / num_shares[phase])
                if round % _STRIDE == 0:
                    stored[round] = w
            return w

        # Without a period, the phase of a round is the number of rounds before it.
        def row(node: int, past_rounds: int) -> dict[int, float]:
            weights = topology.weights(node, past_rounds + 1)
            senders = sorted({node, *weights})
            shares = (
                masses(past_rounds)[senders] / num_shares[topology.phase(past_rounds + 1)][senders]
            )
            if is_column_stochastic:
                shares *= [weights.get(sender, 0.0) for sender in senders]
            return dict(
                zip(senders, (shares / masses(past_rounds + 1)[node]).tolist(), strict=True)
            )

        return replace(
            topology,
            period=None,
            row_of=row,
            readers_of=lambda node, past_rounds: topology.readers(node, past_rounds + 1),
            symmetric=False,
            modes_of=None,
            masses_of=masses,
        )

    def before_training(self, state: State) -> tuple[Vector, State]:
        """Train from z, and save z and w."""
        return state.model, state

    def after_training(self, trained: Vector, kept: State) -> State:
        """Publish z + (h - z) / w. Pruned weights and non-weight arrays stay as trained."""
        published = trained + (1.0 / kept.mass - 1.0) * (trained - kept.model)
        return State(zero_where(published, trained))
