"""Plays orders to train that ``wait_for`` may close early, while their late nodes go on."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial
from math import inf

from ....addons.late_sites.closing import ReadyCount
from ...sections.early_close import Closing, StillWorking
from .order_clock import TrainingEnd, TrainingOrder


@dataclass(slots=True)
class _Turn:
    """A node's training, which is overdue at the ``deadline``."""

    deadline: float
    has_model: bool
    """False if the training has failed, as its report will say."""
    is_wanted: bool = True
    failure: str | None = None
    """None until it has ended on the clock; then why there is no report, or ""."""


@dataclass(slots=True)
class LateTurns:
    """The trainings that are still running on a clock, or whose reports nobody has taken."""

    _turns: dict[int, _Turn] = field(default_factory=dict)
    _count: ReadyCount | None = None

    def play(
        self,
        order: TrainingOrder,
        closing: Closing,
        failing: Collection[int],
        timeout_s: float,
        is_briefed: bool,
    ) -> tuple[TrainingEnd, StillWorking]:
        """Play until an order closes; the trainings of the ``failing`` nodes yield no model.

        The nodes of the result's ``late`` are overdue.
        """
        clock, turns = order.clock, self._turns
        for node, turn in turns.items():
            turn.is_wanted &= node in (closing.earlier or ())
        earlier = [node for node, turn in turns.items() if turn.is_wanted]
        deadline = clock.now + timeout_s
        count = self._count = ReadyCount(closing.share, order.turns, earlier, clock.now)
        for node in earlier:
            if turns[node].failure is not None:
                count.add(node, _is_ready(turns[node]), clock.now)
        own = {node: _Turn(deadline, node not in failing) for node in order.turns}
        turns.update(own)
        order.begin(is_briefed, partial(self._end, order, own))
        clock.run_until(deadline, lambda: count.closes_at < inf)
        clock.run_until(min(deadline, count.closes_at), lambda: count.closes_at <= clock.now)

        ended = {node: one for node, one in turns.items() if one.failure is not None}
        overdue = {n for n, one in turns.items() if n not in ended and one.deadline <= clock.now}
        self._turns = {n: one for n, one in turns.items() if n not in ended and n not in overdue}
        failures = {n: one.failure for n, one in ended.items() if one.failure and one.is_wanted}
        late = frozenset(node for node, one in self._turns.items() if one.is_wanted)
        end = order.end()._replace(failures=failures, late=frozenset(overdue))
        return end, StillWorking(late, frozenset(self._turns))

    def _end(self, order: TrainingOrder, turns: dict[int, _Turn], node: int, failure: str) -> None:
        turn = turns[node]
        turn.failure = failure
        if self._count and turn.is_wanted and self._turns.get(node) is turn:
            self._count.add(node, _is_ready(turn), order.clock.now)


def _is_ready(turn: _Turn) -> bool:
    return turn.has_model and not turn.failure
