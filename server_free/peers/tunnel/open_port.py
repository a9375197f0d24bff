"""Shares the open port of a site with ``--direct`` between gRPC and reverse connections.

A difficult NAT at either end can keep a reader from reaching a model's holder that has no open
port. The holder can dial the reader's open port instead, but gRPC would take that for a request. So
``OpenPort`` listens in gRPC's place. It forwards TLS to the peer, and hands a connection that
begins with a holder's *greeting* (a hash that identifies the attempt) to the reader that expects
it; see :mod:`.punching`.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing, suppress

from flwr_gossip.server_free.peers.addresses import HostPort

from .connection import Connection, cancel, forward, serve

GREETING_BYTES = 32
"""TLS's first message is longer, so waiting for this many bytes blocks no handshake."""
FIRST_BYTES_S = 20.0
"""As long as gRPC waits for a handshake."""
EARLY_S = 2.5
"""How long a greeting is kept, since the relay's introduction may reach the reader later."""
_TLS_HANDSHAKE = b"\x16\x03"


class OpenPort:
    """Listens at ``listen`` for the peer at ``peer_address``. Use it from one event loop only."""

    def __init__(self, listen: HostPort, peer_address: HostPort, max_connections: int) -> None:
        self._peer_address = peer_address
        self._num_free = max_connections
        self._greeted: dict[bytes, Connection] = {}
        self._arrival = asyncio.Condition()
        self._listener = _listen(listen)
        self.number: int = self._listener.getsockname()[1]
        self._serving = asyncio.create_task(serve(self._listener, self._handle))

    async def accept(self, greeting: bytes) -> Connection:
        """Wait for a connection that has begun with ``greeting``, and hand it over."""
        async with self._arrival:
            await self._arrival.wait_for(lambda: greeting in self._greeted)
            return self._greeted.pop(greeting).hand_over()

    async def close(self) -> None:
        """Stop listening, and close the connections that were not handed over."""
        with self._listener:
            await cancel([self._serving])

    async def _handle(self, connection: Connection, _host: str) -> None:
        if not self._num_free:
            return
        self._num_free -= 1
        try:
            with suppress(OSError):
                async with asyncio.timeout(FIRST_BYTES_S):
                    prefix = await connection.receive_exactly(GREETING_BYTES)
                if prefix.startswith(_TLS_HANDSHAKE):
                    await self._forward_to_peer(connection, prefix)
                elif prefix not in self._greeted:
                    await self._offer(connection, prefix)
        finally:
            self._num_free += 1

    async def _forward_to_peer(self, connection: Connection, prefix: bytes) -> None:
        with closing(await Connection.open(self._peer_address)) as local:
            await local.send(prefix)
            await forward(connection, local, ends_with_second=True)  # so gRPC's time limits hold

    async def _offer(self, connection: Connection, greeting: bytes) -> None:
        self._greeted[greeting] = connection
        try:
            async with self._arrival:
                self._arrival.notify_all()
            await asyncio.sleep(EARLY_S)
        finally:
            self._greeted.pop(greeting, None)


def _listen(address: HostPort) -> socket.socket:
    if address.is_wildcard and socket.has_dualstack_ipv6():  # as gRPC does
        return socket.create_server(
            ("::", address.port), family=socket.AF_INET6, backlog=1024, dualstack_ipv6=True
        )
    family = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)[0][0]
    return socket.create_server((address.host, address.port), family=family, backlog=1024)
