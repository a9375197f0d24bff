"""Reports a client's pauses during a network partition, and applies the ServerApp's decision.

To avoid a split brain, a client that reaches no majority of the nodes pauses in its fetch. The
callbacks here log and report the pause, and tell the fetch which nodes to give up on.
"""

from __future__ import annotations

import math
import time
from logging import INFO, WARNING

import msgspec
from flwr.app import ConfigRecord, Metadata, RecordDict

from flwr_gossip.server_free.connectivity.quorum import PauseState
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.server_free.messages.reports import PauseReport
from flwr_gossip.server_free.messages.requests import RunSetup
from flwr_gossip.server_free.peers.client.connect import Pausing
from flwr_gossip.server_free.peers.types import LeftBehind
from flwr_gossip.server_free.support.logs import log, node_list, time_text

from .serving import (
    check_run,
    expect_call,
    has_lease,
    is_dismissed,
    is_hung_up,
    received_notices,
    send_interim,
)

REMINDER_S = 300.0
"""Seconds between two log lines about one pause."""

REJOIN_S = 120.0
"""Seconds until a pause aborts after the ServerApp has gone on without the node.

If the node rejoined before it can reach the others, it would only hold them up.
"""


def pausing(run: RunSetup, metadata: Metadata) -> Pausing | None:
    """Return the pause callbacks for a message, or None if the client must never pause.

    Without a lease, nobody could tell the client to go on, and the pause would count toward the
    ServerApp's timeout.
    """
    if not (run.nodes.voters and has_lease(metadata)):
        return None
    return Pausing(
        frozenset(run.nodes.voters),
        _PauseReporter(metadata).on_pause,
        unheard=lambda: _absences(metadata).unheard,
        failed=lambda: _poll_failed(metadata),
        is_hung_up=lambda: is_hung_up(metadata),
    )


def _poll_failed(metadata: Metadata) -> frozenset[int]:
    check_run(metadata)  # every wait for another node polls this, also in a pause
    return _absences(metadata).failed


def _absences(metadata: Metadata) -> Absences:
    notices = received_notices(metadata)
    return msgspec.json.decode(notices[-1], type=Absences) if notices else Absences()


def check_still_awaited(metadata: Metadata) -> None:
    """Raise ``PeerError`` if the run is gone, and ``LeftBehind`` if it goes on without the node."""
    check_run(metadata)
    if is_dismissed(metadata):
        raise LeftBehind("the ServerApp went on without it")


class _PauseReporter:
    """Logs and reports a pause, and aborts it if the ServerApp has gone on."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._sent: PauseState | None = None
        self._started_at: float | None = None
        self._logged_at = -math.inf
        self._dismissed_at = math.inf

    def on_pause(self, pause: PauseState | None) -> frozenset[int]:
        """Handle a poll of the pause (None at its end); return the nodes to give up on."""
        self._check_dismissal(pause)
        if pause != self._sent:
            report = PauseReport(pause=pause)
            if send_interim(self._metadata, RecordDict({RECORD: ConfigRecord(report.to_values())})):
                self._sent = pause
        self._log(pause)
        expect_call(self._metadata)  # on every poll, since an error may end the pause
        return _absences(self._metadata).given_up

    def _log(self, pause: PauseState | None) -> None:
        now = time.monotonic()
        if self._started_at is None:
            self._started_at = now
        if pause is None:
            log(INFO, "gossip: going on after a pause of %s.", time_text(now - self._started_at))
            self._started_at = None
            self._logged_at = -math.inf
        elif now >= self._logged_at + REMINDER_S:
            self._logged_at = now
            warning = "gossip: pausing and dialling again: no model of round %d from %s, and %s."
            log(WARNING, warning, pause.round, node_list(pause.awaited), pause.cause)

    def _check_dismissal(self, pause: PauseState | None) -> None:
        now = time.monotonic()
        if is_dismissed(self._metadata):
            self._dismissed_at = min(self._dismissed_at, now)
        if pause is None or now > self._dismissed_at + REJOIN_S:
            check_still_awaited(self._metadata)
