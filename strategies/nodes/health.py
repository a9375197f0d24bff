"""Follows the training times, the routes and the disks of a deployment's sites.

A site is slow if each of its latest local updates took over twice the median time of the other
sites, and 0.2 s more. So neither a first round that loads data nor a busy moment makes it slow.
Times and routes depend on the load of the machines, and change no result, so they are no warnings.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from logging import INFO
from math import inf
from statistics import median_low

from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.sites.invited import note_status
from flwr_gossip.server_free.support.logs import DEADLINE_ADVICE, node_list, time_text, warn_once
from flwr_gossip.server_free.support.names import node_name

from .disks import DiskLog
from .joining import Member

_FEWEST, _MOST = 3, 10
"""The number of local updates by which a site is judged."""
_MARGIN_S = 0.2
_EVERY_S = 5.0

_SLOW = "Slow site: %s needs %s for a local update, and the others about %s. " + DEADLINE_ADVICE
_RELAYED = (
    "%s has fallen back to the relay: no direct connection from %s to its address %s. If that "
    "lasts, check its --advertise, and the firewalls on both sides."
)


@dataclass(slots=True)
class SiteHealth:
    """Tells the log and ``flwr-gossip sites`` what the reports show about each site."""

    slow: set[int] = field(default_factory=set)
    """The slow nodes, as of the latest :meth:`review`."""
    disks: DiskLog = field(default_factory=DiskLog)
    _seconds: dict[int, dict[int, float]] = field(default_factory=dict)  # by node and round
    _routes: dict[int, dict[int, bool]] = field(default_factory=dict)  # reader -> its is_relayed
    _logged: set[str] = field(default_factory=set)
    _next_review: float = 0.0

    def add(self, node: int, report: Report) -> None:
        """Take an interim report or a reply."""
        self._routes.setdefault(node, {}).update(report.traffic.is_relayed)
        if not report.rounds or report.trainings.call_s is None:
            return
        seconds = self._seconds.get(node, {})
        if not report.secure_sums:  # else a round includes the wait for the others
            seconds = dict(zip(report.rounds, report.measured.rounds_s, strict=False)) | seconds
        seconds[report.rounds[-1]] = report.trainings.call_s
        self._seconds[node] = dict(sorted(seconds.items())[-_MOST:])

    def review(self, members: Sequence[Member], at_once: bool = False) -> None:
        """Log new findings and note each site's status, unless that was done a moment ago."""
        if time.monotonic() < self._next_review and not at_once:
            return
        self._next_review = time.monotonic() + _EVERY_S
        usual = {node: median_low(own.values()) for node, own in self._seconds.items()}
        others_s = median_low(sorted(usual.values())[:-1] or [inf])  # as a slow site sees them
        self.slow = set()
        for node, own in self._seconds.items():
            member, name = members[node], node_name(node)
            if len(own) >= _FEWEST and min(own.values()) > 2 * others_s + _MARGIN_S:
                self.slow.add(node)
                times = time_text(usual[node]), time_text(others_s)
                warn_once(self._logged, f"slow {node}", _SLOW, name, *times, level=INFO)
            route, is_slow = self._route(node, member), node in self.slow
            note_status(member.node_id, route=route, update_s=usual[node], is_slow=is_slow)

    def _route(self, node: int, member: Member) -> str:
        """Return how a site's latest models have reached their readers; "" if that is not known."""
        is_relayed = {reader: own[node] for reader, own in self._routes.items() if node in own}
        readers = [reader for reader in is_relayed if is_relayed[reader]]
        if not readers:
            return "direct" if is_relayed or not member.join_reply.closed else ""
        if not member.join_reply.closed:
            details = node_name(node), node_list(readers), member.join_reply.peer
            warn_once(self._logged, f"relay {node}", _RELAYED, *details, level=INFO)
        elif all(is_relayed.values()):
            return "relayed"
        return f"relayed to {node_list(readers)}"
