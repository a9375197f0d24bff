"""The properties of a project's strategy object that decide how it runs without a server."""

from __future__ import annotations

import dis
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import CodeType, FunctionType, ModuleType
from typing import Any

from flwr.serverapp.strategy import FedAvg, FedProx, Strategy

from ...server_free.errors import PlanError
from ...server_free.flower_internals import old
from ...server_free.flower_strategies import base_advice

_HARMLESS = {"summary", "initialize_parameters"}
"""Methods of Flower's strategies that a class may override without a say in any round."""

_CONFIGURE = ("configure_train", "configure_fit")


@dataclass(frozen=True, slots=True)
class Traits:
    """Reads a strategy object of either API.

    Attributes
    ----------
    base : type
        The class of Flower that the strategy is or extends.
    overridden : dict of str to function
        The methods of that class that the project has replaced.
    """

    strategy: Any
    base: type[Any]
    overridden: dict[str, Any]

    @staticmethod
    def of(strategy: Any) -> Traits:
        """Return the traits; raise ``PlanError`` if the strategy needs or may need a server."""
        kind = type(strategy)
        for one in filter(_is_flowers, kind.__mro__):
            if advice := base_advice(one.__name__):
                prefix = "" if kind is one else f"{kind.__name__} extends {one.__name__}. "
                raise PlanError(prefix + advice)
        base = next(one for one in kind.__mro__ if _is_flowers(one))
        methods = [n for n in dir(base) if not n.startswith("__") and callable(getattr(base, n))]
        for name in set(methods) & vars(strategy).keys():
            raise PlanError(
                f"{name} of this {kind.__name__} was replaced on the object, where it cannot be "
                "checked. Override it in a subclass."
            )
        own = {n: getattr(kind, n) for n in methods if n not in _HARMLESS}
        return Traits(strategy, base, {n: f for n, f in own.items() if f != getattr(base, n)})

    @property
    def name(self) -> str:
        """The name of the strategy's class."""
        return type(self.strategy).__name__

    @property
    def is_old(self) -> bool:
        """True for a strategy of Flower's old API."""
        return not isinstance(self.strategy, Strategy)

    @property
    def averaging(self) -> Any:
        """The class of Flower whose methods do the strategy's work, without its optimizer."""
        kinds: list[Any] = [FedProx, FedAvg]
        if self.is_old:
            kinds = [old.FedProx, old.FaultTolerantFedAvg, old.FedAvg]
        return next(kind for kind in kinds if isinstance(self.strategy, kind))

    @property
    def evaluates(self) -> bool:
        """True if the strategy may ask nodes to evaluate."""
        return self.strategy.fraction_evaluate > 0 or "configure_evaluate" in self.overridden

    @property
    def selects(self) -> bool:
        """True if the project's own code chooses the nodes that train."""
        own = self.overridden
        names = [n for n in _CONFIGURE if n in own]
        used = {n: getattr(getattr(own[n], "__code__", 0), "co_names", ()) for n in names}
        calls_base = all(n in used[n] and "super" in used[n] for n in names)
        return not calls_base or "_construct_messages" in own

    @property
    def least_nodes(self) -> int:
        """The number of nodes without which the strategy would wait."""
        unit, train = ("clients", "fit") if self.is_old else ("nodes", "train")
        kinds = ["available", train, *(["evaluate"] if self.evaluates else [])]
        return max(int(getattr(self.strategy, f"min_{kind}_{unit}")) for kind in kinds)

    def num_trained(self, num_nodes: int) -> int:
        """Return how many of the nodes the strategy samples for a round."""
        strategy = self.strategy
        if self.is_old:
            return int(strategy.num_fit_clients(num_nodes)[0])
        return max(int(num_nodes * strategy.fraction_train), int(strategy.min_train_nodes))

    def keeps_state(self, evaluating: bool) -> bool:
        """Return whether the function for these metrics may change the config of a later round."""
        name = "evaluate" if evaluating else "fit" if self.is_old else "train"
        suffix = "aggregation" if self.is_old else "aggr"
        function = getattr(self.strategy, f"{name}_metrics_{suffix}_fn")
        return function is not None and not _is_pure(function)

    @contextmanager
    def rebased(self, stand_in: type[Any]) -> Iterator[None]:
        """Put a subclass of :attr:`base` between it and the project's classes during the block.

        ``super()`` in their methods then finds the methods of ``stand_in``.
        """
        kind = type(self.strategy)
        bases = (stand_in,) if kind is self.base else (kind, stand_in)
        namespace = {"__module__": kind.__module__, "records_itself": True}
        self.strategy.__class__ = type(kind)(kind.__name__, bases, namespace)  # type: ignore[misc]
        try:
            yield
        finally:
            self.strategy.__class__ = kind


def _is_flowers(thing: Any) -> bool:
    return str(thing.__module__).startswith("flwr.")


def _is_pure(function: Any) -> bool:
    """Return True if a function surely changes nothing outside itself."""
    if not isinstance(function, FunctionType) or function.__closure__:
        return False
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    if not all(isinstance(one, int | float | str | None) for one in defaults):
        return False
    codes = [function.__code__]
    for code in codes:  # grows meanwhile, by comprehensions and inner functions
        codes += [inner for inner in code.co_consts if isinstance(inner, CodeType)]
        for one in dis.get_instructions(code):
            if one.opname in ("STORE_GLOBAL", "IMPORT_NAME"):
                return False
            if one.opname == "LOAD_GLOBAL" and one.argval in function.__globals__:
                used = function.__globals__[one.argval]
                # An object of Flower's classes, such as a config or a strategy, can be changed.
                module = getattr(used, "__module__", "") if callable(used) else ""
                name = used.__name__ if isinstance(used, ModuleType) else module
                if str(name).partition(".")[0] not in ("flwr", "numpy", "math", "typing"):
                    return False
    return True
