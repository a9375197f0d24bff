"""Decides how many rounds one order asks for.

Between two orders, all nodes wait for the slowest one and for the ServerApp: a round trip over
leases, and seconds with Flower's messages. So one order asks for a segment of several rounds, in
which the clients exchange their models without the server.

A segment also ends where ``evaluate_fn`` or ``should_stop`` is called. The first one has two
rounds, and so has the one after a node was lost. In Flower's simulation, each has one round. A
subclass that overrides ``aggregate_train`` gets the replies to whole segments, and its metrics wait
for them.

If all nodes have leases, metrics arrive as each round ends, those of quick rounds ten times a
second. A segment then also ends early when a site joins, returns, is removed or was late, or when
the leases are due. It is planned for at most ten minutes, and a quarter of ``timeout``.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from statistics import median

from ..run.order import Policy

_FIRST_ROUNDS = 2
"""Rounds of the first segment. It is short to report mistakes early and to time a round."""

_FASTEST_S = 1e-3
"""Lower limit of the measured time of a round, which limits a segment to 60,000 rounds."""

_TARGET_S = 60.0
"""Duration of later segments, and so the time between two checkpoints."""

_NUM_PAUSES = 25
"""A segment lasts as long as this many pauses between segments, if that is more. They then cost
4 % of the time, which leaves room for their variation."""

_LONGEST_S = 600.0
"""Limit for that, since checkpoints wait for the end of a segment."""


@dataclass(slots=True)
class SegmentScheduler:
    """Divides the rounds of a run into segments.

    Unless the policy sets their length, they have as many rounds as fit into a minute, or into 25
    pauses between segments.
    """

    num_rounds: int
    timeout_s: float
    """Deadline for a round. A segment is planned to take at most a quarter of it."""
    resumed: int = 0
    seconds_per_round: float | None = None
    _pauses_s: list[float] = field(default_factory=list)
    _newest: tuple[int, float] = (1, 0.0)  # rounds and wall seconds of the newest segment

    def last_round(self, first: int, policy: Policy, *, is_short: bool = False) -> int:
        """Return the last round of the segment that starts with ``first``.

        One that ``is_short`` has at most as many rounds as the first, unless the length is fixed.
        """
        if policy.by_round:
            return first
        if policy.length is not None:
            length = policy.length
        elif self.seconds_per_round is None:
            length = _FIRST_ROUNDS
        else:
            length = max(1, int(self._target_s / self.seconds_per_round), self._paying_length)
            length = min(length, _FIRST_ROUNDS) if is_short else length
        end = min(self.num_rounds, first + length - 1)
        if every := policy.evaluate_every:
            next_evaluation = -(-first // every) * every
            if policy.pauses:
                end = min(end, next_evaluation)
            elif policy.length is None and first - self.resumed <= every:
                # Evaluate only once, in the next round, which shows how long it takes.
                end = min(end, next_evaluation + 1)
        return end

    def record_duration(self, rounds: int, seconds: float, wall_s: float) -> None:
        """Record how long a segment took.

        ``seconds`` is the time that the nodes report, without the start of processes. One of them
        may lie. So at the pace of ``wall_s``, the time until all replies were here, the next
        segment takes at most half of the timeout.
        """
        if rounds > 0:
            least_s = wall_s * self._target_s / (self.timeout_s / 2)
            self.seconds_per_round = max(max(seconds, least_s) / rounds, _FASTEST_S)
            self._pauses_s.append(max(0.0, wall_s - seconds))
            self._newest = rounds, wall_s

    def expected_s(self, rounds: int) -> float:
        """Return the wall time that a segment is expected to take, 0 before the first one."""
        before, wall_s = self._newest
        round_s = max(self.seconds_per_round or 0.0, (wall_s - self._pause_s) / before)
        return self._pause_s + rounds * round_s

    @property
    def _pause_s(self) -> float:
        """The time of a segment that is not spent on rounds: for messages and new processes.

        The median ignores a single wait for a node that has failed. Nodes that do not wait for
        each other drift apart, which looks like a pause that grows with the segment. So the first
        segment, which is short and has the most to set up, gives a limit.
        """
        return min(median(self._pauses_s[-5:]), 2 * self._pauses_s[0]) if self._pauses_s else 0.0

    @property
    def _paying_length(self) -> int:
        """The rounds that make up for a pause, at the pace of the wall time: no node can lie."""
        rounds, wall_s = self._newest
        wanted_s = min(_NUM_PAUSES * self._pause_s, _LONGEST_S, self.timeout_s / 4)
        return int(wanted_s / max(wall_s / rounds, _FASTEST_S))

    @property
    def _target_s(self) -> float:
        return min(_TARGET_S, self.timeout_s / 4)
