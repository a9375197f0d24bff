"""The ServerApp's connections to all clients with a lease: a blocking API over an asyncio loop.

The lease manager *invites* a node, whose client then opens an *inbox* for orders at its peer. A
large order may be split into *stripes*, which travel on parallel connections.
"""

from __future__ import annotations

import asyncio
import secrets
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Self

from flwr_gossip.server_free.errors import MailboxFull, PeerError
from flwr_gossip.server_free.peers.event_loop import ForkSafeLoop, Tasks, suspend_during_forks
from flwr_gossip.server_free.peers.server.mailbox import DEFAULT_MAX_BYTES
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket, Token
from flwr_gossip.server_free.peers.types import KEY_BYTES

from .channel_factory import NO_NODE, ChannelFactory, PeerAddress
from .connection import OrderConnection
from .events import Event
from .invitation import DESK_BYTES, Invitation
from .stream import Content, Pieces, cut
from .stripes import encode_stripes, stripe_bytes

FAREWELL_S = 2.0
"""How long :meth:`OrderConnections.close` waits for clients to acknowledge the end."""
_DISCONNECT_S = 10.0


class OrderConnections:
    """Sends orders to running clients and receives their reports. Any thread may call its methods.

    Parameters
    ----------
    identity : tuple[bytes, bytes]
        The ServerApp's key and certificate.
    tokens : Mapping[str, Token] | None (default: None)
        The relays of the run, by address.
    silence_s : float (default: 10.0)
        The silence after which a node is reported as :class:`Unanswered`.
    max_bytes : int (default: 4 GiB)
        The size of the largest order or report.
    """

    def __init__(
        self,
        identity: tuple[bytes, bytes],
        tokens: Mapping[str, Token] | None = None,
        silence_s: float = 10.0,
        max_bytes: int = DEFAULT_MAX_BYTES,
    ) -> None:
        self._identity = identity
        self._tokens = tokens or {}
        self._silence_s = silence_s
        self._max_bytes = max_bytes
        # The relays treat this name as a separate run, so the training's tunnels are unaffected.
        self._relay_run = f"orders-{secrets.token_hex(16)}"
        self._factory = ChannelFactory(identity)
        self._changed = threading.Condition()  # guards the next six fields
        self._num_invited = 0
        self._current: dict[int, OrderConnection] = {}  # by node
        # This includes ended connections whose client may not know of the end yet.
        self._unfinished: set[OrderConnection] = set()
        # A stripe's connection -> its node, until the connection finishes or is ended.
        self._stripes: dict[OrderConnection, int] = {}
        self._events: deque[tuple[OrderConnection, Event]] = deque()
        self._is_woken = False
        self._running: set[OrderConnection] = set()  # belongs to the loop
        self._tasks = Tasks()
        self._loop = ForkSafeLoop(self._disconnect, self._dial, _DISCONNECT_S)
        suspend_during_forks(self._loop)

    def invite(self, node: int, peer: PeerAddress) -> bytes:
        """Start calling ``node``, and return the secret invitation for its client's inbox.

        An earlier connection to the node is ended.
        """
        self.end(node)
        with self._loop.in_use() as thread:
            with self._changed:
                relay_node = self._num_invited
                self._num_invited += 1
            self._factory.renew(_tickets(self._tokens, self._relay_run, NO_NODE))
            tickets = _tickets(self._tokens, self._relay_run, relay_node) if peer.is_secure else []
            connection, invitation = self._new_connection(
                node, relay_node, peer, self._max_bytes, tickets
            )
            with self._changed:
                self._current[node] = connection
                self._unfinished.add(connection)
            thread.loop.call_soon_threadsafe(self._dial)
        return invitation

    def send(self, node: int, *pieces: bytes) -> int:
        """Queue the order in ``pieces``, and return its number: 1 for an invitation's first."""
        size = sum(map(len, pieces))
        if size > self._max_bytes:
            raise MailboxFull(f"a message has {size} bytes, above the limit of {self._max_bytes}")
        with self._changed:
            if node not in self._current:
                raise PeerError(f"there is no line to node {node}; invite it first")
            connection = self._current[node]
            stripe_size = stripe_bytes(
                size, connection.round_trip_s, len(self._stripes), len(self._current)
            )
            if stripe_size == size:
                return connection.send(pieces)
            invitations = [
                self._send_stripe(node, connection, stripe) for stripe in cut(pieces, stripe_size)
            ]
            number = connection.send([encode_stripes(invitations)], Content.STRIPED)
        with self._loop.in_use() as thread:
            thread.loop.call_soon_threadsafe(self._dial)
        return number

    def receive(self, timeout_s: float | None = None) -> Event | None:
        """Return the next event of any node, or None after the timeout or a :meth:`wake`."""
        with self._changed:
            self._changed.wait_for(lambda: self._events or self._is_woken, timeout_s)
            if not self._events:
                self._is_woken = self._loop.is_closed
                return None
            connection, event = self._events.popleft()
        connection.release(event)
        return event

    def wake(self) -> None:
        """Let :meth:`receive` return None once, as soon as it has no events."""
        with self._changed:
            self._is_woken = True
            self._changed.notify_all()

    def problem(self, node: int) -> str:
        """Return why the client of ``node`` is not connected, or "" if it is."""
        connection = self._current.get(node)
        return "it is not invited" if connection is None else connection.problem

    def liveness(self, node: int) -> tuple[float, bool]:
        """Return when an invited node was last heard, and whether its port refuses connections."""
        connection = self._current[node]
        return connection.last_seen_at, self._factory.is_refused(connection.peer)

    @property
    def lacks_relay(self) -> bool:
        """True if the run has relays and none of them answers."""
        return self._factory.lacks_relay

    def notify(self, node: int, notice: bytes) -> None:
        """Send a notice to the client while it works on the latest order."""
        with self._changed:
            if connection := self._current.get(node):
                connection.notify(notice)

    def dismiss(self, node: int) -> None:
        """Tell the client that nobody waits for its work on the orders so far."""
        with self._changed:
            if connection := self._current.get(node):
                connection.dismiss()

    def end(self, node: int) -> None:
        """Tell the client that no more orders follow, and drop the events of ``node``."""
        with self._changed:
            if connection := self._current.pop(node, None):
                connection.end()
                self._events = deque(entry for entry in self._events if entry[0] is not connection)
            for stripe in [s for s, receiver in self._stripes.items() if receiver == node]:
                del self._stripes[stripe]
                stripe.end()

    def close(self) -> None:
        """End all connections; further calls do nothing."""
        if self._loop.is_closed:  # also in a forked child
            return
        for node in list(self._current):
            self.end(node)
        with self._changed:
            self._changed.wait_for(lambda: all(c.problem for c in self._unfinished), FAREWELL_S)
        self._loop.close(self._disconnect)
        self.wake()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _new_connection(
        self,
        node: int,
        relay_node: int,
        peer: PeerAddress,
        max_bytes: int,
        tickets: Sequence[Ticket],
    ) -> tuple[OrderConnection, bytes]:
        """Return a connection that is not running yet, and the invitation to its inbox."""
        key, certificate = self._identity
        invitation = Invitation(
            desk=secrets.token_bytes(DESK_BYTES),
            key=secrets.token_bytes(KEY_BYTES),
            server=certificate.decode(),
            max_bytes=max_bytes,
            tickets=tuple(ticket.encode() for ticket in tickets),
        )
        connection = OrderConnection(
            node, relay_node, peer, invitation, key, self._silence_s, self._queue_event
        )
        return connection, invitation.encode()

    def _send_stripe(self, node: int, main: OrderConnection, stripe: Pieces) -> bytes:
        """Queue a stripe on a new connection whose events are dropped; return its invitation."""
        # No tickets: the main connection's relay number reaches all inboxes of the peer.
        connection, invitation = self._new_connection(
            node, main.relay_node, main.peer, sum(map(len, stripe)), ()
        )
        connection.send(stripe)
        self._stripes[connection] = node
        self._unfinished.add(connection)
        return invitation

    def _queue_event(self, connection: OrderConnection, event: Event) -> None:
        with self._changed:
            if self._current.get(event.node) is connection:
                self._events.append((connection, event))
                self._changed.notify_all()

    def _dial(self) -> None:
        """Start the connections that are new, or were interrupted by a fork."""
        with self._changed:
            idle = self._unfinished - self._running
        self._running |= idle
        for connection in idle:
            self._tasks.start(self._run(connection))

    async def _run(self, connection: OrderConnection) -> None:
        with suppress(asyncio.CancelledError):  # its traceback would keep gRPC alive during a fork
            await connection.run(self._factory)
            self._running.discard(connection)
            with self._changed:
                self._unfinished.discard(connection)
                self._stripes.pop(connection, None)
                self._changed.notify_all()

    async def _disconnect(self) -> None:
        await self._tasks.cancel()
        self._running.clear()
        await self._factory.close()


def _tickets(tokens: Mapping[str, Token], run: str, relay_node: int) -> list[Ticket]:
    return [token.ticket(relay, run, relay_node) for relay, token in tokens.items()]
