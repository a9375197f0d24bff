"""Matches the arrays that a train function returns to the model's initial arrays.

As with FedAvg, a function may return only some arrays, under other names, or as a list. Arrays are
matched by name first, then by shape. The matching depends only on the reply's names and shapes, so
nodes with the same code agree.

- Other names, or a list: each array needs an initial one of its shape. If neither names nor shapes
  tell which that is, the run must be a plain average with ``unreturned="drop"``; otherwise the
  training fails with an error that says so. A node whose names differ from the others' gets a
  warning.
- Other shapes or more arrays: the run takes the arrays of the round's replies, which costs further
  messages. No training is repeated, and one that failed or had no examples counts as with FedAvg.
  If the nodes disagree, an error names them; if some return the former shapes, the others fail.
  The following need the final shapes from the start, and the error names the one that you set:
  ``algorithm``, ``momentum``, ``overlap``, ``robust``, ``mixer``, ``private``, ``secure`` and
  ``unreturned="keep"``. A server optimizer needs shapes to which the former ones can be broadcast,
  as in Flower.
- Integers that are averaged become float64, as with FedAvg, unless they are unchanged or a single
  whole number in int64. Fractions in a step counter or a bool that is not averaged are an error.
- Wider floats: the run takes their dtype, as it takes other shapes, but with any option except
  ``secure`` and ``overlap``. If some nodes return the former dtype, the wider replies are rounded
  to it, as FedAvg does with all replies after a narrower one. Without a project's strategy, the run
  stays with float32 if that holds the first update, which halves the traffic.
- After round 1, a run takes other shapes or floats only if it has a project's strategy, and all its
  nodes continue from one plain mean or from a server optimizer's step. Any other run rounds wider
  replies to float32. It stops if float16 would lose their changes, or if no reply fits.
- Complex weights are not compressed. Saved models have them as pairs of real numbers in a last
  dimension of size 2, which ``torch.view_as_complex`` reads.
- Quantization observers may get their length in the first training, as PyTorch's do with a range
  for each channel. With ``robust``, the first training fails with an error: run one batch through
  the model before you take its initial arrays.

Models with such observers are not averaged in parts.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.arrays.layouts import ArrayLayout, Names, is_wider
from flwr_gossip.server_free.arrays.models import Model, check_dtypes, difference, signature
from flwr_gossip.server_free.errors import ModelError, ModError

Matches = dict[str, str]
"""A returned array's name (``outer``) -> the name of the initial array that it replaces."""

_NEEDS_SHAPES = (
    " If all nodes return these arrays, give them as the initial ones: a run with {options} needs "
    "their shapes from the start."
)

_ONLY_FIRST = (
    " This run takes other shapes only in round 1. Later, that needs serverless(strategy) on the "
    "complete graph, with one model for all nodes and no option that changes the mean."
)

_LOST_SHARE = 0.01
"""The share of an array's update that a cast may lose."""

_MIN_SIZE = 8
"""A smaller array's update may be tiny by chance, so its loss is compared with the largest one."""

_NOISE_STEPS = 16
"""A change of so few steps of the reply's own dtype is a rounding error, and no update."""


class OtherShapes(ModelError):
    """A reply has arrays that do not fit the run's model; ``arrays`` is the whole reply."""

    def __init__(self, message: str, arrays: Model) -> None:
        super().__init__(message)
        self.arrays = arrays


def completed(
    returned: Model, start: Model, layout: ArrayLayout, growing: Collection[str] = ()
) -> tuple[dict[str, NDArray[Any]], Names, Model]:
    """Return the trained model in the form of ``start``, the reply's names, and its wider arrays.

    Arrays that were not returned are taken from ``start``. ``growing`` names the vectors that may
    have any length.

    Raises ``OtherShapes`` if an array has no match, and ``ModError`` if an ambiguous match matters.
    """
    if not returned and not start:
        raise ModError("the initial arrays are empty, and the training has returned none either.")
    matches = _by_name(returned, start)
    taken = set(matches.values())
    unmatched = {name: array for name, array in returned.items() if name not in matches}
    free = {name: array for name, array in start.items() if name not in taken}
    by_shape, is_certain = _by_shape(unmatched, free, growing)
    if by_shape is None or not all(
        _fits(returned[o], n, start, growing) for o, n in matches.items()
    ):
        check_dtypes(returned, "its trained model")
        advice = "" if layout.follows_later else _ONLY_FIRST
        if layout.fixed_by:
            advice = _NEEDS_SHAPES.format(options=layout.fixed_by)
        raise OtherShapes(_misfit(returned, start, growing) + advice, returned)
    is_named = not _is_list(returned)
    if is_named and unmatched and len(returned) < len(start):
        is_certain = False  # a new array may just have the shape of one that is left out
    if is_named and layout.any_place:
        by_shape = _in_order_of_names(by_shape, start)
    if not is_certain and not layout.any_place:
        raise ModError(_uncertain(unmatched, start, layout))
    matches |= by_shape
    arrays = {name: returned[outer] for outer, name in matches.items()}
    model = {name: _cast(arrays.get(name, old), old.dtype) for name, old in start.items()}
    names = tuple((outer, matches[outer]) for outer in returned)
    is_initial = names == tuple((name, name) for name in start)
    wider = {name: a for name, a in arrays.items() if is_wider(a.dtype, start[name].dtype)}
    return model, () if is_initial else names, wider


def needed_dtypes(wider: Model, start: Model, is_first: bool, follows_all: bool) -> dict[str, str]:
    """Return the dtypes of a reply's ``wider`` arrays, or none if the model can do without them.

    With ``follows_all``, the model takes any wider dtype. Only the first update (``is_first``)
    counts for float32: the updates of a run that has converged are as small as any rounding error.
    """
    judged = [name for name in wider if is_first or follows_all or start[name].dtype == np.float16]
    if judged and (follows_all or _loses_update({name: wider[name] for name in judged}, start)):
        return {name: array.dtype.name for name, array in wider.items()}
    return {}


def _loses_update(trained: Model, start: Model) -> bool:
    """Return whether a cast to the dtypes of ``start`` loses a notable part of the change."""
    errors, updates = {}, {}
    for name, array in trained.items():
        if array.shape == start[name].shape:  # else it is a growing vector
            is_finite = np.isfinite(array) & np.isfinite(start[name])
            new: NDArray[Any] = array[is_finite]
            old: NDArray[Any] = start[name][is_finite]
            noise = _NOISE_STEPS * np.finfo(new.dtype).eps * np.abs(new).max(initial=0)
            errors[name] = np.abs(_cast(new, old.dtype) - new).max(initial=0) - noise
            updates[name] = np.abs(new - old).max(initial=0)
    largest = max(updates.values(), default=0)
    return any(
        error > _LOST_SHARE * (updates[name] if trained[name].size >= _MIN_SIZE else largest)
        for name, error in errors.items()
    )


def fits_in_order(arrays: list[NDArray[Any]], start: Model, growing: Collection[str]) -> bool:
    """Return whether to match a full-length list by position: it fits, or no permutation does."""
    if len(arrays) != len(start):
        return False
    shapes = Counter(array.shape for array in arrays)
    is_permuted = shapes == Counter(array.shape for array in start.values())
    in_place = all(_fits(a, name, start, growing) for a, name in zip(arrays, start, strict=True))
    return in_place or not is_permuted


def _by_name(returned: Model, start: Model) -> Matches:
    """Match arrays by name, allowing for an added or removed prefix."""
    if _is_list(returned):  # the indices of a partial list differ from the full list's
        return {}
    matches = {name: name for name in returned if name in start}
    if len(matches) == len(returned) or _is_list(start):
        return matches
    longer: dict[str, list[str]] = {}
    for name in start:
        for ending in _endings(name):
            longer.setdefault(ending, []).append(name)
    taken = set(matches)
    for outer in (name for name in returned if name not in start):
        shorter = [ending for ending in _endings(outer) if ending in start]
        candidates = shorter[:1] or longer.get(outer, [])
        if len(candidates) != 1 or candidates[0] in taken:
            continue
        if start[candidates[0]].shape == returned[outer].shape:
            matches[outer] = candidates[0]
            taken.add(candidates[0])
    return matches


def _endings(name: str) -> Iterator[str]:
    """Yield a name without its first part, then without the first two, and so on."""
    while "." in name:
        name = name.partition(".")[2]
        yield name


def _by_shape(
    returned: Model, free: Model, growing: Collection[str]
) -> tuple[Matches | None, bool]:
    """Match arrays by shape; return the matches or None, and whether they are unambiguous."""

    def in_order(outers: Iterable[str], names: Iterable[str]) -> Matches | None:
        remaining = iter(names)
        matches = {}
        for outer in outers:
            name = next((n for n in remaining if _fits(returned[outer], n, free, growing)), None)
            if name is None:
                return None
            matches[outer] = name
        return matches

    earliest = in_order(returned, free)
    if earliest is not None:
        return earliest, earliest == in_order(reversed(list(returned)), reversed(list(free)))
    by_shape: dict[tuple[int, ...], list[str]] = {}
    for name, array in free.items():
        by_shape.setdefault(array.shape, []).append(name)
    is_certain = all(len(by_shape.get(array.shape, ())) == 1 for array in returned.values())
    matches = {}
    for outer, array in returned.items():
        if not by_shape.get(array.shape):
            return None, False
        matches[outer] = by_shape[array.shape].pop(0)
    return matches, is_certain


def _in_order_of_names(matches: Matches, start: Model) -> Matches:
    """Rematch arrays of equal shape and dtype by sorted name, ignoring the reply's order."""
    alike: dict[object, list[str]] = {}
    for outer, name in matches.items():
        alike.setdefault((start[name].shape, start[name].dtype), []).append(outer)
    ordered: Matches = {}
    for outers in alike.values():
        ordered.update(zip(sorted(outers), sorted(matches[outer] for outer in outers), strict=True))
    return ordered


def _fits(array: NDArray[Any], name: str, start: Model, growing: Collection[str]) -> bool:
    return array.shape == start[name].shape or (name in growing and array.ndim == 1)


def _misfit(returned: Model, start: Model, growing: Collection[str]) -> str:
    """Describe how the returned arrays differ from ``start``."""
    if _is_list(returned) and len(returned) != len(start):
        return (
            f"its trained model does not fit: the training returned {len(returned)} arrays, but "
            f"must return the {len(start)} initial ones, or some of them, with the same shapes. "
            "Every node must use the same model."
        )
    shared = [name for name in returned if name in start]
    misfits = [name for name in shared if not _fits(returned[name], name, start, growing)]
    if misfits:
        returned, start = ({name: model[name] for name in misfits} for model in (returned, start))
    return difference(returned, signature(start), "its trained model")


def _uncertain(returned: Model, start: Model, layout: ArrayLayout) -> str:
    advice = "Give only these arrays as the initial ones, or return all in their initial order"
    if layout.drops:
        need = f"which a run with {layout.fixed_by or 'a codec, roles or an optimizer'} must know"
    else:
        need = "so they cannot be combined with the others"
        advice += ", or write unreturned='drop', which hands out only what was returned"
    return (
        f"the training returned {len(returned)} arrays whose names and shapes do not tell which of "
        f"the {len(start)} initial ones they are, {need}. {advice}."
    )


def _is_list(model: Model) -> bool:
    return all(name == str(index) for index, name in enumerate(model))


def _cast(array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Cast an array as PyTorch's ``load_state_dict`` does, unless that would corrupt its values.

    Numpy easily turns float32 into float64, and FedAvg turns counters into floats.
    """
    if np.can_cast(array.dtype, dtype, "same_kind") and dtype.kind in "fc":
        with np.errstate(over="ignore"):  # the caller checks for infinities
            return array.astype(dtype, copy=False)
    if array.dtype == dtype or array.dtype.kind not in "biuf":
        return array
    with np.errstate(invalid="ignore"):
        converted = array.astype(dtype)
    return converted if np.array_equal(converted, array) else array
