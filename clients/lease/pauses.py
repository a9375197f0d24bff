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
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.server_free.messages.reports import PauseReport
from flwr_gossip.server_free.messages.requests import RunSetup
from flwr_gossip.server_free.peers.client.connect import Pausing
from flwr_gossip.server_free.peers.types import LeftBehind
from flwr_gossip.server_free.support.logs import log, node_list, time_text

from .serving import (
    expect_call,
    has_lease,
    is_dismissed,
    is_hung_up,
    received_notices,
    send_interim,
)

REMINDER_S = 300.0
"""Seconds between two log lines about one pause."""

ABANDONED_S = 60.0
"""Seconds until a pause aborts after the ServerApp hangs up. The next run needs the SuperNode."""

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
        failed=lambda: _absences(metadata).failed,
        is_hung_up=lambda: is_hung_up(metadata),
    )


def _absences(metadata: Metadata) -> Absences:
    notices = received_notices(metadata)
    return msgspec.json.decode(notices[-1], type=Absences) if notices else Absences()


def check_still_awaited(metadata: Metadata) -> None:
    """Raise ``LeftBehind`` if the ServerApp no longer waits for the message being handled."""
    if is_dismissed(metadata):
        raise LeftBehind("the ServerApp went on without it")


class _PauseReporter:
    """Logs and reports a pause, and aborts it if the ServerApp has gone on or hung up."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._sent: PauseState | None = None
        self._started_at: float | None = None
        self._logged_at = -math.inf
        self._abandoned_at = math.inf
        self._dismissed_at = math.inf

    def on_pause(self, pause: PauseState | None) -> frozenset[int]:
        """Handle a poll of the pause (None at its end); return the nodes to give up on."""
        self._check_dismissal(pause)
        if pause != self._sent:
            report = PauseReport(pause=pause)
            if send_interim(self._metadata, RecordDict({RECORD: ConfigRecord(report.to_values())})):
                self._sent = pause
        self._log(pause)
        self._check_server(pause)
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

    def _check_server(self, pause: PauseState | None) -> None:
        # A relay that dies closes the ServerApp's connection too.
        if pause is None or pause.lacks_relay or not is_hung_up(self._metadata):
            self._abandoned_at = math.inf
            expect_call(self._metadata)  # on every poll, since an error may end the pause
            return
        now = time.monotonic()
        self._abandoned_at = min(self._abandoned_at, now)
        if now > self._abandoned_at + ABANDONED_S:
            raise PeerError(f"its ServerApp has ended while it was pausing: {pause.cause}")
