"""Updates the run's membership at the ServerApp before a segment.

The main loop calls these steps to test the connections of a new run, to admit joining and returning
nodes, and to drop removed or unreachable ones. An order of empty tasks trains nothing: it makes the
nodes register the run with their peers, and probe other peers.
"""

from __future__ import annotations

import time
from collections import Counter

from flwr_gossip.server_free.plans import holders
from flwr_gossip.server_free.support.logs import WaitLog, node_list
from flwr_gossip.strategies.nodes.connections import Pair
from flwr_gossip.strategies.records.chronicle import roster_changes
from flwr_gossip.strategies.values.order import Policy, Task
from flwr_gossip.strategies.values.outcome import Members, NewEvents, NodeChange, ProgressChange

from .training_run import TrainingRun

_NUM_RETESTS = 2
"""How often a failed probe must fail again, at least, before the run stops."""

_BUSY_KINDS = ("timed-out", "no-relay", "failed")
"""The kinds of failed probes that an overloaded machine or relay can cause."""

_BUSY_S = 60.0
"""Seconds for which such probes are repeated, in addition to ``peer_timeout``."""


def connect(run: TrainingRun, policy: Policy) -> None:
    """Send the nodes of a new run an empty order, if the first segment needs its results.

    Usually it does not, and the nodes probe each other's peers with that segment. But nodes that
    broadcast the initial model do that here. The broadcast measures their bandwidths, by which the
    first segment divides the work of its all-reduces.
    """
    nodes = run.planner.first_averagers(run.spec, run.state.plan, policy)
    if nodes:
        run.request(dict.fromkeys(nodes, Task()))
    run.roster.check_alive()


def check_connections(run: TrainingRun) -> None:
    """Raise ``PeerUnreachable`` if a site is online, but a node that needs it has never reached it.

    One failed probe proves little: the site may have been offline, restarting or busy. So the probe
    is repeated for ``peer_timeout`` or longer, and the site must answer an order before and after
    each repetition. A site that does not is absent. Without a failure or a doubt, nothing is sent.
    """
    roster, connections = run.roster, run.roster.connections
    if not run.runtime.deployed or connections.mode == "report":
        return
    _probe_untested(run)
    patience_s = run.spec.settings.peer_timeout
    first_retest_at: dict[Pair, float] = {}
    num_retests: Counter[Pair] = Counter()
    wait_log = WaitLog()
    while failures := connections.blocked(run.state.plan, _online(run)):
        answering = {failure.holder for failure in failures}
        run.probe(answering)
        roster.check_alive()
        failures = connections.blocked(run.state.plan, _online(run))
        failures = [failure for failure in failures if failure.holder in answering]
        for failure in failures:
            pair = failure.reader, failure.holder
            elapsed_s = time.monotonic() - first_retest_at.setdefault(pair, time.monotonic())
            limit_s = patience_s + (_BUSY_S if failure.kind in _BUSY_KINDS else 0.0)
            if num_retests[pair] >= _NUM_RETESTS and elapsed_s >= limit_s:
                raise connections.error(failure)
            num_retests[pair] += 1
        if not failures:
            continue
        if max(num_retests.values()) > 1:  # the first repetition is immediate, and usually succeeds
            wait_log.update(f"no connection to {node_list(answering)}: still trying")
            time.sleep(patience_s / _NUM_RETESTS)
        connections.discard(failures)
        run.probe({failure.reader for failure in failures}, answering)
        roster.check_alive()


def _probe_untested(run: TrainingRun) -> None:
    """Have the nodes of the next round probe the peers that are new or in doubt."""
    readers = _online(run)
    if run.state.is_over or not (untested := run.roster.connections.take_untested(readers)):
        return
    plan = run.state.plan
    if plan.is_known_ahead and not run.spec.orders_models:  # idle nodes may be thousands
        active = readers.intersection(holders(plan, run.state.last + 1)) - untested
        readers = active or readers
    run.probe(readers | untested, untested)
    run.roster.check_alive()


def _online(run: TrainingRun) -> set[int]:
    return run.roster.live - run.runtime.unreached()


def readmit(run: TrainingRun) -> None:
    """Let nodes return, join and leave, and notify the peers before any model is read."""
    roster, state = run.roster, run.state
    change = run.planner.arrivals.poll(state.plan, None if state.is_over else state.last + 1)
    returned = set(change.returned) - change.relocated
    for node in run.splits.leave_out_still_apart(returned, state.layout(run.spec)):
        change.returned.remove(node)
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
    roster.connections.relocate(relocated)
    for node in sorted(removed) if relocated else ():  # or the new peers would wait for its model
        roster.mark_absent(node, "it was removed, so its peer does not serve new peers")
    # Include the nodes that are idle in the next segment, since it may read their models.
    run.request(dict.fromkeys(roster.live - relocated, Task()), probed=relocated)
    if relocated:
        run.request(dict.fromkeys(relocated, Task()))
