"""Weighted sums of the nodes' arrays, as code of the project writes them with numpy.

A sum notes the weight of each reply while it is scaled and added to others. Any other operation
needs its numbers. The nodes then compute the mean with these weights, unless that would be the
model of a single node.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from .in_place import IN_PLACE, ReplacedArray
from .sealed import SealedTensor, Spec, TrainedModels
from .stacks import StackOfReplies

_OF_SHAPE_AND_DTYPE = (np.shape, np.ndim, np.size, np.can_cast, np.result_type)


class SumOfReplies(NDArrayOperatorsMixin):
    """The array ``offset + sum(weight * array of the reply)``, which passes for one of numpy."""

    _target: ReplacedArray | None = None
    _is_shared = False  # the offset is an array that code holds under another name too

    def __init__(
        self,
        models: TrainedModels,
        spec: Spec,
        weights: dict[int, float],
        dtype: np.dtype[Any],
        offset: np.ndarray | None = None,
        is_mean: bool = False,
    ) -> None:
        self.models = models
        self.spec = spec
        self.weights = weights  # never changed in place
        self.dtype = dtype
        self.offset = offset
        self.is_mean = is_mean  # Flower has averaged these replies, even if there is only one
        if len(weights) > 1 or _is_mean(self):
            models.sums[id(self)] = self

    @staticmethod
    def of(tensor: SealedTensor) -> SumOfReplies:
        """Return one array of one reply."""
        spec = tensor.spec
        return SumOfReplies(tensor.models, spec, {tensor.place: 1.0}, np.dtype(spec.dtype))

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return np.ndarray  # Flower's records take nothing else

    def numbers(self) -> np.ndarray:
        """Return the array, which this object stands for from now on."""
        if not _is_mean(self):
            self.models.stop()
        weights = {place: abs(one) for place, one in self.weights.items() if one}
        if weights or self.offset is None:
            value = np.zeros(self.spec.shape) if self.offset is None else self.offset
            if weights:
                value = value + sum(self.weights.values()) * self.models.array(weights, self.spec)
            self.offset = np.array(value, self.dtype)
        if self._target:
            self._target.withdraw_doubt()
            held = self._target.get()
            if held is not None:
                held[...] = self.offset
                self.offset = held
                self._is_shared = True
        self.weights, self._target = {}, None
        return self.offset

    def settle(self) -> None:
        """Compute the numbers if that is possible."""
        if _is_mean(self):
            self.numbers()

    def astype(self, dtype: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the sum in another dtype, or its numbers if that dtype would round them."""
        is_coarser = np.dtype(dtype).itemsize < 4 and not np.can_cast(self.dtype, dtype)
        if np.dtype(dtype).kind not in "fc" or is_coarser:
            return self.numbers().astype(dtype, *args, **kwargs)
        offset = None if self.offset is None else self.offset.astype(dtype)
        return _like(self, self.weights, np.dtype(dtype), offset)

    def copy(self, *_: Any) -> SumOfReplies:
        """Return a sum that does not change with this one."""
        offset = None if self.offset is None else self.offset.copy()
        return _like(self, self.weights, self.dtype, offset)

    __copy__ = __deepcopy__ = copy

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        is_known = name in ("shape", "ndim", "size", "nbytes", "itemsize")
        return getattr(_stand_in(self) if is_known else self.numbers(), name)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        if not _is_mean(self) and _adds_along_list(sys._getframe(1)):
            boxed = np.empty((), object)  # numpy then adds the sums as Python objects
            boxed[()] = self
            return boxed
        array = np.asarray(self.numbers(), dtype)
        return array.copy() if copy else array

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any) -> Any:
        for one in (one for one in inputs if type(one) is SumOfReplies):
            if one._target and one._target.get() is None:  # no other name misses a term
                one._target.withdraw_doubt()
                one._target = None
            if one.is_mean:  # it is complete, and code changes it
                one.numbers()
        is_plain = method == "__call__" and kwargs.keys() <= {"out"}
        found = _linear(ufunc, inputs) if is_plain else None
        if found is None:
            return getattr(ufunc, method)(*_with_numbers(inputs), **_with_numbers(kwargs))
        if "out" not in kwargs:
            # Dividing the sum of all replies completes a mean, and not all code takes a stand-in.
            is_complete = ufunc is np.true_divide and len(found.weights) == len(found.models.forms)
            return found.numbers() if is_complete and _is_mean(found) else found
        (out,) = kwargs["out"]
        if type(out) is SumOfReplies and out._is_shared:
            out = out.offset  # the other name must not miss this term either
        if not np.can_cast(found.dtype, out.dtype, "same_kind"):
            raise TypeError(f"Cannot cast ufunc output from {found.dtype} to {out.dtype}")
        if type(out) is SumOfReplies:
            out.__init__(found.models, found.spec, found.weights, out.dtype, found.offset)  # type: ignore[misc]
            is_complete = len(out.weights) == len(out.models.forms) and _is_mean(out)
            return out.numbers() if is_complete and out._target else out
        if _is_mean(found):
            out[...] = found.numbers()
            return out
        result = _like(found, found.weights, out.dtype, found.offset)
        result._target = ReplacedArray(out, self.models)
        return result

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if function in _OF_SHAPE_AND_DTYPE:
            return function(*_replaced(args, _stand_in), **kwargs)
        if function is np.zeros_like and len(args) == 1 and kwargs.keys() <= {"dtype"}:
            return _like(self, {}, np.dtype(kwargs.get("dtype") or self.dtype), None)
        if function is np.stack and len(args) == 1 and kwargs in ({}, {"axis": 0}):
            rows = args[0]
            is_sealed = all(type(row) is SumOfReplies and not _is_mean(row) for row in rows)
            if is_sealed and len({row.shape for row in rows}) == 1:
                return StackOfReplies(rows, self.models.stop)
        return function(*_with_numbers(args), **_with_numbers(kwargs))

    def __len__(self) -> int:
        return len(_stand_in(self))

    def __getitem__(self, key: Any) -> Any:
        return self.numbers()[key]

    def __setitem__(self, key: Any, value: Any) -> None:
        self.numbers()[key] = value

    def __iter__(self) -> Iterator[Any]:
        return iter(self.numbers())

    def __float__(self) -> float:
        return float(self.numbers())

    def __bool__(self) -> bool:
        return bool(self.numbers())

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.numbers().__reduce_ex__(protocol)

    def __repr__(self) -> str:
        if _is_mean(self):
            return repr(self.numbers())
        return f"<an array of shape {self.spec.shape} that stays at the node>"


def _is_mean(one: SumOfReplies) -> bool:
    """Return whether the nodes can compute the sum as a mean, which shows no single model."""
    weights = [weight for weight in one.weights.values() if weight]
    if len(weights) == 1:
        return one.is_mean or len(one.weights) == len(one.models.forms)
    return all(weight > 0 for weight in weights) or all(weight < 0 for weight in weights)


def _like(
    one: SumOfReplies, weights: dict[int, float], dtype: np.dtype[Any], offset: np.ndarray | None
) -> SumOfReplies:
    return SumOfReplies(one.models, one.spec, weights, dtype, offset, one.is_mean)


def _stand_in(one: SumOfReplies) -> np.ndarray:
    """Return an array of the same shape and dtype that takes no memory."""
    return np.broadcast_to(np.zeros((), one.dtype), one.spec.shape)


def _linear(ufunc: np.ufunc, inputs: tuple[Any, ...]) -> SumOfReplies | None:
    """Return the result of an operation if it is a weighted sum again, else None."""
    places = [place for place, one in enumerate(inputs) if type(one) is SumOfReplies]
    if not any(inputs[place].weights for place in places):
        return None
    own = inputs[places[0]]
    other: Any = inputs[1 - places[0]] if len(inputs) == 2 else None
    is_number = len(places) == 1 and np.ndim(other) == 0 and np.asarray(other).dtype.kind in "biuf"
    if ufunc is np.negative:
        factor = -1.0
    elif ufunc is np.multiply and is_number:
        factor = float(other)
    elif ufunc is np.true_divide and is_number and places == [0] and other != 0:
        factor = 1.0 / float(other)
    elif ufunc in (np.add, np.subtract):
        return _added(own, inputs, ufunc)
    else:
        return None
    weights = {place: factor * weight for place, weight in own.weights.items()}
    offset = None if own.offset is None else np.asarray(factor * own.offset)
    return _like(own, weights, _dtype(ufunc, inputs), offset)


def _added(own: SumOfReplies, inputs: tuple[Any, ...], ufunc: np.ufunc) -> SumOfReplies | None:
    """Return the sum or the difference of two arrays, unless they do not belong together."""
    own = next((one for one in inputs if type(one) is SumOfReplies and one.weights), own)
    weights: dict[int, float] = {}
    offset: np.ndarray | None = None
    for one, sign in zip(inputs, (1.0, -1.0 if ufunc is np.subtract else 1.0), strict=True):
        if np.shape(one) not in (own.spec.shape, ()):
            return None
        term = one
        if type(one) is SumOfReplies:
            if one.weights and (one.models, one.spec.name) != (own.models, own.spec.name):
                return None
            weights |= {p: weights.get(p, 0.0) + sign * w for p, w in one.weights.items()}
            term = one.offset
        elif np.size(one) and np.isnan(np.asarray(one).flat[0]):  # see ReplacedArray
            own.models.stop(IN_PLACE)
        if term is not None:
            term = np.broadcast_to(sign * np.asarray(term), own.spec.shape)
            offset = np.array(term if offset is None else offset + term)
    return SumOfReplies(own.models, own.spec, weights, _dtype(ufunc, inputs), offset)


def _dtype(ufunc: np.ufunc, inputs: tuple[Any, ...]) -> np.dtype[Any]:
    """Return the dtype that numpy gives the result."""
    empty = (np.empty(0, one.dtype) if isinstance(one, np.ndarray) else one for one in inputs)
    dtype: np.dtype[Any] = ufunc(*(one if np.ndim(one) < 2 else 0.0 for one in empty)).dtype
    return dtype


def _adds_along_list(frame: FrameType) -> bool:
    """Return whether numpy converts a list here, to add up its elements and to do nothing else."""
    if not str(frame.f_globals.get("__name__")).startswith("numpy."):
        return False
    name, local = frame.f_code.co_name, frame.f_locals
    adds = name in ("average", "_mean") or local.get("ufunc") is np.add
    return adds and isinstance(local.get("axis"), int) and local["axis"] == 0


def _with_numbers(value: Any) -> Any:
    return _replaced(value, SumOfReplies.numbers)


def _replaced(value: Any, replace: Callable[[SumOfReplies], np.ndarray]) -> Any:
    """Return arguments of a function with real arrays in place of the sums."""
    if type(value) is SumOfReplies:
        return replace(value)
    if type(value) is dict:
        return {key: _replaced(one, replace) for key, one in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replaced(one, replace) for one in value)
    return value
