"""Tracks the progress of a running segment at the ServerApp, from the nodes' interim reports.

A node with a lease sends these reports while it trains, ahead of its final reply. They provide live
metrics and extend the reply deadline.

A round has ended when each of its nodes has reported it, or will report nothing more. Its metrics
then match the final replies, but also include nodes that die before they reply.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from flwr.app import Message
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import WorkRequest
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.names import node_name

from .replies import AllowedKeys, ByRound, Reported, allowed_keys_of, read_reply, records_by_round

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class EndedRounds:
    """Finished rounds, with their metrics.

    Evaluations and ``sketches`` (random projections, for the consensus distance) are of the
    starting models.
    """

    rounds: range
    trained: ByRound
    evaluated: ByRound
    sketches: dict[int, dict[int, NDArray[Any]]]
    replies: Mapping[int, Message]
    """Node -> its latest interim reply."""
    bytes_fetched: dict[int, int]
    """Round -> the total in this segment up to that round. Some nodes may be further on."""


class Interims:
    """The interim reports on one order, and the deadline that follows from them.

    ``rounds`` are the order's rounds, ``requests`` is node -> its request, and ``has_lease``
    returns whether a node can send interim reports.
    """

    def __init__(
        self,
        plan: Plan,
        rounds: range,
        requests: Mapping[int, WorkRequest],
        has_lease: Callable[[int], bool],
    ) -> None:
        self._plan = plan
        self._rounds = rounds
        self._requests = requests
        self._has_lease = has_lease
        self._last_ended = rounds.start - 1
        self._newest = rounds.start - 1  # the latest round that any node has reported
        self._started_at = time.monotonic()
        self._progress_at = self._started_at
        self._silent: set[int] = set()  # nodes whose peers another one has not reached
        self._failed: set[int] = set()
        # Node -> its latest round, for the nodes whose later rounds may still count.
        self._reached = dict.fromkeys(requests, self._last_ended)
        # The same for all nodes that report their rounds, even after their replies.
        self._reported = {node: self._last_ended for node in requests if has_lease(node)}
        self._seen_at: dict[int, float] = {}
        self._allowed: dict[int, AllowedKeys] = {}
        self._distrusted: set[int] = set()
        self._replies: dict[int, Message] = {}
        self._bytes: dict[int, int] = {}  # node -> bytes fetched, as of its latest report
        self._round_bytes: Counter[int] = Counter()  # for rounds that `take` has yet to return
        self._taken_bytes = 0
        self._trained: ByRound = {}
        self._evaluated: ByRound = {}
        self._sketches: dict[int, dict[int, NDArray[Any]]] = {}

    @property
    def has_begun(self) -> bool:
        """True once a node has reported a round."""
        return bool(self._replies)

    def add(self, node: int, reply: Message) -> Report | None:
        """Validate and record an interim reply; return its report, unless it is ignored.

        Raises ``GossipError`` if it is invalid. Only the node's final reply counts from then on.
        """
        if node not in self._reached or node in self._distrusted:
            return None
        self._seen_at[node] = time.monotonic()
        # The node stays distrusted if the validation below raises.
        self._distrusted.add(node)
        reported = self._read(node, reply)
        trained = records_by_round(reported, reply.content, evaluating=False)
        evaluated = records_by_round(reported, reply.content, evaluating=True)
        self._distrusted.remove(node)

        for round, records in trained.items():
            self._trained.setdefault(round, {})[node] = records
        for round, records in evaluated.items():
            self._evaluated.setdefault(round, {})[node] = records
        for round, sketch in reported.sketches.items():
            self._sketches.setdefault(round, {})[node] = sketch
        report = reported.report
        self._reached[node] = self._reported[node] = report.reached
        self._replies[node] = reply
        self._silent |= self._requests.keys() & report.traffic.silent
        self._add_bytes(node, report)
        self._note_progress(report.reached)
        return report

    def add_reply(self, node: int, report: Report | None) -> None:
        """Record a node's final reply; ``report`` is None if the reply is an error."""
        rounds = []
        if report is None:
            self._failed.add(node)
        else:
            evaluated_in = [round + 1 for round in report.evaluations.evaluated]
            rounds = [*report.rounds, *evaluated_in]
        # If the reply has further rounds, keep the node, so that they do not end without its
        # metrics.
        if max(rounds, default=0) <= self._reached.get(node, 0):
            self._reached.pop(node, None)
        if rounds and len(self._rounds) > 1:
            self._note_progress(max(rounds))

    def take(self, last: int) -> EndedRounds | None:
        """Return the rounds that have ended since the last call, but never round ``last``.

        None ends while a node with a silent peer may still reply, since the order may be repeated.
        """
        if self._silent - self._failed:
            return None
        first = self._last_ended + 1
        while (
            self.has_begun and self._last_ended + 1 < last and self._has_ended(self._last_ended + 1)
        ):
            self._last_ended += 1
        if self._last_ended < first:
            return None
        if self._plan.has_idle_nodes:  # idle nodes owed no reports so far
            self._seen_at |= dict.fromkeys(self._reached, time.monotonic())
        rounds = range(first, self._last_ended + 1)
        model_rounds = range(first - 1, self._last_ended)
        bytes_fetched = {}
        for round in rounds:
            self._taken_bytes += self._round_bytes.pop(round, 0)
            bytes_fetched[round] = self._taken_bytes
        return EndedRounds(
            rounds=rounds,
            trained=_pop_rounds(self._trained, rounds),
            evaluated=_pop_rounds(self._evaluated, model_rounds),
            sketches=_pop_rounds(self._sketches, model_rounds),
            replies=dict(self._replies),
            bytes_fetched=bytes_fetched,
        )

    def last_seen_at(self, nodes: Collection[int]) -> dict[int, float]:
        """Return node -> the time since which it owes a report, on the monotonic clock."""
        if len(self._rounds) > 1 and not self.has_begun:
            return {}  # without leases, a node is silent for many rounds
        return {node: self._seen_at.get(node, self._started_at) for node in nodes}

    def round_of(self, node: int) -> int | None:
        """Return the first turn that a node has not reported, if it reports its rounds at all."""
        if node not in self._reported:
            return None
        later = range(self._reported[node] + 1, self._rounds.stop)
        return next((round for round in later if self._plan.slot(node, round) is not None), None)

    def behind(self, silent: Collection[int]) -> Collection[int]:
        """Return the ``silent`` nodes that block the current round, or all of them if none does."""
        active = self._plan.active(self._last_ended + 1) if self.has_begun else ()
        due = [n for n in active if n in silent and self._reached.get(n, 0) <= self._last_ended]
        return due or silent

    def deadline(self, timeout_s: float, last: int, silent: Collection[int]) -> float:
        """Return the time until which to wait for the ``silent`` nodes, on the monotonic clock.

        Each round may take ``timeout_s``. Without a lease, a node sends nothing until it has
        trained all its rounds.
        """
        num_rounds = max(1, last - self._newest)
        if num_rounds > 1 and all(map(self._has_lease, silent)):
            num_rounds = 1
        return self._progress_at + num_rounds * timeout_s

    def _add_bytes(self, node: int, report: Report) -> None:
        """Count the node's new bytes; quick rounds that it reports together get equal shares."""
        turns = {*report.rounds, report.reached}
        new_bytes = report.traffic.bytes_fetched - self._bytes.get(node, 0)
        share, remainder = divmod(new_bytes, len(turns))
        self._round_bytes.update(dict.fromkeys(turns, share))
        self._round_bytes[report.reached] += remainder
        self._bytes[node] = report.traffic.bytes_fetched

    def _read(self, node: int, reply: Message) -> Reported:
        request, previous_round = self._requests[node], self._reached[node]
        if node not in self._allowed:
            self._allowed[node] = allowed_keys_of(request)
        reported = read_reply(request, reply.content, self._allowed[node])
        report = reported.report
        turns = range(previous_round + 1, min(report.reached + 1, request.last))
        rounds = report.rounds
        if report.reached not in turns or not all(round in turns for round in rounds):
            raise PlanError(
                f"{node_name(node)} reports rounds {rounds!r:.100} up to {report.reached}, but "
                f"they must be after {previous_round} and before {request.last}"
            )
        return reported

    def _has_ended(self, round: int) -> bool:
        reached = (self._reached.get(node, math.inf) for node in self._plan.active(round))
        return round <= self._newest and all(latest >= round for latest in reached)

    def _note_progress(self, round: int) -> None:
        self._newest = max(self._newest, round)
        self._progress_at = time.monotonic()


def _pop_rounds(by_round: dict[int, dict[int, T]], rounds: range) -> dict[int, dict[int, T]]:
    """Remove and return these rounds, sorted by node so that no mean depends on arrival order."""
    return {t: dict(sorted(by_round.pop(t).items())) for t in rounds if t in by_round}
