"""The round of the vectorized simulation: train all active nodes, then compress and mix.

The k slots' models are the rows of one matrix, which is trained in chunks of slots.
:func:`.simulate` calls :meth:`Trainer.run` for each round. With a simulated network, a ``Timeline``
decides which nodes train and which models arrive. Batches come from a counter-based random
generator, so they do not depend on the chunks.
"""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import lru_cache, partial

import numpy as np
import torch
from torch import Tensor

from flwr_gossip.server_free.algorithms import State
from flwr_gossip.server_free.decisions import occupied_slots_in
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.plans.contact_runs import warn_if_behind
from flwr_gossip.server_free.runs.verdict import MissingTally
from flwr_gossip.server_free.schedules import check_seed
from flwr_gossip.server_free.simulation.network.distributions import Floats, Ints, Words
from flwr_gossip.server_free.simulation.network.pairs import MissingEdge
from flwr_gossip.server_free.simulation.network.timeline import (
    NodeUsage,
    Step,
    Timeline,
    untrained_edges,
)
from flwr_gossip.server_free.support.validation import check_int
from flwr_gossip.server_free.topologies.live import is_split

from .batched import BatchedModel
from .jsonl import Record
from .mixer import BatchMixer, Compression
from .node_data import NodeData
from .sgd import SGD, Momenta, rows_of

# The constants of SplitMix64 (Steele, Lea, Flood, "Fast splittable pseudorandom number generators",
# OOPSLA 2014).
_INCREMENT = np.uint64(0x9E3779B97F4A7C15)
_MULTIPLIER_1 = np.uint64(0xBF58476D1CE4E5B9)
_MULTIPLIER_2 = np.uint64(0x94D049BB133111EB)


def draw_batches(
    seed: int, round: int, num_steps: int, nodes: Ints, sizes: Ints, batch_size: int
) -> Ints:
    """Draw the batches of each node in a round, as positions in the node's own data.

    A batch depends only on (seed, round, step, node), not on the other nodes. It is a uniformly
    random subset without replacement, drawn with R. Floyd's algorithm (Bentley, "Programming
    pearls", CACM 30(9), 1987). Batches of different steps, rounds and nodes are independent.

    Parameters
    ----------
    num_steps : int
        Local steps in a round, each with its own batch.
    nodes, sizes : (c,) int64
        The nodes, and the number of samples that each has: ``batch_size`` or more.
    batch_size : int
        Samples in a batch. If all nodes have exactly this many, all samples are used, in order.

    Returns
    -------
    (num_steps, c, batch_size) int64
        Distinct positions in 0..size-1. Each subset is equally likely, up to 2^-53 * size.
    """
    shape = (num_steps, len(nodes), batch_size)
    if len(sizes) and (sizes == batch_size).all():
        return np.broadcast_to(np.arange(batch_size), shape).copy()
    uniforms = _uniforms(seed, round, num_steps, nodes, batch_size)
    drawn = np.empty_like(uniforms, dtype=np.int64)
    for index, uniform in enumerate(uniforms):
        last = sizes - batch_size + index
        # Floyd's algorithm: draw one of 0..last. If it was drawn before, take `last` instead, which
        # cannot have been drawn yet.
        picked = (uniform * (last + 1)).astype(np.int64)
        taken = (drawn[:index] == picked).any(axis=0)
        drawn[index] = np.where(taken, last, picked)
    return np.moveaxis(drawn, 0, -1)


def _uniforms(seed: int, round: int, num_steps: int, nodes: Ints, count: int) -> Floats:
    """Return (count, num_steps, c) float64 in [0, 1), multiples of 2^-53."""
    digest = hashlib.sha256(f"flwr-gossip batch {seed} {round}".encode()).digest()
    key = np.frombuffer(digest[:8], dtype="<u8").astype(np.uint64)
    steps = _splitmix64(key + _INCREMENT * np.arange(1, num_steps + 1, dtype=np.uint64))
    streams = _splitmix64(steps[:, None] + _INCREMENT * (nodes.astype(np.uint64) + np.uint64(1)))
    counters = _INCREMENT * np.arange(1, count + 1, dtype=np.uint64)
    words = _splitmix64(counters[:, None, None] + streams)
    return (words >> np.uint64(11)).astype(np.float64) * 2.0**-53


def _splitmix64(words: Words) -> Words:
    """Apply SplitMix64's output function to each word; the multiplications wrap around."""
    words = (words ^ (words >> np.uint64(30))) * _MULTIPLIER_1
    words = (words ^ (words >> np.uint64(27))) * _MULTIPLIER_2
    return words ^ (words >> np.uint64(31))


_CACHE_BYTES = 1 << 25
_UNIT = 16  # slots


@dataclass(eq=False, repr=False)
class Trainer:
    """Runs the rounds of a simulation, and holds the states of the slots.

    ``_h`` are the models that the slots publish after local training, ``_z`` the mixed models. Both
    are (k, width), and with D-SGD they swap roles each round, so that no further memory is needed.
    Other algorithms may mix further arrays, which are columns to the right of the models. ``_own``
    are the algorithm's unmixed arrays, which stay with their slot.

    On a simulated network, ``_step`` is the timing of the round to train next. It is simulated
    ahead, because only then is it known which models of the previous round are missing.
    """

    plan: Plan
    model: BatchedModel
    data: NodeData
    optimizer: SGD
    timeline: Timeline | None
    compression: Compression | None
    batch_size: int
    local_steps: int
    seed: int
    chunk_nodes: int | None
    model_bytes: int
    last_bytes: int
    slot_bytes: int
    keeps_all: bool
    is_weighted: bool = False

    def __post_init__(self) -> None:
        plan, model, data = self.plan, self.model, self.data
        self.seed = check_seed(self.seed)
        self.local_steps = check_int("local_steps", self.local_steps)
        # Larger batches than there are samples would exceed numpy's integers.
        self.batch_size = min(check_int("batch_size", self.batch_size), len(data.indices))
        if self.chunk_nodes is not None:
            self.chunk_nodes = check_int("chunk_nodes", self.chunk_nodes)
        device = model.start.device
        sizes = np.diff(data.starts) if self.is_weighted else None
        self.mixer = BatchMixer(plan, model.layout.dtype, device, sizes)
        # All slots start from x0.
        first = plan.algorithm.init(model.start.repeat(plan.num_slots, 1))
        self._z, self._own = _side_by_side(first), dict(first.own)
        self._h = self._z.clone()
        self._samples = 0
        self.has_learned = False
        self._seconds = self._median_s = 0.0
        self._step = self.timeline.play(1) if self.timeline and plan.num_rounds else None
        self.usage = defaultdict[int, NodeUsage](NodeUsage)  # on a simulated network
        self.missing = MissingTally()
        self.rounds_apart = 0
        self._splits = lru_cache(maxsize=1)(partial(is_split, plan.topology))
        self._warned: set[str] = set()
        self._momenta = None
        # The mixed model that each node has had last, also if it is idle now.
        self._newest = model.start.repeat(plan.num_nodes, 1) if self.keeps_all else None
        self._nodes = np.zeros(0, np.int64)  # slot -> the node that trained in the latest round
        # With max_staleness: (slot, round) -> its older h, if later rounds will mix it.
        self._older: dict[tuple[int, int], Tensor] = {}
        if self.optimizer.momentum:
            owners = plan.num_slots if self.optimizer.momentum_travels else plan.num_nodes
            self._momenta = Momenta(owners, self._z)
        # A chunk fits into a CPU's cache, or takes a quarter of a GPU's free memory.
        on_gpu = device.type == "cuda"
        self._chunk_bytes = torch.cuda.mem_get_info(device)[0] // 4 if on_gpu else _CACHE_BYTES
        self._bytes_per_sample = model.bytes_per_sample(data.inputs[:2], data.targets[:2])
        counts = np.minimum(np.diff(data.starts), self.batch_size)
        uneven = bool((counts != counts[0]).any())
        self._pads = uneven and model.allows_padding(*data.examples())

    def run(self, round: int) -> Record:
        """Run one round of local training and return its record."""
        z, nodes = self._z, self.mixer.active(round)
        if self._step is not None:
            nodes = np.array(self._step.active, dtype=np.int64)
        self._nodes = nodes
        vacant = np.flatnonzero(nodes == VACANT)
        if len(vacant):
            z[vacant] = self._h[vacant]  # a slot that no node holds keeps its h
        occupied = np.flatnonzero(nodes != VACANT)
        if self._newest is not None:
            self._newest[nodes[occupied]] = self.mixed()[occupied]
        state = self._state(z)
        # The slots' weights in the mean that W preserves, if these differ.
        if (masses := self.mixer.plan.masses(round)) is not None:
            state = replace(state, mass=z.new_tensor(masses[:, None]))
        start, saved_state = self.plan.algorithm.before_training(state)
        if saved_state is not None:
            start = start.clone()  # the training changes it in place
        rate = self.optimizer.rate(round)
        losses = []
        for slots, drawn, counts in self._chunks(nodes, round):
            losses.append(self._train(start, slots, nodes[slots], drawn, counts, rate))
            self._samples += self.local_steps * int(counts.sum())
        self._keep(self.plan.algorithm.after_training(start, saved_state), vacant)
        if self.compression and round < self.plan.num_rounds:  # the final models are exact
            exact = self._h.clone() if self._own else None
            self.compression.apply(self._h, occupied, round, self.mixer.plan)
            if exact is not None:
                error = replace(self._state(self._h - exact), own={})
                self._own = dict(self.plan.algorithm.after_rounding(self._own, error))
        traffic = self._exchange(round)
        return {
            "round": round,
            "epoch": self._samples / len(self.data.indices),
            "learning_rate": rate,
            "active": len(nodes) - len(vacant),
            "train_loss": torch.cat(losses).mean().item() if losses else math.nan,
            **traffic,
        }

    def _exchange(self, round: int) -> Record:
        """Mix the models of a round, and return how much was sent, and how long it took."""
        if self.timeline is None or self._step is None:
            self._mix(round)
            transfers, handovers = self.mixer.transfers(round)
            model_bytes = self.model_bytes if round < self.plan.num_rounds else self.last_bytes
            size = transfers * model_bytes + handovers * self.slot_bytes
            return {"transfers": transfers, "bytes": size}
        is_last = round == self.plan.num_rounds
        previous = self._step
        step = self.timeline.finish() if is_last else self.timeline.play(round + 1)
        self._step = step
        self.mixer = self.mixer.for_plan(step.plan)
        # With max_staleness, older models replace those that were not trained.
        untrained = frozenset() if self.timeline.max_staleness else untrained_edges(previous)
        missing = untrained | step.missing.keys()
        self._mix(round, missing)
        if missing:
            holders = step.plan.active(round)
            blamed = (holders[_blamed_slot(edge, previous, step)] for edge in missing)
            self.missing.add(set(blamed) - {VACANT})
        present = tuple(occupied_slots_in(previous.active))
        # Count the rounds in which absent nodes have disconnected the graph.
        self.rounds_apart += not self.plan._averages(round) and self._splits(present)
        if present:
            warn_if_behind(self._warned, self.plan, round, float(np.nanmin(previous.start)))
        if step.stale:
            self._mix_older(step.stale, round, missing)
        # Like clients, compress an all-reduce's averages too, unless the final model or the
        # algorithm's state would keep the error, or in a round of ``average_every``. Skip it if
        # models are missing, since the averages within a group may differ then.
        if self.compression and not (is_last or missing or self.plan.algorithm.keeps_errors):
            self.compression.apply_to_averages(self._z, round, step.plan)
        self._add_usage(previous, step)
        # If nodes do not wait, the last one may begin a round later than others the next.
        self._seconds = max(self._seconds, step.mixed_s)
        self._median_s = max(self._median_s, step.median_mixed_s)
        return {
            "seconds": self._seconds,
            "median_seconds": self._median_s,
            "bytes": step.bytes,
            "missing": len(step.missing),
            "offline": len(previous.offline | step.offline),
        }

    def _mix(self, round: int, missing: Collection[MissingEdge] = ()) -> None:
        """Mix the models. As at a client, reset a slot's unmixed arrays if its model is missing."""
        self.mixer.mix(self._h, round, self._z, missing)
        if self._own and len(slots := self.mixer.exchange(round, missing).without_own):
            rows = torch.from_numpy(slots).to(self._z.device)
            fresh = self.plan.algorithm.init(self._state(self._z).model[rows]).own
            self._own = {name: self._own[name].index_copy(0, rows, fresh[name]) for name in fresh}

    def _mix_older(
        self, stale: Mapping[MissingEdge, int], round: int, missing: Collection[MissingEdge]
    ) -> None:
        """Correct ``_z`` where a slot has mixed a stale model, and save models needed later.

        ``_h`` has the newest model of each slot, so only older models have to be saved.
        """
        exchange = self.mixer.exchange(round, missing)
        edges = zip(exchange.receivers.tolist(), exchange.senders.tolist(), strict=True)
        weights = dict(zip(edges, exchange.weights.tolist(), strict=True))
        for (reader, when, slot), stale_round in stale.items():
            if when == round and (slot, stale_round) in self._older:
                change = self._older[slot, stale_round] - self._h[slot]
                self._z[reader] += weights.get((reader, slot), 0.0) * change
        needed = {(slot, old) for (_, when, slot), old in stale.items() if when > round >= old}
        current = {key: self._h[key[0]].clone() for key in needed - self._older.keys()}
        self._older = current | {key: self._older[key] for key in needed & self._older.keys()}

    def _add_usage(self, step: Step, exchange: Step) -> None:
        """Add a round's training, and the exchange after it, to the nodes' usage statistics."""
        for slot, node in enumerate(step.active):
            if node != VACANT:
                usage = self.usage[node]
                usage.rounds += 1
                usage.busy_s += float(step.finish[slot] - step.start[slot])
                usage.last_s = max(usage.last_s, float(step.finish[slot]))
        for node, size in exchange.sent.items():
            self.usage[node].sent += size
        for node, size in exchange.received.items():
            self.usage[node].received += size

    def _state(self, z: Tensor) -> State:
        """Return the states of all slots, whose models and other mixed arrays are in ``z``."""
        model, *extras = torch.split(z, self.model.layout.width, dim=1)
        return State(model, dict(zip(self.plan.algorithm.mixed, extras, strict=True)), self._own)

    def _keep(self, state: State, vacant: Ints) -> None:
        """Store the trained states as ``_h``, and reuse the old ``_h`` as the buffer for mixing.

        The training began with ``_z``. Vacant slots keep their states.
        """
        z, h, unmixed = self._z, _side_by_side(state), dict(state.own)
        if len(vacant):
            h[vacant] = z[vacant]
            for name, array in unmixed.items():
                array[vacant] = self._own[name][vacant]
        self._h, self._z, self._own = h, self._h, unmixed

    def of_nodes(self, mixed: Tensor) -> Tensor:
        """Return the model that each node has after the latest round, (n, width).

        These are the ``mixed`` models of the nodes that trained in it, and the models from which
        the others have trained last.
        """
        if self._newest is None:
            raise RuntimeError("the trainer was created without keeps_all")
        models, occupied = self._newest.clone(), np.flatnonzero(self._nodes != VACANT)
        models[self._nodes[occupied]] = mixed[occupied]
        return models

    def mixed(self) -> Tensor:
        """Return the mixed models after the latest round, (k, width)."""
        model: Tensor = self.plan.algorithm.model(self._state(self._z))
        return model

    def _train(
        self, z: Tensor, slots: Ints, nodes: Ints, drawn: Ints, counts: Ints, rate: float
    ) -> Tensor:
        """Train some slots in place and return the mean loss of each, (slots,) float64.

        ``drawn`` is (local steps, slots, batch): positions in each node's own data. Only the first
        ``counts``, (slots,), are the node's batch, and the rest is padding.
        """
        padded = (counts < drawn.shape[-1]).any()
        real_counts = torch.from_numpy(counts).to(z.device) if padded else None
        owners = slots if self.optimizer.momentum_travels else nodes
        momenta = self._momenta.rows(owners) if self._momenta else nullcontext()
        losses = []
        with rows_of(z, slots) as rows, momenta as buffers:
            views = self.model.layout.views(rows)
            velocities = None if buffers is None else self.model.layout.views(buffers)
            for positions in drawn:
                inputs, targets = self.data.batch(nodes, positions)
                try:
                    gradients, step_losses = self.model.gradients(
                        views, inputs, targets, real_counts
                    )
                except Exception as error:
                    if not isinstance(error, torch.cuda.OutOfMemoryError):
                        # Retry the nodes one by one, so that the error names the failing node.
                        self.model.check_batches(nodes, inputs, targets)
                    raise
                self.optimizer.step(views, gradients, velocities, rate)
                if rate and not self.has_learned:
                    self.has_learned = any(gradient.any() for gradient in gradients)
                losses.append(step_losses.detach().double())
        return torch.stack(losses).mean(dim=0)

    def _chunks(self, nodes: Ints, round: int) -> Iterator[tuple[Ints, Ints, Ints]]:
        """Yield (slots, samples, batch sizes) of the active nodes, in chunks.

        Smaller batches of a chunk are padded with copies of their samples.
        """
        occupied = np.flatnonzero(nodes != VACANT)
        sizes = self.data.sizes(nodes[occupied])
        counts = np.minimum(sizes, self.batch_size)
        model_and_gradient = 2 * self._z.shape[1] * self._z.element_size()
        for group in _groups(counts, self._pads):
            slots, batch_sizes = occupied[group], counts[group]
            width = int(batch_sizes.max())
            drawn = np.tile(np.arange(width) % batch_sizes[:, None], (self.local_steps, 1, 1))
            full = batch_sizes == width
            drawn[:, full] = draw_batches(
                self.seed, round, self.local_steps, nodes[slots[full]], sizes[group[full]], width
            )
            fitting = self._chunk_bytes // (model_and_gradient + width * self._bytes_per_sample)
            for chunk in _split(len(slots), self.chunk_nodes or fitting):
                yield slots[chunk], drawn[:, chunk], batch_sizes[chunk]


def _blamed_slot(edge: MissingEdge, trained: Step, exchange: Step) -> int:
    """Return the slot to blame for a missing model: its sender, or an offline reader."""
    reader, _, sender = edge
    reason = exchange.missing.get(edge)
    # With a contact trace (a record of which devices meet when), an offline reader misses its
    # meetings without any failed transfer.
    has_missed_contact = reason is None and trained.active[sender] != VACANT
    return reader if reason == "receiver offline" or has_missed_contact else sender


def _side_by_side(state: State) -> Tensor:
    """Return the model and the other arrays to mix as one matrix; a model alone is not copied."""
    return torch.cat([state.model, *state.mixed.values()], dim=1) if state.mixed else state.model


def _groups(counts: Ints, pads: bool) -> Iterator[Ints]:
    """Yield the indices of the batches that are trained together, (c,) each.

    They have one size, or are padded to the largest. Each group is a call, whose fixed cost exceeds
    that of some padding. But a single large batch must not make all others as large, so padding at
    most doubles the number of samples.
    """
    order = np.argsort(-counts, kind="stable")
    while len(order):
        sizes = counts[order]
        padded = sizes[0] * np.arange(1, len(order) + 1)
        together = padded <= 2 * sizes.cumsum() if pads else sizes == sizes[0]
        yield np.sort(order[together])
        order = order[~together]


def _split(length: int, chunk_size: int) -> Iterator[slice]:
    """Yield consecutive slices of about ``chunk_size`` slots, such that the results do not change.

    A kernel's rounding can depend on a slot's position modulo 16 (64 bytes of float32), and on the
    number of slots if that is not a multiple of 16. So all slices are multiples of 16 except the
    last, which is the same for every ``chunk_size``.
    """
    remainder = length % _UNIT
    even = length if remainder == 0 else max(0, length - _UNIT - remainder)
    parts = math.ceil(even / (max(chunk_size // _UNIT, 1) * _UNIT))
    step = math.ceil(even / max(parts, 1) / _UNIT) * _UNIT  # as even as units allow
    for first in range(0, even, max(step, 1)):
        yield slice(first, min(first + step, even))
    if remainder:
        yield slice(even, length)
