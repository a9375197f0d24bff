"""Finds out whether the clients need the arrays that they do not return.

If the option ``unreturned`` is left open, ``serverless`` drops these arrays, as FedAvg does, and
warns once. But a client may read a frozen backbone from its message. So if all nodes that were
asked fail their first training or evaluation without the arrays, that order is given again with
them. If this helps, they are handed out for the rest of the run, also after a resume. If not, the
order is carried out once more without them.

- Each repetition begins with the ``Context.state`` from before the order. Global variables and
  files are not restored.
- In a deployment, the order usually includes round 1, which then counts twice for epsilon.
- A client that loads whatever arrives does not fail, and goes on without the arrays. Code at the
  server, such as ``evaluate_fn``, lacks them until a client has failed. Both need
  ``unreturned="keep"``.
- If a training first leaves arrays out in the middle of a segment, its later rounds are not
  repeated. Nor is any order with ``wait_for``, since late nodes may still be at work.
"""

from __future__ import annotations

from flwr_gossip.server_free.arrays.layouts import omitted_arrays
from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.values.order import EvaluationOrder, Order, SegmentOrder
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

TRAINING = "training"
EVALUATION = "evaluation"

NEEDED = (
    "All nodes failed without the arrays that their training does not return, and a second attempt "
    "with them has succeeded. So these are handed out from now on, and would overwrite a node's "
    "own layers. Write unreturned='keep' to confirm that, or 'drop' to rule it out."
)


def may_be_repeated(spec: RunSpec, state: RunState, order: Order) -> bool:
    """Return whether an order may have the first calls that lack the unreturned arrays."""
    if not spec.drops_by_default or state.unreturned or spec.settings.wait_for < 1:
        return False
    names = order.model.model.names if order.model else state.names
    is_dropped = bool(omitted_arrays(names, spec.signature))
    if isinstance(order, EvaluationOrder):
        return is_dropped and any(task.evaluate for task in order.tasks.values())
    if order.first == 1:  # nobody knows yet what the training returns
        return order.last > 1 and len(spec.signature) > 1
    if not (is_dropped and order.has_rounds):
        return False
    # A round with several models has several orders, and the peers can only drop it as a whole.
    return not order.model or set(state.plan.active(order.first)) <= {VACANT, *order.tasks}


def first_calls(spec: RunSpec, order: Order, answers: Answers, roster: Roster) -> dict[str, bool]:
    """Return for each kind of these calls that was made whether it has succeeded at any node."""
    evaluating = roster.evaluating & roster.live & set(answers.recipients) & answers.replies.keys()
    reports = {node: one.report for node, one in answers.reports.items()}
    if isinstance(order, EvaluationOrder):
        asked = [node for node in evaluating if order.tasks[node].evaluate]
        has_succeeded = any(node in reports and not reports[node].failure for node in asked)
        return {EVALUATION: has_succeeded} if asked else {}
    # A node without examples may not even look at the arrays.
    trained = [one for one in reports.values() if one.model.returned is not None]
    if order.first == 1 and not any(
        omitted_arrays(r.model.returned or (), spec.signature) for r in trained
    ):
        return {}
    round = max(2, order.first)
    calls = {}
    if any(round in one.failed_rounds for one in reports.values()):
        calls[TRAINING] = False
    if any(round in one.rounds for one in trained):
        calls[TRAINING] = True
    if any(round - 1 in order.tasks[n].evaluate_after for n in evaluating):
        calls[EVALUATION] = any(round - 1 in one.evaluations.evaluated for one in reports.values())
    return calls


def has_failed_first_calls(order: Order, ended: EndedRounds) -> bool:
    """Return whether rounds of a first segment that is still running call for a repetition."""
    if 2 not in ended.rounds or not isinstance(order, SegmentOrder):
        return False
    evaluates = any(1 in task.evaluate_after for task in order.tasks.values())
    return not ended.trained.get(2) or (evaluates and not ended.evaluated.get(1))
