"""Asks the nodes' peers to end a running segment early, with retries and exponential backoff.

The ServerApp does this when the run is stopped or its order is outdated. A segment can be shortened
only once; ``peers/server/stops.py`` has the peers' side.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from logging import WARNING

from flwr_gossip.server_free.errors import GossipError, OrderNotTaken, one_line
from flwr_gossip.server_free.messages.requests import WorkRequest
from flwr_gossip.server_free.support.logs import log

AGAIN_S = 5.0
"""Seconds before the first retry. The delay doubles, since each attempt blocks the ServerApp."""


@dataclass(slots=True)
class EarlyEnd:
    """The attempts to end one segment."""

    shorten: Callable[[Sequence[WorkRequest]], int | None]
    """Asks the peers to end the segment of these requests; returns the new last round, if any."""
    is_calm: Callable[[], bool] | None
    """Returns whether all live nodes are in contact and unpaused. Only leases can show that."""
    _next_at: float = -math.inf
    _failures: int = 0

    def ask(self, requests: Sequence[WorkRequest]) -> int | None:
        """Try to end the segment, if an attempt is due; return the new last round if it changed."""
        if time.monotonic() < self._next_at:
            return None
        if self._failures and self.is_calm and not self.is_calm():
            return None
        # No further attempt, unless a retry is scheduled below.
        self._next_at = math.inf
        try:
            return self.shorten(requests)
        except (GossipError, OSError) as error:
            text = "The run changes or stops only after round %d: %s."
            if isinstance(error, OrderNotTaken) and self.is_calm:
                self._next_at = time.monotonic() + AGAIN_S * 2**self._failures
                self._failures += 1
                text = "The rounds up to %d cannot end early yet: %s. Trying again soon."
            log(WARNING, text, requests[0].last, one_line(error))
            return None
