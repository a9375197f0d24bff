"""Tells the ServerApp of each round of a segment as it ends, over the lease."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from flwr.app import Metadata

from ...server_free.requests import SegmentRequest
from ..outcomes import RoundOutcome, Usage
from ..reports import interim_report
from ..seams import RoundSaver
from .serving import has_lease, send_interim

if TYPE_CHECKING:
    from ..exchange import Exchange

INTERVAL_S = 0.1
"""Least time between two reports. Quicker rounds are reported together."""

_MAX_SINGLE = 1_000
"""If more rounds are replayed, they were quick ones, and as many reports would delay the run."""


class InterimReporter:
    """Sends the interim reports of one segment. Without a lease it does nothing.

    The reply at the end has all rounds again, so nothing depends on these reports.
    """

    def __init__(
        self,
        request: SegmentRequest,
        metadata: Metadata,
        exchange: Exchange,
        saved: RoundSaver,
    ) -> None:
        self._last = request.last if has_lease(metadata) else 0
        self._metadata = metadata
        self._exchange = exchange
        self._saved = saved
        self._lock = threading.Lock()  # guards the rest against the timer
        self._unsent: list[RoundOutcome] = []
        self._usage = Usage()
        self._num_missing = 0  # those that were sent
        self._owes_names = request.first == 1
        self._sent_at = -INTERVAL_S
        self._timer: threading.Timer | None = None

    def add(self, outcome: RoundOutcome) -> None:
        """Report a round now, or with the next ones; the last is left to the reply."""
        if outcome.round >= self._last:
            return
        usage = Usage(self._exchange.traffic, self._exchange.missing)
        usage = self._saved.added_to(usage, outcome.round)
        with self._lock:
            self._unsent.append(outcome)
            self._usage = usage
            wait_s = self._sent_at + INTERVAL_S - time.monotonic()
            if wait_s <= 0:
                self._send()
            elif self._timer is None:  # the next round may take long, or be another node's
                self._timer = threading.Timer(wait_s, self.flush)
                self._timer.start()

    def replay(self, outcomes: Sequence[RoundOutcome]) -> None:
        """Report the rounds of an earlier run one by one, so that each keeps its own traffic."""
        for outcome in outcomes:
            self.add(outcome)
            if len(outcomes) <= _MAX_SINGLE:
                self.flush()

    def flush(self) -> None:
        """Report the rounds that are waiting."""
        with self._lock:
            self._send()

    def _send(self) -> None:
        if self._timer:
            self._timer.cancel()
        self._timer = None
        if not self._unsent:
            return
        self._sent_at = time.monotonic()
        usage = replace(self._usage, missing=self._usage.missing[self._num_missing :])
        content = interim_report(self._unsent, usage, self._owes_names)
        # If it fails, the rounds stay: after a gap, the ServerApp would average without this node.
        if send_interim(self._metadata, content):
            self._owes_names &= all(one.training.names is None for one in self._unsent)
            self._num_missing = len(self._usage.missing)
            self._unsent = []
