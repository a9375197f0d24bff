"""Describes the changes of a run's roster, its start and its resumes as events."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable

from msgspec.structs import replace

from ...server_free.messages import NO_ANSWER, MissingModel
from ...server_free.runs.events import Event, Kind, still_absent
from ..nodes.arrivals import RosterChange
from ..nodes.roster import Roster
from .saved_run import SavedRun


def opening(saved: SavedRun | None, live: Collection[int]) -> tuple[Event, ...]:
    """Return the first events of a run, which resumes ``saved`` with the ``live`` nodes."""
    if saved is None:
        return (Event.now("start", 1),)
    round = saved.state.last + 1
    resume = Event.now("resume", round, since_s=max(0.0, time.time() - saved.written)).over()
    # The nodes that were lost in the last segment return later, as in an unbroken run.
    back = still_absent(saved.outcome.events).intersection(live).difference(saved.state.absent)
    return (resume, Event.now("return", round, back)) if back else (resume,)


def absences(
    roster: Roster, failures: Iterable[tuple[int, str]], missing: Iterable[MissingModel], first: int
) -> tuple[Event, ...]:
    """Return an event for the nodes that these ``failures`` have made absent.

    They were in an order from round ``first`` on. A node is absent from the first of the rounds at
    the order's end in which its models were ``missing``.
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
        round = max(lacking[node], default=first)
        while round - 1 in lacking[node]:
            round -= 1
        is_unreachable = node in roster.cut_off or (node, round) in unanswered
        groups.setdefault((round, cause, is_unreachable), []).append(node)
    return tuple(
        replace(Event.now("absence", round, nodes, cause), is_unreachable=is_unreachable)
        for (round, cause, is_unreachable), nodes in groups.items()
    )


def roster_changes(change: RosterChange, num_nodes: int, first: int) -> tuple[Event, ...]:
    """Return the events of a ``change`` before round ``first``, in a run that had ``num_nodes``."""
    nodes: dict[Kind, Collection[int]] = {
        "removal": change.removed,
        "return": change.returned,
        "join": range(num_nodes, change.plan.num_nodes),
    }
    return tuple(Event.now(kind, first, some) for kind, some in nodes.items() if some)
