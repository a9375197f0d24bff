"""The first phase of a segment: decides which nodes take part in it."""

from __future__ import annotations

from collections.abc import Callable

from flwr_gossip.server_free.plans import Plan

from .preparation import check_connections, leave_out_unreached, readmit
from .training_run import TrainingRun


def leave_out_absent(run: TrainingRun) -> None:
    """Leave out the nodes that a resumed run had gone on without.

    Call this only after they have registered, since their peers may have models.
    """
    summed = run.checkpointer.summed_order
    absent = set(run.state.absent).difference(summed.live if summed else ())
    if run.roster.live - absent:
        run.roster.leave_out(absent)


def decide_members(run: TrainingRun, await_minimum: Callable[[], bool]) -> Plan | None:
    """Let nodes return, join and leave; return the plan with those that train next.

    Returns None if ``await_minimum`` says that the user has stopped the run during its wait.
    """
    if order := run.checkpointer.summed_order:  # the sites have the mean of these very nodes
        return run.state.plan.with_live(order.first, order.live)
    readmit(run)
    if not await_minimum():
        return None
    check_connections(run)
    leave_out_unreached(run)
    return run.planner.next_plan(run.spec, run.state)
