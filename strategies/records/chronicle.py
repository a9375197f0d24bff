"""Turns membership changes into events: nodes that become absent, return, join or are removed.

The ServerApp's loop records these events in the run folder and the checkpoint.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterable

from msgspec.structs import replace

from flwr_gossip.server_free.messages import NO_ANSWER, MissingModel
from flwr_gossip.server_free.runs.events import Event, Kind
from flwr_gossip.strategies.nodes.arrivals import RosterChange
from flwr_gossip.strategies.nodes.roster import Roster


def absences(
    roster: Roster,
    failures: Iterable[tuple[int, str]],
    missing: Iterable[MissingModel],
    first: int,
    last_read: Callable[[int], int] = lambda node: 0,
) -> tuple[Event, ...]:
    """Return events for the nodes that ``failures``, pairs of node and reason, have made absent.

    The nodes were in an order that began with round ``first``. A node's absence begins with the
    last unbroken streak of rounds in which its models were ``missing``. If no model was missing, it
    begins after the round that ``last_read`` returns for the node.
    """
    causes = {
        node: reason
        for node, reason in failures
        if node not in roster.live and node not in roster.removed
    }
    if not causes:
        return ()
    missing_rounds: dict[int, set[int]] = {node: set() for node in causes}
    unanswered = set()
    for entry in missing:
        if entry.holder in missing_rounds:
            missing_rounds[entry.holder].add(entry.round)
            if entry.kind in NO_ANSWER:
                unanswered.add((entry.holder, entry.round))
    groups: dict[tuple[int, str, bool], list[int]] = {}
    for node, cause in causes.items():
        round = max(missing_rounds[node] or (first, last_read(node) + 1))
        while round - 1 in missing_rounds[node]:
            round -= 1
        is_unreachable = node in roster.cut_off or (node, round) in unanswered
        groups.setdefault((round, cause, is_unreachable), []).append(node)
    events, now = [], time.monotonic()
    for (round, cause, is_unreachable), nodes in groups.items():
        since_s = now - min(roster.left_at.get(node, now) for node in nodes)
        event = Event.now("absence", round, nodes, cause, since_s)
        events.append(replace(event, is_unreachable=is_unreachable))
    return tuple(events)


def roster_changes(change: RosterChange, num_nodes: int, first: int) -> tuple[Event, ...]:
    """Return the events of a ``change`` before round ``first``, in a run that had ``num_nodes``."""
    nodes: dict[Kind, Collection[int]] = {
        "removal": change.removed,
        "return": change.returned,
        "join": range(num_nodes, change.plan.num_nodes),
    }
    return tuple(Event.now(kind, first, changed) for kind, changed in nodes.items() if changed)
