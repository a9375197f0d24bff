"""The ``Model`` type that the whole package uses: named numpy arrays in a fixed order.

A model's *signature* lists the name, shape and dtype of each array. This module computes signatures
and digests, attaches metadata to models, and validates them.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import ModelError

Model = Mapping[str, NDArray[np.generic]]
"""Tensor name -> array of any shape (0-d and empty included) and of a bool or numeric dtype."""

SEPARATOR = "\x1f"
"""Separates the name of an extra record from its array's name; no ordinary name contains it."""

MIN_SHARED_BYTES = 64
"""Smaller arrays are sent and copied even if unchanged: marking them would save nothing."""

_PREFIX_SIZE = 16
"""Most arrays that differ already do so in this many leading numbers."""

_BLOCK = 1 << 16
_FINITE_BLOCK = 1 << 18


class ReadOnlyModel(dict[str, NDArray[np.generic]]):
    """A model in the form in which nodes exchange it: read-only arrays, and metadata about them.

    Since it never changes, the results of its validation are cached on it.

    Attributes
    ----------
    metadata : mapping of str to str
        The publishing node's description of the model, such as how it is compressed.
    valid_signature : tuple of TensorSpec or None
        The signature against which the model was validated; None before that.
    decoded : ReadOnlyModel or None
        The decompressed model, if this one is compressed and was decompressed before.
    content_digest : str
        The result of :func:`content_digest`, or "" before it was computed.
    restored : ReadOnlyModel or None
        The model with all its arrays, if this one omits some and was read before.
    sent_bytes : int or None
        The size of the message from which this model was restored, if it was.
    """

    metadata: Mapping[str, str] = MappingProxyType({})
    valid_signature: Signature | None = None
    decoded: ReadOnlyModel | None = None
    content_digest: str = ""
    restored: ReadOnlyModel | None = None
    sent_bytes: int | None = None


class LazyModel(Model):
    """A model that is computed when it is first read, since it is seldom needed."""

    def __init__(self, compute: Callable[[], Model]) -> None:
        self._compute = compute

    @cached_property
    def _model(self) -> Model:
        return self._compute()

    def __getitem__(self, name: str) -> NDArray[np.generic]:
        return self._model[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._model)

    def __len__(self) -> int:
        return len(self._model)


def with_metadata(model: Model, **metadata: str) -> ReadOnlyModel:
    """Return the same arrays with this metadata, added to what the model has already."""
    annotated = ReadOnlyModel(model)
    annotated.metadata = {**raw_metadata_of(model), **metadata}
    return annotated


def raw_metadata_of(model: Model) -> Mapping[str, str]:
    """Return the metadata of a model, which is empty for ordinary arrays."""
    return model.metadata if isinstance(model, ReadOnlyModel) else {}


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Name, shape and dtype (numpy name, e.g. ``"float32"``) of one tensor."""

    name: str
    shape: tuple[int, ...]
    dtype: str


Signature = tuple[TensorSpec, ...]


def signature(model: Model) -> Signature:
    """Return the specs of all tensors, in the model's order."""
    return tuple(_spec(name, array.shape, array.dtype) for name, array in model.items())


@lru_cache(maxsize=4096)
def _spec(name: str, shape: tuple[int, ...], dtype: np.dtype[Any]) -> TensorSpec:
    return TensorSpec(name, shape, dtype.name)  # cached, because numpy's dtype.name is slow


def signature_bytes(specs: Signature) -> int:
    """Return the size of the arrays of a model with this signature."""
    return sum(math.prod(spec.shape) * np.dtype(spec.dtype).itemsize for spec in specs)


def content_digest(model: Model) -> str:
    """Return the SHA-256 digest of a model's names, shapes, dtypes and values.

    It does not depend on the order of the tensors. Two sites that have the same digest have the
    same model, bit by bit.
    """
    if isinstance(model, ReadOnlyModel) and model.content_digest:
        return model.content_digest
    hasher = hashlib.sha256()
    for name, array in sorted(model.items()):
        hasher.update(repr((name, array.shape, array.dtype.name)).encode())
        hasher.update(np.ascontiguousarray(array).data)
    if isinstance(model, ReadOnlyModel):
        model.content_digest = hasher.hexdigest()
    return hasher.hexdigest()


def short(digest: str) -> str:
    """Return the first digits of a digest, for people to compare."""
    return digest[:12]


def same_bits(a: NDArray[Any], b: NDArray[Any]) -> bool:
    """Return whether two arrays have the same shape, dtype and bytes."""
    if a is b:
        return True
    if (a.shape, a.dtype) != (b.shape, b.dtype):
        return False
    if a.flat[:_PREFIX_SIZE].tobytes() != b.flat[:_PREFIX_SIZE].tobytes():
        return False
    if a.nbytes > _BLOCK and (a.ctypes.data, a.strides) == (b.ctypes.data, b.strides):
        return True  # such as the same slice of a frozen array, in the parts of two models
    left, right = (np.ascontiguousarray(array).reshape(-1).view(np.uint8) for array in (a, b))
    starts = range(0, left.size, _BLOCK)
    return all(
        left[start : start + _BLOCK].tobytes() == right[start : start + _BLOCK].tobytes()
        for start in starts
    )


def read_only(array: NDArray[Any]) -> NDArray[Any]:
    """Forbid changes to an array, so that it can be shared, and return it."""
    array.setflags(write=False)
    return array


def num_bytes(model: Model) -> int:
    """Return the size of all arrays in bytes."""
    return sum(array.nbytes for array in model.values())


def check_signature(model: Model, expected: Signature, whose: str) -> None:
    """Raise ``ModelError`` if a model has another signature; ``whose`` names it in the message."""
    if signature(model) != expected:
        raise ModelError(difference(model, expected, whose))


def difference(model: Model, expected: Signature, whose: str) -> str:
    """Describe the first difference between a model's signature and the ``expected`` one."""
    names, initial = list(model), [spec.name for spec in expected]
    if names != initial:
        diff = sorted(set(names) ^ set(initial)) or names
        return (
            f"{whose} has other tensors than the initial model, which differ in {diff[:5]}: it has "
            f"{len(names)} tensors instead of {len(initial)} ({initial[:5]}...). Every node must "
            "use the same model, and the initial arrays need all of its tensors."
        )
    for spec in expected:
        array = model[spec.name]
        if (array.shape, array.dtype.name) != (spec.shape, spec.dtype):
            advice = "Every node must use the same model."
            if array.dtype.kind == "f" and np.dtype(spec.dtype).kind in "biu":
                advice += " For fractions, give this array as floats in initial_arrays."
            if any(s.shape == (0,) and model[s.name].size for s in expected):
                advice = (
                    "With robust or a mixer, no array may get its length in the training, as "
                    "observers do: run one batch through the model before you take its initial "
                    "arrays."
                )
            return (
                f"{whose} has {spec.name!r} of shape {array.shape} and dtype {array.dtype.name}, "
                f"expected shape {spec.shape} and dtype {spec.dtype}. {advice}"
            )
    return ""


def check_dtypes(model: Model, whose: str) -> None:
    """Raise ``ModelError`` if a tensor has a dtype other than bool, integer, float or complex."""
    for name, array in model.items():
        if array.dtype.kind not in "biufc":
            raise ModelError(
                f"{whose} has {name!r} of dtype {array.dtype}, but only bool, integer, float and "
                "complex dtypes are supported."
            )


def check_finite(model: Model, whose: str) -> None:
    """Raise ``ModelError`` if a tensor has NaN or infinite values."""
    for name, array in model.items():
        if not is_finite(array):
            raise ModelError(
                f"{whose} has NaN or infinite values in {name!r}. "
                "Lower the learning rate or clip gradients. If the infinities are intended, give "
                "the initial array one of the same sign."
            )


def is_finite(array: NDArray[Any]) -> bool:
    """Return whether all numbers are finite; in blocks, which avoids a large temporary array."""
    if array.dtype.kind not in "fc":
        return True
    if array.size <= _FINITE_BLOCK or not array.flags.c_contiguous:
        return bool(np.isfinite(array).all())
    flat, starts = array.reshape(-1), range(0, array.size, _FINITE_BLOCK)
    return all(np.isfinite(flat[start : start + _FINITE_BLOCK]).all() for start in starts)
