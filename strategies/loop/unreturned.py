"""Detects by trial whether clients need arrays that they do not return, such as frozen layers.

If the option ``unreturned`` is not set, ``serverless`` drops these arrays from the model, as FedAvg
does. But a client may read a frozen backbone from its message. So if all nodes that
were asked fail their first training or evaluation without the arrays (the *first calls*), the
ServerApp retries that order with them. If this helps, the arrays are kept for the rest of the run,
also after a resume. If not, the order runs once more without them. :class:`.TrainingRun` does the
retries, based on the checks here.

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
from flwr_gossip.strategies.nodes.interims import EndedRounds
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.values.order import EvaluationOrder, Order, SegmentOrder
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

TRAINING = "training"
EVALUATION = "evaluation"


def may_have_first_calls(spec: RunSpec, state: RunState, order: Order) -> bool:
    """Return whether an order may contain the first calls without the unreturned arrays."""
    if not spec.drops_by_default or state.unreturned or spec.settings.wait_for < 1:
        return False
    names = order.model.model.names if order.model else state.names
    is_dropped = bool(omitted_arrays(names, spec.signature))
    if isinstance(order, EvaluationOrder):
        return is_dropped and any(task.evaluate for task in order.tasks.values())
    if order.first == 1:  # nobody knows yet what the training returns
        return order.last > 1 and len(spec.signature) > 1
    return is_dropped and order.has_rounds and order.has_whole_rounds(state.plan)


def first_calls(spec: RunSpec, order: Order, answers: Answers, roster: Roster) -> dict[str, bool]:
    """Return each kind of first call that was made -> whether it has succeeded at any node."""
    evaluating = roster.evaluating & roster.live & set(answers.recipients) & answers.replies.keys()
    reports = {node: reported.report for node, reported in answers.reports.items()}
    if isinstance(order, EvaluationOrder):
        evaluators = [node for node in evaluating if order.tasks[node].evaluate]
        has_succeeded = any(node in reports and not reports[node].failure for node in evaluators)
        return {EVALUATION: has_succeeded} if evaluators else {}
    # A node without examples may not even look at the arrays.
    trained = [report for report in reports.values() if report.model.returned is not None]
    if order.first == 1 and not any(
        omitted_arrays(r.model.returned or (), spec.signature) for r in trained
    ):
        return {}
    round = max(2, order.first)
    calls = {}
    if any(round in report.failed_rounds for report in reports.values()):
        calls[TRAINING] = False
    if any(round in report.rounds for report in trained):
        calls[TRAINING] = True
    if any(round - 1 in order.tasks[n].evaluate_after for n in evaluating):
        calls[EVALUATION] = any(round - 1 in r.evaluations.evaluated for r in reports.values())
    return calls


def has_failed_first_calls(order: Order, ended: EndedRounds) -> bool:
    """Return whether interim reports of the first segment show that it must be retried."""
    if 2 not in ended.rounds or not isinstance(order, SegmentOrder):
        return False
    evaluates = any(1 in task.evaluate_after for task in order.tasks.values())
    return not ended.trained.get(2) or (evaluates and not ended.evaluated.get(1))
