"""Parts of models, for nodes that average exactly.

In a round in which g nodes mix the same models with equal weights, whole models would cost each of
them g - 1 transfers. Instead, the models are cut into parts, and each part is averaged once, for
all; :mod:`.trees` says by whom. That costs a node 2 (g - 1) / g models on average. With one part
for each node, it is a reduce-scatter and an all-gather (P. Patarasuk, X. Yuan, "Bandwidth optimal
all-reduce algorithms for clusters of workstations", 2009).

Whole models are still exchanged

- by few nodes with a small model on fast lines: parts would save each of them less than
  ``MIN_SAVED_BYTES``, and none needs more than ``MOST_WHOLE_S`` to send its model to all (four
  nodes do so up to 260 kB, in half the CPU time). The occasional rounds of ``average_every`` can
  afford a second transfer, so there one node averages uncompressed models as a single part,
- by up to 16 nodes whose model is too small for two parts,
- after the last round, unless the graph is complete,
- with ``robust``, ``mixer``, ``travelling``, ``max_staleness``, gradient tracking or a ``choco``
  codec,
- in simulations without a simulated network, where a transfer costs nothing, although their
  traffic is counted in parts,
- in the rare rounds that :mod:`...clients.exchange.all_reduce` lists.

The size of a model is that of its arrays that travel. The ServerApp learns these and the rates of
the lines from the reports, so they count from the next order on (:class:`Cutting`). Such a change
alters the order of the additions, and a codec's random rounding. A simulated clock knows both from
the first round on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import inf
from typing import Annotated

import msgspec
import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.plans import Plan, has_repeats

from . import trees
from .models import Model, Signature, TensorSpec, signature_bytes

MIN_PART_BYTES = 1 << 14
"""Smaller parts are not worth their calls, so a small model has fewer."""

MIN_SAVED_BYTES = 24 << 14
"""The bytes that parts must save each node of a small group.

Their second transfer begins only after the first, and doubles the CPU time of the exchange. A home
line of 20 Mbit/s sends this much in 0.16 s.
"""

MOST_WHOLE_S = 0.1
"""A line is fast if it sends a small model to all other nodes of the group in this time."""

_MIN_STRIPE_BYTES = 1 << 16
"""A tensor whose slices would be smaller is not cut by itself, since each slice costs time."""

Array = NDArray[np.generic]


class Cutting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts about a run by which its models are cut.

    Attributes
    ----------
    omitted : frozenset of int
        The places in the signature of the arrays that no node sends: frozen ones and copies.
    sent_bytes : int, optional
        The size of the other arrays, before any compression. By default that of the whole model.
    line_rate : float, optional
        The bytes per second that the slowest node can send. By default all lines count as fast.
    """

    omitted: frozenset[int] = frozenset()
    sent_bytes: Annotated[int, msgspec.Meta(ge=0)] | None = None
    line_rate: Annotated[float, msgspec.Meta(gt=0)] | None = None

    def size(self, model_bytes: int) -> int:
        """Return the bytes that travel of a model of this size."""
        return model_bytes if self.sent_bytes is None else self.sent_bytes


NOTHING_KNOWN = Cutting()

Cuttings = Mapping[int, Cutting]
"""First round -> the cutting from then on. A model keeps that of its round, whenever it is read."""


def cutting_in(cuttings: Cuttings, round: int) -> Cutting:
    """Return the cutting of the models of a round."""
    firsts = [first for first in cuttings if first <= round]
    return cuttings[max(firsts)] if firsts else NOTHING_KNOWN


@dataclass(frozen=True, slots=True)
class Part:
    """Part number ``index`` of ``count`` of a model with the signature ``full_signature``.

    A part has a slice of some of the float tensors, flattened. All parts have about the same size.
    Each large tensor is spread over all of them, and so are the small ones that travel, apart from
    those that are ``omitted``. So the parts are equal both with a frozen backbone and after it has
    thawed. Parts that are ``one_each`` (see :func:`count`) are cut from end to end.

    Bool and integer tensors are not averaged, so they are whole and only in one part of each model
    (``has_rest``), which the next holder of its slot reads.
    """

    full_signature: Signature
    count: int
    index: int
    has_rest: bool = False
    one_each: bool = False
    omitted: frozenset[int] = frozenset()

    def number(self, slot: int, num_slots: int) -> int:
        """Return the number that selects the random bits for this part of the model of ``slot``.

        No two messages of a round may share it, and whole models have the number of their slot.
        """
        return (1 + self.index) * num_slots + slot

    def slices(self) -> tuple[tuple[str, slice], ...]:
        """Return the name of each tensor, and the slice of it when it is flattened."""
        return _slices(self.full_signature, self.count, self.one_each, self.omitted)[self.index]

    def signature(self) -> Signature:
        """Return the names, shapes and dtypes of its tensors."""
        dtypes = {spec.name: spec.dtype for spec in self.full_signature}
        floats = (
            TensorSpec(name, (part.stop - part.start,), dtypes[name])
            for name, part in self.slices()
        )
        return (
            *floats,
            *(spec for spec in self.full_signature if self.has_rest and not _is_float(spec)),
        )

    def of(self, model: Model) -> dict[str, Array]:
        """Return this part of ``model``, without a copy if the tensors are contiguous."""
        part = {name: model[name].reshape(-1)[place] for name, place in self.slices()}
        if self.has_rest:
            part |= {
                spec.name: model[spec.name] for spec in self.full_signature if not _is_float(spec)
            }
        return part

    def write(self, part: Model, model: Model) -> None:
        """Copy a ``part`` to its place in ``model``, whose tensors are in C order.

        numpy skips the slices that are views of that place already.
        """
        for name, place in self.slices():
            model[name].reshape(-1)[place] = part[name]
        for spec in self.full_signature if self.has_rest else ():
            if not _is_float(spec):
                model[spec.name][...] = part[spec.name]


def group(
    plan: Plan,
    slot: int,
    round: int,
    model_bytes: int,
    cutting: Cutting = NOTHING_KNOWN,
    *,
    one_each: bool = False,
    is_uncompressed: bool = False,
) -> tuple[int, ...]:
    """Return the slots whose models of ``round`` are averaged in parts with that of ``slot``.

    The result is empty if they average nothing exactly, if more than models is averaged, or if
    they exchange whole models.
    """
    if not plan._is_linear or plan.algorithm.mixed or not model_bytes:
        return ()
    if has_repeats(plan, round):  # a part is known by its node, and not by its slot
        return ()
    slots = plan.group(slot, round)
    # With a codec, whole models can cost less than a mean, which is passed on uncompressed.
    saves_traffic = plan._averages(round) and is_uncompressed and len(slots) > 2
    if saves_traffic and cutting.size(model_bytes) >= 2 * MIN_PART_BYTES:
        return slots
    return slots if count(len(slots), model_bytes, cutting, one_each=one_each) else ()


def count_in_group(
    num_slots: int, model_bytes: int, cutting: Cutting = NOTHING_KNOWN, *, one_each: bool = False
) -> int:
    """Return the number of parts for the slots that :func:`group` has returned."""
    return max(1, count(num_slots, model_bytes, cutting, one_each=one_each))


def count(
    num_slots: int, model_bytes: int, cutting: Cutting = NOTHING_KNOWN, *, one_each: bool = False
) -> int:
    """Return the number of parts in which a group averages its models; 0 if it sends them whole.

    ``model_bytes`` is the size of a whole model without compression. Trainings that began before
    version 0.9 have stored ``one_each``: a part for each slot, or whole models.
    """
    if num_slots < 3 or not model_bytes:
        return 0
    if one_each:
        return num_slots if model_bytes >= num_slots * MIN_PART_BYTES else 0
    size = cutting.size(model_bytes)
    num_parts = max(1, min(num_slots, trees.MAX_SUBGROUP_SIZE, size // MIN_PART_BYTES))
    as_whole = (num_slots - 1) * size
    saved = as_whole * (num_slots - 2) / num_slots
    if num_slots > trees.MAX_SUBGROUP_SIZE or saved >= MIN_SAVED_BYTES:
        return num_parts
    is_slow = as_whole / (cutting.line_rate or inf) > MOST_WHOLE_S
    # The owner of a single part would send as much as with whole models, only later.
    return num_parts if is_slow and num_parts > 1 else 0


def empty(whole: Signature) -> dict[str, Array]:
    """Return a model with this signature and arbitrary values."""
    return {spec.name: np.empty(spec.shape, spec.dtype) for spec in whole}


@lru_cache(maxsize=64)
def _slices(
    whole: Signature, count: int, end_to_end: bool, omitted: frozenset[int]
) -> tuple[tuple[tuple[str, slice], ...], ...]:
    """Return the slices of all parts, in the order of the tensors."""
    floats = [spec for spec in whole if _is_float(spec)]
    least = inf if end_to_end else count * _MIN_STRIPE_BYTES
    small = [spec for spec in floats if signature_bytes((spec,)) < least]
    at_rest = {spec.name for place, spec in enumerate(whole) if place in omitted}
    cuts = _cuts([spec for spec in small if spec.name not in at_rest], count)
    cuts |= _cuts([spec for spec in small if spec.name in at_rest], count)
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
