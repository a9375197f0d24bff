"""Symbolic weighted sums, which let a project's strategy average replies with numpy code.

The replies' arrays are *sealed*: their values stay at the nodes. A sum only tracks each reply's
weight while it is scaled, reshaped and added to others. A test for NaN or infinities follows from
the nodes' own checks. Any other operation needs the values. The nodes then compute the mean with
these weights; the run stops if that could reveal a single node's model.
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

from .sealed import SealedTensor, Spec, TrainedModels
from .stacks import StackOfReplies

_OF_SHAPE_AND_DTYPE = (np.shape, np.ndim, np.size, np.can_cast, np.result_type)
_LINEAR = (np.add, np.subtract, np.negative, np.multiply, np.true_divide)
_RESHAPING = (np.reshape, np.ravel, np.squeeze, np.expand_dims)
_TESTS = (np.isnan, np.isinf, np.isfinite, np.isposinf, np.isneginf)

_IN_PLACE = (
    "adds the arrays of single nodes in place to an array that has another name or a view "
    "(write total[i] = total[i] + ... instead)"
)


def _on_numbers(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a method that computes a sum and passes the array to ``function``."""
    return lambda self, *args: function(self.numbers(), *args)


class SumOfReplies(NDArrayOperatorsMixin):
    """The symbolic array ``offset + sum(weight * array of the reply)``, which mimics an ndarray.

    While it has weights, its offset is never changed in place. Without weights it represents just
    the offset, which code may also hold, or have a view of. The sum has the shape of its offset.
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
        """Compute and return the real array, which this object represents from now on."""
        self.models.refusals.check()
        if not _is_mean(self):
            self.models.stop()
        if self.weights or self.offset is None:
            self.offset = _compute(self)
            self.weights = {}
        return self.offset[()] if self.is_scalar else self.offset

    def settle(self) -> None:
        """Compute the real array if the sum is a mean."""
        if _is_mean(self):
            self.numbers()

    def astype(self, dtype: Any, *args: Any, **kwargs: Any) -> Any:
        """Return the sum in another dtype, or a real array if that dtype is too coarse."""
        dtype = np.dtype(dtype)
        is_wide = dtype.kind in "fc" and dtype.itemsize >= 4
        keeps_numbers = np.can_cast(self.dtype, dtype, "same_kind" if is_wide else "safe")
        if not (self.weights and keeps_numbers) or args or kwargs.keys() - {"copy"}:
            return self.numbers().astype(dtype, *args, **kwargs)
        if dtype == self.dtype and not kwargs.get("copy", True):
            return self
        return _like(self, self.weights, dtype, self.offset)

    def copy(self, *_: Any) -> SumOfReplies:
        """Return an independent copy of the sum."""
        offset = None if self.offset is None else self.offset.copy()
        return _like(self, self.weights, self.dtype, offset)

    __copy__ = __deepcopy__ = copy

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        if name in ("reshape", "ravel", "squeeze", "flatten") and not _is_mean(self):
            return partial(self._reshape, getattr(np.ndarray, name))
        is_metadata = name in ("shape", "ndim", "size", "nbytes", "itemsize")
        return getattr(_dummy_array(self) if is_metadata else self.numbers(), name)

    def _reshape(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> SumOfReplies:
        """Return the sum in another shape, still symbolic; stop unless the order is "C"."""
        if any(isinstance(arg, str) and arg != "C" for arg in (*args, *kwargs.values())):
            self.models.stop()
        offset = function(
            _dummy_array(self) if self.offset is None else self.offset, *args, **kwargs
        )
        reshaped = _like(self, self.weights, self.dtype, offset)
        reshaped.is_scalar = self.is_scalar and not offset.shape
        if function is not np.ndarray.flatten:
            self.is_shared = reshaped.is_shared = True
        return reshaped

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> np.ndarray:
        array = np.asarray(self.numbers(), dtype)
        return array.copy() if copy else array

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *inputs: Any, **kwargs: Any) -> Any:
        self.models.refusals.check()
        if ufunc in _TESTS and method == "__call__" and not (kwargs or _is_mean(self)):
            return _test(ufunc, self)
        (out, *_) = kwargs.get("out", [None])
        if type(out) is SumOfReplies and out.is_scalar:
            del kwargs["out"]
            out = None
        is_simple_call = method == "__call__" and kwargs.keys() <= {"out"}
        new_sum = _linear(ufunc, inputs) if is_simple_call else None
        if new_sum is None or not (out is None or _fits(new_sum, out)):
            return getattr(ufunc, method)(*_with_numbers(inputs), **_with_numbers(kwargs))
        if out is not None:
            new_sum = _store(new_sum, out, sys._getframe(1))
        if ufunc is np.true_divide and type(new_sum) is SumOfReplies and _is_complete(new_sum):
            return new_sum.numbers()  # the mean is finished, and some code needs a real array
        return new_sum

    def __array_function__(self, function: Any, types: Any, args: Any, kwargs: Any) -> Any:
        if function in _OF_SHAPE_AND_DTYPE:
            return function(*_replace_sums(args, _dummy_array), **kwargs)
        if function in _TESTS and len(args) == 1 and not (kwargs or _is_mean(self)):
            return _test(function, self)
        if function in _RESHAPING and args and not _is_mean(self):
            return self._reshape(function, *args[1:], **kwargs)
        if function is np.zeros_like and len(args) == 1 and kwargs.keys() <= {"dtype"}:
            dtype = np.dtype(kwargs.get("dtype") or self.dtype)
            return SumOfReplies(self.models, self.spec._replace(shape=self.shape), {}, dtype)
        if function is np.stack and args and (args[1:] or (kwargs.get("axis", 0),)) == (0,):
            stack = sealed_stack(args[0]) if kwargs.keys() <= {"axis"} else None
            if stack is not None:
                return stack
        return function(*_with_numbers(args), **_with_numbers(kwargs))

    def take_over(self, other: SumOfReplies) -> bool:
        """Become ``other`` in place and return True, unless code shares this sum's memory."""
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
        return len(_dummy_array(self))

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
    """Return a symbolic stack of a list of arrays if any must stay sealed, else None."""
    if type(rows) not in (list, tuple) or SumOfReplies not in map(type, rows):
        return None
    sealed = [row for row in rows if type(row) is SumOfReplies and not _is_mean(row)]
    if not sealed or not all(map(_is_numeric, rows)) or len(set(map(np.shape, rows))) > 1:
        return None
    arrays = [row if type(row) is SumOfReplies else np.asarray(row) for row in rows]
    return StackOfReplies(arrays, sealed[0].models.stop)


def _is_mean(array: SumOfReplies) -> bool:
    """Return whether the nodes can compute the sum as a mean, which reveals no single model."""
    weights = [weight for weight in array.weights.values() if weight]
    if len(weights) == 1:
        return array.is_mean or len(array.weights) == len(array.models.forms)
    return all(weight > 0 for weight in weights) or all(weight < 0 for weight in weights)


def _is_complete(array: SumOfReplies) -> bool:
    """Return whether the sum is a mean of all replies."""
    return len(array.weights) == len(array.models.forms) and _is_mean(array)


def _like(
    base: SumOfReplies, weights: dict[int, float], dtype: np.dtype[Any], offset: np.ndarray | None
) -> SumOfReplies:
    return SumOfReplies(
        base.models, base.spec, weights, dtype, offset, base.is_mean, base.is_scalar
    )


def _dummy_array(array: SumOfReplies) -> np.ndarray:
    """Return an array of the same shape and dtype that takes no memory."""
    shape = array.spec.shape if array.offset is None else array.offset.shape
    return np.broadcast_to(np.zeros((), array.dtype), shape)


def _compute(array: SumOfReplies) -> np.ndarray:
    """Return a new array with the numbers of a sum whose weights have the same sign."""
    value = np.zeros(array.spec.shape) if array.offset is None else array.offset
    weights = {index: abs(weight) for index, weight in array.weights.items() if weight}
    if weights:
        total = np.float64(sum(array.weights.values()))
        value = value + total * array.models.array(weights, array.spec).reshape(value.shape)
    if array.dtype.kind in "iu":
        value = np.rint(value)  # 3 * (1 / 3) may be a little less than 1
    return np.array(value, array.dtype)


def _test(test: Callable[[Any], Any], array: SumOfReplies) -> Any:
    """Return the result of one of ``_TESTS`` for an array of one reply; stop if it is unknown."""
    models, spec = array.models, array.spec
    (index, weight), *others = array.weights.items()
    if others or not 0 < abs(weight) < np.inf:
        models.stop()
    if spec.name in models.unchecked.unknown.get(index, ()):
        models.stop("tests a private array, or one of a single node without examples,")
    # A finite term changes no result, so the offset has the answer.
    known = _dummy_array(array) if array.offset is None else array.offset
    may_overflow = abs(weight) > 1 or not np.can_cast(spec.dtype, array.dtype)
    may_be_infinite = may_overflow or spec.name in models.unchecked.infinite.get(index, ())
    if may_be_infinite and not (test is np.isnan and np.isfinite(known).all()):
        models.stop("looks for infinities in an array of a single node that may have some")
    return test(known)


def _fits(new_sum: SumOfReplies, out: Any) -> bool:
    """Return whether ``out`` can hold ``new_sum``, up to float32 rounding."""
    is_writable = type(out) is SumOfReplies or (type(out) is np.ndarray and out.flags.writeable)
    if not is_writable or out.shape != new_sum.shape or not _is_linear_in(out.dtype):
        return False
    is_coarser = out.dtype.itemsize < min(4, new_sum.dtype.itemsize)
    return np.can_cast(new_sum.dtype, out.dtype, "same_kind") and not is_coarser


def _store(new_sum: SumOfReplies, out: Any, caller: FrameType) -> Any:
    """Write a sum to ``out``, and return the operation's result, which may be a new object."""
    if type(out) is SumOfReplies and out.take_over(new_sum):
        return out
    if _is_mean(new_sum):
        out[...] = new_sum.numbers()
        return out
    if type(out) is SumOfReplies:
        new_sum.models.stop(_IN_PLACE)
    _expect_release(out, new_sum.models, caller)
    return SumOfReplies(new_sum.models, new_sum.spec, new_sum.weights, out.dtype, new_sum.offset)


def _expect_release(array: np.ndarray, models: TrainedModels, caller: FrameType) -> None:
    """Make the run fail unless the current line of ``caller`` frees the memory of ``array``.

    ``array += placeholder`` cannot update the real array, so it rebinds the name to a symbolic sum.
    Any other reference would miss the added term. Filling the array in later would not do: nothing
    tells us whether code has read it in the meantime.
    """
    owner = array if array.base is None else array.base
    if type(owner) is not np.ndarray or owner.base is not None:  # such as a tensor's memory
        models.stop(_IN_PLACE)
    withdraw_doubt = models.refusals.doubt(_IN_PLACE, models.round)
    line = caller.f_code, caller.f_lineno

    def on_release() -> None:
        frame = sys._getframe(1).f_back  # the frame below weakref.finalize
        if frame and (frame.f_code, frame.f_lineno) == line:
            withdraw_doubt()

    weakref.finalize(owner, on_release)


def _is_linear_in(dtype: np.dtype[Any]) -> bool:
    """Return whether addition in this dtype is linear: no logical "or", and no modulo 256."""
    return dtype.kind in "fc" or (dtype.kind == "i" and dtype.itemsize >= 4)


def _linear(ufunc: np.ufunc, inputs: tuple[Any, ...]) -> SumOfReplies | None:
    """Return the result of an operation if it is a weighted sum again, else None."""
    operands = [_to_operand(operand) for operand in inputs]
    sums = [operand for operand in operands if type(operand) is SumOfReplies]
    if ufunc not in _LINEAR or not sums or not all(map(_is_numeric, operands)):
        return None
    first = sums[0]
    if any((s.models, s.spec.name) != (first.models, first.spec.name) for s in sums):
        return None
    terms = _terms(ufunc, operands)
    if not terms or any(np.shape(term) not in (first.shape, ()) for _, term in terms):
        return None
    dtype = ufunc(*map(_without_numbers, operands)).dtype
    if not _is_linear_in(dtype):
        return None
    weights: dict[int, float] = {}
    offset: np.ndarray | None = None
    for factor, term in terms:
        constant = term
        if type(term) is SumOfReplies:
            weights |= {p: weights.get(p, 0.0) + factor * w for p, w in term.weights.items()}
            constant = term.offset
        if constant is not None:
            constant = factor * np.asarray(constant, np.result_type(dtype, 1.0))
            constant = np.broadcast_to(constant, first.shape)
            offset = np.array(constant if offset is None else offset + constant)
    return SumOfReplies(first.models, first.spec, weights, dtype, offset, is_scalar=not first.shape)


def _to_operand(operand: Any) -> Any:
    """Convert a sequence, a sum without weights or Flower's mean to an array; keep the rest."""
    if type(operand) is SumOfReplies and (operand.is_mean or not operand.weights):
        return operand.numbers()
    return np.asarray(operand) if type(operand) in (list, tuple) else operand


def _is_numeric(operand: Any) -> bool:
    """Return whether numpy has no special rules for an operand, as it has for a masked array."""
    if type(operand) in (SumOfReplies, np.ndarray) or isinstance(operand, np.generic):
        return operand.dtype.kind in "biufc"
    return isinstance(operand, int | float | complex)


def _terms(ufunc: np.ufunc, operands: list[Any]) -> list[tuple[float, Any]]:
    """Return an operation's result as (factor, array) pairs; [] if it is not linear."""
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


def _is_factor(operand: Any) -> bool:
    return type(operand) is not SumOfReplies and np.ndim(operand) == 0 and np.isrealobj(operand)


def _without_numbers(operand: Any) -> Any:
    """Return a tiny substitute for an operand, which leads to the same result dtype."""
    if type(operand) is SumOfReplies:
        return np.ones((1,) * operand.ndim, operand.dtype)
    return np.ones(1, operand.dtype) if np.ndim(operand) else operand


def _with_numbers(value: Any) -> Any:
    return _replace_sums(value, SumOfReplies.numbers)


def _replace_sums(value: Any, replace: Callable[[SumOfReplies], np.ndarray]) -> Any:
    """Return arguments of a function with real arrays in place of the sums."""
    if type(value) is SumOfReplies:
        return replace(value)
    if type(value) is dict:
        return {key: _replace_sums(element, replace) for key, element in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_replace_sums(element, replace) for element in value)
    return value
