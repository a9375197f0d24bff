"""Old values of options, and decorators for the callables that once had other arguments."""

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
    """Return the value of a strategy's option under the name that it has now."""
    if option == "unreachable" and value == "relay":
        return "forward"
    return value


def old_form(function: F) -> F:
    """Register the function that takes the old arguments of its namesake."""
    _OLD_FORMS[function.__name__] = function
    return function


def old_arguments(**defaults: object) -> Callable[[F], F]:
    """Append parameters to a function. Calls that use them go to its :func:`old_form`."""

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
        old = [Parameter(name, kind, default=value) for name, value in defaults.items()]
        whole = current.replace(parameters=[*current.parameters.values(), *old])
        vars(call)["__signature__"] = whole
        return cast(F, call)

    return decorate


def old_variance(cls: C) -> C:
    """``Variance`` was a protocol: a subclass may have its own ``num_nodes`` and ``__call__``."""
    current = cls.__init__

    def init(self: object, num_nodes: int | None = None, compute: object = None) -> None:
        if num_nodes is not None and compute is not None:
            current(self, num_nodes, compute)
        elif type(self) is cls or num_nodes is not None or compute is not None:
            raise TypeError("Variance needs both num_nodes and compute.")

    cls.__init__ = init
    del cls.__setattr__  # that of a frozen class, which would keep subclasses from setting anything
    return cls


@dataclass(frozen=True, slots=True)
class OldFields:
    """A class decorator after which a dataclass also takes its arguments as it once did.

    No single signature describes both orders, so the constructor takes ``*args`` and ``**kwargs``.
    Its attribute ``forms`` has today's constructor and this object.

    Attributes
    ----------
    order : str
        The old fields, separated by spaces.
    renamed : mapping
        Old name -> today's name.
    is_old : callable
        Tells from the types of the positional arguments if they are in the old order.
    """

    order: str
    renamed: Mapping[str, str]
    is_old: Callable[[tuple[Any, ...]], bool]

    def __call__(self, cls: C) -> C:
        """Replace the constructor of ``cls``."""
        current = cls.__init__
        names = self.order.split()

        def init(instance: object, /, *args: Any, **kwargs: Any) -> None:
            placed = {}
            if self.is_old(args):
                if len(args) > len(names):
                    raise TypeError(f"{cls.__name__} takes {len(names)} arguments in this order.")
                placed = self._rename(dict(zip(names, args, strict=False)))
                args = ()
            current(instance, *args, **placed, **self._rename(kwargs))

        vars(init)["forms"] = current, self
        cls.__init__ = init
        return cls

    def _rename(self, values: dict[str, Any]) -> dict[str, Any]:
        # The old name wins, because dataclasses.replace passes the present value under the new one.
        for old, new in self.renamed.items():
            if old in values:
                values[new] = values.pop(old)
        return values


def _has_losses(args: tuple[Any, ...]) -> bool:
    if len(args) > 7:
        return isinstance(args[7], Integral)
    return len(args) == 7 and any(isinstance(one, MissingModel) for one in args[6])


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
