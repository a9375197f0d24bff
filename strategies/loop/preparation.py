"""The steps before a segment: nodes register with their peers, return, join and leave."""

from __future__ import annotations

import time
from collections.abc import Iterable

from ...server_free.errors import CheckpointError
from ...server_free.messages import MAX_TEXT, Report
from ...server_free.support.logs import brief
from ..planning.unfinished import Survey
from ..records.chronicle import roster_changes
from ..run.order import Task
from ..run.outcome import Members, Outcome
from .training_run import TrainingRun

_NUM_RETRIES = 12
"""How often an unattended resume asks a site again, whose peer may still be starting."""


def connect(run: TrainingRun) -> Survey:
    """Let the nodes register a resumed run with their peers, and test their connections.

    The peers still hold the models of the earlier run, but serve them only to clients that have the
    key of the run that is registered. In a new run the nodes do both with their first segment,
    unless the settings say what to do about pairs that cannot connect. Raises ``PeerUnreachable``
    if there are some and the settings say ``unreachable="refuse"``, and ``CheckpointError`` if a
    peer refuses the resumed run. Returns how far the nodes of a resumed run have come.
    """
    roster = run.roster
    is_resumed = run.spec.run_no > 0
    if not run.runtime.deployed or not (is_resumed or roster.connections.mode != "report"):
        return {}
    reports = _registered(run, roster.live, is_resumed)
    if run.checkpoint and run.checkpoint.is_unattended:
        # Nobody would resume again. A site that keeps failing then counts as one that is away.
        for _ in range(_NUM_RETRIES if is_resumed else 0):
            failed = [node for node, report in reports.items() if report.failure]
            if not failed:
                break
            time.sleep(run.spec.settings.peer_timeout)
            for node in failed:
                roster.enter(node, roster.members[node])
                del reports[node]
            run.carrier.start_anew(failed)
            reports |= _registered(run, failed, is_resumed)
    elif is_resumed:
        for node, report in sorted(reports.items()):
            # Going on without it would move the checkpoint past models that it still has.
            if report.failure:
                raise CheckpointError(
                    f"node {node} cannot resume the run: {brief(report.failure, MAX_TEXT)}. "
                    "Nothing was trained; correct this and resume again."
                )
    roster.check_alive()
    roster.connections.check(roster.live)
    return {node: report.progress for node, report in reports.items() if report.progress}


def _registered(run: TrainingRun, nodes: Iterable[int], is_resumed: bool) -> dict[int, Report]:
    answers = run.request(dict.fromkeys(nodes, Task(survey=is_resumed)))
    return {node: one.report for node, one in answers.reports.items()}


def readmit(run: TrainingRun) -> None:
    """Let nodes return, join and leave, and tell the peers before any model is read."""
    roster, state = run.roster, run.state
    change = run.planner.arrivals.poll(state.plan, None if state.is_over else state.last + 1)
    if not (change.removed or change.returned or change.moved):
        return
    newcomers = roster.members[len(roster.members) - len(change.plan.joined) :]
    members = Members(
        newcomers=tuple(member.join_reply for member in newcomers),
        joined=change.plan.joined,
        removed=tuple(sorted(roster.removed)),
    )
    events = roster_changes(change, state.plan.num_nodes, state.last + 1)
    returned = tuple(change.returned)
    run.apply(Outcome(plan=change.plan, members=members, returned=returned, events=events))
    run.carrier.start_anew(change.returned)  # their peers may be other ones, or be empty
    if run.runtime.deployed and (change.removed or change.moved):
        _tell_peers(run, change.removed, change.moved)
    if change.removed:
        roster.check_alive()


def leave_out_unreached(run: TrainingRun) -> None:
    """Let idle nodes that the ServerApp has lost become absent, so that a plan draws only others.

    Without idle nodes, the next order shows that anyway.
    """
    unreached = run.runtime.unreached()
    if run.state.plan.has_idle_nodes and not run.spec.orders_models and unreached < run.roster.live:
        for node in sorted(unreached):
            run.roster.mark_cut_off(node, "the ServerApp does not reach it")


def _tell_peers(run: TrainingRun, removed: set[int], moved: set[int]) -> None:
    """Give all peers the new list of members, and let them probe the peers that have ``moved``."""
    roster = run.roster
    for node in sorted(removed) if moved else ():  # else these would wait for its model
        roster.mark_absent(node, "it was removed, so its peer does not serve new peers")
    # Also the nodes that the next segment does not need: their models may be read in it.
    run.request(dict.fromkeys(roster.live - moved, Task()), probed=moved)
    if moved:
        run.request(dict.fromkeys(moved, Task()))
