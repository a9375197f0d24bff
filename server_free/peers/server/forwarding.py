"""A peer's proxy service, which fetches models for a reader that cannot reach their holder.

The relaying peer forwards the reader's request unchanged. So the request's token (:mod:`..auth`)
still authenticates the reader to the holder, and the holder refuses a replayed request. The answer
is streamed frame by frame, so the relay never has a whole model in memory. A relay calls the
holder's Peer service and never another relay, so there are no chains and no loops. It serves only
the pairs of nodes that the ServerApp has assigned to it.

This is ``unreachable="forward"``, not the relay server of :mod:`..tunnel`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

import grpc

from flwr_gossip.server_free.errors import PeerError, WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client.channels import Target, open_node_channel
from flwr_gossip.server_free.peers.client.probe import awaits_members
from flwr_gossip.server_free.peers.client.redial import PeerChannel, RedialingChannel
from flwr_gossip.server_free.peers.peer_pb2_grpc import RelayServicer
from flwr_gossip.server_free.peers.tunnel.connection import expire
from flwr_gossip.server_free.peers.wire import parse

from .credentials import Served, ServerCredentials
from .limits import Refusal
from .network_service import Admission, NetworkService

MAX_RELAYED = 64
"""The maximum number of models that a peer relays at the same time."""
READ_TIMEOUT_S = 60.0
"""How long the holder's peer may send nothing. A live one sends a heartbeat every second."""
MAX_RELAY_S = 3600.0
"""Time limit of one relayed request, whatever deadline the reader has set. The reader may retry."""


class RelayService(RelayServicer):
    """Relays fetches between nodes of a run that cannot connect to each other.

    Parameters
    ----------
    network : NetworkService
        This peer's own service. It knows the registered runs and the assigned pairs.
    tls : ServerCredentials | None
        This peer's certificate, for the connections to other peers.
    """

    def __init__(self, network: NetworkService, tls: ServerCredentials | None) -> None:
        self._network, self._tls = network, tls
        self._channels: dict[tuple[Target, Served | None], RedialingChannel] = {}
        self._num_relaying = 0

    async def Fetch(self, request: pb.FetchRequest, context: grpc.aio.ServicerContext) -> None:
        """Forward the answer of the holder's peer, frame by frame."""
        with self._network.monitor.watch(request) as event:
            relayed = _RelayedFetch(self._network, request, context)
            await relayed.wait_until_allowed()
            if self._num_relaying >= MAX_RELAYED:
                reason = f"this peer already forwards {MAX_RELAYED} models"
                raise Refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, reason)
            self._num_relaying += 1
            try:
                event.nbytes = await relayed.forward(self._channel)
            finally:
                self._num_relaying -= 1
            event.outcome = "relayed"

    def _channel(self, target: Target) -> RedialingChannel:
        key = target, self._tls.served() if self._tls else None  # a channel keeps its certificate
        if key not in self._channels:
            try:
                dial = partial(open_node_channel, target, self._network.tls)
                self._channels[key] = RedialingChannel(dial)
            except PeerError as error:
                raise Refusal(grpc.StatusCode.FAILED_PRECONDITION, str(error)) from None
        return self._channels[key]

    async def close(self) -> None:
        """Close the connections to other peers."""
        channels, self._channels = self._channels, {}
        await asyncio.gather(*(channel.close() for channel in channels.values()))


class _RelayedFetch(Admission):
    """One request for another peer's model, which this peer authorizes and then forwards."""

    _heartbeat_timer: asyncio.Timeout | None = None  # set while waiting for a heartbeat

    async def wait_until_allowed(self) -> None:
        """Send heartbeats until the run and the reader-holder pair are registered here."""
        if not self._request.HasField("via"):
            raise Refusal(
                grpc.StatusCode.INVALID_ARGUMENT, "the request does not name the node that forwards"
            )
        with self._watch_changes() as changed:
            if not self._is_admitted():
                await self._wait_for_registration(changed)

    async def forward(self, channel_to: Callable[[Target], RedialingChannel]) -> int:
        """Forward the request to the holder's peer and its answer to the reader.

        Returns the size of the answer in bytes. Errors name this relay and the holder's address, so
        that the reader can tell which of the two connections failed.
        """
        request = self._request
        addresses = self._mailbox.addresses(request.training)
        if not request.id.node < len(addresses):
            raise Refusal(grpc.StatusCode.INVALID_ARGUMENT, f"there is no node {request.id.node}")
        address = addresses[request.id.node]
        prefix = f"node {request.via}, which forwards, got"
        remaining_s = self._context.time_remaining()
        timeout_s = MAX_RELAY_S if remaining_s is None else min(remaining_s, MAX_RELAY_S)
        members = self._mailbox.trainings.members(request.training)
        target = Target(address, members.certificate_of(request.id.node))
        try:
            with channel_to(target).use(4 * self._heartbeat_s, self._interrupt) as channel:
                return await self._copy(channel, timeout_s)
        except TimeoutError:
            if channel.is_replaced:  # a token is valid only once, so the reader has to retry
                reason = f"{prefix} nothing from {address}, and has connected anew"
                raise Refusal(grpc.StatusCode.UNAVAILABLE, reason) from None
            reason = f"{prefix} nothing from {address} for {READ_TIMEOUT_S:g} s"
            raise Refusal(grpc.StatusCode.DEADLINE_EXCEEDED, reason) from None
        except grpc.aio.AioRpcError as error:
            reason = f"{prefix} from {address}: {error.details()}"
            # The holder's peer may not know this peer's key yet. ABORTED makes the reader wait.
            if await awaits_members(error, target, self._service.tls):
                raise Refusal(grpc.StatusCode.ABORTED, reason) from None
            raise Refusal(error.code(), reason) from None

    async def _copy(self, channel: PeerChannel, timeout_s: float) -> int:
        """Send the request on ``channel``, forward the frames, and return their size in bytes."""
        call = channel.fetch(self._request, timeout=timeout_s)
        nbytes, is_transfer = 0, False
        try:
            while True:
                async with asyncio.timeout(READ_TIMEOUT_S) as timer:
                    # Only a wait for a heartbeat may be interrupted, since a transfer may be merely
                    # slow. If the transfer is stuck, its reader retries.
                    self._heartbeat_timer = None if is_transfer else timer
                    try:
                        frame = await call.read()
                    finally:
                        self._heartbeat_timer = None
                if frame is grpc.aio.EOF:
                    return nbytes
                channel.mark_alive()
                is_transfer = is_transfer or not _is_heartbeat(frame)
                await self.write_to_member(frame)
                nbytes += len(frame)
        finally:
            call.cancel()  # if the reader has gone, the holder's peer must not go on sending

    def _interrupt(self) -> None:
        """Stop waiting for a heartbeat, because the channel was replaced."""
        if self._heartbeat_timer is not None:
            expire(self._heartbeat_timer)

    def _check_token(self, key: bytes) -> None:
        """Check that the reader has the key of the run.

        The token's challenge is the holder's, so only the holder can check challenge and nonce.
        """
        self._check_signature(key)

    def _caller(self) -> int:
        # Here the caller is the reader itself; only the holder sees the relay's certificate.
        return self._request.requester


def _is_heartbeat(frame: bytes) -> bool:
    try:
        return bool(parse(pb.FetchFrame, frame).HasField("not_ready"))
    except WireError:  # the reader reports malformed frames
        return False
