"""A site's end of the tunnels, which runs in its peer.

For each run it stays registered at the relays, answers their calls by connecting to the peer's own
port, and offers a gateway through which the site's client reaches the other nodes.

The gateway listens on loopback, with a random password for each run. A hash of the pair chooses
among several relays. A site dials a relay that refuses it at least every two seconds, and one that
is silent every seven. If it hears nothing from one for five seconds, it registers anew, and prefers
the others meanwhile.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
import logging
import math
import re
import secrets
import socket
import ssl
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from http import HTTPStatus

from ...support.logs import RateLimitedLog, brief, log
from ..addresses import HostPort, parse_host_port
from ..event_loop import Tasks
from .connection import Connection, cancel, forward, race, serve, system_reason
from .protocol import (
    FAULTS,
    REDIAL_S,
    SILENCE_S,
    Accepted,
    Answer,
    Call,
    Hold,
    Ping,
    Read,
    Rejected,
    TunnelError,
    receive,
    send,
)
from .proxies import ConnectRequest, Proxy, find_proxy
from .tickets import Ticket

HOLDER_WAIT_S = 30.0
"""Sites get their messages at different times, so a holder that is not registered is waited for."""
DIAL_S = 20.0
KNOCK_S = 7.0
"""A site that registers asks for another connection so often while it has no answer. TCP repeats a
request at doubling intervals, so it would notice the end of an outage up to 8 s late. More of them
would fill a proxy, which may go on with each for two minutes."""
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.1, 2.0
MAX_ANSWERS = 1024
"""Tunnels that other nodes of a run may have to this site at a time."""
REQUEST_S = 5.0
_NO_ANSWER = "no answer; a firewall drops the connection, or this site needs https_proxy"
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
    """The tunnels of the peer that listens at ``own``. All methods belong to one event loop."""

    def __init__(self, own: HostPort) -> None:
        loopback = "::1" if ":" in own.host else "127.0.0.1"
        self._own = HostPort(loopback, own.port) if own.is_wildcard else own
        self._runs: dict[str, _Run] = {}

    async def join(self, tickets: Sequence[Ticket]) -> str:
        """Register at the relays of one run, in the background, and return its gateway's URL.

        A later call replaces the tickets and returns the same URL, which contains a password.
        """
        if len({(ticket.run, ticket.node) for ticket in tickets}) != 1:
            raise ValueError(f"tickets are {tickets}, must be those of one node of one run")
        name = tickets[0].run
        run = self._runs[name] = self._runs.get(name) or _Run(self._own)
        run.use(tickets)
        return run.url

    async def leave(self, run: str) -> None:
        """Close the gateway and all connections of ``run``."""
        if left := self._runs.pop(run, None):
            await left.close()

    def lacks_relay(self, run: str) -> bool:
        """Return whether this site has joined a run, but no relay answers it; for any thread."""
        joined = self._runs.get(run)
        return joined is not None and not joined.is_connected

    async def diagnose(self, run: str, node: int) -> str | None:
        """Return why no relay leads to ``node`` at the moment, or None if one does."""
        if run not in self._runs:
            return "this site has no ticket for a relay"
        joined = self._runs[run]
        usable: dict[str, Ticket] = {}
        with suppress(TimeoutError):
            usable = await asyncio.wait_for(joined.wait_for_relays(), DIAL_S)
        reasons = [f"the relay {one}: {_NO_ANSWER}" for one in joined.tickets if one not in usable]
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

    def __init__(self, own: HostPort) -> None:
        self.tickets: dict[str, Ticket] = {}  # by relay
        self._own = own
        self._holding: dict[tuple[str, bytes, int, tuple[int, ...]], asyncio.Task[None]] = {}
        self._connected: set[str] = set()
        self._silent: set[str] = set()  # the latest attempt to register has timed out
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
        """True if it is registered at a relay."""
        return bool(self._connected)

    async def wait_for_relays(self) -> dict[str, Ticket]:
        """Return relay -> ticket for the relays that are not silent; wait until there is one.

        The attempts to register show when a silence ends. If each reader dialled too, their
        abandoned requests would use up the connections of a proxy.
        """
        while self._silent.issuperset(self.tickets):
            await asyncio.sleep(FIRST_PAUSE_S)
        return {relay: one for relay, one in self.tickets.items() if relay not in self._silent}

    def use(self, tickets: Sequence[Ticket]) -> None:
        """Replace the tickets. Register anew only if a relay has something to learn from them."""
        self.tickets = {ticket.relay: ticket for ticket in tickets}
        wanted = {(one.relay, one.pin, one.node, one.removed) for one in tickets}
        for key in self._holding.keys() - wanted:
            self._holding.pop(key).cancel()
        for key in wanted - self._holding.keys():
            self._holding[key] = self._tasks.start(self._hold(key[0]))

    async def close(self) -> None:
        """End everything."""
        with self._listener:
            await self._tasks.cancel()

    async def _hold(self, relay: str) -> None:
        """Stay registered at a relay, also across its restarts and if a connection is forgotten.

        A silent connection may be merely slow, so it takes calls until a new one is registered.
        """
        pause_s = FIRST_PAUSE_S
        reported = ""
        listening: list[asyncio.Task[None]] = []
        try:
            while True:
                dialled_at = time.monotonic()
                try:
                    connection = await _dial(Hold(self.tickets[relay]))
                except TunnelError as error:
                    if time.monotonic() - dialled_at >= DIAL_S:
                        self._silent.add(relay)
                    else:
                        self._silent.discard(relay)
                    if str(error) != reported:
                        reported = str(error)
                        self._log.warning(f"No connection to {reported}. Retrying.")
                else:
                    self._silent.discard(relay)
                    if reported:
                        log(logging.INFO, "Connected to the relay %s.", relay)
                    reported, pause_s = "", FIRST_PAUSE_S
                    for former in listening:
                        former.cancel()
                    is_lost = asyncio.Event()
                    listening = [self._listen(relay, connection, is_lost)]
                    self._connected.add(relay)
                    await is_lost.wait()
                    self._connected.discard(relay)
                    dialled_at = time.monotonic()
                await asyncio.sleep(dialled_at + pause_s - time.monotonic())
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        finally:
            self._connected.discard(relay)
            self._silent.discard(relay)
            await cancel(listening)

    def _listen(
        self, relay: str, connection: Connection, is_lost: asyncio.Event
    ) -> asyncio.Task[None]:
        """Start to take calls on ``connection``; set ``is_lost`` when it ends or falls silent."""

        async def take_calls() -> None:
            with suppress(*FAULTS):  # the next attempt to connect tells what is wrong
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
        # The peer is dialled last, since it allows only a short time for the TLS handshake.
        with (
            suppress(*FAULTS),
            closing(await _dial(answer)) as outer,
            closing(await Connection.open(self._own)) as inner,
        ):
            await forward(outer, inner)

    async def _serve_client(self, client: Connection, _host: str) -> None:
        request = ConnectRequest(client)
        with suppress(*FAULTS):
            async with asyncio.timeout(REQUEST_S):
                target, authorization = await request.read()
            if not hmac.compare_digest(authorization, self._authorization):
                await request.reply(HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)
            elif not (match := _TARGET.fullmatch(target)):
                await request.reply(HTTPStatus.NOT_FOUND)
            elif not (outer := await self._reach(int(match[1]))):
                await request.reply(HTTPStatus.SERVICE_UNAVAILABLE)
            else:
                with closing(outer):
                    await request.reply(HTTPStatus.OK)
                    await forward(client, outer)

    async def _reach(self, node: int) -> Connection | None:
        """Return a tunnel to ``node``; try the relays in turn for ``HOLDER_WAIT_S``."""

        def rank(ticket: Ticket) -> tuple[bool, bytes]:
            # Rendezvous hashing spreads the pairs evenly over the relays that work.
            pair = f"{ticket.node} {node} {ticket.relay}".encode()
            return ticket.relay not in self._connected, hashlib.sha256(pair).digest()

        pause_s = FIRST_PAUSE_S
        with suppress(TimeoutError):
            async with asyncio.timeout(HOLDER_WAIT_S):
                while True:
                    usable = await self.wait_for_relays()
                    for ticket in sorted(usable.values(), key=rank):
                        with suppress(TunnelError):
                            return await _dial(Read(ticket, node))
                    await asyncio.sleep(pause_s)
                    pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
        return None


async def try_relays(hellos: Sequence[Hold | Read]) -> str | None:
    """Return why no relay accepts its message, or None as soon as one does."""
    attempts = [asyncio.create_task(_try_relay(hello)) for hello in hellos]
    try:
        for attempt in asyncio.as_completed(attempts):
            if await attempt is None:
                return None
        return "; ".join(str(attempt.result()) for attempt in attempts)
    finally:
        await cancel(attempts)


async def _try_relay(hello: Hold | Read) -> str | None:
    try:
        (await _dial(hello)).close()
    except TunnelError as error:
        return str(error)
    return None


async def _dial(hello: Hold | Read | Answer) -> Connection:
    """Return a connection on which the ticket's relay has accepted ``hello``.

    Raises ``TunnelError``, which names the relay, the proxy and the reason.
    """
    ticket = hello.ticket
    relay = parse_host_port(ticket.relay, "relay")
    where = f"the relay {relay}"
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE  # the pin is checked instead, before the ticket is sent
    try:
        with ExitStack() as on_failure:
            async with asyncio.timeout(DIAL_S):
                if proxy := find_proxy(relay):
                    where += f" through the proxy {proxy.address}"
                num_attempts = math.ceil(DIAL_S / KNOCK_S) if isinstance(hello, Hold) else 1
                connection = await _connect(relay, proxy, num_attempts)
                on_failure.callback(connection.close)
                certificate = await connection.start_tls(context, relay.host)
                if hashlib.sha256(certificate or b"").digest() != ticket.pin:
                    raise TunnelError(
                        "its certificate is not the one in the token. The ServerApp has the token "
                        "of another relay, or a firewall inspects TLS and must exempt this address"
                    )
                await send(connection, hello)
                reply: Accepted | Rejected = await receive(connection, Accepted, Rejected)
                if isinstance(reply, Rejected):
                    raise TunnelError(brief(reply.reason, 120))
                if not isinstance(hello, Hold):
                    await connection.stop_tls()
            on_failure.pop_all()
            return connection
    except (*FAULTS, UnicodeError) as error:  # the latter for a host name that is not valid
        raise TunnelError(f"{where}: {_in_words(error)}") from None


async def _connect(relay: HostPort, proxy: Proxy | None, num_attempts: int) -> Connection:
    """Return the first connection to ``relay`` that opens, or raise the first error."""
    opened: list[Connection] = []

    async def attempt(after_s: float) -> None:
        await asyncio.sleep(after_s)
        with ExitStack() as on_failure:
            connection = await Connection.open(proxy.address if proxy else relay)
            on_failure.callback(connection.close)
            if proxy:
                await proxy.connect(connection, relay)
            on_failure.pop_all()
        opened.append(connection)

    try:
        await race(*(attempt(place * KNOCK_S) for place in range(num_attempts)))
        return opened.pop(0)
    finally:
        for spare in opened:
            spare.close()


def _in_words(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return _NO_ANSWER
    if isinstance(error, ConnectionRefusedError):
        return "the connection is refused; nothing listens there"
    if isinstance(error, ssl.SSLError):
        return "the TLS handshake fails; the relay is overloaded, or another program listens there"
    return system_reason(error)
