"""Lazy models for a project's strategy, which the ServerApp fetches only if code reads them.

A *content* is the dict or list in which an ``ArrayRecord`` or the old API's ``Parameters`` keeps
its arrays. A lazy content lets a strategy pass the global model on without downloading it.
"""

from __future__ import annotations

from collections import UserDict, UserList
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord

from flwr_gossip.server_free.flower_internals import from_record, record_with

Content = Mapping[str, Array] | Sequence[bytes]

_NUMPY = "numpy.ndarray"


class Deferred:
    """A content that is loaded on first use; ``model`` identifies it to the run."""

    def __init__(self, model: Any, load: Callable[[], Any]) -> None:
        self.model = model
        self.load = load

    @cached_property
    def data(self) -> Any:
        """The content, under the name that ``UserDict`` and ``UserList`` use."""
        return self.load()

    @property
    def is_loaded(self) -> bool:
        """True if code has used the content."""
        return "data" in vars(self)

    def copy(self) -> Any:
        """Return the content as a plain collection."""
        return self.data.copy()

    __copy__ = copy

    def __getitem__(self, key: Any) -> Any:
        return self.data[key]

    def __add__(self, other: Any) -> Any:
        return self.data + other

    def __radd__(self, other: Any) -> Any:
        return other + self.data

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self.data), (self.data,)

    def __repr__(self) -> str:
        return repr(self.data)


class DeferredArrays(Deferred, UserDict[str, Array]):  # type: ignore[override]
    """The content of an ``ArrayRecord``."""


class DeferredTensors(Deferred, UserList[bytes]):  # type: ignore[override]
    """The content of ``Parameters``."""


def deferred(model: Any, load: Callable[[], Any], is_old: bool) -> Any:
    """Return a lazy content for the old API or the Message API."""
    return (DeferredTensors if is_old else DeferredArrays)(model, load)


def is_unread(content: object) -> bool:
    """Return whether ``content`` is lazy and not loaded, so no code can have changed it."""
    return isinstance(content, Deferred) and not content.is_loaded


def content_in(record: ArrayRecord, is_old: bool) -> Any:
    """Return a content that code may change without changing the record."""
    if is_old:
        return [array.data for array in record.values()]
    return {name: Array(a.dtype, a.shape, a.stype, a.data) for name, a in record.items()}


def record_of(content: Content) -> ArrayRecord:
    """Return a snapshot of the arrays in ``content``, as a record."""
    if isinstance(content, Mapping):
        return record_with(content_in(record_with(content), is_old=False))
    bare = {str(index): Array("", (), _NUMPY, data) for index, data in enumerate(content)}
    arrays = from_record(record_with(bare)).items()
    return record_with({n: Array(a.dtype.name, a.shape, _NUMPY, bare[n].data) for n, a in arrays})


def has_numbers_of(record: ArrayRecord, other: ArrayRecord) -> bool:
    """Return whether two records are equal, up to the rounding of a dtype conversion."""
    if list(record) != list(other):
        return False
    if all(record[name].data == array.data for name, array in other.items()):
        return True
    actual, expected = from_record(record), from_record(other)
    return all(_is_close(actual[name], array) for name, array in expected.items())


def _is_close(actual: np.ndarray, expected: np.ndarray) -> bool:
    if actual.shape != expected.shape:
        return False
    floats = [array.dtype for array in (actual, expected) if array.dtype.kind in "fc"]
    # Tolerate float32 rounding at most: half precision changes the model.
    rounding = min(max((float(np.finfo(dtype).eps) for dtype in floats), default=0.0), 2.0**-23)
    return np.allclose(actual, expected, rtol=4 * rounding, atol=0, equal_nan=True)
