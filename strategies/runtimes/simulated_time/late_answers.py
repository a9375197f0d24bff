"""Plays orders to train that ``wait_for`` may close early, while their late nodes go on.

The replies of these nodes are held back until they arrive on the clock.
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
class _Turn:
    """A node's training, which is overdue at the ``deadline``."""

    deadline: float
    has_model: bool
    """False if the training has failed, as its report will say."""
    is_wanted: bool = True
    failure: str | None = None
    """None until it has ended on the clock; then why there is no report, or ""."""

    @property
    def is_ready(self) -> bool:
        """True unless it has failed, at its client or on the clock."""
        return self.has_model and not self.failure


@dataclass(slots=True)
class LateAnswers:
    """The late trainings of one run. Their clients have run already."""

    _turns: dict[int, _Turn] = field(default_factory=dict)  # running, or with a report to take
    _count: ReadyCount | None = None
    _held: Answers = field(default_factory=Answers)
    _working: StillWorking = field(default_factory=StillWorking)
    _wanted: frozenset[int] = frozenset()  # the held replies that count for the latest order

    @property
    def at_work(self) -> StillWorking:
        """The nodes that are busy during any order other than a training."""
        return StillWorking(training=self._working.training)

    def play(
        self,
        answers: Answers,
        closing: EarlyCutoff,
        timeout_s: float,
        order: TrainingOrder,
        is_briefed: bool,
    ) -> TrainingEnd:
        """Play the order with these ``answers`` until it closes; the ``late`` nodes are overdue."""
        clock, turns = order.clock, self._turns
        self._wanted = closing.earlier or frozenset()
        for node, turn in turns.items():
            turn.is_wanted &= node in self._wanted
        earlier = [node for node, turn in turns.items() if turn.is_wanted]
        deadline = clock.now + timeout_s
        count = self._count = ReadyCount(closing.share, order.turns, earlier, clock.now)
        for node in earlier:
            if turns[node].failure is not None:
                count.add(node, turns[node].is_ready, clock.now)
        ready = {node for node, one in answers.reports.items() if has_result(one)}
        failing = answers.replies.keys() - ready
        own = {node: _Turn(deadline, node not in failing) for node in order.turns}
        turns.update(own)

        def end_turn(node: int, failure: str) -> None:
            turn = own[node]
            turn.failure = failure
            # It may end during a later order, which has a count of its own.
            if self._count and turn.is_wanted and self._turns.get(node) is turn:
                self._count.add(node, turn.is_ready, clock.now)

        order.begin(is_briefed, end_turn)
        clock.run_until(deadline, lambda: count.closes_at < inf)
        clock.run_until(min(deadline, count.closes_at), lambda: count.closes_at <= clock.now)

        ended = {node: one for node, one in turns.items() if one.failure is not None}
        overdue = {n for n, one in turns.items() if n not in ended and one.deadline <= clock.now}
        self._turns = {n: one for n, one in turns.items() if n not in ended and n not in overdue}
        failures = {n: one.failure for n, one in ended.items() if one.failure and one.is_wanted}
        late = frozenset(node for node, one in self._turns.items() if one.is_wanted)
        self._working = StillWorking(late, frozenset(self._turns))
        return order.end()._replace(failures=failures, late=frozenset(overdue))

    def arrived(self, answers: Answers) -> Answers:
        """Return the answers that have arrived when the order closes, also to earlier ones."""
        held, late = self._held, self._working.late
        replies = {n: one for n, one in held.replies.items() if n in self._wanted} | answers.replies
        reports = {n: one for n, one in held.reports.items() if n in self._wanted} | answers.reports
        self._held = Answers(
            replies={node: one for node, one in replies.items() if node in late},
            reports={node: one for node, one in reports.items() if node in late},
        )
        return replace(
            answers,
            replies={node: one for node, one in replies.items() if node not in late},
            reports={node: one for node, one in reports.items() if node not in late},
            working=self._working,
        )
