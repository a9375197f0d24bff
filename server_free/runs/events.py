"""The event log of a run: starts, outages, pauses, membership changes and secure-sum incidents.

The ServerApp stores events in the run folder, from which the progress display and the report read
them.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Literal, get_args

import msgspec

from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.names import current_names

OfSum = Literal["group", "retry", "skip", "evaluation skip"]
"""The kinds of events about secure sums."""
Kind = Literal["start", "resume", "outage", "pause", "absence", "return", "join", "removal"] | OfSum

_MAX_CAUSE = 300


class Event(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Something that has happened to some nodes, or to the coordinator.

    An outage or a pause may be recorded twice: when it begins, in case the run dies meanwhile, and
    again when it ends. The second record replaces the first; see :func:`latest_versions`.

    Attributes
    ----------
    kind : str
        "start": the training begins. "resume": a new run continues it; ``began`` is the time of the
        previous run's last entry. "outage": the ServerApp cannot reach the nodes. "pause": they
        wait for connections, or for more nodes. "absence": the run goes on without them, until
        their "return". "join" and "removal": they enter the run, or leave it for good. "group":
        they are the members of the secure sums from this round on. "retry": their sum took several
        attempts. "skip" and "evaluation skip": no node has unmasked the sum of the training, or of
        its evaluation.
    round : int
        The first round that it affects.
    nodes : tuple of int
        The nodes. Without any, it is about the whole run.
    began, ended : float, float or None
        Seconds since 1970 on the ServerApp's clock. ``ended`` is None if the event has no duration,
        or is not over.
    cause : str
        The reason, as a clause without a full stop.
    is_unreachable : bool
        True for an absence of nodes that fell silent, so the network may be at fault.
    names : tuple of (int, str)
        The nodes' names after a join, for readers that loaded the configuration earlier.
    """

    kind: Kind
    round: int
    nodes: tuple[int, ...] = ()
    began: float
    ended: float | None = None
    cause: str = ""
    is_unreachable: bool = False
    names: tuple[tuple[int, str], ...] = ()

    @staticmethod
    def now(
        kind: Kind, round: int, nodes: Iterable[int] = (), cause: str = "", since_s: float = 0.0
    ) -> Event:
        """Return an event that begins now, or that began ``since_s`` seconds ago."""
        return Event(
            kind=kind,
            round=round,
            nodes=tuple(sorted(nodes)),
            began=time.time() - since_s,
            cause=sanitize(" ".join(cause.split()), _MAX_CAUSE) if cause else "",
            names=tuple(current_names().items()) if kind == "join" else (),
        )

    def over(self, since_s: float = 0.0) -> Event:
        """Return the same event, which ends now, or which ended ``since_s`` seconds ago."""
        return msgspec.structs.replace(self, ended=max(self.began, time.time() - since_s))


def latest_versions(events: Iterable[Event]) -> list[Event]:
    """Return the latest version of each event, in the order of their first versions."""
    latest = {}
    for event in events:
        # The sums of many rounds may be reported within one tick of the clock.
        round = event.round if event.kind in get_args(OfSum) else None
        latest[event.kind, event.nodes, event.began, round] = event
    return list(latest.values())


def still_absent(events: Iterable[Event]) -> set[int]:
    """Return the nodes that have become absent, and have neither returned nor been removed."""
    absent: set[int] = set()
    for event in events:
        if event.kind == "absence":
            absent.update(event.nodes)
        elif event.kind in ("return", "removal"):
            absent.difference_update(event.nodes)
    return absent
