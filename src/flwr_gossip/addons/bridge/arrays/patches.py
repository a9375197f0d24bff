"""Temporary monkey patches of Flower and numpy, active while a project's strategy runs.

Replies contain *sealed* arrays, placeholders whose values stay at the nodes. The patched averaging
functions only record each reply's weight, and return a lazy mean.

The patches affect only sealed arrays, or that strategy object. So the object keeps its class, and
it does not matter whether it calls them through ``super()``, a wrapped strategy or an import.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import numpy as np
from flwr.app import Array, RecordDict

from flwr_gossip.server_free.flower_internals import find_function, old, record_with
from flwr_gossip.server_free.support.patching import Undo, entered, shared, wrapped

from .sealed import SealedTensor, TrainedModels, is_sealed, whole_reply
from .stacks import REDUCTIONS
from .sums import SumOfReplies, sealed_stack

Method = Callable[..., Any]
"""Is called as ``method(original, strategy, *args, **kwargs)``."""

_WRAPPER_FRAMES = 3
"""The frames of ``_mean_arrays``, our wrapper and the wrapped function."""

_methods: list[tuple[object, type, str, Method]] = []


@contextmanager
def sealed_arrays_in_flower(is_old: bool) -> Iterator[None]:
    """Let Flower's functions take sealed arrays during the block.

    Patching the averaging functions is optional: unpatched, their sums would be fetched at once.
    """
    averaging: dict[str, tuple[list[str], Method]] = {
        "aggregate_arrayrecords": (["records", "weighting_metric_name"], _aggregate_records)
    }
    with ExitStack() as stack:
        stack.enter_context(sealed_lists_in_numpy())
        stack.enter_context(wrapped(Array.numpy, _numpy))  # type: ignore[arg-type]
        if is_old:
            stack.enter_context(wrapped(old.bytes_to_ndarray, _to_ndarray))
            averaging = {
                "aggregate": (["results"], _aggregate),
                "aggregate_inplace": (["results"], _aggregate_inplace),
                "ndarrays_to_parameters": (["ndarrays"], _to_parameters),
            }
        for name, (parameters, wrapper) in averaging.items():
            if function := find_function(name, parameters):
                stack.enter_context(wrapped(function, wrapper))
        yield


@contextmanager
def sealed_lists_in_numpy() -> Iterator[None]:
    """Let numpy's sums and means take a list of sealed arrays during the block.

    numpy dispatches these functions on an array's type, but not on the elements of a list.
    """
    with ExitStack() as stack:
        for function, wrapper in _FOR_LISTS.items():
            stack.enter_context(wrapped(function.__wrapped__, wrapper))
        yield


def _reduce_list(function: Any, original: Method, /, a: Any, *args: Any, **kwargs: Any) -> Any:
    """Return the sum or the mean of a list of arrays, or of models with layers of one shape."""
    if type(a) not in (list, tuple):
        return original(a, *args, **kwargs)
    stack = sealed_stack(a)
    if stack is not None:
        return function(stack, *args, **kwargs)
    if a and all(type(model) in (list, tuple) and len(model) == len(a[0]) for model in a):
        stacks = [sealed_stack(layer) for layer in zip(*a, strict=True)]
        if stacks and all(stack is not None for stack in stacks):
            return np.array([function(stack, *args, **kwargs) for stack in stacks])
    return original(a, *args, **kwargs)


_FOR_LISTS = {function: partial(_reduce_list, function) for function in REDUCTIONS}


@contextmanager
def own_methods(strategy: object, methods: Mapping[tuple[type, str], Method]) -> Iterator[None]:
    """Replace methods of Flower's classes during the block, for one object."""
    with ExitStack() as stack:
        for (kind, name), method in methods.items():
            stack.enter_context(entered(_methods, (strategy, kind, name, method)))
            stack.enter_context(shared((kind, name), partial(_patch_method, kind, name)))
        yield


def _patch_method(kind: type, name: str) -> Undo:
    original = getattr(kind, name)

    def dispatch(self: object, *args: Any, **kwargs: Any) -> Any:
        for strategy, owner, method_name, method in list(_methods):
            if strategy is self and (owner, method_name) == (kind, name):
                return method(original, self, *args, **kwargs)
        return original(self, *args, **kwargs)

    dispatch.__wrapped__ = original  # type: ignore[attr-defined]  # for its signature
    undo = ExitStack()
    undo.enter_context(patch.object(kind, name, dispatch))
    return undo.close


def _numpy(original: Method, array: Array) -> Any:
    data: object = array.data
    return SumOfReplies.of(data) if isinstance(data, SealedTensor) else original(array)


def _to_ndarray(original: Method, tensor: Any) -> Any:
    return SumOfReplies.of(tensor) if is_sealed(tensor) else original(tensor)


def _aggregate_records(
    original: Method, records: list[RecordDict], weighting_metric_name: str
) -> Any:
    """Return Flower's weighted mean of the replies, lazily if they are sealed."""
    weighted = []
    for record in records:
        arrays = [item for r in record.array_records.values() for item in r.items()]
        reply = whole_reply(array.data for _, array in arrays)
        if reply is None or any(name != array.data.spec.name for name, array in arrays):  # type: ignore[attr-defined]
            return original(records, weighting_metric_name)
        metrics = next(iter(record.metric_records.values()))
        weighted.append((reply, metrics[weighting_metric_name]))
    collected = _collect_weights(weighted)
    if collected is None:
        return original(records, weighting_metric_name)
    return record_with(collected[0].mean(collected[1]))


def _aggregate_inplace(original: Method, results: Sequence[Any]) -> Any:
    collected = _collect_weights(
        [(whole_reply(r.parameters.tensors), r.num_examples) for _, r in results]
    )
    return original(results) if collected is None else _mean_arrays(*collected)


def _aggregate(original: Method, results: Sequence[Any]) -> Any:
    collected = _collect_weights([(_reply_in(arrays), count) for arrays, count in results])
    return original(results) if collected is None else _mean_arrays(*collected)


def _to_parameters(original: Method, ndarrays: Any) -> Any:
    """Convert arrays to ``Parameters``, which stay lazy if they are Flower's unmodified mean."""
    first = ndarrays[0] if type(ndarrays) is list and ndarrays else None
    if type(first) is not SumOfReplies or not first.is_mean or not _is_model(ndarrays):
        return original(ndarrays)
    if not all(array.weights is first.weights for array in ndarrays):
        return original(ndarrays)
    if not np.isclose(sum(first.weights.values()), 1.0, rtol=1e-12, atol=0):
        return original(ndarrays)
    return old.Parameters(first.models.mean(first.weights), "numpy.ndarray")


def _collect_weights(
    weighted: Sequence[tuple[tuple[TrainedModels, int] | None, Any]],
) -> tuple[TrainedModels, dict[int, float]] | None:
    """Return the round's models and the weights by index; None unless all replies are whole."""
    weights: dict[int, float] = {}
    rounds = set()
    for reply, weight in weighted:
        if reply is None:
            return None
        rounds.add(reply[0])
        weights[reply[1]] = weights.get(reply[1], 0.0) + float(weight)
    if len(rounds) > 1:
        max(rounds, key=lambda models: models.round).stop(
            "averages replies of different training steps"
        )
    return (rounds.pop(), weights) if rounds else None


def _mean_arrays(models: TrainedModels, weights: dict[int, float]) -> list[Any]:
    """Return the arrays of a mean: symbolic if the caller is Flower's code, else computed."""
    total = sum(weights.values())
    shares = {index: weight / total for index, weight in weights.items()}
    specs = (tensor.spec for tensor in models.tensors(max(shares, key=shares.__getitem__)))
    sums = [
        SumOfReplies(models, spec, shares, np.result_type(spec.dtype, 1.0), is_mean=True)
        for spec in specs
    ]
    caller = sys._getframe(_WRAPPER_FRAMES).f_globals
    is_flowers = str(caller.get("__name__")).startswith("flwr.")
    return sums if is_flowers else [array.numbers() for array in sums]


def _reply_in(arrays: Sequence[Any]) -> tuple[TrainedModels, int] | None:
    """Return a reply's ``TrainedModels`` and index, if these are all its arrays, unchanged."""
    if type(arrays) is not list or not _is_model(arrays):
        return None
    index = next(iter(arrays[0].weights))
    return (arrays[0].models, index) if all(a.weights == {index: 1.0} for a in arrays) else None


def _is_model(arrays: list[Any]) -> bool:
    """Return whether ``arrays`` are symbolic sums of one round, one per array of its model."""
    if not arrays or not all(type(array) is SumOfReplies for array in arrays):
        return False
    models, weights = arrays[0].models, arrays[0].weights
    if not weights or not all(a.models is models and a.offset is None for a in arrays):
        return False
    index = max(weights, key=weights.__getitem__)
    expected = [(name, np.result_type(dtype, 1.0)) for name, dtype, _, _ in models.forms[index][1]]
    return [(a.spec.name, np.result_type(a.dtype, 1.0)) for a in arrays] == expected
