"""Mixing in the vectorized simulation: all slots at once, as the matrix product ``Z = W_t H``.

The k rows of H are the slots' half-step models, and W_t is the round's mixing matrix.
:class:`BatchMixer` computes the product in the dtype of the parameters, float32 or float64.
:class:`Compression` simulates a lossy codec by replacing rows with their decoded values.
``Trainer`` uses both classes after the local updates.
"""

from __future__ import annotations

import warnings
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, replace
from functools import lru_cache, partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.mixing import clipping_factors
from flwr_gossip.server_free.arrays.parts import Part
from flwr_gossip.server_free.compression import Quantizer, as_decoded, coding_words
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.plans.rounds import weights_read
from flwr_gossip.server_free.simulation.network.distributions import Floats, Ints
from flwr_gossip.server_free.simulation.network.networks import Network, cutting_on
from flwr_gossip.server_free.simulation.network.pairs import MissingEdge
from flwr_gossip.server_free.topologies import Topology

from .batched import Layout

_CACHE_NUMBERS = 1 << 20
"""Numbers that are compressed at a time."""


@dataclass(frozen=True, slots=True, eq=False)
class MixingMatrix:
    """The mixing matrix W of a round, without the models that are missing.

    Parameters
    ----------
    matrix : (k, k) tensor, dense or sparse CSR
        Each row sums to 1, or is empty if all of its models are missing.
    empty : (e,) int64
        The empty rows. These slots keep their h of the previous round.
    without_own : (m,) int64
        The slots whose own model is missing, or that had no holder.
    receivers, senders : (terms,) int64
        The receiving and the sending slot of each entry, in the order of :meth:`Plan.row`.
    weights : (terms,) float64
        The entries.
    """

    matrix: Tensor
    empty: Ints
    without_own: Ints
    receivers: Ints
    senders: Ints
    weights: Floats


class BatchMixer:
    """Computes mixed models and counts transfers, with a cache of recent mixing matrices.

    With ``sizes``, (n,), models are weighted by the examples of their nodes.
    """

    def __init__(
        self, plan: Plan, dtype: torch.dtype, device: torch.device, sizes: Ints | None = None
    ) -> None:
        self.plan = plan
        self._sizes = sizes
        self._exchange = lru_cache(maxsize=64)(partial(_exchange, dtype, device))

    def for_plan(self, plan: Plan) -> BatchMixer:
        """Return a mixer for a plan with further lists of live nodes. Both mixers share a cache."""
        mixer = copy(self)
        mixer.plan = plan
        return mixer

    def active(self, round: int) -> Ints:
        """Return the round's active nodes as an array, slot -> node."""
        return _as_array(self.plan.active(round))

    def mix(
        self, h: Tensor, round: int, out: Tensor, missing: Collection[MissingEdge] = ()
    ) -> None:
        """Write ``z = sum_r W_t[s, r] h_t[r]`` of all slots into ``out``, (k, width).

        The weight of the models in ``missing`` goes to the own slot; see
        :func:`...arrays.mixing.mix`. If the plan is robust, models are clipped as in
        :class:`...arrays.mixing.RobustMixture`. On entry ``out`` must hold h of the previous round:
        a slot that receives no model at all keeps it.
        """
        exchange = self.exchange(round, missing)
        previous_h = out[exchange.empty]
        matrix = _clipped(exchange, h, self.plan.robust) if self.plan.robust else exchange.matrix
        torch.addmm(out, matrix, h, beta=0, out=out)
        out[exchange.empty] = previous_h

    def transfers(self, round: int) -> tuple[int, int]:
        """Return how many models are sent between nodes after a round, and how many slots move.

        The node that holds a slot in the next round receives the models to mix. After the last
        round the current holder does.
        """
        exchange, holders = self.exchange(round), self.active(round)
        next_holders = self.active(round + 1) if round < self.plan.num_rounds else holders
        receivers, senders = next_holders[exchange.receivers], holders[exchange.senders]
        sent = (receivers != senders) & (receivers != VACANT)
        is_handover = sent & (exchange.receivers == exchange.senders)
        return int(np.count_nonzero(sent)), int(np.count_nonzero(is_handover))

    def exchange(self, round: int, missing: Collection[MissingEdge] = ()) -> MixingMatrix:
        """Return the matrix that mixes the models of ``round``, from the cache if possible."""
        vacant = frozenset(np.flatnonzero(self.active(round) == VACANT).tolist())
        edges = frozenset((reader, slot) for reader, when, slot in missing if when == round)
        topology, own_round = self.plan.topology_in(round)
        planned = partial(self._exchange, topology, topology.phase(own_round), vacant)
        shares = self.shares(round)
        if shares is None:
            if not (edges and self.plan._averages(round)):
                return planned(edges)
            shares = np.ones(self.plan.num_slots)  # all that arrive share the missing weight
        slots = range(self.plan.num_slots)
        is_exact = np.array([bool(self.plan.group(slot, round, least=1)) for slot in slots])
        return _by_examples(planned(frozenset()), planned(edges), shares, is_exact)

    def shares(self, round: int) -> Floats | None:
        """Return the examples of each slot's node in a round, (k,); None if all count alike."""
        if self._sizes is None:
            return None
        nodes = self.active(round)
        return np.where(nodes == VACANT, 0.0, self._sizes[nodes])


@dataclass(frozen=True, slots=True, eq=False)
class Compression:
    """Compresses the models that slots publish, as clients do, but all slots at once.

    Parameters
    ----------
    seed : int
        Seed of the stochastic rounding.
    layout : Layout
        Of a model, and of each further array that is mixed beside it.
    initial : (layout.width,) array
        The initial model, from which the differences are rounded.
    exact : collection of str
        The arrays that are too small to be rounded.
    whole_bytes : int
        Size of a model without compression, if nodes average in parts where they can; otherwise 0.
    network : Network, optional
        With slow links, smaller models are averaged in parts too.
    """

    quantizer: Quantizer
    seed: int
    layout: Layout
    initial: NDArray[np.floating]
    exact: Collection[str]
    whole_bytes: int
    network: Network | None

    def apply(self, h: Tensor, slots: Ints, round: int, plan: Plan) -> None:
        """Replace the rows of these slots in h, (k, width), by the models that readers see.

        Models that are no longer finite stay as they are. Raises ``ModelError`` if a number is too
        large for the codec.
        """
        cutting = self._cutting(plan, round)
        by_size = defaultdict[int, list[int]](list)
        for slot in slots.tolist():
            by_size[len(parts.group(plan, slot, round, self.whole_bytes, cutting))].append(slot)
        if whole := by_size.pop(0, None):  # these slots are in no group
            self._compress(h, whole, round, [None], [whole])
        for size, rows in by_size.items():
            in_parts = self._parts(size, cutting)
            numbers = [[part.number(slot, plan.num_slots) for slot in rows] for part in in_parts]
            self._compress(h, rows, round, in_parts, numbers)

    def apply_to_averages(self, z: Tensor, round: int, plan: Plan) -> None:
        """Replace the rows of z, (k, width), that groups have averaged in parts.

        Each part is compressed by the node that averages it, and all of the group see the result.
        """
        if plan._averages(round):  # a global average is passed on as it is
            return
        slots = range(plan.num_slots)
        cutting = self._cutting(plan, round)
        all_groups = {parts.group(plan, slot, round, self.whole_bytes, cutting) for slot in slots}
        by_size = defaultdict[int, list[tuple[int, ...]]](list)
        for group in sorted(all_groups - {()}):
            by_size[len(group)].append(group)
        for size, groups in by_size.items():
            in_parts = self._parts(size, cutting)
            numbers = list(zip(*groups, strict=True))[: len(in_parts)]
            self._compress(z, numbers[0], round, in_parts, numbers)
            for group in groups:
                z[list(group)] = z[group[0]].clone()

    def _cutting(self, plan: Plan, round: int) -> parts.Cutting:
        if self.network is None:
            return parts.NOTHING_KNOWN
        return cutting_on(self.network, set(plan.active(round)) - {VACANT}, self.whole_bytes)

    def _parts(self, num_slots: int, cutting: parts.Cutting) -> list[Part]:
        """Return the parts in which a group of this size averages."""
        count = parts.count_in_group(num_slots, self.whole_bytes, cutting)
        whole = self.layout.signature
        return [Part(whole, count, index) for index in range(count)]

    def _compress(
        self,
        matrix: Tensor,
        row_indices: Sequence[int],
        round: int,
        messages: Sequence[Part | None],
        numbers: Sequence[Sequence[int]],
    ) -> None:
        """Replace rows of a matrix with their values after encoding and decoding.

        A message is a part of a row, or the whole row (None). For each message, ``numbers`` has one
        id per row, which seeds the stochastic rounding.
        """
        # Much faster than isfinite() of each number, and the extremes are NaN if any number is.
        is_finite = (matrix.amin(dim=1).isfinite() & matrix.amax(dim=1).isfinite()).tolist()
        finite = [i for i, row in enumerate(row_indices) if is_finite[row]]
        # A few rows at a time, so that the temporary arrays are small.
        step = max(1, _CACHE_NUMBERS // matrix.shape[1])
        # As at a client, the arrays beside the model have no initial values to subtract.
        initial = np.pad(self.initial, (0, matrix.shape[1] - len(self.initial)))
        for chunk in (finite[start : start + step] for start in range(0, len(finite), step)):
            rows = [row_indices[i] for i in chunk]
            values = matrix[rows].cpu().numpy()
            for part, stream_ids in zip(messages, numbers, strict=True):
                streams = [coding_words(self.seed, round, stream_ids[i]) for i in chunk]
                for name, columns in self._columns(matrix.shape[1], part):
                    if name in self.exact:
                        continue
                    values[:, columns] = as_decoded(
                        name, values[:, columns], initial[columns], self.quantizer, streams
                    )
            matrix[rows] = torch.from_numpy(values).to(matrix.device)

    def _columns(self, width: int, part: Part | None) -> Iterator[tuple[str, slice]]:
        """Yield the name and the columns of each tensor in a message."""
        layout = self.layout
        first = dict(zip(layout.names, layout.offsets, strict=True))
        if part is not None:
            for name, span in part.slices():
                yield name, slice(first[name] + span.start, first[name] + span.stop)
            return
        for start in range(0, width, layout.width):
            for name, shape in zip(layout.names, layout.shapes, strict=True):
                yield name, slice(start + first[name], start + first[name] + shape.numel())


@lru_cache(maxsize=4)
def _as_array(nodes: tuple[int, ...]) -> Ints:
    return np.array(nodes, dtype=np.int64)


def _exchange(
    dtype: torch.dtype,
    device: torch.device,
    topology: Topology,
    phase: int,
    vacant: frozenset[int],
    missing: frozenset[tuple[int, int]],
) -> MixingMatrix:
    """Build the mixing matrix without vacant slots and the ``missing`` (reader, slot) edges."""
    num_slots = topology.num_nodes
    entries = [
        (receiver, sender, weight)
        for receiver in range(num_slots)
        for sender, weight in sorted(weights_read(topology, receiver, phase + 1).items())
        if sender not in vacant and (receiver, sender) not in missing
    ]
    columns = np.array(entries, dtype=np.float64).reshape(-1, 3).T
    receivers, senders, weights = *columns[:2].astype(np.int64), columns[2]
    if missing:
        sums, is_own = np.bincount(receivers, weights, num_slots), receivers == senders
        weights[is_own] += 1.0 - sums[senders[is_own]]
        weights = weights / np.bincount(receivers, weights, num_slots)[receivers]
    empty = np.flatnonzero(np.bincount(receivers, minlength=num_slots) == 0)
    without_own = np.setdiff1d(np.arange(num_slots), receivers[receivers == senders])
    matrix = _matrix(num_slots, receivers, senders, torch.tensor(weights, dtype=dtype))
    return MixingMatrix(matrix.to(device), empty, without_own, receivers, senders, weights)


def _by_examples(
    planned: MixingMatrix, arrived: MixingMatrix, q: Floats, is_exact: NDArray[np.bool_]
) -> MixingMatrix:
    """Reweight the ``arrived`` entries by the examples ``q``; see :mod:`...arrays.weighting`.

    A slot that averages exactly, or lacks its own model, weights by ``W[s, r] q[r]``. Others use
    ``W[s, r] min(1, q[r] / q[s])`` (Metropolis-Hastings), and keep the rest.
    """
    k, receivers, senders = len(q), arrived.receivers, arrived.senders
    indices = np.searchsorted(planned.receivers * k + planned.senders, receivers * k + senders)
    is_mean = is_exact.copy()
    is_mean[arrived.without_own] = True
    ratios = q[senders] / np.where(is_mean, 1.0, q)[receivers]
    weights = planned.weights[indices] * np.where(is_mean[receivers], ratios, np.minimum(1, ratios))
    gets_rest = (receivers == senders) & ~is_mean[receivers]
    weights[gets_rest] += 1.0 - np.bincount(receivers, weights, k)[receivers[gets_rest]]
    weights /= np.bincount(receivers, weights, k)[receivers]
    matrix = _matrix(k, receivers, senders, torch.tensor(weights, dtype=arrived.matrix.dtype))
    return replace(arrived, matrix=matrix.to(arrived.matrix.device), weights=weights)


def _matrix(num_slots: int, receivers: Ints, senders: Ints, weights: Tensor) -> Tensor:
    """Return the matrix with these entries, which are sorted by receiver."""
    if len(weights) == num_slots**2:
        # This is much faster. It is wrong if there are zeros: 0 times infinity is NaN, so a model
        # that has diverged would spoil those of slots that do not read it.
        return weights.reshape(num_slots, num_slots)
    counts = np.bincount(receivers, minlength=num_slots)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # "CSR support is in beta state"
        return torch.sparse_csr_tensor(
            torch.tensor([0, *np.cumsum(counts)], dtype=torch.int32),
            torch.tensor(senders, dtype=torch.int32),
            weights,
            size=(num_slots, num_slots),
            check_invariants=False,
        )


def _clipped(exchange: MixingMatrix, h: Tensor, liars: int) -> Tensor:
    """Return the matrix W that clips the models h, (k, width), for Byzantine-robust mixing.

    ``liars`` is the number of Byzantine neighbours to tolerate, as in ``clipping_factors``.
    """
    weights = dict(enumerate(exchange.weights.tolist()))
    ends = np.cumsum(np.bincount(exchange.receivers, minlength=len(h)))
    for slot, (start, end) in enumerate(zip([0, *ends], ends, strict=False)):
        senders = exchange.senders[start:end]
        if slot not in senders:
            continue
        gaps = (h[senders] - h[slot]).double()
        distances = dict(enumerate(gaps.norm(dim=1).tolist(), start))
        diagonal = start + int(np.flatnonzero(senders == slot)[0])
        del distances[diagonal]
        for index, factor in clipping_factors(distances, weights, liars).items():
            weights[diagonal] += (1.0 - factor) * weights[index]
            weights[index] *= factor
    values = torch.tensor([*weights.values()], dtype=h.dtype)
    return _matrix(len(h), exchange.receivers, exchange.senders, values).to(h.device)
