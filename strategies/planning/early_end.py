"""Spends the one order with which the peers end a segment early; see ``peers/server/stops.py``."""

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
"""Seconds before a second attempt. They double, since each attempt holds up the ServerApp."""


@dataclass(slots=True)
class EarlyEnd:
    """The attempts to end one segment."""

    shorten: Callable[[Sequence[WorkRequest]], int | None]
    is_calm: Callable[[], bool] | None
    """Returns whether all live nodes are heard. Without leases nothing tells that."""
    _next_at: float = -math.inf
    _failures: int = 0

    def ask(self, requests: Sequence[WorkRequest]) -> int | None:
        """Return the new last round, if this call has changed it."""
        if time.monotonic() < self._next_at:
            return None
        if self._failures and self.is_calm and not self.is_calm():
            return None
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
