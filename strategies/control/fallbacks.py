"""The nodes whose leases have failed, so that Flower's messages carry their orders for a while."""

from __future__ import annotations

import math
import threading
import time
from dataclasses import dataclass, field
from logging import INFO

from ...server_free.messages import MAX_TEXT
from ...server_free.support.logs import brief, log, warn_once
from .lease import LeaseSite

_UNCALLED = (
    "The ServerApp cannot call the peer of %s: %s. Flower's messages carry its orders "
    "instead, which takes several seconds for each. Check that peer's --advertise. Let the "
    "ServerApp's machine reach that port, or start 'flwr-gossip relay' and give the strategy "
    'relay="HOST:PORT".'
)

_CRASHED = (
    "The ClientApp of %s has died. Flower saves Context.state only when a lease ends. With a "
    "checkpoint, as under 'flwr-gossip run', the node gets it back from its peer. Without one, "
    "what it has stored there in this lease is lost, private layers included; rounds_per_message "
    "makes leases shorter."
)


@dataclass(slots=True)
class Fallbacks:
    """The failures of a run's leases, by Flower node id. Any thread may call its methods."""

    _lock: threading.Lock = field(default_factory=threading.Lock)
    _uncalled: dict[int, tuple[LeaseSite, float]] = field(default_factory=dict)  # with the time
    _called: dict[int, float] = field(default_factory=dict)  # with its first failure since then
    _cut: set[int] = field(default_factory=set)
    _crashed: set[int] = field(default_factory=set)
    _logged: set[str] = field(default_factory=set)

    def allows_lease(self, node_id: int) -> bool:
        """Return whether the node has a lease, or can have one for its next message."""
        with self._lock:
            return node_id not in self._uncalled and node_id not in self._cut

    def add_call(self, node_id: int) -> None:
        """Note that the ServerApp has reached a node's client."""
        with self._lock:
            self._called[node_id] = math.inf

    def retries(self, node_id: int, had_outage: bool, longest_s: float) -> bool:
        """Note that a call has failed, and return whether the node gets another lease at once.

        One that was reached before does so once, which shows whether the others fail too. In an
        outage, the attempts go on for ``longest_s``; by then, Flower's slow way is the better one.
        """
        with self._lock:
            if not had_outage and node_id not in self._called:
                return False
            now, failed_at = time.monotonic(), self._called.get(node_id, math.inf)
            self._called[node_id] = min(now, failed_at)
            return failed_at == math.inf or (had_outage and now - failed_at < longest_s)

    def add_uncalled(self, node_id: int, site: LeaseSite) -> None:
        """Give no lease to a node whose peer the ServerApp has not reached."""
        with self._lock:
            self._uncalled[node_id] = site, time.monotonic()

    def add_cut(self, node_id: int) -> None:
        """Let the next message go through Flower: if the peer is gone, it reports that sooner."""
        with self._lock:
            self._cut.add(node_id)

    def add_crash(self, node_id: int) -> None:
        """Note that a ClientApp has ended without giving its ``Context.state`` to Flower."""
        with self._lock:
            self._crashed.add(node_id)

    def add_message(self, node_id: int) -> None:
        """Note that a node gets a message."""
        with self._lock:
            self._cut.discard(node_id)

    def take_crashed(self) -> set[int]:
        """Return the nodes whose ClientApps have died since the last call."""
        with self._lock:
            crashed, self._crashed = self._crashed, set()
        return crashed

    def retry_if_moved(self, node_id: int, site: LeaseSite) -> None:
        """Allow a lease again if the node has another peer than the one that was not reached."""
        with self._lock:
            if node_id in self._uncalled and self._uncalled[node_id][0].peer != site.peer:
                del self._uncalled[node_id]

    def retry_older(self, age_s: float) -> None:
        """Allow leases again for the nodes that were not reached at least so long ago."""
        with self._lock:
            for node_id, (_, failed_at) in list(self._uncalled.items()):
                if time.monotonic() - failed_at >= age_s:
                    del self._uncalled[node_id]

    def log_uncalled(self, site: LeaseSite, reason: str) -> None:
        """Say once why a site has no lease, and what to do."""
        why = brief(reason or "no answer", MAX_TEXT)
        warn_once(self._logged, f"uncalled {site.name}", _UNCALLED, site.name, why)

    def log_cut(self, site: LeaseSite, reason: str) -> None:
        """Say why a client has ended its lease, which costs the run some seconds."""
        log(INFO, "The lease of %s has ended early: %s", site.name, brief(reason, MAX_TEXT))

    def log_crash(self, site: LeaseSite) -> None:
        """Say once that a site has lost the state of messages that it had answered."""
        warn_once(self._logged, f"crashed {site.name}", _CRASHED, site.name)
