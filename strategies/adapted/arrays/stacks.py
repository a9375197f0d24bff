"""The result of ``np.stack`` for the arrays of single nodes, which code may add up again."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Any, NoReturn

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

_FIRST_AXES = (1, (0, 0), ([0], [0]), ((0,), (0,)))
"""The ``axes`` with which ``np.tensordot`` multiplies a vector with the rows of an array."""


class StackOfReplies(NDArrayOperatorsMixin):
    """Rows of the same shape, which can be scaled and then summed or averaged along axis 0.

    Any other use calls ``stop``.
    """

    def __init__(self, rows: Sequence[Any], stop: Callable[[], NoReturn]) -> None:
        self._stop = stop
        self.dtype = np.result_type(*(row.dtype for row in rows))
        self.shape = (len(rows), *rows[0].shape)
        self.ndim = len(self.shape)
        self._rows = [row.copy() for row in rows]

    def sum(self, *args: Any, **kwargs: Any) -> Any:
        """See ``np.sum``."""
        return self._reduced(np.sum, *args, **kwargs)

    def mean(self, *args: Any, **kwargs: Any) -> Any:
        """See ``np.mean``."""
        return self._reduced(np.mean, *args, **kwargs)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Any]:
        return iter(self._rows)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        self._stop()

    def _read(self, *_: Any, **__: Any) -> NoReturn:
        self._stop()

    __array__ = __getitem__ = __setitem__ = __reduce_ex__ = _read

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if function in (np.sum, np.mean, np.average) and args and args[0] is self:
            return self._reduced(function, *args[1:], **kwargs)
        if function is np.tensordot and len(args) >= 2 and args[1] is self:
            axes = args[2] if len(args) > 2 else kwargs.get("axes")
            if axes in _FIRST_AXES:
                return reduce(np.add, self._scaled(args[0]))
        self._stop()

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any) -> Any:
        if ufunc is not np.multiply or method != "__call__" or kwargs:
            self._stop()
        factors = np.asarray(inputs[1] if inputs[0] is self else inputs[0])
        if factors.shape != (len(self),) + (1,) * (self.ndim - 1):
            self._stop()
        return StackOfReplies(self._scaled(factors.ravel()), self._stop)

    def _reduced(self, function: Any, axis: Any = None, *others: Any, **options: Any) -> Any:
        weights = options.pop("weights", None) if function is np.average else None
        if axis != 0 or others or options:
            self._stop()
        if weights is not None:
            return reduce(np.add, self._scaled(weights)) / np.sum(weights)
        total = reduce(np.add, self._rows)
        return total if function is np.sum else total / len(self)

    def _scaled(self, factors: Any) -> list[Any]:
        """Return each row times its factor."""
        if np.shape(factors) != (len(self),):
            self._stop()
        return [row * factor for row, factor in zip(self._rows, np.asarray(factors), strict=True)]
