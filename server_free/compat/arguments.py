"""Backward compatibility for calls: old option values, signatures and constructor orders.

The decorators let ``theory`` functions, results and ``Run`` accept the arguments of earlier
releases, without the old cases in their own code.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import wraps
from inspect import Parameter, signature
from numbers import Integral
from typing import Any, TypeVar, cast

from flwr_gossip.server_free.messages import MissingModel

F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=type[Any])

_OLD_FORMS: dict[str, Callable[..., Any]] = {}


def current_value(option: str, value: object) -> object:
    """Translate an old value of a strategy's option to its current name."""
    if option == "unreachable" and value == "relay":
        return "forward"
    return value


def old_form(function: F) -> F:
    """Register ``function`` to handle old-style calls of the current function of that name."""
    _OLD_FORMS[function.__name__] = function
    return function


def old_arguments(**defaults: object) -> Callable[[F], F]:
    """Append old parameters to a signature. Calls that pass any go to the :func:`old_form`."""

    def decorate(function: F) -> F:
        current = signature(function)

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if len(args) <= len(current.parameters) and defaults.keys().isdisjoint(kwargs):
                return function(*args, **kwargs)
            bound = signature(call).bind(*args, **kwargs)
            bound.apply_defaults()
            return _OLD_FORMS[function.__name__](**bound.arguments)

        kind = Parameter.POSITIONAL_OR_KEYWORD
        old_parameters = [Parameter(name, kind, default=value) for name, value in defaults.items()]
        extended = current.replace(parameters=[*current.parameters.values(), *old_parameters])
        vars(call)["__signature__"] = extended
        return cast(F, call)

    return decorate


def old_variance(cls: C) -> C:
    """Let subclasses of ``Variance``, once a protocol, define ``num_nodes`` and ``__call__``."""
    current_init = cls.__init__

    def init(self: object, num_nodes: int | None = None, compute: object = None) -> None:
        if num_nodes is not None and compute is not None:
            current_init(self, num_nodes, compute)
        elif type(self) is cls or num_nodes is not None or compute is not None:
            raise TypeError("Variance needs both num_nodes and compute.")

    cls.__init__ = init
    del cls.__setattr__  # a frozen class's version would keep subclasses from setting anything
    return cls


@dataclass(frozen=True, slots=True)
class OldFields:
    """A class decorator that lets a dataclass also accept its old field order and names.

    No single signature describes both orders, so the constructor takes ``*args`` and ``**kwargs``.
    Its attribute ``forms`` holds the current constructor and this object.

    Attributes
    ----------
    order : str
        The old fields, separated by spaces.
    renamed : mapping
        Old name -> current name.
    is_old : callable
        Detects from their types whether the positional arguments are in the old order.
    """

    order: str
    renamed: Mapping[str, str]
    is_old: Callable[[tuple[Any, ...]], bool]

    def __call__(self, cls: C) -> C:
        """Replace the constructor of ``cls``."""
        current_init = cls.__init__
        names = self.order.split()

        def init(instance: object, /, *args: Any, **kwargs: Any) -> None:
            by_name = {}
            if self.is_old(args):
                if len(args) > len(names):
                    raise TypeError(f"{cls.__name__} takes {len(names)} arguments in this order.")
                by_name = self._rename(dict(zip(names, args, strict=False)))
                args = ()
            current_init(instance, *args, **by_name, **self._rename(kwargs))

        vars(init)["forms"] = current_init, self
        cls.__init__ = init
        return cls

    def _rename(self, values: dict[str, Any]) -> dict[str, Any]:
        # The old name wins, because dataclasses.replace passes the present value under the new one.
        for old, new in self.renamed.items():
            if old in values:
                values[new] = values.pop(old)
        return values


def _has_losses(args: tuple[Any, ...]) -> bool:
    """Return whether positional arguments of ``Run`` are in the old order, with ``losses``."""
    if len(args) > 7:
        return isinstance(args[7], Integral)
    return len(args) == 7 and any(isinstance(entry, MissingModel) for entry in args[6])


old_run_fields = OldFields(
    "folder config rounds segments evaluations server_evaluations losses losses_left_out "
    "simulated end",
    {"losses": "missing_models", "losses_left_out": "missing_left_out"},
    _has_losses,
)
old_result_fields = OldFields(
    "arrays train_metrics_clientapp evaluate_metrics_clientapp evaluate_metrics_serverapp "
    "served_slots served_round consensus_distance losses failures unreachable traffic plan",
    {"losses": "missing_models"},
    lambda args: len(args) > 5 and isinstance(args[5], Integral),  # a round, not a digest
)
old_search_fields = replace(
    old_result_fields,
    order=f"{old_result_fields.order} num_active learning_rate metric trials slots",
)
