"""Stops the sites that still train for a dead ServerApp, by calling their peers when a run resumes.

Flower cannot cancel a ClientApp, and its SuperNode takes no other message until it has replied.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from logging import WARNING

from flwr_gossip.server_free.peers.tunnel.tickets import find_token
from flwr_gossip.server_free.peers.types import MAX_HOLD_S
from flwr_gossip.server_free.support.logs import WaitLog, log, node_list
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.order import SegmentOrder

from .journal import Caller

_LAST_ROUNDS = 2
"""The rounds that a site trains after a stop, each of which may take the ``timeout``."""

_CLOSE_S = 30.0
"""Seconds for which the resumed run waits for these calls to end; it needs nothing from them."""


@contextmanager
def ending_order(
    caller: Caller | None, order: SegmentOrder | None, settings: Settings, timeout_s: float
) -> Iterator[Callable[[], bool]]:
    """End ``order`` in the background, and yield a function that returns whether sites are busy.

    ``caller`` has the earlier run's credentials and peer addresses; it is None after a simulation.
    """
    if caller is None:
        yield lambda: False
        return
    # Not at the top: runs in one process need no gRPC.
    from flwr_gossip.server_free.peers.client.stop import Recall, SegmentStop
    from flwr_gossip.server_free.peers.event_loop import LoopThread
    from flwr_gossip.server_free.peers.orders.channel_factory import NO_NODE, PeerAddress

    order = order or SegmentOrder.after(0, {})
    identity = caller.key.encode(), caller.certificate.encode()
    segment, hold_s = order.segment_in(caller.run_no), min(MAX_HOLD_S, timeout_s / 8)
    stop = SegmentStop(caller.training, segment, order.first, order.last, identity, hold_s)
    recall = Recall(stop, frozenset(order.tasks), settings.peer_timeout)
    peers = {node: PeerAddress.of(reply) for node, reply in enumerate(caller.peers)}
    relays = settings._relays
    tickets = [
        find_token(relay, index, len(relays)).ticket(relay, caller.training, NO_NODE)
        for index, relay in enumerate(relays)
    ]
    # A client that hangs must not hold up the others for longer than it would in a run.
    deadline, waiting = time.monotonic() + _LAST_ROUNDS * timeout_s, WaitLog()

    def is_at_work() -> bool:
        nodes = recall.at_work if time.monotonic() < deadline else frozenset()
        if nodes:
            waiting.update(f"still waiting for {node_list(nodes)} to finish for the earlier run")
        return bool(nodes)

    loop = LoopThread.acquire()
    try:
        running = asyncio.run_coroutine_threadsafe(recall.run(peers, tickets), loop.loop)
        try:
            yield is_at_work
        finally:
            loop.loop.call_soon_threadsafe(recall.end)
            try:
                running.result(_CLOSE_S)
            except TimeoutError:
                running.cancel()
                text = "The calls to the sites for the earlier run did not end in %g s. Going on."
                log(WARNING, text, _CLOSE_S)
    finally:
        loop.release()
