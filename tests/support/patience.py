"""Waits that are long enough for a busy machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from flwr_gossip.server_free.peers.client.fetch import Fetch
from flwr_gossip.server_free.peers.types import Missing

PATIENCE_S = 60.0
"""The time after which even a healthy peer counts as silent."""


@contextmanager
def patient_with(is_healthy: Callable[[Fetch], bool]) -> Iterator[None]:
    """Let a fetch whose time is up ask again if its holder ``is_healthy``.

    Not for tests of heartbeats, since this would hide that a healthy peer sends none.
    """
    timed_out = Fetch._timed_out

    def ask_again(fetch: Fetch, timer: asyncio.Timeout) -> Missing | None:
        now = time.monotonic()
        if is_healthy(fetch) and now < fetch.deadline.started_at + PATIENCE_S:
            fetch.deadline.restart_silence(now)
            return None
        return timed_out(fetch, timer)

    with patch.object(Fetch, "_timed_out", ask_again):
        yield


def wait_until(condition: Callable[[], object]) -> None:
    """Wait for something that must happen."""
    deadline = time.monotonic() + 4 * PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)
