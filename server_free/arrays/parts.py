"""Splits models into parts for an all-reduce, and decides when an all-reduce pays off.

A *group* of g nodes *averages exactly* if all mix the same models with equal weights. Whole models
would cost each node g - 1 transfers. Instead, the models are cut into parts, and each part is
averaged once for all nodes, by an owner that :mod:`.trees` chooses. That costs a node 2 (g - 1) / g
models on average. With one part for each node, it is a reduce-scatter and an all-gather (P.
Patarasuk, X. Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations", 2009).

Whole models are still exchanged

- by a few nodes with a small model on fast links: parts would save each node less than
  ``MIN_SAVED_BYTES``, and none needs more than ``MAX_WHOLE_S`` to send its model to all (four nodes
  do so up to 260 kB, in half the CPU time). The occasional rounds of ``average_every`` can afford a
  second transfer, so there one node averages uncompressed models as a single part,
- by up to 16 nodes whose model is too small for two parts,
- after the last round, unless the graph is complete,
- with ``robust``, ``mixer``, ``travelling``, ``max_staleness``, gradient tracking or a ``choco``
  codec,
- in simulations without a simulated network, where a transfer costs nothing, although their traffic
  is counted in parts,
- in the rare rounds that :mod:`...clients.exchange.all_reduce` lists.

A model's size counts only the arrays that are sent. The ServerApp learns these arrays and the
bandwidths from the nodes' reports, so they take effect with the next order (:class:`Cutting`). Such
a change alters the order of the additions, and a codec's stochastic rounding. A simulated clock
knows both facts from the first round on.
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

An all-reduce has a second transfer, which begins only after the first and doubles the CPU time of
the exchange. A home link of 20 Mbit/s sends this many bytes in 0.16 s.
"""

MAX_WHOLE_S = 0.1
"""A link is fast if it sends a small model to all other nodes of the group in this time."""

_MIN_STRIPE_BYTES = 1 << 16
"""A tensor is not spread over all parts if its slices would be smaller: each slice costs time."""

Array = NDArray[np.generic]


class Cutting(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts about a run that determine how its models are split into parts.

    Attributes
    ----------
    omitted : frozenset of int
        The indices in the signature of the arrays that no node sends: frozen arrays and tied
        copies.
    sent_bytes : int, optional
        The size of the other arrays, before any compression. By default the whole model's size.
    line_rate : float, optional
        The slowest node's upload bandwidth in bytes per second. By default all links count as fast.
    """

    omitted: frozenset[int] = frozenset()
    sent_bytes: Annotated[int, msgspec.Meta(ge=0)] | None = None
    line_rate: Annotated[float, msgspec.Meta(gt=0)] | None = None

    def size(self, model_bytes: int) -> int:
        """Return the number of bytes that are sent for a model of this size."""
        return model_bytes if self.sent_bytes is None else self.sent_bytes


NOTHING_KNOWN = Cutting()

Cuttings = Mapping[int, Cutting]
"""First round -> the cutting from then on. A model always keeps the cutting of its own round."""


def cutting_in(cuttings: Cuttings, round: int) -> Cutting:
    """Return the cutting of the models of a round."""
    first_rounds = [first for first in cuttings if first <= round]
    return cuttings[max(first_rounds)] if first_rounds else NOTHING_KNOWN


@dataclass(frozen=True, slots=True)
class Part:
    """Part number ``index`` of ``count`` of a model with the signature ``full_signature``.

    A part has slices of the flattened float tensors, and all parts have about the same size. Each
    large tensor is spread over all parts. The small tensors are spread as two concatenated
    sequences: the ``omitted`` tensors, and the rest. So the parts are equal both with a frozen
    backbone and after it is unfrozen. With ``one_each`` (see :func:`count`), all tensors count as
    small.

    Bool and integer tensors are not averaged, so they are not split. They are in only one part of
    each model (``has_rest``), which the next holder of the model's slot reads.
    """

    full_signature: Signature
    count: int
    index: int
    has_rest: bool = False
    one_each: bool = False
    omitted: frozenset[int] = frozenset()

    def number(self, slot: int, num_slots: int) -> int:
        """Return the id that seeds the stochastic rounding of this part of the model of ``slot``.

        No two messages of a round may share an id, and whole models use their slot as the id.
        """
        return (1 + self.index) * num_slots + slot

    def slices(self) -> tuple[tuple[str, slice], ...]:
        """Return the name and the flat slice of each float tensor in this part."""
        return _slices(self.full_signature, self.count, self.one_each, self.omitted)[self.index]

    def signature(self) -> Signature:
        """Return the names, shapes and dtypes of its tensors."""
        dtypes = {spec.name: spec.dtype for spec in self.full_signature}
        floats = (
            TensorSpec(name, (cut.stop - cut.start,), dtypes[name]) for name, cut in self.slices()
        )
        return (
            *floats,
            *(spec for spec in self.full_signature if self.has_rest and not _is_float(spec)),
        )

    def of(self, model: Model) -> dict[str, Array]:
        """Return this part of ``model``, without a copy if the tensors are contiguous."""
        part = {name: model[name].reshape(-1)[cut] for name, cut in self.slices()}
        if self.has_rest:
            part |= {
                spec.name: model[spec.name] for spec in self.full_signature if not _is_float(spec)
            }
        return part

    def write(self, part: Model, model: Model) -> None:
        """Copy ``part`` into its slices of ``model``, whose tensors must be in C order.

        numpy skips the copy if a slice is already a view of its destination.
        """
        for name, cut in self.slices():
            model[name].reshape(-1)[cut] = part[name]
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
    """Return the group of slots that all-reduce their models of ``round`` together with ``slot``.

    The result is empty if the slot is in no group that averages exactly, if the algorithm also
    mixes its state, or if the group exchanges whole models.
    """
    if not plan._is_linear or plan.algorithm.mixed or not model_bytes:
        return ()
    if has_repeats(plan, round):  # a part is identified by its node, not by its slot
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

    ``model_bytes`` is the size of a whole model without compression. Runs that began before version
    0.9 have stored ``one_each``, which means either a part for each slot or whole models.
    """
    if num_slots < 3 or not model_bytes:
        return 0
    if one_each:
        return num_slots if model_bytes >= num_slots * MIN_PART_BYTES else 0
    size = cutting.size(model_bytes)
    num_parts = max(1, min(num_slots, trees.MAX_SUBGROUP_SIZE, size // MIN_PART_BYTES))
    unsplit_bytes = (num_slots - 1) * size
    saved_bytes = unsplit_bytes * (num_slots - 2) / num_slots
    if num_slots > trees.MAX_SUBGROUP_SIZE or saved_bytes >= MIN_SAVED_BYTES:
        return num_parts
    is_slow = unsplit_bytes / (cutting.line_rate or inf) > MAX_WHOLE_S
    # The owner of a single part would send as much as with whole models, only later.
    return num_parts if is_slow and num_parts > 1 else 0


def empty(signature: Signature) -> dict[str, Array]:
    """Return a model with this signature and arbitrary values."""
    return {spec.name: np.empty(spec.shape, spec.dtype) for spec in signature}


@lru_cache(maxsize=64)
def _slices(
    signature: Signature, count: int, end_to_end: bool, omitted: frozenset[int]
) -> tuple[tuple[tuple[str, slice], ...], ...]:
    """Return the slices of all parts, in the order of the tensors."""
    floats = [spec for spec in signature if _is_float(spec)]
    min_large_bytes = inf if end_to_end else count * _MIN_STRIPE_BYTES
    small = [spec for spec in floats if signature_bytes((spec,)) < min_large_bytes]
    omitted_names = {spec.name for i, spec in enumerate(signature) if i in omitted}
    cuts = _cuts([spec for spec in small if spec.name not in omitted_names], count)
    cuts |= _cuts([spec for spec in small if spec.name in omitted_names], count)
    for spec in floats:
        if spec.name not in cuts:
            cuts |= _cuts([spec], count)
    return tuple(
        tuple(
            (spec.name, slice(*cuts[spec.name][index : index + 2]))
            for spec in floats
            if cuts[spec.name][index] < cuts[spec.name][index + 1]
        )
        for index in range(count)
    )


def _cuts(specs: Sequence[TensorSpec], count: int) -> dict[str, list[int]]:
    """Return each tensor's ``count + 1`` part boundaries, which divide the total bytes evenly."""
    total = signature_bytes(tuple(specs))
    cuts = {}
    offset = 0  # of the current tensor, in bytes
    for spec in specs:
        size, itemsize = int(np.prod(spec.shape, dtype=np.int64)), np.dtype(spec.dtype).itemsize
        cuts[spec.name] = [
            min(size, max(0, -(-(total * index // count - offset) // itemsize)))
            for index in range(count + 1)
        ]
        offset += size * itemsize
    return cuts


def _is_float(spec: TensorSpec) -> bool:
    return np.dtype(spec.dtype).kind in "fc"
