"""After a transfer nothing remains: no thread, open file, task or timer."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = b"k" * 32
PATIENT = FetchTimeouts(silence_s=10, start_s=20, ceiling_s=20)


def files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def tasks_and_timers() -> tuple[int, int]:
    """Return the tasks and timers of the shared loop, after everything that is due now has run."""

    async def count() -> tuple[int, int]:
        for _ in range(20):
            await asyncio.sleep(0)
        loop = asyncio.get_running_loop()
        timers = [timer for timer in loop._scheduled if not timer.cancelled()]  # type: ignore[attr-defined]
        return len(asyncio.all_tasks()), len(timers)

    shared = LoopThread._shared
    assert shared is not None
    return shared.run(count(), 100)


@pytest.mark.parametrize("numbers", [1_000, 1_000_000])
@pytest.mark.slow
def test_nothing_outlives_its_transfer(numbers: int) -> None:
    """Checked for a small model, sent as a message, and a large one, through shared memory."""
    model = {"w": np.arange(numbers, dtype=np.float32)}
    with PeerHost() as host, PeerHost() as other:
        addresses = (host.address, other.address)
        writing = connect(host.local_address, RunContext("t", KEY, 0, "s", addresses))
        reading = connect(other.local_address, RunContext("t", KEY, 1, "s", addresses))
        with writing, reading:

            def transfer(round: int) -> None:
                writing.publish(ModelId(round, 0, 0), model, readers=[1])
                [answer] = reading.fetch([ModelId(round, 0, 0)], PATIENT)
                assert not isinstance(answer, Missing)

            for round in (1, 2, 3):  # connections are made, and the mailbox holds what it keeps
                transfer(round)
            threads, opened, busy = set(threading.enumerate()), files(), settled()
            for round in range(4, 12):
                transfer(round)
            assert settled() == busy
            # Not their number: a thread of an earlier test may end only now.
            assert set(threading.enumerate()) - threads == set()
            # gRPC opens a file of its own now and then. Leaks would be eight.
            assert files() < opened + 4
    assert LoopThread._shared is None
    assert not [thread for thread in threading.enumerate() if "flwr-gossip" in thread.name]


def settled() -> tuple[int, int]:
    """Return the tasks and timers once two counts in a row agree: both sides have finished."""
    before = tasks_and_timers()
    for _ in range(500):
        threading.Event().wait(0.01)
        if (now := tasks_and_timers()) == before:
            return now
        before = now
    return before
