"""Detects stragglers, the slowest link, relayed connections and full disks at a deployment's sites.

The ServerApp's roster passes in the nodes' reports. A site is slow if each of its latest local
updates took over twice the median time of the other sites, plus 0.2 s. So neither a first round
that loads data nor a brief load spike makes it slow. Times and routes depend on the machines' load
and change no result, so they are not logged as warnings.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from logging import INFO
from math import inf
from statistics import median_low

from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.sites.invited import SlowestLink, note_error, note_status
from flwr_gossip.server_free.support.logs import (
    DEADLINE_ADVICE,
    node_list,
    sanitize,
    time_text,
    warn_once,
)
from flwr_gossip.server_free.support.names import node_name

from .joining import Member

_MIN_UPDATES, _MAX_UPDATES = 3, 10
"""Bounds on the number of recent local updates by which a site is judged."""
_MARGIN_S = 0.2
_MIN_TRANSFER_S = 0.05
"""No link is named if all are faster, since such times mostly show the load of the machines."""
_REVIEW_INTERVAL_S = 5.0

_SLOW = "Slow site: %s needs %s for a local update, and the others about %s. " + DEADLINE_ADVICE
_RELAYED = (
    "%s has fallen back to the relay: no direct connection from %s to its address %s. If that "
    "lasts, check its --advertise, and the firewalls on both sides."
)
_STORE = (
    "its peer cannot write to its store, probably since the disk is full. The run goes on, but a "
    "restart of that site would lose its models. Free some space there; its log names the folder"
)


@dataclass(slots=True)
class SiteHealth:
    """Shows each site's status in the log and in ``flwr-gossip sites``."""

    slow: set[int] = field(default_factory=set)
    """The slow nodes, as of the latest :meth:`review`."""
    _failed_writes: dict[int, int] = field(default_factory=dict)  # node -> its peer's latest count
    _seconds: dict[int, dict[int, float]] = field(default_factory=dict)  # by node and round
    # reader -> holder -> relayed?
    _routes: dict[int, dict[int, bool]] = field(default_factory=dict)
    # (reader, holder) -> the mean seconds of a transfer, in each of the latest reports
    _links: dict[tuple[int, int], deque[float]] = field(default_factory=dict)
    _logged: set[str] = field(default_factory=set)
    _next_review: float = 0.0

    def add(self, node: int, report: Report) -> None:
        """Record the routes and times in a node's interim or final report."""
        self._routes.setdefault(node, {}).update(report.traffic.is_relayed)
        for holder, (count, total_s) in report.measured.links.items():
            latest = self._links.setdefault((node, holder), deque(maxlen=_MAX_UPDATES))
            latest.append(total_s / count)
        if not report.rounds or report.trainings.call_s is None:
            return
        seconds = self._seconds.get(node, {})
        if not report.secure_sums:  # else a round includes the wait for the others
            seconds = dict(zip(report.rounds, report.measured.rounds_s, strict=False)) | seconds
        seconds[report.rounds[-1]] = report.trainings.call_s
        self._seconds[node] = dict(sorted(seconds.items())[-_MAX_UPDATES:])

    def check_disk(self, node: int, member: Member, report: Report) -> None:
        """Warn if a report shows new failures to write to the store, or to save the final model."""
        # The report has the peer's count before and after the order. A peer counts from its own
        # start, so its first failures may belong to another run.
        at_start, latest = report.disk.failed_writes
        previous = self._failed_writes.get(node, at_start)
        if latest != previous and latest > min(at_start, previous):
            self._warn_of_disk(node, member, "store", _STORE)
        self._failed_writes[node] = latest
        if report.disk.about_saving:
            self._warn_of_disk(node, member, "model", sanitize(report.disk.about_saving, MAX_TEXT))

    def review(self, members: Sequence[Member], at_once: bool = False) -> None:
        """Log new findings and update each site's status; rate-limited unless ``at_once``."""
        if time.monotonic() < self._next_review and not at_once:
            return
        self._next_review = time.monotonic() + _REVIEW_INTERVAL_S
        median_s = {node: median_low(by_round.values()) for node, by_round in self._seconds.items()}
        others_s = median_low(sorted(median_s.values())[:-1] or [inf])  # without the slowest site
        self.slow = set()
        slowest_link = self._slowest_link(members)
        for node, durations in self._seconds.items():
            member, name = members[node], node_name(node)
            is_slower = min(durations.values()) > 2 * others_s + _MARGIN_S
            if is_slower and len(durations) >= _MIN_UPDATES:
                self.slow.add(node)
                times = time_text(median_s[node]), time_text(others_s)
                warn_once(self._logged, f"slow {node}", _SLOW, name, *times, level=INFO)
            note_status(
                member.node_id,
                route=self._route(node, member),
                update_s=median_s[node],
                is_slow=node in self.slow,
                slowest_link=slowest_link.get(node),
            )

    def _warn_of_disk(self, node: int, member: Member, topic: str, text: str) -> None:
        note_error(member.node_id, text)
        name = node_name(node, member.identity)
        warn_once(self._logged, f"{topic} {node}", "%s: %s.", name, text)

    def _slowest_link(self, members: Sequence[Member]) -> dict[int, SlowestLink]:
        """Return the slowest link under the node that reads over it, or nothing if all are fast."""
        seconds = {pair: median_low(latest) for pair, latest in self._links.items()}
        if max(seconds.values(), default=0.0) < _MIN_TRANSFER_S:
            return {}
        reader, holder = max(seconds, key=lambda pair: seconds[pair])
        median_s = median_low(seconds.values())
        return {reader: SlowestLink(members[holder].node_id, seconds[reader, holder], median_s)}

    def _route(self, node: int, member: Member) -> str:
        """Return how a site's latest models have reached their readers; "" if that is not known."""
        is_relayed = {
            reader: routes[node] for reader, routes in self._routes.items() if node in routes
        }
        readers = [reader for reader in is_relayed if is_relayed[reader]]
        if not readers:
            return "direct" if is_relayed or not member.join_reply.closed else ""
        if not member.join_reply.closed:
            details = node_name(node), node_list(readers), member.join_reply.peer
            warn_once(self._logged, f"relay {node}", _RELAYED, *details, level=INFO)
        elif all(is_relayed.values()):
            return "relayed"
        return f"relayed to {node_list(readers)}"
