"""A site's end of the tunnels through relays, which connect sites that have no open port.

It runs in the site's peer, and in the ServerApp for sending orders. For each run, it stays
registered at the relays with *tickets* from the ServerApp, and forwards incoming tunnels to the
peer's port. It also offers a *gateway*, an HTTP CONNECT proxy through which the site's client
reaches the other nodes.

The gateway listens on loopback, with a random password for each run. A hash of the two nodes
chooses among several relays. A site redials a refusing relay at least every two seconds, and a
silent relay every seven. If a relay sends nothing for five seconds, the site registers again, and
prefers the other relays meanwhile.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import logging
import re
import secrets
import socket
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from http import HTTPStatus

from flwr_gossip.server_free.peers.addresses import HostPort, open_port_of
from flwr_gossip.server_free.peers.event_loop import Tasks
from flwr_gossip.server_free.support.logs import RateLimitedLog, log, warn_once

from .connection import Connection, cancel, forward, serve
from .dialling import DIAL_S, NO_ANSWER, dial, try_relays
from .direct import DirectPath
from .open_port import OpenPort
from .protocol import (
    FAULTS,
    REDIAL_S,
    SILENCE_S,
    Answer,
    Call,
    Hold,
    OnlyRelayed,
    Ping,
    Read,
    TunnelError,
    receive,
    send,
)
from .proxies import ConnectRequest
from .tickets import Ticket

HOLDER_WAIT_S = 30.0
"""How long to retry an unregistered node, since sites get their messages at different times."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.1, 2.0
MAX_ANSWERS = 1024
"""The most tunnels that other nodes of a run may have to this site at a time."""
REQUEST_S = 5.0
SLOW_S = 1.0
"""Once a tunnel has been opening for this long, further requests for its node count as retries."""
LOST_S = 4.5
"""After this time, one retry is let through, since a NAT may have dropped the first request."""
_TARGET = re.compile(rb"node-(\d{1,9})\.relay\.invalid:443")


def gateway_channel(url: str, node: int) -> tuple[str, tuple[tuple[str, str | int], ...]]:
    """Return the target and the options of a gRPC channel to ``node`` through a gateway.

    The target is not the node's address, since gRPC bypasses any proxy for those in ``no_proxy``.
    """
    return f"node-{node}.relay.invalid:443", (
        ("grpc.enable_http_proxy", 1),
        ("grpc.http_proxy", url),
        # Despite its name, this is the time that gRPC allows for connecting.
        ("grpc.min_reconnect_backoff_ms", int((HOLDER_WAIT_S + 10) * 1000)),
    )


class Site:
    """The tunnels of the peer at ``peer_address``. All methods belong to one event loop.

    ``direct`` is the operator's consent to replace tunnels with direct connections. These can also
    use this site's ``open_port``, or another site's. ``addresses(run)`` returns the peers'
    addresses by node.
    """

    def __init__(
        self,
        peer_address: HostPort,
        direct: bool = False,
        open_port: OpenPort | None = None,
        addresses: Callable[[str], Sequence[str]] = lambda run: (),
    ) -> None:
        self._direct = direct
        self._open_port = open_port
        self._addresses = addresses
        loopback = "::1" if ":" in peer_address.host else "127.0.0.1"
        self._peer_address = (
            HostPort(loopback, peer_address.port) if peer_address.is_wildcard else peer_address
        )
        self._runs: dict[str, _Run] = {}

    async def join(self, tickets: Sequence[Ticket]) -> str:
        """Register at the relays of one run, in the background, and return its gateway's URL.

        A later call replaces the tickets and returns the same URL, which contains a password.
        """
        if len({(ticket.run, ticket.node) for ticket in tickets}) != 1:
            raise ValueError(f"the tickets must belong to one node of one run, got {tickets}")
        name = tickets[0].run
        if name not in self._runs:
            addresses = partial(self._addresses, name)
            self._runs[name] = _Run(self._peer_address, self._direct, self._open_port, addresses)
        run = self._runs[name]
        run.use(tickets)
        return run.url

    async def leave(self, run: str) -> None:
        """Close the gateway and all connections of ``run``."""
        if joined := self._runs.pop(run, None):
            await joined.close()

    def lacks_relay(self, run: str) -> bool:
        """Return whether this site has joined a run, but no relay answers it. Thread-safe."""
        joined = self._runs.get(run)
        return joined is not None and not joined.is_connected

    def is_direct(self, run: str, caller: str) -> bool:
        """Return whether a caller of the peer, as gRPC names it, has bypassed the relay."""
        joined = self._runs.get(run)
        return joined is not None and caller.rpartition(":")[2] in joined.direct_ports

    async def diagnose(self, run: str, node: int) -> str | None:
        """Return why no relay leads to ``node`` at the moment, or None if one does."""
        if run not in self._runs:
            return "this site has no ticket for a relay"
        joined = self._runs[run]
        usable: dict[str, Ticket] = {}
        with suppress(TimeoutError):
            usable = await asyncio.wait_for(joined.wait_for_relays(), DIAL_S)
        reasons = [
            f"the relay {relay}: {NO_ANSWER}" for relay in joined.tickets if relay not in usable
        ]
        if usable:
            reason = await try_relays([Read(ticket, node) for ticket in usable.values()])
            if reason is None:
                return None
            reasons.append(reason)
        return "; ".join(reasons)

    async def close(self) -> None:
        """Leave all runs."""
        for run in list(self._runs):
            await self.leave(run)


class _Run:
    """The gateway and the control connections of one run."""

    def __init__(
        self,
        peer_address: HostPort,
        direct: bool,
        open_port: OpenPort | None,
        addresses: Callable[[], Sequence[str]],
    ) -> None:
        self.tickets: dict[str, Ticket] = {}  # by relay
        # The source ports from which direct connections are forwarded to the peer.
        self.direct_ports: set[str] = set()
        self._peer_address = peer_address
        self._direct = direct
        self._addresses = addresses
        self._paths: defaultdict[int, DirectPath] = defaultdict(lambda: DirectPath(open_port))
        self._warned: set[str] = set()  # the relays that cannot introduce this site
        self._registrations: dict[tuple[str, bytes, int, tuple[int, ...]], asyncio.Task[None]] = {}
        self._connected: set[str] = set()
        self._silent: set[str] = set()  # relays whose latest registration has timed out
        self._relays_changed = asyncio.Event()
        # relay -> node -> the start times of the pending tunnel requests
        self._requested_at: defaultdict[str, dict[int, list[float]]] = defaultdict(dict)
        self._tasks = Tasks()
        self._log = RateLimitedLog()
        # Any user of this machine can connect to a loopback port, hence the password.
        login = f"site:{secrets.token_hex(16)}"
        self._authorization = b"Basic " + base64.b64encode(login.encode())
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://{login}@127.0.0.1:{self._listener.getsockname()[1]}"
        self._tasks.start(serve(self._listener, self._serve_client))

    @property
    def is_connected(self) -> bool:
        """True if the site is registered at a relay."""
        return bool(self._connected)

    async def wait_for_relays(self) -> dict[str, Ticket]:
        """Return relay -> ticket for the relays that are not silent; wait until there is one.

        The attempts to register show when a silence ends. If each reader dialled too, their
        abandoned requests would use up the connections of a proxy.
        """
        while self._silent.issuperset(self.tickets):
            self._relays_changed.clear()
            await self._relays_changed.wait()
        return {relay: t for relay, t in self.tickets.items() if relay not in self._silent}

    def use(self, tickets: Sequence[Ticket]) -> None:
        """Replace the tickets. Register again only if the relay, pin, node or removals changed."""
        self.tickets = {ticket.relay: ticket for ticket in tickets}
        self._relays_changed.set()
        keys = {(t.relay, t.pin, t.node, t.removed) for t in tickets}
        for key in self._registrations.keys() - keys:
            self._registrations.pop(key).cancel()
        for key in keys - self._registrations.keys():
            self._registrations[key] = self._tasks.start(self._stay_registered(key[0]))

    async def close(self) -> None:
        """Close the gateway and all connections."""
        with self._listener:
            await self._tasks.cancel()

    def _end_silence(self, relay: str) -> None:
        self._silent.discard(relay)
        self._relays_changed.set()

    async def _stay_registered(self, relay: str) -> None:
        """Stay registered at a relay, also if it restarts or a NAT forgets the connection.

        A silent connection may be merely slow, so it takes calls until a new one is registered.
        """
        pause_s = FIRST_PAUSE_S
        reported = ""
        listening: list[asyncio.Task[None]] = []
        try:
            while True:
                dialled_at = time.monotonic()
                try:
                    connection, _ = await dial(Hold(self.tickets[relay]))
                except TunnelError as error:
                    if time.monotonic() - dialled_at >= DIAL_S:
                        self._silent.add(relay)
                    else:
                        self._end_silence(relay)
                    if str(error) != reported:
                        reported = str(error)
                        self._log.warning(f"No connection to {reported}. Retrying.")
                else:
                    self._end_silence(relay)
                    if reported:
                        log(logging.INFO, "Connected to the relay %s.", relay)
                    reported, pause_s = "", FIRST_PAUSE_S
                    for former in listening:
                        former.cancel()
                    is_lost = asyncio.Event()
                    listening = [self._listen(relay, connection, is_lost)]
                    self._connected.add(relay)
                    self._requested_at.pop(relay, None)  # pending requests may have been lost too
                    await is_lost.wait()
                    self._connected.discard(relay)
                    dialled_at = time.monotonic()
                await asyncio.sleep(dialled_at + pause_s - time.monotonic())
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        finally:
            self._connected.discard(relay)
            self._end_silence(relay)
            await cancel(listening)

    def _listen(
        self, relay: str, connection: Connection, is_lost: asyncio.Event
    ) -> asyncio.Task[None]:
        """Start answering calls on ``connection``; set ``is_lost`` when it ends or is silent."""

        async def take_calls() -> None:
            with suppress(*FAULTS):  # the next attempt to connect reports the error
                while True:
                    alarm = asyncio.get_running_loop().call_later(REDIAL_S, is_lost.set)
                    async with asyncio.timeout(SILENCE_S):
                        message: Call | Ping = await receive(connection, Call, Ping)
                        alarm.cancel()
                        await send(connection, Ping())
                    if isinstance(message, Call) and len(self._tasks) < MAX_ANSWERS:
                        self._tasks.start(self._answer(Answer(self.tickets[relay], message.call)))
                    await asyncio.sleep(0)  # a flood must not starve the peer

        task = self._tasks.start(take_calls())
        task.add_done_callback(lambda _: connection.close())  # also if it never began
        task.add_done_callback(lambda _: is_lost.set())
        return task

    async def _answer(self, answer: Answer) -> None:
        with suppress(*FAULTS), ExitStack() as stack:
            remote, is_direct = await self._open(answer, self._direct)
            stack.callback(remote.close)
            # The peer is dialled last, since it allows only a short time for the TLS handshake.
            local = stack.enter_context(closing(await Connection.open(self._peer_address)))
            if is_direct:
                port = str(local.own_address[1])
                self.direct_ports.add(port)
                stack.callback(self.direct_ports.discard, port)
            await forward(remote, local)

    async def _open(self, hello: Read | Answer, direct: bool) -> tuple[Connection, bool]:
        """Return a connection to the other end of a new tunnel, and whether it is a direct one."""
        dialled_at = time.monotonic()
        try:
            tunnel, remote = await dial(hello, direct)
        except OnlyRelayed as error:
            warn_once(self._warned, hello.ticket.relay, "--direct has no effect with %s.", error)
            tunnel, remote = await dial(hello)
        with closing(tunnel):
            if remote:
                path, is_reader = self._paths[remote.node], isinstance(hello, Read)
                addresses = self._addresses()
                port = open_port_of(addresses[remote.node]) if remote.node < len(addresses) else 0
                if connection := await path.connect(tunnel, remote, is_reader, dialled_at, port):
                    return connection, True
            return tunnel.hand_over(), False

    async def _serve_client(self, client: Connection, _host: str) -> None:
        request = ConnectRequest(client)
        with suppress(*FAULTS):
            async with asyncio.timeout(REQUEST_S):
                target, authorization = await request.read()
            if not hmac.compare_digest(authorization, self._authorization):
                await request.reply(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)
            elif not (match := _TARGET.fullmatch(target)):
                await request.reply(HTTPStatus.NOT_FOUND)
            elif not (remote := await self._reach(int(match[1]), client)):
                await request.reply(HTTPStatus.SERVICE_UNAVAILABLE)
            else:
                with closing(remote):
                    await request.reply(HTTPStatus.OK)
                    try:
                        await forward(client, remote)
                    except OSError:
                        self._paths[int(match[1])].record_end(remote, client)

    async def _reach(self, node: int, client: Connection) -> Connection | None:
        """Return a connection to ``node``; try the relays in turn for ``HOLDER_WAIT_S``."""

        def rank(ticket: Ticket) -> tuple[bool, bytes]:
            # Rendezvous hashing spreads the pairs evenly over the relays that work.
            pair = f"{ticket.node} {node} {ticket.relay}".encode()
            return ticket.relay not in self._connected, hashlib.sha256(pair).digest()

        pause_s = FIRST_PAUSE_S
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLDER_WAIT_S):
                while True:
                    usable = await self.wait_for_relays()
                    if client.has_hung_up:  # or abandoned requests would pile up at the relay
                        return None
                    for ticket in sorted(usable.values(), key=rank):
                        with suppress(*FAULTS):
                            return await self._request_tunnel(ticket, node)
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        return None

    async def _request_tunnel(self, ticket: Ticket, node: int) -> Connection:
        """Return a new connection to ``node``; raises ``FAULTS``, also if an earlier one is slow.

        A client redials when it gets no answer. If the relay or a site is merely busy, those
        retries would make it slower still, until none succeeds.
        """
        pending, now = self._requested_at[ticket.relay].setdefault(node, []), time.monotonic()
        slow_ages = [now - start for start in pending if now - start > SLOW_S]
        if slow_ages and (len(pending) > 1 or slow_ages[0] < LOST_S):
            raise TunnelError("an earlier request is still under way")
        pending.append(now)
        try:
            direct = self._direct and self._paths[node].is_worth_trying()
            connection, _ = await self._open(Read(ticket, node), direct)
            return connection
        finally:
            pending.remove(now)
