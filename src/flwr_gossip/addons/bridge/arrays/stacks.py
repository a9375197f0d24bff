"""A symbolic ``np.stack`` of the arrays in train replies, whose values stay at the nodes.

It lets a project's strategy average replies with code such as ``np.stack(arrays).mean(axis=0)``,
which becomes a weighted sum of the rows.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import reduce
from typing import Any, NoReturn

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

_FIRST_AXES = (1, (0, 0), ([0], [0]), ((0,), (0,)))
"""The ``axes`` with which ``np.tensordot`` multiplies a vector with the rows of an array."""

_POSITIONAL: dict[Any, tuple[str, str]] = {
    np.sum: ("axis", "dtype"),
    np.mean: ("axis", "dtype"),
    np.average: ("axis", "weights"),
}
REDUCTIONS = tuple(_POSITIONAL)


class StackOfReplies(NDArrayOperatorsMixin):
    """Rows of the same shape, which can be scaled and then summed or averaged along axis 0.

    They can also be tested for NaN and infinities. Any other use calls ``stop``, which ends the run
    with an error.
    """

    def __init__(self, rows: Sequence[Any], stop: Callable[[], NoReturn]) -> None:
        self._stop = stop
        self.dtype = np.result_type(*(row.dtype for row in rows))
        self.shape = (len(rows), *rows[0].shape)
        self.ndim = len(self.shape)
        self._rows = [row.astype(self.dtype) for row in rows]

    def sum(self, *args: Any, **kwargs: Any) -> Any:
        """See ``np.sum``."""
        return self._reduce(np.sum, *args, **kwargs)

    def mean(self, *args: Any, **kwargs: Any) -> Any:
        """See ``np.mean``."""
        return self._reduce(np.mean, *args, **kwargs)

    def __len__(self) -> int:
        return len(self._rows)

    def __iter__(self) -> Iterator[Any]:
        if self.ndim == 1:  # numpy yields scalars then, and no views
            return (row * self.dtype.type(1) for row in self._rows)
        return iter(self._rows)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        self._stop()

    def _read(self, *_: Any, **__: Any) -> NoReturn:
        self._stop()

    __array__ = __getitem__ = __setitem__ = __reduce_ex__ = _read

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if function in REDUCTIONS and args and args[0] is self:
            return self._reduce(function, *args[1:], **kwargs)
        if function is np.tensordot and len(args) >= 2 and args[1] is self:
            axes = args[2] if len(args) > 2 else kwargs.get("axes")
            if axes in _FIRST_AXES:
                return self._dot(np.asarray(args[0]))
        self._stop()

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any) -> Any:
        if ufunc in (np.isnan, np.isinf, np.isfinite) and method == "__call__" and not kwargs:
            return np.stack([ufunc(row) for row in self._rows])
        if ufunc is not np.multiply or method != "__call__" or kwargs:
            self._stop()
        factors = np.asarray(inputs[1] if inputs[0] is self else inputs[0])
        if factors.shape != (len(self),) + (1,) * (self.ndim - 1):
            self._stop()
        dtype = np.result_type(self.dtype, factors.dtype)
        return StackOfReplies(self._scale_rows(factors.ravel(), dtype), self._stop)

    def _reduce(self, function: Any, *args: Any, **kwargs: Any) -> Any:
        options = dict(zip(_POSITIONAL[function], args, strict=False)) | kwargs
        if len(args) > 2 or options.pop("axis", None) != 0:
            self._stop()
        weights = options.pop("weights", None)
        dtype = _reduced_dtype(function, self.dtype, weights, options.pop("dtype", None))
        if options.pop("keepdims", False) or options:
            self._stop()
        if weights is not None:
            weights = np.asarray(weights, dtype)
            if not weights.sum():
                raise ZeroDivisionError("Weights sum to zero, can't be normalized")
            return reduce(np.add, self._scale_rows(weights, dtype)) / weights.sum()
        total = reduce(np.add, [row.astype(dtype) for row in self._rows], dtype.type(0))
        if function is not np.sum and dtype.kind not in "fc":
            self._stop()
        return total if function is np.sum else total / dtype.type(len(self))

    def _dot(self, factors: np.ndarray) -> Any:
        total = reduce(np.add, self._scale_rows(factors, np.result_type(self.dtype, factors.dtype)))
        return total if self.ndim > 1 else np.asarray(total)  # no scalar, unlike a sum

    def _scale_rows(self, factors: np.ndarray, dtype: np.dtype[Any]) -> list[Any]:
        """Return each row times its factor."""
        if factors.shape != (len(self),):
            self._stop()
        pairs = zip(self._rows, factors.astype(dtype), strict=True)
        return [row.astype(dtype) * factor for row, factor in pairs]


def _reduced_dtype(
    function: Any, row_dtype: np.dtype[Any], weights: Any, requested: Any
) -> np.dtype[Any]:
    """Return the dtype that numpy gives a sum or a mean of rows."""
    options = {} if requested is None else {"dtype": requested}
    if weights is not None:
        options["weights"] = np.ones(1, np.asarray(weights).dtype)
    dtype: np.dtype[Any] = function(np.ones(1, row_dtype), axis=0, **options).dtype
    return dtype
