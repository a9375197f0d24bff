"""Updates the run's membership at the ServerApp before a segment.

The main loop calls these steps to test the connections of a new run, to admit joining and returning
nodes, and to drop removed or unreachable ones. An order of empty tasks trains nothing: it makes the
nodes register the run with their peers, and probe other peers.
"""

from __future__ import annotations

from flwr_gossip.strategies.records.chronicle import roster_changes
from flwr_gossip.strategies.values.order import Policy, Task
from flwr_gossip.strategies.values.outcome import Members, NewEvents, NodeChange, ProgressChange

from .training_run import TrainingRun


def connect(run: TrainingRun, policy: Policy) -> None:
    """Let the nodes of a new run test their connections, if the settings act on the result.

    Otherwise they do so with their first segment. Raises ``PeerUnreachable`` if some pairs cannot
    connect and the settings say ``unreachable="refuse"``.

    Nodes that broadcast the initial model also do that here. The broadcast measures their
    bandwidths, by which the first segment divides the work of its all-reduces.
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
    """Let nodes return, join and leave, and notify the peers before any model is read."""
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
    run.carrier.start_anew(change.returned)  # their peers may be new or empty
    if run.runtime.deployed and (change.removed or change.relocated):
        _notify_peers(run, change.removed, change.relocated)
    if change.removed:
        roster.check_alive()


def leave_out_unreached(run: TrainingRun) -> None:
    """Mark the nodes that the ServerApp cannot reach as absent, so that they are not sampled.

    Without idle nodes this is unnecessary, since the next order reveals them anyway.
    """
    unreached = run.runtime.unreached()
    if run.state.plan.has_idle_nodes and not run.spec.orders_models and unreached < run.roster.live:
        for node in sorted(unreached):
            run.roster.mark_cut_off(node, "the ServerApp does not reach it")


def _notify_peers(run: TrainingRun, removed: set[int], relocated: set[int]) -> None:
    """Send all peers the new member list, and have them probe the ``relocated`` (new) peers."""
    roster = run.roster
    for node in sorted(removed) if relocated else ():  # or the new peers would wait for its model
        roster.mark_absent(node, "it was removed, so its peer does not serve new peers")
    # Include the nodes that are idle in the next segment, since it may read their models.
    run.request(dict.fromkeys(roster.live - relocated, Task()), probed=relocated)
    if relocated:
        run.request(dict.fromkeys(relocated, Task()))
