"""Parts of models, for nodes that average exactly.

In a round in which g nodes mix the same models with equal weights, whole models would cost each of
them g - 1 transfers. Instead, the models are cut into parts, and each part is averaged once, for
all; :mod:`.trees` says by whom. That costs a node 2 (g - 1) / g models on average. With one part
for each node, it is a reduce-scatter and an all-gather (P. Patarasuk, X. Yuan, "Bandwidth optimal
all-reduce algorithms for clusters of workstations", 2009).

Whole models are still exchanged

- by few nodes with a small model, for which parts would save less than ``MIN_SAVED_BYTES``,
- after the last round, unless the graph is complete,
- with ``robust``, ``travelling``, ``max_staleness``, gradient tracking or a ``choco`` codec,
- in simulations without a simulated network, where a transfer costs nothing,
- in the rare rounds that :mod:`...clients.exchange.all_reduce` lists.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import inf

import numpy as np
from numpy.typing import NDArray

from ..plans import Plan, has_repeats
from . import trees
from .models import Model, Signature, TensorSpec, signature_bytes

MIN_PART_BYTES = 1 << 14
"""Smaller parts are not worth their calls, so a small model has fewer."""

MIN_SAVED_BYTES = 24 << 14
"""The bytes that parts must save each node of a small group.

Their second transfer begins only after the first, and doubles the CPU time of the exchange. A home
line of 20 Mbit/s sends this much in 0.16 s.
"""

_MIN_STRIPE_BYTES = 1 << 16
"""A tensor whose slices would be smaller is not cut by itself, since each slice costs time."""

Array = NDArray[np.generic]


@dataclass(frozen=True, slots=True)
class Part:
    """Part number ``place`` of ``count`` of a model with the signature ``whole``.

    A part has a slice of some of the float tensors, flattened. All parts have about the same size.
    Each large tensor is spread over all of them, so they stay equal if only some tensors travel, as
    with a frozen backbone. Parts that are ``one_each`` (see :func:`count`) are cut from end to end.

    Bool and integer tensors are not averaged, so they are whole and only in one part of each model
    (``has_rest``), which the next holder of its slot reads.
    """

    whole: Signature
    count: int
    place: int
    has_rest: bool = False
    one_each: bool = False

    def number(self, slot: int, num_slots: int) -> int:
        """Return the number that selects the random bits for this part of the model of ``slot``.

        No two messages of a round may share it, and whole models have the number of their slot.
        """
        return (1 + self.place) * num_slots + slot

    def slices(self) -> tuple[tuple[str, slice], ...]:
        """Return the name of each tensor, and the slice of it when it is flattened."""
        return _slices(self.whole, self.count, self.one_each)[self.place]

    def signature(self) -> Signature:
        """Return the names, shapes and dtypes of its tensors."""
        dtypes = {spec.name: spec.dtype for spec in self.whole}
        floats = (
            TensorSpec(name, (part.stop - part.start,), dtypes[name])
            for name, part in self.slices()
        )
        return (*floats, *(spec for spec in self.whole if self.has_rest and not _is_float(spec)))

    def of(self, model: Model) -> dict[str, Array]:
        """Return this part of ``model``, without a copy if the tensors are contiguous."""
        part = {name: model[name].reshape(-1)[place] for name, place in self.slices()}
        if self.has_rest:
            part |= {spec.name: model[spec.name] for spec in self.whole if not _is_float(spec)}
        return part

    def write(self, part: Model, model: Model) -> None:
        """Copy a ``part`` to its place in ``model``, whose tensors are in C order."""
        for name, place in self.slices():
            model[name].reshape(-1)[place] = part[name]
        for spec in self.whole if self.has_rest else ():
            if not _is_float(spec):
                model[spec.name][...] = part[spec.name]


def group(
    plan: Plan, slot: int, round: int, model_bytes: int, *, one_each: bool = False
) -> tuple[int, ...]:
    """Return the slots whose models of ``round`` are averaged in parts with that of ``slot``.

    The result is empty if they average nothing exactly, if more than models is averaged, or if
    their :func:`count` is 0.
    """
    if plan.robust or plan.algorithm.mixed or not model_bytes:
        return ()
    if has_repeats(plan, round):  # a part is known by its node, and not by its slot
        return ()
    slots = plan.group(slot, round)
    return slots if count(len(slots), model_bytes, one_each=one_each) else ()


def count(num_slots: int, model_bytes: int, *, one_each: bool = False) -> int:
    """Return the number of parts in which a group averages its models; 0 if it sends them whole.

    ``model_bytes`` is the size of a model before any compression. Trainings that began before
    version 0.9 have stored ``one_each``: a part for each slot, or whole models.
    """
    if num_slots < 3:
        return 0
    if one_each:
        return num_slots if model_bytes >= num_slots * MIN_PART_BYTES else 0
    saved = (num_slots - 1) * (num_slots - 2) / num_slots * model_bytes
    if num_slots <= trees.MOST_IN_CELL and saved < MIN_SAVED_BYTES:
        return 0
    return max(1, min(num_slots, trees.MOST_IN_CELL, model_bytes // MIN_PART_BYTES))


def empty(whole: Signature) -> dict[str, Array]:
    """Return a model with this signature and arbitrary values."""
    return {spec.name: np.empty(spec.shape, spec.dtype) for spec in whole}


@lru_cache(maxsize=64)
def _slices(
    whole: Signature, count: int, end_to_end: bool
) -> tuple[tuple[tuple[str, slice], ...], ...]:
    """Return the slices of all parts, in the order of the tensors."""
    floats = [spec for spec in whole if _is_float(spec)]
    least = inf if end_to_end else count * _MIN_STRIPE_BYTES
    cuts = _cuts([spec for spec in floats if signature_bytes((spec,)) < least], count)
    for spec in floats:
        if spec.name not in cuts:
            cuts |= _cuts([spec], count)
    return tuple(
        tuple(
            (spec.name, slice(*cuts[spec.name][place : place + 2]))
            for spec in floats
            if cuts[spec.name][place] < cuts[spec.name][place + 1]
        )
        for place in range(count)
    )


def _cuts(specs: Sequence[TensorSpec], count: int) -> dict[str, list[int]]:
    """Return for each tensor where its parts begin, and its size; the bytes divide evenly."""
    total = signature_bytes(tuple(specs))
    cuts = {}
    begins = 0  # the first byte of a tensor
    for spec in specs:
        size, width = int(np.prod(spec.shape, dtype=np.int64)), np.dtype(spec.dtype).itemsize
        cuts[spec.name] = [
            min(size, max(0, -(-(total * place // count - begins) // width)))
            for place in range(count + 1)
        ]
        begins += size * width
    return cuts


def _is_float(spec: TensorSpec) -> bool:
    return np.dtype(spec.dtype).kind in "fc"
