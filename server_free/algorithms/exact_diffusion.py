"""Exact diffusion, also called D2: corrects the drift that different data causes at each node.

H. Tang, X. Lian, M. Yan, C. Zhang, J. Liu, "D2: Decentralized Training over Decentralized Data",
ICML 2018, arXiv:1803.07068. From the mixed model z, the slot trains h and publishes p::

    p = h + c;   z' = W p;   c <- keep (z' - h);   c = 0 at first

Plain D-SGD stops at a point where the nodes disagree, since each is pulled to the optimum of its
own data. Here the corrections c cancel this pull. With keep = 1, as published, they sum to zero
over the nodes as long as no model is missing. Each missing model changes the sum for good, and the
nodes drift away from the optimum. With keep < 1 such errors fade, but a small pull remains.

The default is keep = 0.99. If W has an eigenvalue below -1/3, (I + W) / 2 is used instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.validation import check_number
from flwr_gossip.server_free.topologies import Topology, lazy

from .algorithm import Algorithm, State, Vector

LOWEST_EIGENVALUE = -1 / 3
"""With a smaller eigenvalue of W the corrections grow without bound (Tang et al., Assumption 1)."""
ROUNDING = 1e-9
MAX_DENSE = 2_000
"""The maximum number of nodes for which the eigenvalue is computed from a dense matrix."""


@dataclass(frozen=True)
class ExactDiffusion(Algorithm):
    """Exact diffusion, for topologies with a constant symmetric W.

    Parameters
    ----------
    keep : float (default: 0.99)
        The part of the correction that is kept in each round, up to 1. Use 1 only if no model is
        ever missing.
    """

    keep: float = 0.99

    name: ClassVar[str] = "exact-diffusion"
    own: ClassVar[tuple[str, ...]] = ("trained",)  # h, since c = z' - h needs the next mixed model
    needs_same_node: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_number("keep", self.keep, 1e-3, 1.0)

    @property
    def kept_bias(self) -> float:
        """The parameter ``keep``."""
        return self.keep

    def works_with(self, topology: Topology) -> bool:
        """Return whether W is constant and symmetric."""
        return topology.period == 1 and topology.symmetric

    def fit(self, topology: Topology) -> Topology:
        """Return the topology, with W = (I + W) / 2 if its smallest eigenvalue is too small."""
        if not self.works_with(topology):
            raise PlanError(
                "algorithm 'exact-diffusion' needs neighbours that stay the same and weigh each "
                f"other equally, which topology {topology.spec!r} does not have; use 'ring' or "
                "another static undirected one, or momentum=0.7, which works with all."
            )
        is_low = _smallest_eigenvalue(topology) < LOWEST_EIGENVALUE - ROUNDING
        return lazy(topology) if is_low else topology

    def init(self, model: Vector) -> State:
        """Return the state without a correction."""
        return State(model, own={"trained": model})

    def before_training(self, state: State) -> tuple[Vector, Vector]:
        """Train from the mixed model, and save the correction c."""
        return state.model, self.keep * (state.model - state.own["trained"])

    def after_training(self, trained: Vector, kept: Vector) -> State:
        """Publish the trained model with the correction."""
        return State(trained + kept, own={"trained": trained})

    def after_rounding(self, own: Mapping[str, Vector], error: State) -> Mapping[str, Vector]:
        """Count the error as part of h, so that the corrections still sum to zero."""
        return {"trained": own["trained"] + error.model}


def _smallest_eigenvalue(topology: Topology) -> float:
    """Return the smallest eigenvalue of a constant symmetric W."""
    if (modes := topology.modes(1)) is not None:
        return float(modes.eigenvalues.real.min())
    if topology.num_nodes <= MAX_DENSE:
        return float(np.linalg.eigvalsh(topology.matrix(1))[0])
    from scipy.sparse.linalg import eigsh

    return float(eigsh(topology.sparse(1), 1, which="SA", return_eigenvectors=False)[0])
