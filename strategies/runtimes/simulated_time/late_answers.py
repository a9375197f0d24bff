"""Holds back the replies of simulated nodes until they arrive on the clock, for ``wait_for``."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from ....addons.late_sites.server.late_orders import has_result
from ....server_free.sections.early_close import Closing, StillWorking
from ....server_free.simulation.network.late_turns import LateTurns
from ....server_free.simulation.network.order_clock import TrainingEnd, TrainingOrder
from ...nodes.messenger import Answers


@dataclass(slots=True)
class LateAnswers:
    """The late trainings of one run. Their clients have run already."""

    _turns: LateTurns = field(default_factory=LateTurns)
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
        closing: Closing,
        timeout_s: float,
        order: TrainingOrder,
        is_briefed: bool,
    ) -> TrainingEnd:
        """Play the order with these ``answers`` until it closes."""
        ready = {n for n, one in answers.reports.items() if has_result(one)}
        failing = answers.replies.keys() - ready
        end, self._working = self._turns.play(order, closing, failing, timeout_s, is_briefed)
        self._wanted = closing.earlier or frozenset()
        return end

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
