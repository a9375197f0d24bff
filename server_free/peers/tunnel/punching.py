"""TCP hole punching: finds a direct connection to replace a new tunnel through a relay.

It runs at both ends: the *reader*, which fetches a model, and the model's *holder*. The relay tells
each end from which address the other has connected. Both dial that address from the port of their
own tunnel, so each router takes the other's packets for replies (Ford, Srisuresh and Kegel, USENIX
2005). They also listen on that port, in case only one of them gets through. Several connections may
open, some of them to strangers, so the ends have to agree on one:

1. The holder sends its greeting on each connection.
2. The reader answers the first correct greeting with its own.
3. The holder says through the tunnel whether that answer has come in time.

Greetings are hashes of a secret that the relay draws, so a member cannot choose what a stranger
receives. They only pair the sockets: the peers' own TLS follows, as it would in the tunnel.

If the reader has an open port, the holder dials that too; see :mod:`.open_port`.

A NAT that picks a random port for each connection gets through only to sites in its own LAN, to
those without any NAT or firewall, and to those that have both ``--direct`` and an open port. If the
site behind it has an open port itself, that serves both directions. Two sites on one machine behind
a NAT usually need ``--advertise``.
"""

from __future__ import annotations

import asyncio
import hmac
import ipaddress
import socket
from contextlib import ExitStack, closing, suppress

from flwr_gossip.server_free.peers.event_loop import Tasks

from .connection import Connection, serve
from .open_port import OpenPort
from .protocol import Address, Introduction

MAX_DIALS = 25
"""How often an attempt dials one address. A router may refuse until its site has dialled too."""
MAX_OPENED = 8
VERDICT_S = 20.0
"""How long a reader waits for the holder's decision."""
_RETRY_S = 0.2
_DIRECT, _RELAYED = b"D", b"R"


def may_dial(host: str) -> bool:
    """Return whether ``host`` is an IP address that another site can have."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    if getattr(ip, "ipv4_mapped", None):  # it would hide any of the following
        return False
    return not (
        ip.is_loopback or ip.is_link_local or ip.is_unspecified or ip.is_multicast or ip.is_reserved
    )


def is_in_subnet(address: Address, local_host: str) -> bool:
    """Return whether ``address`` belongs to another machine in the local private IPv4 subnet.

    Only the system knows the netmask. A UDP socket lets it look up the route, and sends nothing.
    """
    host, _ = address
    # The default route of a VPN needs no router either, hence only private addresses.
    if host == local_host or not may_dial(host) or not ipaddress.ip_address(host).is_private:
        return False
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_DONTROUTE, 1)
        probe.connect(address)
        return bool(probe.getsockname()[0] == local_host)
    return False


def addresses_to_dial(remote: Introduction, local_host: str, port: int = 0) -> list[Address]:
    """Return the other end's addresses that this site may dial.

    The other end's open ``port`` is dialled only on the host from which it has reached the relay.
    """
    host, _ = remote.seen
    addresses = [remote.seen] if may_dial(host) else []
    if addresses and port:
        addresses.append((host, port))
    if remote.local and is_in_subnet(remote.local, local_host):
        addresses.append(remote.local)
    return addresses


async def punch(
    tunnel: Connection,
    addresses: list[Address],
    secret: bytes,
    is_reader: bool,
    limit_s: float,
    open_port: OpenPort | None = None,
) -> Connection | None:
    """Return a direct connection to the other end of ``tunnel``, or None; both ends get the same.

    Only the holder's ``limit_s`` counts. Without ``addresses``, this end declines. Raises
    ``OSError`` if the tunnel breaks.
    """
    holder_greeting = hmac.digest(secret, b"holder", "sha256")
    reader_greeting = hmac.digest(secret, b"reader", "sha256")
    expected = holder_greeting if is_reader else reader_greeting
    winner: asyncio.Future[Connection] = asyncio.Future()
    num_opened = 0

    def bind_tunnel_port() -> Connection:
        connection = sockets.enter_context(closing(Connection(socket.socket(tunnel.sock.family))))
        connection.share_port()
        connection.sock.bind(tunnel.sock.getsockname())
        return connection

    async def greet(connection: Connection, host: str) -> None:
        nonlocal num_opened
        # The port is not compared, since a NAT may choose another one for each destination.
        if host not in dict(addresses) or num_opened == MAX_OPENED:
            return
        num_opened += 1
        connection = sockets.enter_context(closing(connection.hand_over()))
        with suppress(OSError):
            if not is_reader:
                await connection.send(holder_greeting)
            if await connection.receive_exactly(len(expected)) == expected:
                await choose(connection)

    async def choose(connection: Connection) -> None:
        if not winner.done():
            winner.set_result(connection)
            if is_reader:
                await connection.send(reader_greeting)

    async def accept(port: OpenPort) -> None:
        connection = sockets.enter_context(closing(await port.accept(holder_greeting)))
        with suppress(OSError):
            if connection.other_address[0] in dict(addresses):
                await choose(connection)

    async def dial(address: Address) -> None:
        for _ in range(MAX_DIALS):
            with suppress(OSError), closing(bind_tunnel_port()) as connection:
                await asyncio.get_running_loop().sock_connect(connection.sock, address)
                return await greet(connection, address[0])
            await asyncio.sleep(_RETRY_S)

    tasks = Tasks()
    with ExitStack() as sockets:
        try:
            if addresses:
                with suppress(OSError):  # dialling may still succeed
                    listener = bind_tunnel_port().sock
                    listener.listen()
                    tasks.start(serve(listener, greet))
            if open_port and is_reader:
                tasks.start(accept(open_port))
            for address in addresses:
                tasks.start(dial(address))
            if is_reader:
                async with asyncio.timeout(VERDICT_S):
                    verdict = await tunnel.receive_exactly(1)
            else:
                await asyncio.wait([winner], timeout=limit_s if addresses else 0)
                verdict = _DIRECT if winner.done() else _RELAYED
                await tunnel.send(verdict)
        finally:
            await tasks.cancel()  # before their sockets are closed
        return winner.result().hand_over() if verdict == _DIRECT and winner.done() else None
