"""The models that a project's strategy gets. They are fetched from the nodes when code reads them.

``Content`` is what an ``ArrayRecord`` or the old API's ``Parameters`` keep their arrays in.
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
    """A content that is loaded when it is first used; ``model`` tells the run which one it is."""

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
    """Return a content for one of Flower's APIs."""
    return (DeferredTensors if is_old else DeferredArrays)(model, load)


def is_unread(content: object) -> bool:
    """Return whether ``content`` is a model of the nodes that no code can have changed."""
    return isinstance(content, Deferred) and not content.is_loaded


def content_in(record: ArrayRecord, is_old: bool) -> Any:
    """Return a content that code may change without changing the record."""
    if is_old:
        return [array.data for array in record.values()]
    return {name: Array(a.dtype, a.shape, a.stype, a.data) for name, a in record.items()}


def record_of(content: Content) -> ArrayRecord:
    """Return a record that keeps the arrays which ``content`` has now."""
    if isinstance(content, Mapping):
        return record_with(content_in(record_with(content), is_old=False))
    bare = {str(place): Array("", (), _NUMPY, one) for place, one in enumerate(content)}
    arrays = from_record(record_with(bare)).items()
    return record_with({n: Array(a.dtype.name, a.shape, _NUMPY, bare[n].data) for n, a in arrays})


def has_numbers_of(record: ArrayRecord, other: ArrayRecord) -> bool:
    """Return whether a record is the ``other`` one, up to the rounding of a conversion."""
    if list(record) != list(other):
        return False
    if all(record[name].data == array.data for name, array in other.items()):
        return True
    found, wanted = from_record(record), from_record(other)
    return all(_is_close(found[name], array) for name, array in wanted.items())


def _is_close(found: np.ndarray, wanted: np.ndarray) -> bool:
    if found.shape != wanted.shape:
        return False
    floats = [one.dtype for one in (found, wanted) if one.dtype.kind in "fc"]
    # Half precision is no mere conversion: it changes the model.
    rounding = min(max((float(np.finfo(one).eps) for one in floats), default=0.0), 2.0**-23)
    return np.allclose(found, wanted, rtol=4 * rounding, atol=0, equal_nan=True)
