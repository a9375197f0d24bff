"""The arrays in the nodes' replies, of which a strategy knows all but the numbers.

It can add them up with weights (:mod:`.sums`). Anything else that needs their numbers stops the
run, so its code never sees a made-up model.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple, NoReturn
from weakref import WeakValueDictionary

import numpy as np
from flwr.app import Array, ArrayRecord

from flwr_gossip.server_free.flower_internals import from_record, record_with
from flwr_gossip.server_free.messages import ReplyForm
from flwr_gossip.strategies.bridge.refusals import READS, Refusals

from .deferred import record_of

Weights = Mapping[int, float]
"""The place of a reply in its round -> its weight."""


_HEADER_BYTES = sys.getsizeof([]) - [].__sizeof__()
"""``sys.getsizeof`` adds these for the garbage collector, but not to the size of ``bytes``."""


class Spec(NamedTuple):
    """One array of a reply."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    nbytes: int


@dataclass(eq=False)
class TrainedModels:
    """The models of one round, which stay at the nodes."""

    round: int
    forms: Mapping[int, ReplyForm]
    """The place of each valid reply -> the form of its model."""
    order_mean: Callable[[Weights], Any]
    """Returns the content of the mean with these weights."""
    refusals: Refusals
    sums: WeakValueDictionary[int, Any] = field(default_factory=WeakValueDictionary)
    """The sums that code of the project may still read, by their ids."""
    _numbers: dict[object, dict[str, np.ndarray]] = field(default_factory=dict)
    _is_over: bool = False

    def tensors(self, place: int) -> list[SealedTensor]:
        """Return the content of ``Parameters`` for a reply."""
        return [SealedTensor(self, place, Spec(*one)) for one in self.forms[place][1]]

    def mean(self, weights: Weights) -> Any:
        """Return the content of a weighted mean, which nobody computes unless it is needed."""
        if self._is_over:
            self.stop(f"averages replies of round {self.round} after later ones were sent")
        if not all(0 <= one < math.inf for one in weights.values()):
            self.stop("gives a reply a weight that is negative or not finite")
        if not any(weights.values()):
            raise ZeroDivisionError("the weights of the replies add up to zero")
        return self.order_mean({place: one for place, one in weights.items() if one})

    def array(self, weights: Weights, spec: Spec) -> np.ndarray:
        """Return one array of the mean with these weights."""
        key = shares_of(weights)
        if key not in self._numbers:
            self._numbers[key] = from_record(record_of(self.mean(weights)))
        mean = self._numbers[key]
        if any(len(self.forms[place][1]) != len(mean) for place in weights):
            self.stop("averages replies by hand that have other arrays than the model")
        if spec.name not in mean or mean[spec.name].shape != spec.shape:
            self.stop("averages replies by hand whose arrays differ in names or order")
        return mean[spec.name]

    def close(self) -> None:
        """Compute the means that code has kept, since the nodes are about to drop the models."""
        for one in list(self.sums.values()):
            one.settle()
        self._numbers, self._is_over = {}, True

    def stop(self, deed: str = READS) -> NoReturn:
        """End the run."""
        self.refusals.needs_server(deed, self.round)


def shares_of(weights: Weights) -> tuple[tuple[int, str], ...]:
    """Return a value that is the same for weights which give the same mean."""
    total = sum(weights.values())
    return tuple((place, f"{one / total:.11e}") for place, one in sorted(weights.items()) if one)


class SealedTensor:
    """Stands for the bytes of one array in a reply, and knows only how many they are."""

    __slots__ = ("models", "place", "spec")

    def __init__(self, models: TrainedModels, place: int, spec: Spec) -> None:
        self.models = models
        self.place = place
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
    """Return whether these are the bytes of an array that stays at its node."""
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
    """Return the round and the place of a reply, if these are all its tensors and nothing else."""
    tensors = list(tensors)
    if not tensors or not all(map(is_sealed, tensors)):
        return None
    models, place = tensors[0].models, tensors[0].place
    is_one = all(one.models is models and one.place == place for one in tensors)
    is_whole = tuple(one.spec for one in tensors) == models.forms[place][1]
    return (models, place) if is_one and is_whole else None
