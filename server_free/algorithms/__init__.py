"""Decentralized algorithms: what a slot publishes after its local training, and what it remembers.

The default is decentralized SGD (D-SGD): a slot publishes the model that it has trained. Algorithms
change only arrays with the role "weights", as opposed to statistics or counters. They receive a
codec's rounding error, so that it does not accumulate in the momentum or the drift corrections. All
but exact diffusion work on directed graphs, because the ServerApp chooses weights with which all
nodes count equally.

When something fails:

- A training fails, or ``configure_train`` leaves a node out. With exact diffusion and gradient
  tracking, the round counts as one in which the node's training changed nothing. No model is
  missing, so no error stays. The same holds for your own algorithm if it has ``mixed`` arrays or
  ``needs_same_node``. With the others, the node's model is missing.
- A neighbour's model is missing. Its weight goes to the node's own model, or in a global average to
  all others. With exact diffusion and gradient tracking, this shifts the model that the nodes agree
  on, as does a node that leaves. Such a run warns once. Exact diffusion recovers in a few hundred
  rounds. With gradient tracking the errors add up. ``GradientTracking(keep=0.99)`` lets them fade,
  but is not a public name.
- A slot's own model is missing, because its node was away or a hand-over in Teleportation failed.
  The slot continues from the models of its neighbours. Its momentum, the correction of exact
  diffusion and the previous update of gradient tracking start again at 0.
- A run is resumed. It continues with the momentum and the corrections, which the peers store with
  the models.

To add an algorithm, write a module with a subclass of :class:`Algorithm`, and list the class in
``registry.py``. All runtimes then know it, and users choose it by its name.
"""

from __future__ import annotations

from .algorithm import Algorithm, State, Tensors, Vector
from .dsgd import DSGD
from .exact_diffusion import ExactDiffusion
from .gradient_tracking import GradientTracking
from .momentum import Momentum
from .push_sum import PushSum
from .registry import ALGORITHMS, check_algorithm, get_algorithm, name_of, options_of

__all__ = [
    "ALGORITHMS",
    "DSGD",
    "Algorithm",
    "ExactDiffusion",
    "GradientTracking",
    "Momentum",
    "PushSum",
    "State",
    "Tensors",
    "Vector",
    "check_algorithm",
    "get_algorithm",
    "name_of",
    "options_of",
]
