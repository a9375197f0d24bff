"""Quasi-global momentum: every slot goes on in the direction in which its mixed model moves.

T. Lin, S. P. Karimireddy, S. U. Stich, M. Jaggi, "Quasi-Global Momentum: Accelerating Decentralized
Deep Learning on Heterogeneous Data", ICML 2021, arXiv:2102.04761. From the mixed model z, the slot
trains h and publishes p::

    p = h + beta v;   z' = W p;   v <- beta v + (1 - beta) (z' - z);   v = 0 at first

Local momentum follows the data of one node. This one follows the average of the neighbours, which
is why it helps most when the data of the nodes differ. Lin et al. found the same on CIFAR-10.

It is independent of a momentum in the user's own optimizer. It sends nothing more in Gossip, and in
Teleportation one more model each time a slot changes its node.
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
    # beta v - (1 - beta) z. The next momentum is this plus (1 - beta) z', so one array is enough.
    own: ClassVar[tuple[str, ...]] = ("momentum",)
    spares_frozen: ClassVar[bool] = True

    def __post_init__(self) -> None:
        check_number("momentum", self.beta, 0.0, 0.999)

    @property
    def initial_factors(self) -> tuple[float, ...]:
        """That of the state without momentum."""
        return (self.beta - 1.0,)

    def init(self, model: Vector) -> State:
        """Return the state without momentum."""
        return State(model, own={"momentum": (self.beta - 1.0) * model})

    def before_training(self, state: State) -> tuple[Vector, tuple[Vector, Vector]]:
        """Compute the momentum v from the movement of the mixed model; keep beta v."""
        z = (1.0 - self.beta) * state.model
        carried = self.beta * (state.own["momentum"] + z)
        return state.model, (carried, carried - z)

    def after_training(self, trained: Vector, kept: tuple[Vector, Vector]) -> State:
        """Publish the trained model, moved by beta v, except for its pruned weights."""
        carried, own = kept
        return State(zero_where(trained + carried, trained), own={"momentum": own})

    def after_rounding(self, own: Mapping[str, Vector], error: State) -> Mapping[str, Vector]:
        """Leave the error out of the movement z' - z."""
        return {"momentum": own["momentum"] - (1.0 - self.beta) * error.model}
