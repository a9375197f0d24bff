"""Computes how much of each node's training is in the final model, and how much was meant to be.

A training changes its model by an update u = h - z, and mixing is linear. So the final model is::

    x_0 + sum_t sum_s c_t[s] u_t[s]        c_T = a W_T,  c_t = c_{t+1} W_t

Here a has the weights of the final mean, and W_t is the matrix by which the nodes have really
mixed, without the models that did not arrive. A node's real share is the sum of the c of its
trainings, divided by the sum of all. Its intended share is what an exact mean of each round would
have given it if no node had failed and no model had been missing.

Algorithms with a state, such as momentum, spread an update over later rounds too. That is ignored.
If a project's strategy decides on each round, the last mean that it asks for in a round counts, and
its weights are the intended ones. Nodes that were removed, had not joined yet, were not drawn,
rested or had spent their privacy budget were not meant to train.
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

_ON_THE_CLOCK = ("lost", "offline")
"""The kinds of the models that a simulated network withholds."""

_MOST_PHASES = 32


class Lineup(NamedTuple):
    """The slots of one round. All arrays have the shape (k,)."""

    round: int
    nodes: Ints
    """``VACANT`` for a slot without a holder."""
    has_trained: NDArray[np.bool_]
    sizes: Floats
    """The number of examples of each node of the run, (n,); 1 if models count alike."""

    @property
    def examples(self) -> Floats:
        """The weight that each slot's model carries."""
        return self.sizes[self.nodes] * self.has_trained


@dataclass(slots=True)
class History:
    """The sum of a run's :class:`.Contributions`."""

    skipped: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    sizes: list[tuple[int, int, float]] = field(default_factory=list)
    weights: dict[int, dict[int, float]] = field(default_factory=dict)
    excused: dict[int, list[int]] = field(default_factory=dict)

    @staticmethod
    def of(parts: Iterable[Contributions]) -> History:
        """Return the sum of these parts."""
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
        """Yield the rounds from ``last`` back to the first; each is valid until the next one.

        A node's first known size holds for its earlier rounds too. A node without any has the mean.
        """
        latest: dict[int, float] = {}
        before: defaultdict[int, dict[int, float]] = defaultdict(dict)  # the sizes until a change
        for round, node, size in sorted(one for one in self.sizes if one[0] <= last):
            before[round][node] = latest.get(node, size)
            latest[node] = size
        sizes = np.full(plan.num_nodes, np.mean(list(latest.values())) if latest else 1.0)
        sizes[list(latest)] = list(latest.values())
        for round in range(last, 0, -1):
            nodes = np.array(plan.active(round), np.int64)
            has_trained = nodes != VACANT
            if round in self.skipped:
                has_trained &= ~np.isin(nodes, [*self.skipped[round], *self.excused.get(round, ())])
            yield Lineup(round, nodes, has_trained, sizes)
            for node, size in before.get(round, {}).items():
                sizes[node] = size


@dataclass(frozen=True, slots=True)
class Shares:
    """Sums over the rounds for each node, (n,); neither ``real`` nor ``intended`` is normalized."""

    real: Floats
    intended: Floats
    turns: Floats
    """The number of rounds in which it was meant to train."""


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

    ``failed`` are the nodes that were not absent on purpose. If the run ``is_ordered``, a project's
    strategy has chosen the weights, and these count as intended.
    """
    shares = Shares(*np.zeros((3, plan.num_nodes)))
    missing_in: defaultdict[int, list[MissingModel]] = defaultdict(list)
    for one in result.missing_models:
        missing_in[one.round].append(one)
    trace = _Trace(plan, is_weighted, result.served_round, result.served_slots)
    without_budget = list(result.without_budget)
    for turn in history.turns(plan, result.served_round):
        missing = missing_in.get(turn.round, [])
        # Older checkpoints name the excused nodes only in the reasons.
        excused = [one.holder for one in missing if one.reason.endswith(SITS_OUT)] + without_budget
        excused += history.excused.get(turn.round, ())
        is_due = turn.nodes != VACANT
        if excused:
            is_due &= turn.has_trained | ~np.isin(turn.nodes, excused)
        planned = turn.sizes[turn.nodes] * is_due
        if is_ordered:
            real, planned = _by_strategy(
                turn, history.weights.get(turn.round, {}), missing, planned
            )
        else:
            # A node without examples publishes the model with which it began.
            real = trace.step(turn, missing) * (turn.examples > 0)
        np.add.at(shares.real, turn.nodes, real)  # it is 0 for vacant slots
        _add_intended(shares, plan, turn, planned, absent_in(plan, turn.round, failed))
    return shares


def absent_in(plan: Plan, round: int, failed: Collection[int]) -> set[int]:
    """Return those of the ``failed`` nodes that had joined by a round, and were not live in it."""
    live = plan.live_in(round)
    if live is None or not failed:
        return set()
    num_nodes = plan.num_nodes - sum(first > round for first in plan.joined)
    return {node for node in failed if node < num_nodes}.difference(live)


def _add_intended(
    shares: Shares, plan: Plan, turn: Lineup, planned: Floats, absent: Collection[int]
) -> None:
    """Divide a round among its slots as ``planned``, after the absent nodes have had their part."""
    if not planned.any():
        return
    rest = 1.0
    if absent:
        nodes, live = list(absent), list(plan.live_in(turn.round) or ())
        parts = turn.sizes[nodes] / turn.sizes[nodes + live].sum()
        shares.intended[nodes] += parts
        shares.turns[nodes] += np.count_nonzero(planned) / len(live)
        rest -= parts.sum()
    np.add.at(shares.intended, turn.nodes, rest * planned / planned.sum())
    np.add.at(shares.turns, turn.nodes, planned > 0)


def _by_strategy(
    turn: Lineup, weights: Mapping[int, float], missing: Iterable[MissingModel], planned: Floats
) -> tuple[Floats, Floats]:
    """Return the real and the intended weights of the slots in a mean that a strategy has ordered.

    The strategy divides among the replies what they have in ``planned``. It has not seen the rest.
    """
    chosen = np.zeros(len(turn.nodes))
    chosen[list(weights)] = list(weights.values())
    arrived = chosen * ~np.isin(turn.nodes, [one.holder for one in missing if one.used != OUTVOTED])
    if turn.has_trained.any() and not chosen.any():  # it has discarded the round
        return chosen, chosen
    replied = planned[turn.has_trained].sum() or 1.0
    return _normalized(arrived), np.where(turn.has_trained, replied * _normalized(chosen), planned)


def _normalized(weights: Floats) -> Floats:
    return weights / (weights.sum() or 1.0)


class _Trace:
    """Follows the final model backwards along the plan, one round in each :meth:`step`."""

    def __init__(self, plan: Plan, is_weighted: bool, last: int, slots: Sequence[int]) -> None:
        self._plan = plan
        self._is_weighted = is_weighted
        self._last = last
        self._averaged = last  # the round whose mixed models go into a mean without a training
        self._mixed = np.zeros(plan.num_slots)  # the weight of each z of the next step's round
        self._mixed[list(slots)] = 1.0
        # Round -> slot -> the weight of its h as the replacement for a later row.
        self._replacing: defaultdict[int, defaultdict[int, float]] = defaultdict(
            lambda: defaultdict(float)
        )
        self._matrices: dict[object, NDArray[np.void]] = {}  # reader, slot, weight

    def step(self, turn: Lineup, missing: Sequence[MissingModel]) -> Floats:
        """Return the weight of each slot's update of this round in the final model."""
        plan, round = self._plan, turn.round
        lacking = self._by_reader(round, missing)
        for_all = [one for one in missing if one.used.endswith(FOR_ALL_NODES)]
        unread = {one.slot for one in for_all}
        # A simulated network lists all that it has withheld from a reader who differs from most.
        unsent = {one.slot for one in for_all if one.kind not in _ON_THE_CLOCK}
        if self._is_weighted and not turn.has_trained.any():
            # The models still have the weights of their last trainings.
            if plan._averages(round) and all(one.untrained_slot is None for one in missing):
                self._mixed, self._averaged = 1.0 * (turn.nodes != VACANT), round
            if round == self._averaged:
                self._averaged -= 1
                return np.zeros(plan.num_slots)
        if round == self._averaged:
            self._mixed = self._final_weights(turn, lacking, unread, unsent)

        mixed, untrained = self._mixed.copy(), np.zeros(plan.num_slots)
        mixed[list(lacking)] = 0.0
        trained = self._as_planned(turn, mixed, unread)
        for slot, own in lacking.items():
            weight = self._mixed[slot]
            entry = own[0]
            if entry.untrained_slot is not None:
                untrained[entry.untrained_slot] += weight
            elif entry.used_node is not None and entry.used_round is not None:
                self._replace(entry.used_node, entry.used_round, weight)
            else:
                row = self._row(turn, slot, unsent | {one.slot for one in own})
                trained[list(row)] += weight * np.array(list(row.values()))
        for slot, weight in self._replacing.pop(round, {}).items():
            trained[slot] += weight

        self._mixed = trained + untrained
        masses = plan.masses(round)  # an update is divided by its slot's mass
        return trained if masses is None else trained / masses

    def _by_reader(
        self, round: int, missing: Iterable[MissingModel]
    ) -> dict[int, list[MissingModel]]:
        """Return slot -> the models that its mixed model lacks, if that model counts."""
        # Other nodes mix a slot's models only to evaluate them.
        readers = self._plan.active(min(round + 1, self._last))
        found: dict[int, list[MissingModel]] = {}
        for one in missing:
            is_own = readers[one.reader_slot] == one.reader and one.used != OUTVOTED
            if is_own and self._mixed[one.reader_slot] and not one.used.endswith(FOR_ALL_NODES):
                found.setdefault(one.reader_slot, []).append(one)
        return found

    def _final_weights(
        self,
        turn: Lineup,
        lacking: Mapping[int, list[MissingModel]],
        unread: set[int],
        unsent: set[int],
    ) -> Floats:
        """Return a: a mixed model counts by the examples of its slot's own last model."""
        if not self._is_weighted:
            return _normalized(self._mixed)
        weights = self._mixed * turn.examples
        weights[list(unread.difference(lacking) | unsent)] = 0.0
        weights[[slot for slot, own in lacking.items() if any(m.slot == slot for m in own)]] = 0.0
        return _normalized(weights if weights.any() else self._mixed)

    def _replace(self, node: int, round: int, weight: float) -> None:
        slot = self._plan.slot(node, round)
        if slot is not None:
            self._replacing[round][slot] += weight

    def _as_planned(self, turn: Lineup, mixed: Floats, unread: Collection[int]) -> Floats:
        """Return ``mixed @ W`` for readers that have got all models but the ``unread`` ones."""
        plan, size = self._plan, self._plan.num_slots
        if plan._is_global(turn.round) and (turn.examples.any() or not self._is_weighted):
            # All rows are the same, and with thousands of slots W would not fit into memory.
            weights = turn.examples if self._is_weighted else 1.0 * (turn.nodes != VACANT)
            is_exact = self._is_weighted or plan._averages(turn.round)
            rest = 0.0 if is_exact else len(unread) / (weights.sum() or 1.0)
            weights[list(unread)] = 0.0
            own = rest * mixed * (weights > 0)  # each slot gives that rest to its own model
            return own + float(mixed.sum() - own.sum()) * _normalized(weights)
        topology, own_round = plan.topology_in(turn.round)
        is_even = (turn.nodes != VACANT).all() and (mixed == mixed[0]).all()
        if is_even and topology.symmetric and not self._is_weighted:  # its columns sum to 1 too
            return mixed
        state = turn.examples if self._is_weighted else turn.nodes == VACANT
        key = (topology, topology.phase(own_round), state.tobytes())
        entries = self._matrices.get(key)
        if entries is None:
            rows = ((slot, self._row(turn, slot, ())) for slot in range(size))
            listed = [(slot, *term) for slot, row in rows for term in row.items()]
            if len(self._matrices) >= _MOST_PHASES:
                self._matrices.clear()
            entries = self._matrices[key] = np.array(listed, "i4, i4, f8")
        return np.bincount(entries["f1"], mixed[entries["f0"]] * entries["f2"], size).astype(float)

    def _row(self, turn: Lineup, slot: int, missing: Collection[int]) -> dict[int, float]:
        """Return the weights that a slot has mixed with; see :mod:`.mixing`, :mod:`.weighting`."""
        sources = self._plan.row(slot, turn.round)
        row = {one.slot: one.weight for one in sources if one.slot not in missing}
        gets_rest = slot in row and not self._plan._averages(turn.round)
        if self._is_weighted:
            q = {r: float(turn.sizes[turn.nodes[r]] * turn.has_trained[r]) for r in row}
            if q.get(slot) and not self._plan.group(slot, turn.round, least=1):
                row = {r: weight * min(1.0, q[r] / q[slot]) for r, weight in row.items()}
            elif any(q.values()):
                row = {r: weight * q[r] for r, weight in row.items()}
                gets_rest = False
            elif gets_rest:
                row = {slot: 1.0}
        total = sum(row.values())
        if gets_rest:
            return row | {slot: row[slot] + max(0.0, 1.0 - total)}
        return {r: weight / (total or 1.0) for r, weight in row.items()}
