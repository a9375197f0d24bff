"""Times the messages of Flower's old server, which calls each client in a separate thread.

The threads send in any order, and each needs its reply before the others have sent. So they get
their replies immediately, and the clock simulates the messages afterwards, as if they had been sent
together. A reply that does not arrive in that simulation is *withdrawn*: it becomes a failure.
"""

from __future__ import annotations

from collections.abc import Iterable
from threading import get_ident

from flwr.app import Message

from flwr_gossip.server_free.flower_internals import unavailable
from flwr_gossip.server_free.simulation.network.server_clock import RoundTrip
from flwr_gossip.server_free.support.logs import warn_once

from .round_trips import RoundTrips


class ThreadBatch:
    """Collects the messages of a server's threads, and simulates them on the clock of ``trips``.

    ``server_thread`` is the thread of the server's loop, or None unless that is of the old API.
    ``may_fail_later`` says whether the clock can deny a reply that the network has not lost.
    """

    def __init__(self, trips: RoundTrips, server_thread: int | None, may_fail_later: bool) -> None:
        self._trips = trips
        self._server_thread = server_thread
        self._may_fail_later = may_fail_later
        self._batch: dict[int, tuple[RoundTrip, Message]] = {}  # by node
        self._withdrawn: dict[int, str] = {}  # Flower's node id -> the id of its message
        self._warned: set[str] = set()

    @property
    def in_old_run(self) -> bool:
        """True while a server of the old API runs."""
        return self._server_thread is not None

    def in_pool(self) -> bool:
        """Return True if an old-API server is running and the caller is not its loop's thread."""
        return self._server_thread not in (None, get_ident())

    def end(self) -> None:
        """End the run. From now on, any thread may use the grid as a server does."""
        self._server_thread = None

    def has_any(self, nodes: Iterable[int]) -> bool:
        """Return True if the batch has a message to one of these nodes."""
        return not self._batch.keys().isdisjoint(nodes)

    def add(self, trip: RoundTrip, message: Message, reply: Message | None) -> None:
        """Add a message, and give its thread the reply, or an error if that is None."""
        if reply is None:
            reply = unavailable(message, "the message or its reply was lost")
        self._trips.deliver({trip.id: reply})
        self._batch[trip.node] = trip, message

    def play(self, can_withdraw: bool = False) -> None:
        """Simulate the batch. With ``can_withdraw``, the caller then calls :meth:`withdraw`."""
        batch = list(self._batch.values())
        if not batch:
            return
        self._batch = {}
        if self._may_fail_later and not can_withdraw:
            text = (
                "The server calls its clients in threads of its own, so it also gets replies that "
                "offline nodes never send, or that come too late. Use Flower's fit_clients."
            )
            warn_once(self._warned, "threads", text)
        self._trips.send([trip for trip, _ in batch])
        self._trips.wait([trip.id for trip, _ in batch])
        self._trips.take(self._withdrawn.values())  # their threads had an error already
        self._withdrawn = {}
        for trip, message in batch:
            [reply] = self._trips.take([trip.id])
            if can_withdraw and reply.has_error():
                self._trips.deliver({trip.id: reply})
                self._withdrawn[message.metadata.dst_node_id] = trip.id

    def withdraw(self, node_id: int) -> str | None:
        """Return the id of the message to this node if its reply has not arrived on the clock.

        The grid then has an error reply for it.
        """
        return self._withdrawn.pop(node_id, None)
