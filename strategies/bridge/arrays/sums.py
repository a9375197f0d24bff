"""Weighted sums of the nodes' arrays, as code of the project writes them with numpy.

A sum notes the weight of each reply while it is scaled, reshaped and added to others. Any other
operation needs its numbers. The nodes then compute the mean with these weights, unless that would
be the model of a single node.
"""

from __future__ import annotations

import operator
import sys
import weakref
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

import numpy as np
from numpy.lib.mixins import NDArrayOperatorsMixin

from .in_place import IN_PLACE, expect_release
from .sealed import SealedTensor, Spec, TrainedModels
from .stacks import StackOfReplies

_OF_SHAPE_AND_DTYPE = (np.shape, np.ndim, np.size, np.can_cast, np.result_type)
_LINEAR = (np.add, np.subtract, np.negative, np.multiply, np.true_divide)
_RESHAPING = (np.reshape, np.ravel, np.squeeze, np.expand_dims)


def _on_numbers(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that passes the numbers of a sum to a function."""
    return lambda self, *args: function(self.numbers(), *args)


class SumOfReplies(NDArrayOperatorsMixin):
    """The array ``offset + sum(weight * array of the reply)``, which passes for one of numpy.

    While it has weights, its offset is never changed in place. Without weights it stands for the
    offset, which code may also hold, or have a view of. The sum has the shape of its offset.
    """

    # With slots, an assignment to ``shape`` or ``flat`` fails instead of having no effect.
    __slots__ = (
        "__weakref__",
        "dtype",
        "is_mean",
        "is_scalar",
        "is_shared",
        "models",
        "offset",
        "spec",
        "weights",
    )

    def __init__(
        self,
        models: TrainedModels,
        spec: Spec,
        weights: dict[int, float],
        dtype: np.dtype[Any],
        offset: np.ndarray | None = None,
        is_mean: bool = False,
        is_scalar: bool = False,
    ) -> None:
        self.models = models
        self.spec = spec
        self.weights = weights  # never changed in place
        self.dtype = dtype
        self.offset = offset
        self.is_mean = is_mean  # Flower has averaged these replies, even if there is only one
        self.is_scalar = is_scalar  # numpy would have a scalar here, which ``+=`` does not change
        self.is_shared = False  # numpy would have a view, so a change would reach another sum too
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

    def numbers(self) -> Any:
        """Return the array, which this object stands for from now on."""
        self.models.refusals.check()
        if not _is_mean(self):
            self.models.stop()
        if self.weights or self.offset is None:
            self.offset = _computed(self)
            self.weights = {}
        return self.offset[()] if self.is_scalar else self.offset

    def settle(self) -> None:
        """Compute the numbers if that is possible."""
        if _is_mean(self):
            self.numbers()

    def astype(self, dtype: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the sum in another dtype, or its numbers if that dtype would round them."""
        dtype = np.dtype(dtype)
        is_wide = dtype.kind in "fc" and dtype.itemsize >= 4
        keeps_numbers = np.can_cast(self.dtype, dtype, "same_kind" if is_wide else "safe")
        if not (self.weights and keeps_numbers) or args or kwargs.keys() - {"copy"}:
            return self.numbers().astype(dtype, *args, **kwargs)
        if dtype == self.dtype and not kwargs.get("copy", True):
            return self
        return _like(self, self.weights, dtype, self.offset)

    def copy(self, *_: Any) -> SumOfReplies:
        """Return a sum that does not change with this one."""
        offset = None if self.offset is None else self.offset.copy()
        return _like(self, self.weights, self.dtype, offset)

    __copy__ = __deepcopy__ = copy

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        if name in ("reshape", "ravel", "squeeze", "flatten") and not _is_mean(self):
            return partial(self._reshaped, getattr(np.ndarray, name))
        is_known = name in ("shape", "ndim", "size", "nbytes", "itemsize")
        return getattr(_stand_in(self) if is_known else self.numbers(), name)

    def _reshaped(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> SumOfReplies:
        """Return a sealed sum in another shape; stop if its numbers would change their order."""
        if any(isinstance(one, str) and one != "C" for one in (*args, *kwargs.values())):
            self.models.stop()
        offset = function(_stand_in(self) if self.offset is None else self.offset, *args, **kwargs)
        found = _like(self, self.weights, self.dtype, offset)
        found.is_scalar = self.is_scalar and not offset.shape
        if function is not np.ndarray.flatten:
            self.is_shared = found.is_shared = True
        return found

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        array = np.asarray(self.numbers(), dtype)
        return array.copy() if copy else array

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any) -> Any:
        self.models.refusals.check()
        (out, *_) = kwargs.get("out", [None])
        if type(out) is SumOfReplies and out.is_scalar:
            del kwargs["out"]
            out = None
        is_plain = method == "__call__" and kwargs.keys() <= {"out"}
        found = _linear(ufunc, inputs) if is_plain else None
        if found is None or not (out is None or _fits(found, out)):
            return getattr(ufunc, method)(*_with_numbers(inputs), **_with_numbers(kwargs))
        if out is not None:
            found = _stored(found, out, sys._getframe(1))
        if ufunc is np.true_divide and type(found) is SumOfReplies and _is_complete(found):
            return found.numbers()  # the mean is finished, and not all code takes a stand-in
        return found

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if function in _OF_SHAPE_AND_DTYPE:
            return function(*_replaced(args, _stand_in), **kwargs)
        if function in _RESHAPING and args and not _is_mean(self):
            return self._reshaped(function, *args[1:], **kwargs)
        if function is np.zeros_like and len(args) == 1 and kwargs.keys() <= {"dtype"}:
            dtype = np.dtype(kwargs.get("dtype") or self.dtype)
            return SumOfReplies(self.models, self.spec._replace(shape=self.shape), {}, dtype)
        if function is np.stack and args and (args[1:] or (kwargs.get("axis", 0),)) == (0,):
            stack = sealed_stack(args[0]) if kwargs.keys() <= {"axis"} else None
            if stack is not None:
                return stack
        return function(*_with_numbers(args), **_with_numbers(kwargs))

    def take_over(self, other: SumOfReplies) -> bool:
        """Become another sum and return True, unless code holds the numbers of this one."""
        if self.is_shared:
            return False
        if self.offset is not None and not self.weights:
            numbers = weakref.ref(self.offset)
            self.offset = None
            self.offset = numbers()  # it is gone unless code holds it or a view of it
            if self.offset is not None:
                return False
        self.__init__(other.models, other.spec, other.weights, self.dtype, other.offset)  # type: ignore[misc]
        return True

    def __len__(self) -> int:
        return len(_stand_in(self))

    __getitem__ = _on_numbers(operator.getitem)
    __setitem__ = _on_numbers(operator.setitem)
    __iter__ = _on_numbers(iter)
    __bool__ = _on_numbers(bool)
    __int__ = _on_numbers(int)
    __float__ = _on_numbers(float)
    __complex__ = _on_numbers(complex)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.numbers().__reduce_ex__(protocol)

    def __repr__(self) -> str:
        if _is_mean(self):
            return repr(self.numbers())
        return f"<an array of shape {self.shape} that stays at the node>"


def sealed_stack(rows: Any) -> StackOfReplies | None:
    """Return the stack of a list of arrays, if one of them has to stay sealed; else None."""
    if type(rows) not in (list, tuple) or SumOfReplies not in map(type, rows):
        return None
    sealed = [row for row in rows if type(row) is SumOfReplies and not _is_mean(row)]
    if not sealed or not all(map(_is_numeric, rows)) or len(set(map(np.shape, rows))) > 1:
        return None
    arrays = [row if type(row) is SumOfReplies else np.asarray(row) for row in rows]
    return StackOfReplies(arrays, sealed[0].models.stop)


def _is_mean(one: SumOfReplies) -> bool:
    """Return whether the nodes can compute the sum as a mean, which shows no single model."""
    weights = [weight for weight in one.weights.values() if weight]
    if len(weights) == 1:
        return one.is_mean or len(one.weights) == len(one.models.forms)
    return all(weight > 0 for weight in weights) or all(weight < 0 for weight in weights)


def _is_complete(one: SumOfReplies) -> bool:
    """Return whether the sum is a mean of all replies."""
    return len(one.weights) == len(one.models.forms) and _is_mean(one)


def _like(
    one: SumOfReplies, weights: dict[int, float], dtype: np.dtype[Any], offset: np.ndarray | None
) -> SumOfReplies:
    return SumOfReplies(one.models, one.spec, weights, dtype, offset, one.is_mean, one.is_scalar)


def _stand_in(one: SumOfReplies) -> np.ndarray:
    """Return an array of the same shape and dtype that takes no memory."""
    shape = one.spec.shape if one.offset is None else one.offset.shape
    return np.broadcast_to(np.zeros((), one.dtype), shape)


def _computed(one: SumOfReplies) -> np.ndarray:
    """Return a new array with the numbers of a sum whose weights have the same sign."""
    value = np.zeros(one.spec.shape) if one.offset is None else one.offset
    weights = {place: abs(weight) for place, weight in one.weights.items() if weight}
    if weights:
        total = np.float64(sum(one.weights.values()))
        value = value + total * one.models.array(weights, one.spec).reshape(value.shape)
    if one.dtype.kind in "iu":
        value = np.rint(value)  # 3 * (1 / 3) may be a little less than 1
    return np.array(value, one.dtype)


def _fits(found: SumOfReplies, out: Any) -> bool:
    """Return whether ``out`` would hold the result of an operation as it is."""
    is_writable = type(out) is SumOfReplies or (type(out) is np.ndarray and out.flags.writeable)
    if not is_writable or out.shape != found.shape or not _is_linear_in(out.dtype):
        return False
    is_coarser = out.dtype.itemsize < min(4, found.dtype.itemsize)
    return np.can_cast(found.dtype, out.dtype, "same_kind") and not is_coarser


def _stored(found: SumOfReplies, out: Any, caller: FrameType) -> Any:
    """Write a sum to ``out``, and return what the caller goes on with."""
    if type(out) is SumOfReplies and out.take_over(found):
        return out
    if _is_mean(found):
        out[...] = found.numbers()
        return out
    if type(out) is SumOfReplies:
        found.models.stop(IN_PLACE)
    expect_release(out, found.models, caller)
    return SumOfReplies(found.models, found.spec, found.weights, out.dtype, found.offset)


def _is_linear_in(dtype: np.dtype[Any]) -> bool:
    """Return whether numpy adds in this dtype as on paper: not with "or", and not modulo 256."""
    return dtype.kind in "fc" or (dtype.kind == "i" and dtype.itemsize >= 4)


def _linear(ufunc: np.ufunc, inputs: tuple[Any, ...]) -> SumOfReplies | None:
    """Return the result of an operation if it is a weighted sum again, else None."""
    operands = [_operand(one) for one in inputs]
    sums = [one for one in operands if type(one) is SumOfReplies]
    if ufunc not in _LINEAR or not sums or not all(map(_is_numeric, operands)):
        return None
    own = sums[0]
    if any((one.models, one.spec.name) != (own.models, own.spec.name) for one in sums):
        return None
    terms = _terms(ufunc, operands)
    if not terms or any(np.shape(term) not in (own.shape, ()) for _, term in terms):
        return None
    dtype = ufunc(*map(_without_numbers, operands)).dtype
    if not _is_linear_in(dtype):
        return None
    weights: dict[int, float] = {}
    offset: np.ndarray | None = None
    for factor, term in terms:
        known = term
        if type(term) is SumOfReplies:
            weights |= {p: weights.get(p, 0.0) + factor * w for p, w in term.weights.items()}
            known = term.offset
        if known is not None:
            known = factor * np.asarray(known, np.result_type(dtype, 1.0))
            known = np.broadcast_to(known, own.shape)
            offset = np.array(known if offset is None else offset + known)
    return SumOfReplies(own.models, own.spec, weights, dtype, offset, is_scalar=not own.shape)


def _operand(one: Any) -> Any:
    """Return the numbers of a sum that has them, or that Flower has averaged; else the same."""
    if type(one) is SumOfReplies and (one.is_mean or not one.weights):
        return one.numbers()
    return np.asarray(one) if type(one) in (list, tuple) else one


def _is_numeric(one: Any) -> bool:
    """Return whether numpy has no special rules for an operand, as it has for a masked array."""
    if type(one) in (SumOfReplies, np.ndarray) or isinstance(one, np.generic):
        return one.dtype.kind in "biufc"
    return isinstance(one, int | float | complex)


def _terms(ufunc: np.ufunc, operands: list[Any]) -> list[tuple[float, Any]]:
    """Return the result of an operation as factors and arrays; none if it is not linear."""
    first, last = operands[0], operands[-1]
    if ufunc is np.negative:
        return [(-1.0, first)]
    if ufunc in (np.add, np.subtract):
        return [(1.0, first), (1.0 if ufunc is np.add else -1.0, last)]
    if ufunc is np.multiply and _is_factor(first):
        return [(float(first), last)]
    if ufunc is np.multiply and _is_factor(last):
        return [(float(last), first)]
    if ufunc is np.true_divide and _is_factor(last) and last != 0:
        return [(1.0 / float(last), first)]
    return []


def _is_factor(one: Any) -> bool:
    return type(one) is not SumOfReplies and np.ndim(one) == 0 and np.isrealobj(one)


def _without_numbers(one: Any) -> Any:
    """Return an operand that gives the result of an operation the same dtype, at no cost."""
    if type(one) is SumOfReplies:
        return np.ones((1,) * one.ndim, one.dtype)
    return np.ones(1, one.dtype) if np.ndim(one) else one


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
