"""Follows the sums under the default masks at the ServerApp: their members, and which are lost."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from itertools import zip_longest
from logging import INFO, WARNING

from flwr_gossip.server_free.messages import HAS_FAILED, OTHER_MODELS, OVERDUE, MissingModel
from flwr_gossip.server_free.peers.types import FAILED
from flwr_gossip.server_free.sections.secure_sums import NOT_TRAINED
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.results import SecureSum
from flwr_gossip.strategies.seams import AddOn
from flwr_gossip.strategies.values.order import Order, SegmentOrder
from flwr_gossip.strategies.values.outcome import MixingChange, Outcome, SecureChange
from flwr_gossip.strategies.values.state import RunState

from .sums import reword, sums_in


class MaskedRun(AddOn):
    """Reads the reports of a masked run, whose nodes mention a sum only if they have lost it.

    If the run ``is_planned``, each round has one mean, of all its trainings.
    """

    def __init__(self, is_planned: bool) -> None:
        self._is_planned = is_planned
        self._members: dict[int, tuple[int, ...]] = {}  # by round, for its latest mean
        self._has_named_pair = False

    def add_mean(self, round: int, members: Collection[int]) -> None:
        """Note the nodes that have a model and a weight in a mean; say once if they are two."""
        self._members[round] = tuple(members)
        if len(members) == 2 and not self._has_named_pair:
            self._has_named_pair = True
            text = (
                "A mean of round %d has only two members, %s, so each can work out the other's "
                "update, as with a server."
            )
            log(INFO, text, round, node_list(members))

    def read(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return the sums that nodes have lost in an order."""
        reports = {node: reported.report for node, reported in answers.reports.items()}
        outcome: Outcome = []
        for round, by_node in sorted(sums_in(reports).items()):
            if nodes := [node for node, report in by_node.items() if report.skipped]:
                reason = reword(nodes[0], by_node[nodes[0]].skipped)
                outcome.append(lost_sum(state, round, nodes, reason))
        if isinstance(order, SegmentOrder) and order.has_rounds:
            for round in range(order.first, answers.last + 1):
                members = _weighted_nodes(answers, round)
                if self._is_planned:
                    self.add_mean(round, members)
                else:  # its sum may be lost before the strategy asks for a mean
                    self._members[round] = tuple(members.union(self._members.get(round, ())))
        return outcome

    def why_untrained(self, state: RunState) -> str:
        """Return the error of a run in which every sum was lost for all its members, or ""."""
        sums = state.result.secure_sums
        if not sums:
            return ""
        for round in range(1, state.last + 1):
            lost = sums[round].lost if round in sums else ()
            # Of a round before a resume, only the nodes that were to train are known.
            if set(self._members.get(round, state.plan.active(round))).difference(lost):
                return ""
        first = min(sums)
        return (
            "every masked sum was lost, so there is no trained model. The cause in round "
            f"{first}: {sums[first].skipped}."
        )


def _weighted_nodes(answers: Answers, round: int) -> set[int]:
    """Return the nodes that have trained in a round, and have examples if those count."""
    return {
        node
        for node, reported in answers.reports.items()
        for trained, size in zip_longest(reported.report.rounds, reported.sizes, fillvalue=1)
        if trained == round and size
    }


def failed_trainings(
    roster: Roster, round: int, nodes: Sequence[int], trained: Collection[int], overdue: set[int]
) -> MixingChange:
    """Report the slots that are not ``trained``, since no member of a masked sum asks for them."""
    missing = []
    for slot, node in enumerate(nodes):
        if slot not in trained:
            cause = OVERDUE if node in overdue else HAS_FAILED
            reason = f"node {node} {NOT_TRAINED}: {cause}"
            entry = MissingModel(round, slot, node, node, slot, FAILED, reason, OTHER_MODELS)
            missing.append(roster.with_holder_reason(entry))
    return MixingChange(missing_models=tuple(missing))


def lost_sum(
    state: RunState, round: int, nodes: Collection[int], reason: str, level: int = WARNING
) -> SecureChange:
    """Log that a sum of ``round`` is lost for ``nodes``, and return the change for the verdict."""
    log(level, "The masked sum of round %d was lost for %s: %s.", round, node_list(nodes), reason)
    earlier = state.result.secure_sums.get(round, SecureSum(()))
    lost = tuple(sorted({*earlier.lost, *nodes}))
    return SecureChange(trainings={round: SecureSum((), skipped=reason, lost=lost)})
