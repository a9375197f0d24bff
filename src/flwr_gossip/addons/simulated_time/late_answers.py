"""Simulates stragglers: with ``wait_for``, a training order closes once enough nodes reply.

The simulated clients have all run already. :class:`.OrderClock` uses this module to hold back the
late nodes' replies until they arrive in simulated time, possibly during a later order.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from math import inf

from flwr_gossip.addons.late_sites.early_cutoff import ReadyCount
from flwr_gossip.addons.late_sites.server.late_orders import has_result
from flwr_gossip.server_free.sections.early_cutoff import EarlyCutoff, StillWorking
from flwr_gossip.server_free.simulation.network.transfer_clock import TrainingEnd, TrainingOrder
from flwr_gossip.strategies.nodes.messenger import Answers


@dataclass(slots=True)
class _Training:
    """A node's training, which is overdue at the ``deadline``."""

    deadline: float
    has_model: bool
    """False if the training has failed, as its report will say."""
    is_wanted: bool = True
    failure: str | None = None
    """None while running in simulated time; then the reason for a missing report, or ""."""

    @property
    def is_ready(self) -> bool:
        """True unless it has failed, at its client or on the clock."""
        return self.has_model and not self.failure


@dataclass(slots=True)
class LateAnswers:
    """The late trainings of one run, and their held-back replies."""

    # Trainings that are running, or have a report to take.
    _trainings: dict[int, _Training] = field(default_factory=dict)
    _count: ReadyCount | None = None
    _held_answers: Answers = field(default_factory=Answers)
    _working: StillWorking = field(default_factory=StillWorking)
    # The held replies that count for the latest order.
    _accepted_nodes: frozenset[int] = frozenset()

    @property
    def at_work(self) -> StillWorking:
        """The nodes that are still training, as reported with orders other than trainings."""
        return StillWorking(training=self._working.training)

    def simulate(
        self, answers: Answers, cutoff: EarlyCutoff, timeout_s: float, order: TrainingOrder
    ) -> TrainingEnd:
        """Simulate an order until it closes. The result's ``late`` nodes have timed out."""
        clock, trainings = order.clock, self._trainings
        self._accepted_nodes = cutoff.earlier or frozenset()
        for node, training in trainings.items():
            training.is_wanted &= node in self._accepted_nodes
        ongoing = [node for node, training in trainings.items() if training.is_wanted]
        deadline = clock.now + timeout_s
        count = self._count = ReadyCount(cutoff.share, order.turns, ongoing, clock.now)
        for node in ongoing:
            if trainings[node].failure is not None:
                count.add(node, trainings[node].is_ready, clock.now)
        ready = {node for node, answer in answers.reports.items() if has_result(answer)}
        failing = answers.replies.keys() - ready
        started = {node: _Training(deadline, node not in failing) for node in order.turns}
        trainings.update(started)

        def on_end(node: int, failure: str) -> None:
            training = started[node]
            training.failure = failure
            # It may end during a later order, which has a count of its own.
            if self._count and training.is_wanted and self._trainings.get(node) is training:
                self._count.add(node, training.is_ready, clock.now)

        order.begin(on_end)
        clock.run_until(deadline, lambda: count.closes_at < inf)
        clock.run_until(min(deadline, count.closes_at), lambda: count.closes_at <= clock.now)

        ended = {node: t for node, t in trainings.items() if t.failure is not None}
        overdue = {n for n, t in trainings.items() if n not in ended and t.deadline <= clock.now}
        self._trainings = {
            n: t for n, t in trainings.items() if n not in ended and n not in overdue
        }
        failures = {n: t.failure for n, t in ended.items() if t.failure and t.is_wanted}
        late = frozenset(node for node, t in self._trainings.items() if t.is_wanted)
        self._working = StillWorking(late, frozenset(self._trainings))
        return order.end()._replace(failures=failures, late=frozenset(overdue))

    def arrived(self, answers: Answers) -> Answers:
        """Return the answers to this and earlier orders that have arrived by the cutoff."""
        delayed, late = self._held_answers, self._working.late
        replies = {
            n: r for n, r in delayed.replies.items() if n in self._accepted_nodes
        } | answers.replies
        reports = {
            n: r for n, r in delayed.reports.items() if n in self._accepted_nodes
        } | answers.reports
        self._held_answers = Answers(
            replies={node: reply for node, reply in replies.items() if node in late},
            reports={node: report for node, report in reports.items() if node in late},
        )
        return replace(
            answers,
            replies={node: reply for node, reply in replies.items() if node not in late},
            reports={node: report for node, report in reports.items() if node not in late},
            working=self._working,
        )
