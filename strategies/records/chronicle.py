"""Describes the changes of a run's roster, its start and its resumes as events."""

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
    """Return an event for the nodes that these ``failures`` have made absent.

    They were in an order from round ``first`` on. A node is absent from the first of the rounds at
    the order's end in which its models were ``missing``. If none was, it is absent after the
    round that ``last_read`` returns for it.
    """
    causes = {
        node: reason
        for node, reason in failures
        if node not in roster.live and node not in roster.removed
    }
    if not causes:
        return ()
    lacking: dict[int, set[int]] = {node: set() for node in causes}
    unanswered = set()
    for one in missing:
        if one.holder in lacking:
            lacking[one.holder].add(one.round)
            if one.kind in NO_ANSWER:
                unanswered.add((one.holder, one.round))
    groups: dict[tuple[int, str, bool], list[int]] = {}
    for node, cause in causes.items():
        round = max(lacking[node] or (first, last_read(node) + 1))
        while round - 1 in lacking[node]:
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
    return tuple(Event.now(kind, first, some) for kind, some in nodes.items() if some)
