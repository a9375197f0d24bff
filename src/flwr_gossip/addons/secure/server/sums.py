"""Merges the nodes' reports on each secure sum at the ServerApp, and decides when to give up.

A sum counts as *opened* if any node has unmasked it: the others fetch the mean from that node. It
is skipped otherwise, and the model stays as it was.

A run gives up after ten skipped trainings in a row, or after two that the sites have refused
because of an earlier sum from the same model. It first waits for absent nodes whose SuperNodes are
online. It then ends as if it were stopped, so that its model is saved, and raises ``NoNodesLeft``.
A run in which no sum has opened raises that error too, and saves no model.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice, takewhile
from logging import DEBUG, WARNING

from flwr_gossip.server_free.arrays.weighting import EQUAL_WEIGHTS
from flwr_gossip.server_free.errors import ModError
from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, MOST_WITHHELD, SumReport
from flwr_gossip.server_free.support.logs import (
    format_count,
    format_list,
    log,
    node_list,
    sanitize,
    warn_once,
)
from flwr_gossip.server_free.support.names import node_name
from flwr_gossip.strategies.results import GossipResult, SecureSum
from flwr_gossip.strategies.values.outcome import NewEvents, Outcome, SecureChange

MAX_SKIPPED = 10
MAX_REFUSED = 2

_UNEVEN = f"Nodes have very different numbers of examples, but {EQUAL_WEIGHTS}"

Reported = Mapping[int, Mapping[int, SumReport]]
"""Round -> node -> its report on the sum."""


def sums_in(reports: Mapping[int, Report]) -> Reported:
    """Return the sums in the nodes' reports."""
    sums: dict[int, dict[int, SumReport]] = {}
    for node, report in sorted(reports.items()):
        for round, sum_report in report.secure_sums.items():
            sums.setdefault(round, {})[node] = sum_report
    return sums


@dataclass(slots=True)
class SumWatch:
    """Records and logs the sums of one run; ``warned`` has the warnings so far."""

    warned: set[str]
    weighted_by: str | None = None  # the train metric that all nodes must report if any does
    has_network: bool = False  # a simulated one
    _members: tuple[int, ...] = ()  # of the latest training's sum that has opened
    _refused: set[int] = field(default_factory=set)  # the rounds whose training a site has refused

    def trainings(self, result: GossipResult, reported: Reported) -> Outcome:
        """Log and return the sums that are not in ``result`` yet."""
        new = [round for round in sorted(reported) if round not in result.secure_sums]
        sums = {round: _combined(reported[round]) for round in new}
        events = []
        for round, summed in sums.items():
            if any(self.weighted_by in report.withheld for report in reported[round].values()):
                raise ModError(
                    f"in round {round}, only some nodes return the train metric "
                    f"{self.weighted_by!r}. Return it at all nodes, or write weighting='equal'."
                )
            self._log(f"round {round}", "training", summed, reported[round])
            for report in reported[round].values():
                if report.is_uneven:
                    warn_once(self.warned, "uneven", _UNEVEN)
            if any(report.is_refusal for report in reported[round].values()):
                self._refused.add(round)
            if summed.skipped:
                events.append(Event.now("skip", round, reported[round], summed.skipped))
            elif summed.members != self._members:
                self._members = summed.members
                events.append(Event.now("group", round, summed.members))
            if summed.retries and not summed.skipped:
                events.append(Event.now("retry", round, summed.members, _times(summed.retries)))
        return [SecureChange(trainings=sums), NewEvents(tuple(events))]

    def evaluations(self, reported: Reported) -> Outcome:
        """Return the sums of the metrics of an evaluation."""
        sums = {round: _combined(by_node) for round, by_node in reported.items()}
        events = []
        for round, summed in sums.items():
            self._log(f"the evaluation after round {round}", "evaluation", summed, reported[round])
            if summed.skipped:
                events.append(Event.now("evaluation skip", round, reported[round], summed.skipped))
        return [SecureChange(evaluations=sums), NewEvents(tuple(events))]

    def why_stuck(self, result: GossipResult, resumed: int) -> str:
        """Return why further rounds are useless, or ""; only rounds after ``resumed`` count."""
        sums = result.secure_sums
        latest = islice(reversed(sums), MAX_SKIPPED)
        streak = list(takewhile(lambda round: round > resumed and sums[round].skipped, latest))
        if not streak:
            return ""
        reason = sums[streak[0]].skipped
        if len(streak) >= MAX_REFUSED and self._refused.issuperset(streak[:MAX_REFUSED]):
            return f"the sites refuse all further rounds: {reason}."
        if len(streak) >= MAX_SKIPPED:
            return f"the last {len(streak)} secure sums were skipped, the latest because {reason}."
        return ""

    def why_untrained(self, result: GossipResult) -> str:
        """Return the error of a run that has had only skipped sums; else ""."""
        sums = result.secure_sums
        if not sums or not all(summed.skipped for summed in sums.values()):
            return ""
        first = min(sums)
        hint = ""
        if result.unreachable:
            hint = " Some peers cannot connect to each other; the log names them."
        return (
            f"no secure sum has opened in {format_count(len(sums), 'round')}, so there is no "
            f"trained model. That of round {first} was skipped because {sums[first].skipped}.{hint}"
        )

    def _log(
        self, subject: str, kind: str, summed: SecureSum, reports: Mapping[int, SumReport]
    ) -> None:
        outsiders: dict[str, list[int]] = {}
        for node, report in reports.items():
            if report.skipped and node not in summed.members:
                outsiders.setdefault(report.skipped, []).append(node)
        # As warnings, these go through the log's filter of repeats, which thins out a streak.
        if summed.skipped:
            effect = "The model stays as it was" if kind == "training" else "There are no metrics"
            log(
                WARNING,
                "The secure sum of %s was skipped: %s. %s.",
                subject,
                summed.skipped,
                effect,
            )
        elif outsiders:  # a node that leaves also makes the others repeat the sum
            for reason, nodes in outsiders.items():
                text = "The secure sum of %s was opened without %s: %s."
                # In a simulation, the cause is a configured outage or a failure that is logged.
                level = DEBUG if self.has_network and reason.endswith(LEFT_OUT) else WARNING
                log(level, text, subject, node_list(nodes), reword(min(nodes), reason))
        elif summed.retries:
            text = "The secure sum of %s was repeated %s, since a member's messages were missing."
            log(WARNING, text, subject, _times(summed.retries))
        self._warn_of_withheld(subject, kind, reports)

    def _warn_of_withheld(self, subject: str, kind: str, reports: Mapping[int, SumReport]) -> None:
        """Name each value that is left out of a sum of this ``kind`` for the first time."""
        topics = {f"withheld {kind} {n}": n for r in reports.values() for n in r.withheld}
        if new := sorted(repr(topics[topic]) for topic in topics.keys() - self.warned):
            self.warned.update(topics)
            text = (
                "The %s returns %s, which stays at the nodes in the secure sum of %s: a sum takes "
                "only numbers that all of them report, and lists of the same length. With "
                "site_metrics=True, each node reports all its own values."
            )
            log(WARNING, text, kind, format_list(new, MOST_WITHHELD), subject)


def _combined(reports: Mapping[int, SumReport]) -> SecureSum:
    retries = max(report.retries for report in reports.values())
    if groups := Counter(r.members for r in reports.values() if not r.skipped):
        return SecureSum(groups.most_common(1)[0][0], retries)
    # If a node has refused, that is the cause: the others only notice that it is missing.
    refusals = {report.skipped for report in reports.values() if report.is_refusal}
    reasons = Counter(report.skipped for report in reports.values())
    reason = max(reasons, key=lambda text: (text in refusals, reasons[text]))
    node = min(node for node, report in reports.items() if report.skipped == reason)
    return SecureSum((), retries, reword(node, reason))


def reword(node: int, reason: str) -> str:
    """Return a node's own reason in the ServerApp's words."""
    return sanitize(reason.replace("this node", node_name(node)), MAX_TEXT)


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"
