"""Sealed arrays: the placeholders that a project's strategy gets for the arrays in train replies.

They have a name, dtype, shape and size, but their values stay at the nodes. The strategy can form
weighted sums of them (:mod:`.sums`). Anything else that needs the values stops the run, so its code
never sees a made-up model.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, NoReturn
from weakref import WeakValueDictionary

import numpy as np
from flwr.app import Array, ArrayRecord

from flwr_gossip.addons.bridge.refusals import READS, Refusals
from flwr_gossip.server_free.flower_internals import from_record, record_with
from flwr_gossip.server_free.messages import ReplyForm

from .deferred import record_of

Weights = Mapping[int, float]
"""The index of a reply in its round -> its weight."""

_MOST_SINGLE_ARRAYS = 16

_HEADER_BYTES = sys.getsizeof([]) - [].__sizeof__()
"""``sys.getsizeof`` adds these for the garbage collector, but not to the size of ``bytes``."""


class Spec(NamedTuple):
    """The metadata of one array in a reply."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int


@dataclass(frozen=True, slots=True)
class Unchecked:
    """The names of the arrays that are not known to be finite, by the index of their reply."""

    infinite: dict[int, Collection[str]] = field(default_factory=dict)
    """These may have infinities."""
    unknown: dict[int, Collection[str]] = field(default_factory=dict)
    """These may have NaN too."""


@dataclass(eq=False)
class TrainedModels:
    """The models of one round, which stay at the nodes."""

    round: int
    forms: Mapping[int, ReplyForm]
    """The index of each valid reply -> its model's record key and array metadata."""
    order_mean: Callable[[Weights], Any]
    """Returns the content of the mean with these weights."""
    refusals: Refusals
    unchecked: Unchecked = field(default_factory=Unchecked)
    sums: WeakValueDictionary[int, Any] = field(default_factory=WeakValueDictionary)
    """The symbolic sums that the project's code may still read, by ``id()``."""
    order_arrays: Callable[[Weights, Collection[str]], Any] | None = None
    """Like ``order_mean``, if the nodes can average only some arrays; the others may be empty."""
    read: dict[object, set[str]] = field(default_factory=dict)
    """For each set of weights, in the order of their first use: the arrays that code has read."""
    expected: Sequence[set[str]] = ()
    """The values of ``read`` in the previous round."""
    _cached_means: dict[object, dict[str, np.ndarray]] = field(default_factory=dict)
    _is_over: bool = False

    def tensors(self, index: int) -> list[SealedTensor]:
        """Return the placeholders for the arrays of reply ``index``."""
        return [SealedTensor(self, index, Spec(*spec)) for spec in self.forms[index][1]]

    def mean(self, weights: Weights, arrays: Collection[str] = ()) -> Any:
        """Return a weighted mean as a lazy collection of arrays; by default, of all of them."""
        if self._is_over:
            self.stop(f"averages replies of round {self.round} after later ones were sent")
        if not all(0 <= weight < math.inf for weight in weights.values()):
            self.stop("gives a reply a weight that is negative or not finite")
        if not any(weights.values()):
            raise ZeroDivisionError("the weights of the replies add up to zero")
        weights = {index: weight for index, weight in weights.items() if weight}
        if arrays and self.order_arrays:
            return self.order_arrays(weights, arrays)
        return self.order_mean(weights)

    def array(self, weights: Weights, spec: Spec) -> np.ndarray:
        """Return one array of the mean with these weights."""
        key = shares_of(weights)
        self.read.setdefault(key, set()).add(spec.name)
        cached = self._cached_means.setdefault(key, {})
        if spec.name not in cached:
            arrays = self._arrays_to_sum(weights) if self.order_arrays else set()
            mean = from_record(record_of(self.mean(weights, arrays)))
            if any(len(self.forms[index][1]) != len(mean) for index in weights):
                self.stop("averages replies by hand that have other arrays than the model")
            cached |= {name: array for name, array in mean.items() if not arrays or name in arrays}
        if spec.name not in cached or cached[spec.name].shape != spec.shape:
            self.stop("averages replies by hand whose arrays differ in names or order")
        return cached[spec.name]

    def _arrays_to_sum(self, weights: Weights) -> set[str]:
        """Return the arrays that code will probably read with these weights; none for all.

        Code reads a mean before it has shown the next array's weights, and each sum is an order. So
        the previous round is the guide. Without one, many arrays with the round's only weights
        stand for the whole model.
        """
        key = shares_of(weights)
        position, read = list(self.read).index(key), self.read[key]
        if not self.expected and len(self.read) == 1 and len(read) > _MOST_SINGLE_ARRAYS:
            return set()
        arrays = read.union(*self.expected[position : position + 1])
        for pending in list(self.sums.values()):
            if shares_of({index: abs(w) for index, w in pending.weights.items() if w}) == key:
                arrays.add(pending.spec.name)
        arrays -= self._cached_means[key].keys()
        return set() if all(spec[0] in arrays for spec in self.forms[min(weights)][1]) else arrays

    def close(self) -> None:
        """Compute the means that code has kept, since the nodes are about to drop the models."""
        for symbolic_sum in list(self.sums.values()):
            symbolic_sum.settle()
        self._cached_means, self._is_over = {}, True

    def stop(self, action: str = READS) -> NoReturn:
        """End the run, because the strategy's ``action`` needs a server."""
        self.refusals.needs_server(action, self.round)


def shares_of(weights: Weights) -> tuple[tuple[int, str], ...]:
    """Return the normalized weights as a key, which is equal for weights with the same mean."""
    total = sum(weights.values())
    return tuple((index, f"{w / total:.11e}") for index, w in sorted(weights.items()) if w)


class SealedTensor:
    """A placeholder for one array's bytes in the reply with index ``place``. Reading it raises."""

    __slots__ = ("models", "place", "spec")

    def __init__(self, models: TrainedModels, index: int, spec: Spec) -> None:
        self.models = models
        self.place = index
        self.spec = spec

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return bytes  # Flower's records take nothing else

    def __len__(self) -> int:
        return self.spec.nbytes

    def __sizeof__(self) -> int:
        return sys.getsizeof(b"") + len(self) - _HEADER_BYTES

    def __copy__(self, memo: object = None) -> SealedTensor:
        return self

    __deepcopy__ = __copy__

    def __repr__(self) -> str:
        return f"<{len(self)} bytes that stay at the node>"

    def _read(self, *_: object) -> NoReturn:
        self.models.stop()

    __getitem__ = __bytes__ = __add__ = __radd__ = __reduce_ex__ = __hash__ = _read

    def __eq__(self, other: object) -> bool:
        return self is other or self._read()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(b"", name):
            raise AttributeError(name)
        self._read()


def is_sealed(data: object) -> bool:
    """Return whether ``data`` is a placeholder for an array that stays at its node."""
    return type(data) is SealedTensor


class SealedRecord(ArrayRecord):
    """The model in a reply of the Message API."""

    @staticmethod
    def of(tensors: Iterable[SealedTensor]) -> ArrayRecord:
        """Return the record of a reply's tensors."""
        arrays = {}
        for tensor in tensors:
            name, dtype, shape, _ = tensor.spec
            arrays[name] = Array.__new__(Array)  # its constructor takes ten times as long
            vars(arrays[name]).update(dtype=dtype, shape=shape, stype="numpy.ndarray", data=tensor)
        return record_with(arrays, SealedRecord)

    def to_torch_state_dict(self, *, keep_input: bool = True) -> Any:
        """Stop the run, since a tensor of PyTorch must have numbers."""
        for array in self.values():
            data: object = array.data
            if isinstance(data, SealedTensor):
                data.models.stop()
        return super().to_torch_state_dict(keep_input=keep_input)


def whole_reply(tensors: Iterable[Any]) -> tuple[TrainedModels, int] | None:
    """Return a reply's ``TrainedModels`` and index, if ``tensors`` are exactly its tensors."""
    tensors = list(tensors)
    if not tensors or not all(map(is_sealed, tensors)):
        return None
    models, index = tensors[0].models, tensors[0].place
    is_same_reply = all(t.models is models and t.place == index for t in tensors)
    is_whole = tuple(tensor.spec for tensor in tensors) == models.forms[index][1]
    return (models, index) if is_same_reply and is_whole else None
