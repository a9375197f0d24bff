"""Numbers that report what code does with them, for metrics that a secure sum has pooled.

Each result is a plain number. Formatting, and functions in C such as ``math.fsum``, go unnoticed.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

Note = Callable[..., object]
"""Gets the name of an operation, such as "lt" or "mul", and its other operands."""

_BINARY = ("add", "sub", "mul", "truediv", "floordiv", "pow")
COMPARISONS = ("lt", "le", "gt", "ge")


class WatchedNumber:
    """The base of a float or an integer that calls ``note`` for each operation."""

    plain: Any
    note: Note

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self.plain), (self.plain,)

    def __array_ufunc__(self, ufunc: Any, method: str, *operands: Any, **options: Any) -> Any:
        # NumPy would widen float32 arrays for a subclass of a number, but not for a plain one.
        return _apply(ufunc.__name__, getattr(ufunc, method), *operands, **options)


class _WatchedFloat(WatchedNumber, float):
    pass


class _WatchedInt(WatchedNumber, int):
    pass


def watched(value: Any, note: Note) -> Any:
    """Return a number, or a list of numbers, that calls ``note``; any other value as it is."""
    if type(value) is list:
        return [watched(element, note) for element in value]
    if type(value) not in (int, float):
        return value
    number = _WatchedInt(value) if type(value) is int else _WatchedFloat(value)
    number.plain = value
    number.note = note
    return number


def _apply(name: str, function: Callable[..., Any], *operands: Any, **options: Any) -> Any:
    for index, operand in enumerate(operands):
        if isinstance(operand, WatchedNumber):
            operand.note(name, *operands[:index], *operands[index + 1 :])
    plain = (o.plain if isinstance(o, WatchedNumber) else o for o in operands)
    return function(*plain, **options)


def _method(function: Callable[..., Any], is_reflected: bool = False) -> Callable[..., Any]:
    def method(*operands: Any) -> Any:
        return _apply(function.__name__, function, *(operands[::-1] if is_reflected else operands))

    return method


for _function in (float, int, round, abs, operator.neg):
    setattr(WatchedNumber, f"__{_function.__name__}__", _method(_function))
for _name in (*_BINARY, *COMPARISONS):
    setattr(WatchedNumber, f"__{_name}__", _method(getattr(operator, _name)))
for _name in _BINARY:
    setattr(WatchedNumber, f"__r{_name}__", _method(getattr(operator, _name), is_reflected=True))
