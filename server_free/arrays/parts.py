"""Parts of models, for nodes that average exactly.

In a round in which g nodes mix the same models with equal weights, whole models would cost each of
them g - 1 transfers. Instead, each node averages one of g parts for all of them and gets the other
averages from the others, which costs 2 (g - 1) / g: a reduce-scatter, then an all-gather (P.
Patarasuk, X. Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", 2009).

Nodes do this by themselves if there are at least three in a group and a part has 16 kB or more. If
a node is missing, the others average its part themselves; if two cannot connect, they do so for
both, in each round. Whole models are still exchanged

- after the last round,
- with ``robust``, ``travelling``, ``max_staleness``, gradient tracking or a ``choco`` codec,
- in simulations without a simulated network, where a transfer costs nothing,
- when different models of a group are missing in different parts, which can happen in the round in
  which a node fails.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from ..plans import Plan, has_repeats
from .models import Model, Signature, TensorSpec

MIN_PART_BYTES = 1 << 14
"""Smaller parts are not worth the second transfer, which begins only after the first.

With parts of this size, a group of eight saves 0.7 s on links with 1 MB/s. The second transfer
costs 0.6 s if all eight nodes share two busy cores, and much less on separate machines. On a fast
network, parts save time from about 100 kB on (``benchmarks/chunked.py``).
"""

Array = NDArray[np.generic]


@dataclass(frozen=True, slots=True)
class Part:
    """Part number ``place`` of ``count`` of a model with the signature ``whole``.

    A part has a slice of some of the float tensors, flattened. All parts have about the same size.
    Bool and integer tensors are not averaged, so they are whole and only in the part that the next
    holder of the slot reads (``has_rest``).
    """

    whole: Signature
    count: int
    place: int
    has_rest: bool = False

    def number(self, slot: int, num_slots: int) -> int:
        """Return the number that selects the random bits for this part of the model of ``slot``.

        No two messages of a round may share it, and whole models have the number of their slot.
        """
        return (1 + self.place) * num_slots + slot

    def slices(self) -> tuple[tuple[str, slice], ...]:
        """Return the name of each tensor, and the slice of it when it is flattened."""
        return _slices(self.whole, self.count)[self.place]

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


def group(plan: Plan, slot: int, round: int, model_bytes: int) -> tuple[int, ...]:
    """Return the slots whose models of ``round`` are averaged in parts with that of ``slot``.

    The result is empty if they average nothing exactly, if more than models is averaged, or if the
    parts would be too small. ``model_bytes`` is the size of a model before any compression.
    """
    if plan.robust or plan.algorithm.mixed or model_bytes < 3 * MIN_PART_BYTES:
        return ()
    if has_repeats(plan, round):  # a part is known by its node, and not by its slot
        return ()
    slots = plan.group(slot, round)
    return slots if model_bytes >= len(slots) * MIN_PART_BYTES else ()


def empty(whole: Signature) -> dict[str, Array]:
    """Return a model with this signature and arbitrary values."""
    return {spec.name: np.empty(spec.shape, spec.dtype) for spec in whole}


@lru_cache(maxsize=64)
def _slices(whole: Signature, count: int) -> tuple[tuple[tuple[str, slice], ...], ...]:
    """Return the slices of all parts, cut where the bytes of the float tensors divide evenly."""
    floats = [spec for spec in whole if _is_float(spec)]
    sizes = [int(np.prod(spec.shape, dtype=np.int64)) for spec in floats]
    widths = [np.dtype(spec.dtype).itemsize for spec in floats]
    total = sum(size * width for size, width in zip(sizes, widths, strict=True))
    parts: list[list[tuple[str, slice]]] = [[] for _ in range(count)]
    begins = 0  # the first byte of a tensor
    for spec, size, width in zip(floats, sizes, widths, strict=True):
        cuts = [
            min(size, max(0, -(-(total * place // count - begins) // width)))
            for place in range(count + 1)
        ]
        for part, (start, stop) in zip(parts, pairwise(cuts), strict=True):
            if start < stop:
                part.append((spec.name, slice(start, stop)))
        begins += size * width
    return tuple(map(tuple, parts))


def _is_float(spec: TensorSpec) -> bool:
    return np.dtype(spec.dtype).kind in "fc"
