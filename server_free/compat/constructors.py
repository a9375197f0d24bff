"""Constructors of dataclasses whose fields were renamed or reordered."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

C = TypeVar("C", bound=type[Any])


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
