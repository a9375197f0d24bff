"""Gradient tracking: every slot estimates the average update of all nodes and applies it.

A. Nedic, A. Olshevsky, W. Shi, "Achieving Geometric Convergence for Distributed Optimization over
Time-Varying Graphs", SIAM J. Optim. 2017, arXiv:1607.03218 (DIGing), with the updates of local
training in place of gradients. From the mixed model z, the slot trains h and publishes p and a
tracker y::

    u = h - z;   y <- W y + u - u_before;   p = z + y;   z' = W p;   y = u_before = 0 at first

The trackers always sum to the sum of the updates, whatever W is, so it may change over time.
A missing model or a node that leaves breaks this for good. To let such errors fade, the correction
W y - u_before can be multiplied by a factor keep < 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from flwr_gossip.server_free.support.validation import check_number

from .algorithm import Algorithm, State, Vector


@dataclass(frozen=True)
class GradientTracking(Algorithm):
    """Gradient tracking on the updates of local training; sends twice as many bytes as D-SGD.

    Parameters
    ----------
    keep : float (default: 1.0)
        The part of the correction that is kept in each round. Use 0.99 if nodes or links may fail.
    """

    keep: float = 1.0

    name: ClassVar[str] = "gradient-tracking"
    mixed: ClassVar[tuple[str, ...]] = ("tracker",)
    own: ClassVar[tuple[str, ...]] = ("update",)

    def __post_init__(self) -> None:
        check_number("keep", self.keep, 1e-3, 1.0)

    @property
    def kept_bias(self) -> float:
        """The parameter ``keep``."""
        return self.keep

    def init(self, model: Vector) -> State:
        """Return the state before the first update."""
        zero = 0.0 * model
        return State(model, {"tracker": zero}, {"update": zero})

    def before_training(self, state: State) -> tuple[Vector, tuple[Vector, Vector]]:
        """Train from z; save z and the correction, the mixed tracker minus the previous update."""
        correction = self.keep * (state.mixed["tracker"] - state.own["update"])
        return state.model, (state.model, correction)

    def after_training(self, trained: Vector, kept: tuple[Vector, Vector]) -> State:
        """Publish the mixed model, moved by the tracked average update."""
        z, correction = kept
        update = trained - z
        # This equals z plus the new tracker. Written this way, non-weight arrays come from
        # ``trained``.
        return State(trained + correction, {"tracker": correction + update}, {"update": update})

    def after_rounding(self, own: Mapping[str, Vector], error: State) -> Mapping[str, Vector]:
        """Count the tracker's error as part of u, so that the next round takes it out again."""
        return {"update": own["update"] + error.mixed["tracker"]}
