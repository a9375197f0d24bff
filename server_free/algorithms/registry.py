"""The algorithms by name, and their form in a plan."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, is_dataclass
from logging import WARNING
from typing import Any

import msgspec
import numpy as np

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.rules import imported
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
    one.name: one for one in (DSGD, Momentum, ExactDiffusion, GradientTracking, PushSum, ForDevices)
}


def get_algorithm(name: object, options: Mapping[str, Any] | None = None) -> Algorithm:
    """Return the algorithm that :func:`name_of` and :func:`options_of` describe.

    A name such as ``my_app.algorithms:Mine`` is imported, within the limits of
    :mod:`..approved_site`. So it must come from the ServerApp or the user. Raises ``PlanError`` if
    there is no such algorithm.
    """
    if isinstance(name, type) and issubclass(name, Algorithm):
        raise PlanError(f"algorithm must be an instance, got a class: write {name.__name__}().")
    kind = ALGORITHMS.get(str(name))
    if kind is None:
        if ":" not in str(name):
            raise PlanError(
                f"algorithm must be one of {', '.join(ALGORITHMS)} or an instance of your own "
                f"subclass of flwr_gossip.server_free.algorithms.Algorithm, got {name!r}."
            )
        kind = imported("algorithm", str(name))
    if not (isinstance(kind, type) and issubclass(kind, Algorithm)):
        raise PlanError(
            f"{name!r} is not a subclass of flwr_gossip.server_free.algorithms.Algorithm."
        )
    try:
        return kind(**(options or {}))
    except TypeError as error:
        raise PlanError(f"algorithm {name!r} has other options here: {error}") from None


def check_algorithm(algorithm: Algorithm, model: Vector) -> None:
    """Try an algorithm with the initial model, and raise ``PlanError`` for a mistake in it.

    Otherwise all nodes would make the mistake, or go on without a part of the algorithm.
    """
    name = type(algorithm).__name__
    if lost := vars(algorithm).keys() - options_of(algorithm).keys():
        raise PlanError(
            f"algorithm {name} has the parameters {', '.join(lost)}, which clients get only from a "
            "dataclass. Write @dataclass(frozen=True) above the class, with the "
            "parameters as its fields."
        )
    try:
        msgspec.json.encode(options_of(algorithm), enc_hook=_number)
        state = _checked(algorithm, "init", algorithm.init(model))
        begun = algorithm.before_training(state)
        if not isinstance(begun, tuple) or len(begun) != 2:
            raise PlanError(
                f"algorithm {name}: before_training must return two values, got a "
                f"{type(begun).__name__}. Return the model to train and what after_training needs "
                "(or None)."
            )
        _checked(algorithm, "after_training", algorithm.after_training(*begun))
    except PlanError:
        raise
    except Exception as error:
        raise PlanError(f"algorithm {name} does not work: {with_location(error)}") from None


def _checked(algorithm: Algorithm, function: str, state: Any) -> State:
    """Return the state that a function has returned; raise ``PlanError`` if it is not complete."""
    where = f"algorithm {type(algorithm).__name__}: {function} returned"
    if not isinstance(state, State):
        raise PlanError(f"{where} a {type(state).__name__}, but must return a State(model).")
    for kind in ("mixed", "own", "local"):
        found, declared = tuple(getattr(state, kind)), getattr(algorithm, kind)
        if set(found) != set(declared):
            raise PlanError(
                f"{where} a State with {kind} {found}, but the class has {kind} = {declared}. "
                "Both must have the same names."
            )
    return state


def _number(value: Any) -> Any:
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
    lasts = algorithm.kept_bias == 1
    effect = "for good" if lasts else "until the error has faded"
    advice = f", or algorithm={type(algorithm).__name__}(keep=0.99)" if lasts else ""
    text = (
        "Models were missing, or nodes were away. With algorithm %r, this shifts the global model "
        "%s. If nodes or links are unreliable, use momentum=0.7 instead%s."
    )
    log(WARNING, text, algorithm.name, effect, advice)


def name_of(algorithm: Algorithm) -> str:
    """Return the name of a built-in algorithm, or ``module:class`` of the user's own."""
    kind = type(algorithm)
    if ALGORITHMS.get(algorithm.name) is kind:
        return algorithm.name
    return f"{kind.__module__}:{kind.__qualname__}"


def options_of(algorithm: Algorithm) -> dict[str, Any]:
    """Return the parameters of an algorithm."""
    return asdict(algorithm) if is_dataclass(algorithm) else {}
