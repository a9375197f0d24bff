"""Records at the ServerApp the sums and trainings that sites have lost under the default masks."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from logging import WARNING

from flwr_gossip.server_free.messages import HAS_FAILED, OTHER_MODELS, OVERDUE, MissingModel
from flwr_gossip.server_free.peers.types import FAILED
from flwr_gossip.server_free.sections.secure_sums import NOT_TRAINED
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.results import SecureSum
from flwr_gossip.strategies.seams import AddOn
from flwr_gossip.strategies.values.order import Order
from flwr_gossip.strategies.values.outcome import MixingChange, Outcome, SecureChange
from flwr_gossip.strategies.values.state import RunState

from .sums import reword, sums_in


class MaskedRun(AddOn):
    """Reads the reports of a planned run, whose nodes mention a sum only if they have lost it."""

    def read(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return the sums that nodes have lost in an order."""
        reports = {node: reported.report for node, reported in answers.reports.items()}
        outcome: Outcome = []
        for round, by_node in sorted(sums_in(reports).items()):
            if nodes := [node for node, report in by_node.items() if report.skipped]:
                reason = reword(nodes[0], by_node[nodes[0]].skipped)
                outcome.append(lost_sum(state, round, nodes, reason))
        return outcome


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
