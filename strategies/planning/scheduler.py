"""Chooses the length of each segment, to amortize the synchronization with the ServerApp.

Between two orders there is a *pause*, in which all nodes wait for the slowest one and for the
ServerApp: a round trip over leases, and seconds with Flower's messages. So one order asks for a
segment of several rounds, in which the clients exchange their models without the server.

Without leases, a segment lasts a minute or 25 pauses between segments, whichever is longer, and at
most ten minutes. Metrics, stops and changes of the members wait for its end. Segments are also that
short with ``should_stop`` or an overridden ``aggregate_train``.

A segment also ends where ``evaluate_fn`` or ``should_stop`` is called. The first one has two
rounds, and so has the one after a node was lost. If the algorithm ``uses_speeds``, segments end
with rounds 1, 3, 9, 27 and so on at the latest, whatever ``rounds_per_message`` is. In Flower's
simulation, each has one round. A subclass that overrides ``aggregate_train`` gets the replies to
whole segments, and its metrics wait for them.

If all nodes have leases, metrics arrive as each round ends, those of quick rounds ten times a
second. A segment then also ends early when a site joins, returns, is removed or was late, or when
the leases are due. It is planned for at most ten minutes, and a quarter of ``timeout``.

With leases, an order is a *standing order*: it has enough rounds for all that time, up to 60,000.
The ServerApp ends its segment after half of the rounds or half of the time, and sends the next
order. So the nodes can do without the ServerApp for the other half. If a model is missing, the
segment ends as soon as it has lasted a minute. It ends at once if the nodes are fewer than the
strategy's minimum. With idle nodes, :mod:`.renewal` has a rule for nodes that come and go. These
are the limits:

- Once a segment has been ended early, the nodes have only two more rounds until the next order.
  Orders are also short while the time of a round is unknown, and around the retries of a node.
- If the ServerApp is killed and the run is not resumed, the nodes train to the end of the order.
- Checkpoints and the choices of ``codec="auto"`` wait for the end of a segment.
- If the ServerApp has lost a node whose models the others still get, neither the order nor the
  leases are renewed until that changes or the order ends.
- There are no standing orders with ``rounds_per_message``, ``should_stop``, an overridden
  ``aggregate_train`` or ``configure_train``, a ``timeout`` below eight minutes, or in a search.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass, field, replace
from statistics import median

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.strategies.values.order import Policy, SegmentOrder

from .renewal import Renewal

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
"""Cap on a segment's duration, since checkpoints wait for its end.

It is also the duration of a standing order.
"""

_MAX_ROUNDS = 60_000
"""Limit for a standing order, since requests, replies and saved rounds grow with the rounds."""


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
    grows: bool = field(default=False, kw_only=True)
    """True if segments start short and grow, since each measures speeds that the next one uses."""
    seconds_per_round: float | None = None
    _pauses_s: list[float] = field(default_factory=list)
    _newest: tuple[int, float] = (1, 0.0)  # rounds and wall seconds of the newest segment

    @classmethod
    def of(cls, plan: Plan, timeout_s: float, resumed: int = 0) -> SegmentScheduler:
        """Return the scheduler for a plan."""
        return cls(plan.num_rounds, timeout_s, resumed, grows=plan.algorithm.uses_speeds)

    def last_round(self, first: int, policy: Policy, *, is_short: bool = False) -> int:
        """Return the last round of the segment that starts with ``first``.

        With ``is_short``, the segment is no longer than a run's first, unless the length is fixed.
        """
        if policy.by_round:
            return first
        is_standing = False
        if policy.length is not None:
            length = policy.length
        elif self.seconds_per_round is None:
            length = _FIRST_ROUNDS
        else:
            length = max(1, int(self._target_s / self.seconds_per_round), self._amortizing_rounds)
            if is_short:
                length = min(length, _FIRST_ROUNDS)
            elif self._has_standing_orders(policy) and first + length <= self.num_rounds:
                is_standing = True
                length = max(length, self._standing_length(self.seconds_per_round))
        if self.grows:
            length = min(length, max(1, 2 * (first - 1)))
        end = min(self.num_rounds, first + length - 1)
        if every := policy.evaluate_every:
            next_evaluation = -(-first // every) * every
            if policy.pauses:
                end = min(end, next_evaluation)
            elif policy.length is None and not is_standing and first - self.resumed <= every:
                # Include only one evaluation, which runs in the following round, to measure how
                # long it takes. A standing order needs no such care: it is ended by the clock.
                end = min(end, next_evaluation + 1)
        return end

    def expected_last(self, first: int, policy: Policy) -> int:
        """Return the round with which the segment from ``first`` ends if nothing fails.

        A :class:`.Renewal` ends a standing order about halfway.
        """
        last = self.last_round(first, policy)
        if not (self._has_standing_orders(policy) and self.seconds_per_round):
            return last
        renewed = first + self._standing_length(self.seconds_per_round) // 2
        return min(last, max(renewed, self.last_round(first, replace(policy, stands=False))))

    def renewal(
        self,
        order: SegmentOrder,
        live: Set[int],
        policy: Policy,
        needed: int = 0,
        has_idle_nodes: bool = False,
    ) -> Renewal | None:
        """Return the rule for ending an order's segment early; None without standing orders.

        It ends soon if the ``live`` nodes become fewer than ``needed``.
        """
        if not self._has_standing_orders(policy):
            return None
        min_s = max(self._target_s, self._amortizing_s)
        recipients = frozenset(order.tasks.keys() & live)
        if len(live) < needed:  # the run goes on below its minimum, so no segment ends for that
            needed = 0
        return Renewal(
            order, recipients, min_s, self._longest_s / 2, needed, len(live) * has_idle_nodes
        )

    def record_duration(self, rounds: int, seconds: float, wall_s: float) -> None:
        """Record how long a segment took.

        ``seconds`` is the time that the nodes report, without process startup, and ``wall_s`` the
        time until all replies had arrived. A node may lie, so the estimate has a floor: at the pace
        of ``wall_s``, the next segment takes at most half of the timeout.
        """
        if rounds > 0:
            min_s = wall_s * self._target_s / (self.timeout_s / 2)
            self.seconds_per_round = max(max(seconds, min_s) / rounds, _FASTEST_S)
            self._pauses_s.append(max(0.0, wall_s - seconds))
            self._newest = rounds, wall_s

    def expected_s(self, rounds: int) -> float:
        """Return the wall time that a segment is expected to take, 0 before the first one."""
        last_rounds, wall_s = self._newest
        round_s = max(self.seconds_per_round or 0.0, (wall_s - self._pause_s) / last_rounds)
        return self._pause_s + rounds * round_s

    def _has_standing_orders(self, policy: Policy) -> bool:
        """Return whether orders have spare rounds; half of one must cover a normal segment."""
        is_free = policy.length is None and not policy.by_round
        return policy.stands and is_free and self._longest_s >= 2 * self._target_s

    def _standing_length(self, round_s: float) -> int:
        """Return the rounds of a standing order; :meth:`record_duration` explains the limit."""
        rounds, wall_s = self._newest
        min_round_s = wall_s / rounds * self._longest_s / (self.timeout_s / 2)
        return min(int(self._longest_s / max(round_s, min_round_s)), _MAX_ROUNDS)

    @property
    def _pause_s(self) -> float:
        """The time of a segment that is not spent on rounds: for messages and new processes.

        The median ignores a single wait for a node that has failed. Nodes that do not wait for
        each other drift apart, which looks like a pause that grows with the segment. So the first
        segment, which is short and has the most to set up, gives a limit.
        """
        return min(median(self._pauses_s[-5:]), 2 * self._pauses_s[0]) if self._pauses_s else 0.0

    @property
    def _amortizing_rounds(self) -> int:
        """The rounds that amortize a pause, by the wall time, which no node can falsify."""
        rounds, wall_s = self._newest
        return int(self._amortizing_s / max(wall_s / rounds, _FASTEST_S))

    @property
    def _amortizing_s(self) -> float:
        return min(_NUM_PAUSES * self._pause_s, self._longest_s)

    @property
    def _longest_s(self) -> float:
        return min(_LONGEST_S, self.timeout_s / 4)

    @property
    def _target_s(self) -> float:
        return min(_TARGET_S, self.timeout_s / 4)
