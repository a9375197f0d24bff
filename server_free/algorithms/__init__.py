"""Decentralized algorithms: what a slot publishes after its local training, and what it remembers.

To add one, write a module with a subclass of :class:`Algorithm`, and list it in ``registry.py``.
All runtimes then know it, and users choose it by its name.
"""

from __future__ import annotations

from .algorithm import Algorithm, State, Tensors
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
    "check_algorithm",
    "get_algorithm",
    "name_of",
    "options_of",
]
