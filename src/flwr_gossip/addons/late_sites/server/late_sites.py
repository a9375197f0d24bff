"""The ServerApp's bookkeeping for ``wait_for``: the stragglers, and their stale updates.

An *update* is a node's trained minus its starting model. Its peer stores it in one of two buffers
(``place``). A reply counts for the round in which it arrives. The node's update then replaces its
model in each of the next 20 rounds in which it is late. The rounds count from that arrival, so that
a very slow site's data stay in the model until it replies again.

An update is not reused once its node has failed, was not asked in a round, or was left out of the
last mean of the round in which it replied. Nor is any reused if the strategy samples its nodes.

A warning names a late node and its share of the weight if its update has become too old, if it has
had none for 20 rounds, or if it has none when the run ends.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from logging import INFO, WARNING
from math import isclose

from msgspec.structs import replace

from flwr_gossip.server_free.arrays.roles import Role
from flwr_gossip.server_free.arrays.weighting import EXAMPLES
from flwr_gossip.server_free.sections.early_cutoff import EarlyCutoff, StillWorking
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes, Update
from flwr_gossip.server_free.support.logs import format_list, log, node_list, warn_once
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.results import LateUpdate
from flwr_gossip.strategies.values.outcome import (
    Contributions,
    ModelOrderChange,
    NodeChange,
    Outcome,
)

MAX_AGE = 20

STABLE_DELAY = 0.5
"""The mean delay of the models, in rounds, up to which old updates can be added in full."""

_LOST = (
    "wait_for has lost %s of the weight: it has left out %s, with no usable model from the last %d "
    "rounds. Raise wait_for. If the cause is slow training, let all sites end their local update "
    "after the same time; see docs/go-faster.md."
)
_SLOW_PACE = 0.5
_MORE_ROUNDS = (
    "With wait_for, the older models of %s have %.0f %% of the weight. Rounds are shorter, but "
    "each moves the model less than FedAvg's: plan more of them, and check that the loss settles."
)
_LARGE_SHARE = 0.25
_TIMELY_ONLY = (
    "With wait_for, these statistics are averaged without the late %s, with %.0f %% of the weight: "
    "%s. With non-IID data, they are not FedAvg's: raise wait_for, or keep them private."
)


@dataclass(frozen=True, slots=True)
class Attendance:
    """Which nodes of a round have replied, and which are late. Each mapping is keyed by slot."""

    round: int
    nodes: Sequence[int]
    """Slot -> its node."""
    replied: Mapping[int, Update]
    """The updates that have arrived in this round."""
    late: Mapping[int, Update | None]
    """The nodes that were too late for this round, with their stale updates, if any."""
    reuses: bool
    """False if late nodes are left out, so that no node stores its updates."""

    @property
    def stand_ins(self) -> dict[int, Update | None]:
        """Slot -> its stale update or None, for slots without a current model or a failure."""
        stale = {slot: update for slot, update in self.replied.items() if update.round < self.round}
        return dict(sorted({**self.late, **stale}.items()))

    def completed(self, weights: Mapping[int, float]) -> dict[int, float] | None:
        """Return the ``weights`` of some replies, extended by weights for the stale updates.

        The result is None if updates are reused and the weights are not proportional to the
        examples, since the weight of a node without a reply is then unknown.
        """
        reused = {
            slot: update.examples
            for slot, update in self.late.items()
            if update and update.examples
        }
        ratios = [self.replied[slot].examples / weight for slot, weight in weights.items()]
        if self.reuses and not all(isclose(ratio, ratios[0], rel_tol=1e-5) for ratio in ratios):
            return None
        if not ratios[0]:
            return dict(weights)
        return {**weights, **{slot: examples / ratios[0] for slot, examples in reused.items()}}

    def catch_up(self, weights: Mapping[int, float]) -> float:
        """Return the damping factor c of :mod:`.stale_updates`, for weights from :meth:`completed`.

        It is 1 up to a weighted mean delay of half a round, and inversely proportional beyond.
        """
        delay = sum(
            weights.get(slot, 0.0) * update.delay(self.round)
            for slot, update in self.stand_ins.items()
            if update
        )
        return STABLE_DELAY / max(STABLE_DELAY, delay / sum(weights.values()))

    def with_stand_ins(self, mean: ModelAtNodes, start: ModelAtNodes | None) -> ModelAtNodes:
        """Return ``mean`` with the stale updates, which the nodes add to the round's ``start``."""
        if not self.stand_ins:
            return mean
        factor = self.catch_up(mean.weights)
        return replace(mean, stand_ins=self.stand_ins, start=start, catch_up=factor)

    def outcome(self, averaged: Collection[int]) -> Outcome:
        """Return the outcome of the round, whose last mean has the ``averaged`` slots."""
        included = {s: u for s, u in {**self.late, **self.replied}.items() if s in averaged}
        reusable = {self.nodes[slot]: u for slot, u in {**self.late, **included}.items() if u}
        late = []
        for slot in self.stand_ins:
            update, node = included.get(slot), self.nodes[slot]
            details = (
                (update.round, update.arrived, update.examples) if update else (None, None, 0.0)
            )
            late.append(LateUpdate(self.round, node, *details))
        left_out = (self.nodes[slot] for slot, update in self.late.items() if not update)
        skipped = tuple((self.round, node) for node in left_out)
        return [
            ModelOrderChange(updates=reusable if self.reuses else None, late_updates=tuple(late)),
            NodeChange(contributions=(Contributions(skipped=skipped),) if skipped else ()),
        ]


@dataclass(slots=True)
class LateSites:
    """Decides the orders' cutoffs. Unless it ``reuses`` updates, late nodes are left out."""

    run: TrainingRun
    reuses: bool
    working: StillWorking = field(default_factory=StillWorking)
    _logged: set[str] = field(default_factory=set)
    # node -> the buffer of its latest training
    _buffers: dict[int, int] = field(default_factory=dict)
    _due: dict[int, int] = field(default_factory=dict)  # left-out node -> the round of its warning
    _named: set[int] = field(default_factory=set)  # the nodes in these warnings

    @property
    def share(self) -> float:
        """The share of the nodes that an order waits for; 1 if the runtime has no slow nodes."""
        runtime = self.run.runtime
        return self.run.spec.settings.wait_for if runtime.has_transfers else 1.0

    def for_training(self, nodes: Collection[int], is_initial: bool) -> EarlyCutoff | None:
        """Return the cutoff for an order to train ``nodes``, or None if it waits for all."""
        # An update needs the real starting model, and the initial arrays may be placeholders.
        if self.share == 1 or (is_initial and self.run.spec.initial.layout.has_stand_ins):
            return None
        return EarlyCutoff(
            self.share, self.working.training.intersection(nodes if self.reuses else ())
        )

    def for_evaluation(self) -> EarlyCutoff | None:
        """Return the cutoff for an evaluation. The last planned one has none, and waits for all."""
        return None if self.share == 1 or self.run.state.is_over else EarlyCutoff(self.share)

    def take_buffers(self, nodes: Collection[int]) -> dict[int, int]:
        """Assign each node the buffer for its next update, sparing the update that may be read."""
        if not self.reuses:
            return {}
        updates = self.run.state.updates
        buffers = {node: 1 - updates[node].place if node in updates else 0 for node in nodes}
        self._buffers |= buffers
        return buffers

    def add(self, working: StillWorking) -> None:
        """Record the nodes that are still working after an order has closed."""
        self.working = working

    def announce(self, round: int, nodes: Collection[int]) -> None:
        """Say once that a round has closed without these nodes, and what becomes of their work."""
        text = f"Round {round} goes on without {node_list(nodes)}, as wait_for allows."
        if not self.reuses:
            more = "Since the strategy samples, a late training is discarded, and its data with it."
            warn_once(self._logged, "late", "%s %s", text, more)
        else:
            more = "A late node's newest update stands in for it, once it has one."
            warn_once(self._logged, "late", "%s %s", text, more, level=INFO)

    def warn_of_evaluation(self, round: int, missing: Collection[int]) -> None:
        """Warn once that evaluations are of different nodes, which looks like a change in loss."""
        if missing:
            text = (
                "With wait_for, the evaluation after round %d lacks %s. Its metrics cannot be "
                "compared with those of all nodes: stop early or choose a model by evaluate_fn."
            )
            warn_once(self._logged, "evaluation", text, round, node_list(missing))

    def note_left_out(self, attendance: Attendance) -> None:
        """Record the late nodes without a usable update, and log the warnings that are due."""
        round, sizes = attendance.round, self.run.roster.examples
        for slot, update in attendance.late.items():
            node = attendance.nodes[slot]
            if not update:
                last = self.run.state.updates.get(node)
                self._due.setdefault(node, (last.arrived + 1 if last else round) + MAX_AGE)
        # A real node reports its size only in its first reply, so its warning waits for that.
        self._warn_of_lost({n for n, due in self._due.items() if due <= round and n in sizes})
        for slot in attendance.replied:
            self._due.pop(attendance.nodes[slot], None)
        late = {attendance.nodes[slot] for slot, update in attendance.stand_ins.items() if update}
        self._warn_of_statistics(late)
        self._log_slow_pace(attendance, late)

    def finish(self) -> None:
        """Warn of the late nodes that the final model lacks."""
        self._warn_of_lost(set(self._due))

    def _weights(self, late: set[int]) -> Mapping[int, float]:
        sizes = self.run.roster.examples
        if self.run.spec.settings.weighting == EXAMPLES:
            return sizes
        return dict.fromkeys(late.union(sizes), 1.0)

    def _warn_of_statistics(self, late: set[int]) -> None:
        roles, weights = self.run.spec.initial.roles.found, self._weights(late)
        names = [name for name, role in roles.items() if role is Role.STATISTICS]
        share = sum(weights.get(node, 0) for node in late) / (sum(weights.values()) or 1)
        if names and share > _LARGE_SHARE:
            details = node_list(late), 100 * share, format_list(names)
            warn_once(self._logged, "statistics", _TIMELY_ONLY, *details)

    def _log_slow_pace(self, attendance: Attendance, late: set[int]) -> None:
        if not late or "pace" in self._logged:
            return
        sizes = self._weights(late)
        weights = {slot: sizes.get(node, 0.0) for slot, node in enumerate(attendance.nodes)}
        if any(weights.values()) and attendance.catch_up(weights) < _SLOW_PACE:
            self._logged.add("pace")
            share = sum(sizes.get(node, 0.0) for node in late) / sum(weights.values())
            log(INFO, _MORE_ROUNDS, node_list(late), 100 * share)

    def _warn_of_lost(self, nodes: set[int]) -> None:
        sizes = self._weights(nodes)
        lost = {node for node in nodes - self._named if sizes.get(node) != 0}
        if not lost:
            return
        self._named |= lost
        share = "an unknown share"
        if lost <= sizes.keys():
            share = f"{100 * sum(sizes[node] for node in lost) / sum(sizes.values()):.3g} %"
        log(WARNING, _LOST, share, node_list(lost), MAX_AGE)

    def attendance(self, round: int, nodes: Sequence[int], answers: Answers) -> Attendance:
        """Return the nodes of a round with these ``answers``; ``nodes`` is by slot."""
        replied, late = {}, {}
        for slot, node in enumerate(nodes):
            report = answers.reports[node].report if node in answers.reports else None
            if report and report.rounds:
                replied[slot] = Update(
                    round=report.rounds[-1],
                    arrived=round,
                    place=self._buffers.get(node, 0),
                    examples=answers.reports[node].examples,
                )
            elif node in answers.working.late | answers.working.training:
                update = self.run.state.updates.get(node)
                late[slot] = update if update and round - update.arrived <= MAX_AGE else None
            elif node not in answers.recipients:  # its earlier training has ended without an update
                late[slot] = None
        return Attendance(round, nodes, replied, late, self.reuses)
