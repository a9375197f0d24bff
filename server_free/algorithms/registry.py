"""The registry of algorithms: looks them up by name, and validates a user's algorithm.

A serialized plan has only an algorithm's name and options, from which each client recreates it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, is_dataclass
from logging import WARNING
from typing import Any

import msgspec
import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.rules import import_class
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.tracebacks import with_location

from .algorithm import Algorithm, State, Vector
from .dsgd import DSGD
from .exact_diffusion import ExactDiffusion
from .for_devices import ForDevices
from .gradient_tracking import GradientTracking
from .momentum import Momentum
from .push_sum import PushSum

ALGORITHMS: dict[str, type[Algorithm]] = {
    algorithm_type.name: algorithm_type
    for algorithm_type in (DSGD, Momentum, ExactDiffusion, GradientTracking, PushSum, ForDevices)
}


def get_algorithm(name: object, options: Mapping[str, Any] | None = None) -> Algorithm:
    """Return the algorithm that :func:`name_of` and :func:`options_of` describe.

    A name such as ``my_app.algorithms:Mine`` is imported, within the limits of
    :mod:`..sites.approved_site`. So the name must come from the ServerApp or the user. Raises
    ``PlanError`` if there is no such algorithm.
    """
    if isinstance(name, type) and issubclass(name, Algorithm):
        raise PlanError(f"algorithm must be an instance, got a class: write {name.__name__}().")
    algorithm_type = ALGORITHMS.get(str(name))
    if algorithm_type is None:
        if ":" not in str(name):
            raise PlanError(
                f"algorithm must be one of {', '.join(ALGORITHMS)} or an instance of your own "
                f"subclass of flwr_gossip.server_free.algorithms.Algorithm, got {name!r}."
            )
        algorithm_type = import_class("algorithm", str(name))
    if not (isinstance(algorithm_type, type) and issubclass(algorithm_type, Algorithm)):
        raise PlanError(
            f"{name!r} is not a subclass of flwr_gossip.server_free.algorithms.Algorithm."
        )
    try:
        return algorithm_type(**(options or {}))
    except TypeError as error:
        raise PlanError(f"algorithm {name!r} has other options here: {error}") from None


def check_algorithm(algorithm: Algorithm, model: Vector) -> None:
    """Dry-run an algorithm on the initial model, and raise ``PlanError`` if it is faulty.

    Otherwise all nodes would hit the same error, or would run without a part of the algorithm.
    """
    name = type(algorithm).__name__
    if unsent := vars(algorithm).keys() - options_of(algorithm).keys():
        raise PlanError(
            f"algorithm {name} has the parameters {', '.join(unsent)}, which clients get only from "
            "a dataclass. Write @dataclass(frozen=True) above the class, with the "
            "parameters as its fields."
        )
    try:
        msgspec.json.encode(options_of(algorithm), enc_hook=_encode_number)
        state = _check_state(algorithm, "init", algorithm.init(model))
        prepared = algorithm.before_training(state)
        if not isinstance(prepared, tuple) or len(prepared) != 2:
            raise PlanError(
                f"algorithm {name}: before_training must return two values, got a "
                f"{type(prepared).__name__}. Return the model to train and what after_training "
                "needs (or None)."
            )
        _check_state(algorithm, "after_training", algorithm.after_training(*prepared))
    except PlanError:
        raise
    except Exception as error:
        raise PlanError(f"algorithm {name} does not work: {with_location(error)}") from None


def _check_state(algorithm: Algorithm, method: str, state: Any) -> State:
    """Return the result of the algorithm's ``method``; raise ``PlanError`` if it is malformed."""
    prefix = f"algorithm {type(algorithm).__name__}: {method} returned"
    if not isinstance(state, State):
        raise PlanError(f"{prefix} a {type(state).__name__}, but must return a State(model).")
    for kind in ("mixed", "own", "local"):
        returned, declared = tuple(getattr(state, kind)), getattr(algorithm, kind)
        if set(returned) != set(declared):
            raise PlanError(
                f"{prefix} a State with {kind} {returned}, but the class has {kind} = {declared}. "
                "Both must have the same names."
            )
    return state


def _encode_number(value: Any) -> Any:
    """Return the Python number of a numpy scalar, for msgspec."""
    if isinstance(value, np.generic):
        return value.item()
    raise TypeError(
        f"a parameter must be a number, a string, a list or a dict, got a {type(value).__name__}"
    )


def keeps_noise(algorithm: Algorithm) -> bool:
    """Return whether the rounding errors of a codec can add up in the algorithm's state."""
    has_state = bool(algorithm.own or algorithm.mixed) and not algorithm.steps_after_mixing
    return has_state and type(algorithm).after_rounding is Algorithm.after_rounding


def warn_of_bias(algorithm: Algorithm) -> None:
    """Warn that models were missing, if the algorithm's corrections need all of them."""
    if not algorithm.kept_bias:
        return
    is_permanent = algorithm.kept_bias == 1
    effect = "for good" if is_permanent else "until the error has faded"
    advice = f", or algorithm={type(algorithm).__name__}(keep=0.99)" if is_permanent else ""
    text = (
        "Models were missing, or nodes were away. With algorithm %r, this shifts the global model "
        "%s. If nodes or links are unreliable, use momentum=0.7 instead%s."
    )
    log(WARNING, text, algorithm.name, effect, advice)


def name_of(algorithm: Algorithm) -> str:
    """Return the name of a built-in algorithm, or ``module:class`` for a custom one."""
    algorithm_type = type(algorithm)
    if ALGORITHMS.get(algorithm.name) is algorithm_type:
        return algorithm.name
    return f"{algorithm_type.__module__}:{algorithm_type.__qualname__}"


def options_of(algorithm: Algorithm) -> dict[str, Any]:
    """Return the parameters of an algorithm."""
    return asdict(algorithm) if is_dataclass(algorithm) else {}
