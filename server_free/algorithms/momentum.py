"""Quasi-global momentum: every slot continues in the direction in which its mixed model moves.

T. Lin, S. P. Karimireddy, S. U. Stich, M. Jaggi, "Quasi-Global Momentum: Accelerating Decentralized
Deep Learning on Heterogeneous Data", ICML 2021, arXiv:2102.04761. From the mixed model z, the slot
trains h and publishes p::

    p = h + beta v;   z' = W p;   v <- beta v + (1 - beta) (z' - z);   v = 0 at first

Local momentum follows the data of one node. Quasi-global momentum follows the average of the
neighbours, so it helps most when the nodes' data differ. Lin et al. found the same on CIFAR-10.

It is independent of any momentum in the user's optimizer. It adds no traffic in Gossip. In
Teleportation, it costs one more model each time a slot changes its node.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from flwr_gossip.server_free.support.validation import check_number

from .algorithm import Algorithm, State, Vector, zero_where


@dataclass(frozen=True)
class Momentum(Algorithm):
    """Quasi-global momentum on the mixed models.

    Parameters
    ----------
    beta : float (default: 0.9)
        The part of the momentum that is kept in each round, from 0 to 0.999.
    """

    beta: float = 0.9

    name: ClassVar[str] = "momentum"
    # Stores beta v - (1 - beta) z. The next v is this plus (1 - beta) z', so one array is enough.
    own: ClassVar[tuple[str, ...]] = ("momentum",)
    spares_frozen: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_number("momentum", self.beta, 0.0, 0.999)

    @property
    def initial_factors(self) -> tuple[float, ...]:
        """The multiple of the model that :meth:`init` stores to represent v = 0."""
        return (self.beta - 1.0,)

    def init(self, model: Vector) -> State:
        """Return the state without momentum."""
        return State(model, own={"momentum": (self.beta - 1.0) * model})

    def before_training(self, state: State) -> tuple[Vector, tuple[Vector, Vector]]:
        """Update v from the mixed model's movement; save beta v and the next array to store."""
        scaled_z = (1.0 - self.beta) * state.model
        beta_v = self.beta * (state.own["momentum"] + scaled_z)
        return state.model, (beta_v, beta_v - scaled_z)

    def after_training(self, trained: Vector, kept: tuple[Vector, Vector]) -> State:
        """Publish the trained model, moved by beta v, except for its pruned weights."""
        beta_v, stored = kept
        return State(zero_where(trained + beta_v, trained), own={"momentum": stored})

    def after_rounding(self, own: Mapping[str, Vector], error: State) -> Mapping[str, Vector]:
        """Leave the error out of the movement z' - z."""
        return {"momentum": own["momentum"] - (1.0 - self.beta) * error.model}
