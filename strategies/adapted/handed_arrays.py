"""The arrays that a project's strategy gets: the mean model on demand, and never a node's own.

Both look like Flower's, but have no content until code reads them. Reading the mean fetches it from
the nodes. Reading a node's arrays stops the run, so the code never sees a made-up model.
"""

from __future__ import annotations

import traceback
import weakref
from collections import UserDict, UserList
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from inspect import unwrap
from typing import Any, NoReturn

import numpy as np
from flwr.app import Array, ArrayRecord

from ...server_free.errors import PlanError
from ...server_free.flower_internals import old
from ...server_free.flower_strategies import INSTEAD
from .traits import Traits

_OPTIMIZER_STATE = ("current_arrays", "current_weights", "momentum_vector", "m_t", "v_t")


class Deferred:
    """A collection whose content is loaded when it is first used."""

    def __init__(self, load: Callable[[], Any], is_mean: bool) -> None:
        self.load = load
        self.is_mean = is_mean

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

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self.data), (self.data,)

    def __repr__(self) -> str:
        return repr(self.data) if self.is_mean else "<arrays that stay at the node>"


class _Arrays(Deferred, UserDict[str, Array]):  # type: ignore[override]
    """The content of an ``ArrayRecord``."""


class _Tensors(Deferred, UserList[bytes]):  # type: ignore[override]
    """The content of the old API's ``Parameters``."""


@dataclass(slots=True)
class Models:
    """Hands out arrays during one run, and checks what the strategy does with them.

    Attributes
    ----------
    fetch : callable
        Returns the mean model after a round, while that is the current one.
    round : int
        The current round: the last one whose replies the strategy has got.
    fault : PlanError, optional
        The first reason to stop. It is kept, since the strategy's code may catch exceptions.
    """

    traits: Traits
    fetch: Callable[[int], ArrayRecord]
    round: int = 0
    fault: PlanError | None = None
    _handed: list[weakref.ref[Deferred]] = field(default_factory=list)
    _sealed: list[tuple[Deferred, Any]] = field(default_factory=list)  # with the reply's weight
    _read: list[tuple[Any, Any]] = field(default_factory=list)  # means, each with a copy

    def mean(self, for_flower: bool = False) -> Deferred:
        """Return the content of the mean model. Flower's own loops only pass it on."""
        content = self._deferred(partial(self._lend, self.round), is_mean=True)
        if not for_flower:
            self._handed.append(weakref.ref(content))
        return content

    def sealed(self, weight: Any) -> Deferred:
        """Return the content of the arrays in a node's reply."""
        content = self._deferred(lambda: self.stop("reads the arrays of a single node"), False)
        self._sealed.append((content, weight))
        return content

    def next_round(self, round: int) -> None:
        """Fetch the mean if the strategy has kept it, since the nodes are about to replace it.

        Stop if it has changed the mean in place, since a server would go on from that.
        """
        # An empty one was converted with keep_input=False.
        if any(lent and not _is_close(lent, mean) for lent, mean in self._read):
            self.stop("changes or replaces the averaged model")
        for content in (reference() for reference in self._handed):
            if content is not None:
                _ = content.data
        self._handed, self._sealed, self._read, self.round = [], [], [], round

    def check_replies(self, replies: Iterable[tuple[Any, Any]]) -> None:
        """Stop unless the strategy averages all nodes' contents, with their own weights."""
        found, sent = (sorted((id(c), w) for c, w in one if w) for one in (replies, self._sealed))
        if len(found) < len(sent):
            self.stop(f"averages only {len(found)} of {len(sent)} replies")
        if found != sent:
            self.stop("changes the arrays or the weights of the replies")

    def check_mean(self, content: Any) -> None:
        """Stop unless ``content`` is that of the mean model, up to the rounding of a conversion."""
        if isinstance(content, Deferred) and content.is_mean and not content.is_loaded:
            return
        if content is None or not _is_close(content, self._load(self.round)):
            self.stop("changes or replaces the averaged model")

    def optimizer_state(self) -> dict[str, property]:
        """Return attributes that stop the run in place of those that Flower's optimizers update."""
        return {
            name: property(lambda _, name=name: self.stop(f"reads its optimizer's {name}"))  # type: ignore[misc]
            for name in _OPTIMIZER_STATE
            if name in vars(self.traits.strategy) and self.traits.base is not self.traits.averaging
        }

    def stop(self, deed: str) -> NoReturn:
        """End the run, because the strategy does something that needs a server."""
        files = {getattr(unwrap(f), "__code__", None) for f in self.traits.overridden.values()}
        names = {code.co_filename for code in files if code}
        frames = [one for one in traceback.extract_stack() if one.filename in names]
        place = (
            f" ({frames[-1].filename}:{frames[-1].lineno})" if frames and "reads" in deed else ""
        )
        self.fault = self.fault or PlanError(
            f"{self.traits.name} {deed} in round {max(1, self.round)}{place}, which needs a server "
            f"that has all models. {INSTEAD}"
        )
        raise self.fault

    def _deferred(self, load: Callable[[], Any], is_mean: bool) -> Deferred:
        return (_Tensors if self.traits.is_old else _Arrays)(load, is_mean)

    def _lend(self, round: int) -> dict[str, Array] | list[bytes]:
        lent = self._load(round)
        self._read.append((lent, self._load(round)))
        return lent

    def _load(self, round: int) -> dict[str, Array] | list[bytes]:
        record = self.fetch(round)
        if self.traits.is_old:
            return [array.data for array in record.values()]
        # Code may change an Array's fields, and the result of the run must not change with them.
        return {name: Array(a.dtype, a.shape, a.stype, a.data) for name, a in record.items()}


def _is_close(content: Any, mean: Mapping[str, Array] | Sequence[bytes]) -> bool:
    if content == mean:
        return True
    found, wanted = _numbers(content), _numbers(mean)
    return found.keys() == wanted.keys() and all(
        found[name].shape == array.shape
        and np.allclose(found[name], array, rtol=1e-6, atol=1e-30, equal_nan=True)
        for name, array in wanted.items()
    )


def _numbers(content: Mapping[str, Array] | Sequence[bytes]) -> dict[Any, Any]:
    if isinstance(content, Mapping):
        return {name: array.numpy() for name, array in content.items()}
    return dict(enumerate(map(old.bytes_to_ndarray, content)))
