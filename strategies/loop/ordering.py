"""The second and third phase of a segment: plans its order, and sends it to the nodes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from msgspec import structs

from flwr_gossip.server_free.plans import Plan, holders
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.planning.resting import with_only
from flwr_gossip.strategies.values.order import Policy, SegmentOrder, Task, UserRecords
from flwr_gossip.strategies.values.outcome import (
    ProgressChange,
)

from .fetching import mix_again
from .personal_models import AddRounds, errors_after_segment
from .training_run import TrainingRun

Configure = Callable[[SegmentOrder], UserRecords]
"""Returns the records that go with the order of a segment."""

Evaluate = Callable[[Policy], None]
"""Evaluates the models of the latest round, which were trained under this policy."""


def plan_order(
    run: TrainingRun, policy: Policy, configure: Configure, evaluate: Evaluate
) -> tuple[SegmentOrder, UserRecords]:
    """Return the next order with the user's records; ``evaluate`` if these omit an evaluator."""
    order = run.planner.next_order(run.spec, run.state, policy)
    records = configure(_with_all_holders(run.state.plan, order) if policy.by_round else order)
    if records.by_node is not None:
        order = _plan_around(run, policy, order, set(records.by_node), evaluate)
        order = order.only(records.by_node)
    return order, records


def _with_all_holders(plan: Plan, order: SegmentOrder) -> SegmentOrder:
    """Add the simulated nodes that go offline in the round, which a new plan may change."""
    nodes = sorted(holders(plan, order.first))
    return structs.replace(order, tasks=dict.fromkeys(nodes, Task()) | order.tasks)


def _plan_around(
    run: TrainingRun, policy: Policy, order: SegmentOrder, addressed: set[int], evaluate: Evaluate
) -> SegmentOrder:
    """Replan the round so that only the nodes that ``configure_train`` has addressed train."""
    old_plan = run.state.plan
    absent = set(old_plan.active(order.first)) - run.roster.live
    waiting_policy = replace(policy, waits_for_metrics=True)
    plan = old_plan
    if run.spec.has_common_model:
        plan = with_only(old_plan, order.first, addressed | absent)
    if plan is not old_plan:
        if order.evaluated:  # evaluate first, since an omitted node gets no order in this round
            mix_again(run, with_mean=False)
            evaluate(waiting_policy)
        run.apply(ProgressChange(plan=plan))
    run.apply(*run.runtime.time.follow(plan, order.first))
    if plan is old_plan:
        return order
    return run.planner.next_order(run.spec, run.state, waiting_policy)


def send_order(
    run: TrainingRun, order: SegmentOrder, records: UserRecords, add_rounds: AddRounds
) -> Answers:
    """Journal an order, have the nodes carry it out, and time it for the next ones."""
    if run.runtime.deployed:
        plan = run.state.plan
        live = plan.live_in(order.first) or tuple(range(plan.num_nodes))
        order = structs.replace(order, live=live)
    run.apply(ProgressChange(order=order))
    with errors_after_segment(run, add_rounds) as add:
        answers, wall_s = run.train(order, records, add)
    if not answers.new_form:
        num_rounds = order.last - order.first + 1
        run.planner.scheduler.record_duration(num_rounds, answers.rounds_s, wall_s)
    return answers
