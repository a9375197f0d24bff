"""Computes each node's real and intended share of the final model, for the run's verdict.

A local update changes its model by u = h - z, and mixing is linear. So the final model is this sum
over rounds t and slots s, whose coefficients c the ServerApp computes backwards::

    x_0 + sum_t sum_s c_t[s] u_t[s]        c_T = a W_T,  c_t = c_{t+1} W_t

Here a has the weights of the final mean, and W_t is the mixing matrix that the nodes really used,
without the models that did not arrive. A node's real share is the sum of the c of its updates,
divided by the sum of all c. Its intended share is what an exact mean in each round would have given
it if no node had failed and no model had been missing.

Algorithms with a state, such as momentum, also spread an update over later rounds, which is ignored
here. If a project's strategy decides on each round, the last mean that it requests in a round
counts, and its weights are the intended weights. Nodes that were removed, had not joined yet, were
not sampled, were left out by the user's code or had spent their privacy budget were not meant to
train.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.messages import FOR_ALL_NODES, OUTVOTED, SITS_OUT, MissingModel
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.values.outcome import Contributions

Floats = NDArray[np.float64]
Ints = NDArray[np.int64]

_SIMULATED_KINDS = ("lost", "offline")
"""The values of ``MissingModel.kind`` for models that a simulated network withholds."""

_MAX_CACHED_MATRICES = 32


class Lineup(NamedTuple):
    """Who held and trained each slot in one round. Arrays have one entry per slot, unless noted."""

    round: int
    nodes: Ints
    """Each slot's holder, or ``VACANT``."""
    has_trained: NDArray[np.bool_]
    sizes: Floats
    """The number of examples of each node, (n,); 1 if models are weighted equally."""

    @property
    def examples(self) -> Floats:
        """The weight that each slot's model carries."""
        return self.sizes[self.nodes] * self.has_trained


@dataclass(slots=True)
class History:
    """All :class:`.Contributions` of a run, merged."""

    skipped: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    sizes: list[tuple[int, int, float]] = field(default_factory=list)
    weights: dict[int, dict[int, float]] = field(default_factory=dict)
    excused: dict[int, list[int]] = field(default_factory=dict)

    @staticmethod
    def of(parts: Iterable[Contributions]) -> History:
        """Merge these contributions."""
        history = History()
        for part in parts:
            for round, node in part.skipped:
                history.skipped[round].add(node)
            for round, nodes in part.excused.items():
                history.excused[round] = nodes
                history.skipped[round].difference_update(nodes)
            history.sizes.extend(part.sizes)
            history.weights.update(part.weights)
        return history

    def turns(self, plan: Plan, last: int) -> Iterator[Lineup]:
        """Yield lineups from round ``last`` back to round 1; each is valid until the next.

        A node's first known size also holds for its earlier rounds. A node without a size gets the
        mean size.
        """
        latest: dict[int, float] = {}
        previous: defaultdict[int, dict[int, float]] = defaultdict(dict)  # sizes before each change
        for round, node, size in sorted(s for s in self.sizes if s[0] <= last):
            previous[round][node] = latest.get(node, size)
            latest[node] = size
        sizes = np.full(plan.num_nodes, np.mean(list(latest.values())) if latest else 1.0)
        sizes[list(latest)] = list(latest.values())
        for round in range(last, 0, -1):
            nodes = np.array(plan.active(round), np.int64)
            has_trained = nodes != VACANT
            if round in self.skipped:
                has_trained &= ~np.isin(nodes, [*self.skipped[round], *self.excused.get(round, ())])
            yield Lineup(round, nodes, has_trained, sizes)
            for node, size in previous.get(round, {}).items():
                sizes[node] = size


@dataclass(frozen=True, slots=True)
class Shares:
    """Sums over the rounds for each node, (n,); neither ``real`` nor ``intended`` is normalized."""

    real: Floats
    intended: Floats
    turns: Floats
    """The number of rounds in which the node was meant to train."""


def shares_of(
    plan: Plan,
    result: GossipResult,
    history: History,
    failed: Collection[int],
    *,
    is_weighted: bool,
    is_ordered: bool,
) -> Shares:
    """Return the shares in the model of ``result``.

    ``failed`` are the nodes that were not absent on purpose. ``is_ordered`` means that the run is
    server-directed: a project's strategy has chosen the weights, which then count as intended.
    """
    shares = Shares(*np.zeros((3, plan.num_nodes)))
    missing_in: defaultdict[int, list[MissingModel]] = defaultdict(list)
    for entry in result.missing_models:
        missing_in[entry.round].append(entry)
    trace = _Trace(plan, is_weighted, result.served_round, result.served_slots)
    without_budget = list(result.without_budget)
    for lineup in history.turns(plan, result.served_round):
        missing = missing_in.get(lineup.round, [])
        # Older checkpoints name the excused nodes only in the reasons.
        excused = [m.holder for m in missing if m.reason.endswith(SITS_OUT)] + without_budget
        excused += history.excused.get(lineup.round, ())
        is_due = lineup.nodes != VACANT
        if excused:
            is_due &= lineup.has_trained | ~np.isin(lineup.nodes, excused)
        planned = lineup.sizes[lineup.nodes] * is_due
        if is_ordered:
            real, planned = _by_strategy(
                lineup, history.weights.get(lineup.round, {}), missing, planned
            )
        else:
            # A node without examples publishes its starting model unchanged.
            real = trace.step(lineup, missing) * (lineup.examples > 0)
        np.add.at(shares.real, lineup.nodes, real)  # it is 0 for vacant slots
        _add_intended(shares, plan, lineup, planned, absent_in(plan, lineup.round, failed))
    return shares


def absent_in(plan: Plan, round: int, failed: Collection[int]) -> set[int]:
    """Return the ``failed`` nodes that had joined by ``round``, but were not live in it."""
    live = plan.live_in(round)
    if live is None or not failed:
        return set()
    num_nodes = plan.num_nodes - sum(first > round for first in plan.joined)
    return {node for node in failed if node < num_nodes}.difference(live)


def _add_intended(
    shares: Shares, plan: Plan, lineup: Lineup, planned: Floats, absent: Collection[int]
) -> None:
    """Add a round's intended shares: the absent nodes' part, and the rest as ``planned``."""
    if not planned.any():
        return
    remainder = 1.0
    if absent:
        nodes, live = list(absent), list(plan.live_in(lineup.round) or ())
        parts = lineup.sizes[nodes] / lineup.sizes[nodes + live].sum()
        shares.intended[nodes] += parts
        shares.turns[nodes] += np.count_nonzero(planned) / len(live)
        remainder -= parts.sum()
    np.add.at(shares.intended, lineup.nodes, remainder * planned / planned.sum())
    np.add.at(shares.turns, lineup.nodes, planned > 0)


def _by_strategy(
    lineup: Lineup, weights: Mapping[int, float], missing: Iterable[MissingModel], planned: Floats
) -> tuple[Floats, Floats]:
    """Return the slots' real and intended weights in a mean that a strategy has requested.

    The strategy redistributes only the ``planned`` weight of the slots that replied, since it has
    not seen the other slots.
    """
    requested = np.zeros(len(lineup.nodes))
    requested[list(weights)] = list(weights.values())
    arrived = requested * ~np.isin(lineup.nodes, [m.holder for m in missing if m.used != OUTVOTED])
    if lineup.has_trained.any() and not requested.any():  # the strategy has discarded the round
        return requested, requested
    replied = planned[lineup.has_trained].sum() or 1.0
    intended = np.where(lineup.has_trained, replied * _normalized(requested), planned)
    return _normalized(arrived), intended


def _normalized(weights: Floats) -> Floats:
    return weights / (weights.sum() or 1.0)


class _Trace:
    """Propagates the final model's weights backwards through the plan, one round per step."""

    def __init__(self, plan: Plan, is_weighted: bool, last: int, slots: Sequence[int]) -> None:
        self._plan = plan
        self._is_weighted = is_weighted
        self._last = last
        self._averaged = last  # the round whose mixed models are averaged without further training
        self._mixed = np.zeros(plan.num_slots)  # the weight of each z in the next round to trace
        self._mixed[list(slots)] = 1.0
        # Round -> slot -> the weight of its h as a fallback for a later round's missing row.
        self._replacing: defaultdict[int, defaultdict[int, float]] = defaultdict(
            lambda: defaultdict(float)
        )
        self._matrices: dict[object, NDArray[np.void]] = {}  # cached sparse W: reader, slot, weight

    def step(self, lineup: Lineup, missing: Sequence[MissingModel]) -> Floats:
        """Return the weight of each slot's update of this round in the final model."""
        plan, round = self._plan, lineup.round
        by_reader = self._by_reader(round, missing)
        # In simulations, one node can report a missing model for all readers. These ``unread``
        # slots are missing for every reader that has no entries of its own.
        for_all = [m for m in missing if m.used.endswith(FOR_ALL_NODES)]
        unread = {m.slot for m in for_all}
        # The ``unsent`` slots are missing for the other readers too. A simulated network's entries
        # do not apply to these readers, since it lists their missing models in full.
        unsent = {m.slot for m in for_all if m.kind not in _SIMULATED_KINDS}
        if self._is_weighted and not lineup.has_trained.any():
            # Nobody has trained, so the models keep the weights of their last local updates.
            if plan._averages(round) and all(m.untrained_slot is None for m in missing):
                self._mixed, self._averaged = 1.0 * (lineup.nodes != VACANT), round
            if round == self._averaged:
                self._averaged -= 1
                return np.zeros(plan.num_slots)
        if round == self._averaged:
            self._mixed = self._final_weights(lineup, by_reader, unread, unsent)

        mixed, untrained = self._mixed.copy(), np.zeros(plan.num_slots)
        mixed[list(by_reader)] = 0.0
        trained = self._as_planned(lineup, mixed, unread)
        for slot, entries in by_reader.items():
            weight = self._mixed[slot]
            entry = entries[0]
            # An untrained or older model may have replaced the slot's whole row.
            if entry.untrained_slot is not None:
                untrained[entry.untrained_slot] += weight
            elif entry.used_node is not None and entry.used_round is not None:
                self._replace(entry.used_node, entry.used_round, weight)
            else:
                row = self._row(lineup, slot, unsent | {m.slot for m in entries})
                trained[list(row)] += weight * np.array(list(row.values()))
        for slot, weight in self._replacing.pop(round, {}).items():
            trained[slot] += weight

        self._mixed = trained + untrained
        # Masses are the slots' weights in the mean that W preserves; None if all are equal.
        masses = plan.masses(round)  # an update is divided by its slot's mass
        return trained if masses is None else trained / masses

    def _by_reader(
        self, round: int, missing: Iterable[MissingModel]
    ) -> dict[int, list[MissingModel]]:
        """Return slot -> the models missing from its mixed model, if that has any weight."""
        # Other nodes mix a slot's models only to evaluate them.
        readers = self._plan.active(min(round + 1, self._last))
        by_reader: dict[int, list[MissingModel]] = {}
        for entry in missing:
            is_used = readers[entry.reader_slot] == entry.reader and entry.used != OUTVOTED
            is_for_all = entry.used.endswith(FOR_ALL_NODES)
            if is_used and self._mixed[entry.reader_slot] and not is_for_all:
                by_reader.setdefault(entry.reader_slot, []).append(entry)
        return by_reader

    def _final_weights(
        self,
        lineup: Lineup,
        by_reader: Mapping[int, list[MissingModel]],
        unread: set[int],
        unsent: set[int],
    ) -> Floats:
        """Return the weights a of the final mean.

        In a weighted run, a mixed model counts by the examples of its slot's own last model.
        """
        if not self._is_weighted:
            return _normalized(self._mixed)
        weights = self._mixed * lineup.examples
        weights[list(unread.difference(by_reader) | unsent)] = 0.0
        weights[
            [slot for slot, entries in by_reader.items() if any(m.slot == slot for m in entries)]
        ] = 0.0
        return _normalized(weights if weights.any() else self._mixed)

    def _replace(self, node: int, round: int, weight: float) -> None:
        slot = self._plan.slot(node, round)
        if slot is not None:
            self._replacing[round][slot] += weight

    def _as_planned(self, lineup: Lineup, mixed: Floats, unread: Collection[int]) -> Floats:
        """Return ``mixed @ W`` for readers that received all but the ``unread`` slots' models."""
        plan, size = self._plan, self._plan.num_slots
        if plan._is_global(lineup.round) and (lineup.examples.any() or not self._is_weighted):
            # All rows are the same, and with thousands of slots W would not fit into memory.
            weights = lineup.examples if self._is_weighted else 1.0 * (lineup.nodes != VACANT)
            is_exact = self._is_weighted or plan._averages(lineup.round)
            missing_weight = 0.0 if is_exact else len(unread) / (weights.sum() or 1.0)
            weights[list(unread)] = 0.0
            # Each slot gives the missing weight to its own model.
            self_weights = missing_weight * mixed * (weights > 0)
            return self_weights + float(mixed.sum() - self_weights.sum()) * _normalized(weights)
        topology, own_round = plan.topology_in(lineup.round)
        is_even = (lineup.nodes != VACANT).all() and (mixed == mixed[0]).all()
        if is_even and topology.symmetric and not self._is_weighted:  # its columns sum to 1 too
            return mixed
        state = lineup.examples if self._is_weighted else lineup.nodes == VACANT
        key = (topology, topology.phase(own_round), state.tobytes())
        entries = self._matrices.get(key)
        if entries is None:
            rows = ((slot, self._row(lineup, slot, ())) for slot in range(size))
            triples = [(slot, *term) for slot, row in rows for term in row.items()]
            if len(self._matrices) >= _MAX_CACHED_MATRICES:
                self._matrices.clear()
            entries = self._matrices[key] = np.array(triples, "i4, i4, f8")
        return np.bincount(entries["f1"], mixed[entries["f0"]] * entries["f2"], size).astype(float)

    def _row(self, lineup: Lineup, slot: int, missing: Collection[int]) -> dict[int, float]:
        """Return the weights that a slot has mixed with; see :mod:`.mixing`, :mod:`.weighting`."""
        sources = self._plan.row(slot, lineup.round)
        row = {s.slot: s.weight for s in sources if s.slot not in missing}
        gets_remainder = slot in row and not self._plan._averages(lineup.round)
        if self._is_weighted:
            q = {r: float(lineup.sizes[lineup.nodes[r]] * lineup.has_trained[r]) for r in row}
            if q.get(slot) and not self._plan.group(slot, lineup.round, least=1):
                row = {r: weight * min(1.0, q[r] / q[slot]) for r, weight in row.items()}
            elif any(q.values()):
                row = {r: weight * q[r] for r, weight in row.items()}
                gets_remainder = False
            elif gets_remainder:
                row = {slot: 1.0}
        total = sum(row.values())
        if gets_remainder:
            return row | {slot: row[slot] + max(0.0, 1.0 - total)}
        return {r: weight / (total or 1.0) for r, weight in row.items()}
