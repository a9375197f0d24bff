"""Opens the ServerApp's gRPC channels to peers, by racing the direct route against a relay.

A *relay* connects sites that have no open port. A *ticket* is the credential for a relay.

The ServerApp presents its self-signed certificate, also to a peer with a CA. A peer accepts it only
while a client has registered it, and never serves a model to it.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import grpc

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.addresses import HostPort, is_closed_to, parse_host_port
from flwr_gossip.server_free.peers.client.channels import (
    Target,
    open_node_channel,
    open_secure_channel,
)
from flwr_gossip.server_free.peers.client.redial import ATTEMPT_S, KNOCK_S
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.tls import system_roots
from flwr_gossip.server_free.peers.tunnel.connection import cancel
from flwr_gossip.server_free.peers.tunnel.site import Site
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket
from flwr_gossip.server_free.peers.types import MAX_REASON
from flwr_gossip.server_free.support.logs import sanitize

if TYPE_CHECKING:
    from flwr_gossip.server_free.messages import JoinReply

NO_NODE = (1 << 31) - 1
"""The ServerApp's node number at a relay."""
HEAD_START_S = 1.0
"""How long the direct route is tried before the relays are tried too."""
GRACE_S = 3.0
"""How long to wait for the direct route after a peer has answered through a relay."""
RETRY_S = 0.1
_SILENT = "no answer"


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """A peer's address and TLS settings, from its node's :class:`...messages.JoinReply`."""

    address: str
    certificate: str = ""
    tls: bool = False
    closed: bool = False
    authority: str = ""

    @classmethod
    def of(cls, reply: JoinReply) -> PeerAddress:
        """Return the peer that a node has described."""
        closed = is_closed_to(socket.gethostname(), reply)
        return cls(reply.peer, reply.certificate, reply.tls, closed, reply.authority)

    @property
    def is_secure(self) -> bool:
        """True unless the peer speaks plain text."""
        return self.tls or bool(self.certificate)


class ChannelFactory:
    """Opens channels for the ServerApp with this ``identity``, in one event loop.

    ``identity`` is a key and a certificate, and ``tickets`` admit the ServerApp to the relays.
    """

    def __init__(self, identity: tuple[bytes, bytes], tickets: Sequence[Ticket] = ()) -> None:
        self._identity = identity
        self._tickets = tickets
        self._site = Site(HostPort("127.0.0.1", 0))  # it has no peer that a caller could reach
        self._has_answered: set[str] = set()  # addresses that have answered directly
        self._refusing: set[str] = set()

    def is_refused(self, peer: PeerAddress) -> bool:
        """Return whether a peer's port refuses connections. Thread-safe.

        A refusal counts only if the peer has answered there before, since it may otherwise come
        from a router.
        """
        return peer.address in self._refusing and peer.address in self._has_answered

    @property
    def lacks_relay(self) -> bool:
        """True if the run has relays and none of them answers. Thread-safe."""
        return any(self._site.lacks_relay(ticket.run) for ticket in self._tickets)

    def renew(self, tickets: Sequence[Ticket]) -> None:
        """Use newer tickets for the same run from now on. Thread-safe."""
        self._tickets = tickets

    async def connect(self, peer: PeerAddress, node: int, on_failure: Callable[[str], None]) -> Any:
        """Return a channel on which ``peer`` has answered; retry until cancelled.

        ``node`` is the peer's number at the relays. ``on_failure`` is called with the reasons why
        the attempts have failed so far.
        """
        direct = Target(peer.address, peer.certificate)
        has_relay = bool(self._tickets) and peer.is_secure
        targets = [] if has_relay and peer.closed else [direct]
        if has_relay:
            gateway = await self._site.join(self._tickets)
            targets.append(replace(direct, gateway=gateway, node=node))
        reasons = dict.fromkeys(targets, _SILENT)
        winner: asyncio.Future[Any] = asyncio.Future()

        def report_reasons() -> None:
            if "refused" in reasons.get(direct, "").lower():
                self._refusing.add(peer.address)
            else:
                self._refusing.discard(peer.address)
            on_failure(
                "; ".join(
                    f"{_describe_route(target)}: {reason}" for target, reason in reasons.items()
                )
            )

        def claim_win(target: Target, channel: Any) -> bool:
            """Record that a route has answered, and return whether it is the first."""
            if target is direct:
                self._has_answered.add(peer.address)
                self._refusing.discard(peer.address)
            if winner.done():
                return False
            winner.set_result(channel)
            return True

        async def knock() -> None:
            """Make short direct attempts too, since TCP's backoff is slow to notice a recovery."""
            await asyncio.sleep(KNOCK_S)
            with suppress(PeerError, ValueError):  # try_route reports these
                while not winner.done():
                    channel, has_won = self._open(peer, direct), False
                    try:
                        has_won = await _answers_soon(channel) and claim_win(direct, channel)
                    finally:
                        if not has_won:
                            await channel.close()

        async def try_route(target: Target, after_s: float) -> None:
            await asyncio.sleep(after_s)
            while not winner.done():
                try:
                    channel = self._open(peer, target)
                except (PeerError, ValueError) as error:
                    reasons[target] = str(error)
                    return report_reasons()
                try:
                    while reason := await _why_no_answer(channel):
                        reasons[target] = reason
                        report_reasons()
                        await asyncio.sleep(RETRY_S)
                    # Until its client has started, a peer rejects both routes. Prefer the direct
                    # route then: if the relay won by chance, models would pass through it for the
                    # whole lease.
                    is_open = reasons.get(direct, _SILENT) != _SILENT
                    if target is not direct and is_open and peer.address not in self._refusing:
                        await asyncio.wait([winner], timeout=GRACE_S)
                    if claim_win(target, channel):
                        channel = None
                except TimeoutError:  # open a new channel, in case a NAT has forgotten this one
                    pass
                finally:
                    if channel is not None:
                        await channel.close()

        report_reasons()
        attempts = [
            asyncio.create_task(try_route(target, index * HEAD_START_S))
            for index, target in enumerate(targets)
        ]
        if direct in targets:
            attempts.append(asyncio.create_task(knock()))
        try:
            return await winner
        finally:
            await cancel(attempts)

    async def close(self) -> None:
        """Leave the relays; a later :meth:`connect` joins them again."""
        await self._site.close()

    def _open(self, peer: PeerAddress, target: Target) -> Any:
        parse_host_port(peer.address, "its address")  # gRPC would dial a Unix socket too
        if not peer.is_secure:
            return open_node_channel(target, None)
        trusted = (peer.certificate or peer.authority).encode() or system_roots()
        credentials = grpc.ssl_channel_credentials(trusted, *self._identity)
        return open_secure_channel(target, credentials, is_pinned=bool(peer.certificate))


def reason_of(error: grpc.aio.AioRpcError) -> str:
    """Return the text of another machine's error as one short line."""
    return sanitize(error.details() or error.code().name, MAX_REASON)


def _describe_route(target: Target) -> str:
    return "through the relay" if target.gateway else f"at {sanitize(target.address)}"


async def _answers_soon(channel: Any) -> bool:
    """Return True if a peer answers an empty probe, or False after ``KNOCK_S``."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + KNOCK_S
    with suppress(grpc.aio.AioRpcError):
        await PeerStub(channel).Probe(pb.ProbeRequest(), timeout=KNOCK_S)
        return True
    await asyncio.sleep(deadline - loop.time())
    return False


async def _why_no_answer(channel: Any) -> str:
    """Send an empty probe, which any peer answers; return the error, or "" on success.

    Raises ``TimeoutError`` after ``ATTEMPT_S``.
    """
    try:
        await PeerStub(channel).Probe(pb.ProbeRequest(), timeout=ATTEMPT_S)
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
            raise TimeoutError from None
        return reason_of(error)
    return ""
