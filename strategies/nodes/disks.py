"""Warns of sites with full disks, in the ServerApp's log and in ``flwr-gossip sites``.

The roster passes in the nodes' reports, which show failed writes to the peer's model store and
problems with saving the final model.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.sites.invited import note_error
from flwr_gossip.server_free.support.logs import sanitize, warn_once
from flwr_gossip.server_free.support.names import node_name

from .joining import Member

_STORE = (
    "its peer cannot write to its store, probably since the disk is full. The run goes on, but a "
    "restart of that site would lose its models. Free some space there; its log names the folder"
)


@dataclass(slots=True)
class DiskLog:
    """Warns once for each site and kind of file."""

    _failed_writes: dict[int, int] = field(default_factory=dict)  # node -> its peer's latest count
    _logged: set[str] = field(default_factory=set)

    def read(self, node: int, member: Member, report: Report) -> None:
        """Warn if a node's interim or final report shows new disk failures."""
        # The report has the peer's count before and after the order. A peer counts from its own
        # start, so its first failures may belong to another run.
        at_start, latest = report.disk.failed_writes
        previous = self._failed_writes.get(node, at_start)
        if latest != previous and latest > min(at_start, previous):
            self._warn(node, member, "store", _STORE)
        self._failed_writes[node] = latest
        if report.disk.about_saving:
            self._warn(node, member, "model", sanitize(report.disk.about_saving, MAX_TEXT))

    def _warn(self, node: int, member: Member, topic: str, text: str) -> None:
        note_error(member.node_id, text)
        warn_once(
            self._logged, f"{topic} {node}", "%s: %s.", node_name(node, member.identity), text
        )
