"""Adds the nodes' own reasons to the ServerApp's entries about models missing from a secure sum.

The readers of a mean learn only that a node had no model, or took no part. The node itself tells
the ServerApp why, in the same exchange of messages or in an earlier one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from flwr_gossip.server_free.messages import MissingModel, Replacement
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.peers.types import FAILED, MAX_REASON
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.sections.secure_sums import LEFT_OUT, NOT_TRAINED
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.strategies.results import SecureSum


@dataclass(slots=True)
class Causes:
    """The reasons why nodes have added no model to the sums of a run."""

    _failed: dict[tuple[int, int], str] = field(default_factory=dict)  # by round and node
    _skipped: dict[tuple[int, int], str] = field(default_factory=dict)

    def add(self, reports: Mapping[int, Report]) -> None:
        """Remember the reasons in the reports on a segment."""
        for node, report in reports.items():
            for round, summed in report.secure_sums.items():
                if summed.skipped:
                    self._skipped[round, node] = summed.skipped
                if round in report.failed_rounds:
                    self._failed[round, node] = sanitize(report.failed_rounds[round], MAX_REASON)

    def why_skipped(self, round: int, node: int) -> str:
        """Return the reason that a node has given for having no result of a sum, or ""."""
        return self._skipped.get((round, node), "")

    def explained(self, missing: MissingModel) -> MissingModel:
        """Return an entry with its holder's reason, if it has none and that is known."""
        key, subject = (missing.round, missing.holder), f"node {missing.holder}"
        if missing.reason not in (f"{subject} {NOT_TRAINED}", f"{subject} {LEFT_OUT}"):
            return missing
        if key in self._failed:
            reason = f"{subject} {NOT_TRAINED}: {self._failed[key]}"
            return replace(missing, kind=FAILED, reason=reason)
        if key in self._skipped and missing.kind != FAILED:
            # The node was at work and has said so itself, so no connection is to blame.
            return replace(missing, kind=FAILED, reason=f"{missing.reason}: {self._skipped[key]}")
        return missing

    def unread(self, plan: Plan, sums: Mapping[int, SecureSum]) -> Iterator[MissingModel]:
        """Yield entries for the failed trainings in the rounds whose ``sums`` were skipped.

        In a server-directed run, nobody fetches the models of such a round, so nobody reports them
        as missing.
        """
        for round in (round for round, summed in sums.items() if summed.skipped):
            for slot, node in enumerate(plan.active(round)):
                if cause := self._failed.get((round, node)):
                    reason = f"node {node} {NOT_TRAINED}: {cause}"
                    replacement = Replacement.untrained(slot)
                    yield MissingModel(round, slot, node, node, slot, FAILED, reason, *replacement)
