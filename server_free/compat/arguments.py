"""Decorators for the functions and classes of ``theory`` that once had other arguments."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import Parameter, signature
from typing import Any, TypeVar, cast

F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=type[Any])


def old_arguments(**defaults: object) -> Callable[[F], F]:
    """Append parameters to a function. Calls that use them go to its namesake in :mod:`.theory`."""

    def decorate(function: F) -> F:
        current = signature(function)

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            if len(args) <= len(current.parameters) and defaults.keys().isdisjoint(kwargs):
                return function(*args, **kwargs)
            from . import theory  # not at the top: it imports the decorated functions

            bound = signature(call).bind(*args, **kwargs)
            bound.apply_defaults()
            return getattr(theory, function.__name__)(**bound.arguments)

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
