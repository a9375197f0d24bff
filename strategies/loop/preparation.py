"""The steps before a segment: nodes register with their peers, return, join and leave."""

from __future__ import annotations

from flwr_gossip.strategies.records.chronicle import roster_changes
from flwr_gossip.strategies.values.order import Policy, Task
from flwr_gossip.strategies.values.outcome import Members, NewEvents, NodeChange, ProgressChange

from .training_run import TrainingRun


def connect(run: TrainingRun, policy: Policy) -> None:
    """Let the nodes of a new run test their connections, if the settings act on the result.

    Otherwise they do so with their first segment. Raises ``PeerUnreachable`` if some pairs cannot
    connect and the settings say ``unreachable="refuse"``.

    Nodes that pass the initial model on do that now too. It shows the speeds of their lines, by
    which the first segment divides its averages.
    """
    roster = run.roster
    if run.runtime.deployed and roster.connections.mode != "report":
        run.request(dict.fromkeys(roster.live, Task()))
        roster.check_alive()
        roster.connections.check(roster.live)
    elif nodes := run.planner.first_averagers(run.spec, run.state.plan, policy):
        run.request(dict.fromkeys(nodes, Task()))
        roster.check_alive()


def readmit(run: TrainingRun) -> None:
    """Let nodes return, join and leave, and tell the peers before any model is read."""
    roster, state = run.roster, run.state
    change = run.planner.arrivals.poll(state.plan, None if state.is_over else state.last + 1)
    if not (change.removed or change.returned or change.relocated):
        return
    newcomers = roster.members[len(roster.members) - len(change.plan.joined) :]
    members = Members(
        newcomers=tuple(member.join_reply for member in newcomers),
        joined=change.plan.joined,
        removed=tuple(sorted(roster.removed)),
    )
    events = roster_changes(change, state.plan.num_nodes, state.last + 1)
    nodes = NodeChange(members=members, returned=tuple(change.returned))
    run.apply(ProgressChange(plan=change.plan), nodes, NewEvents(events))
    run.carrier.start_anew(change.returned)  # their peers may be other ones, or be empty
    if run.runtime.deployed and (change.removed or change.relocated):
        _tell_peers(run, change.removed, change.relocated)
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
