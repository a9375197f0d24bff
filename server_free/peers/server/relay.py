"""The relay: fetches models for a reader that cannot connect to their holder.

The relay forwards the reader's request unchanged. So the token still proves to the holder who the
reader is, and the holder refuses a replayed request. The answer passes through as bytes, one frame
at a time, so a relay never has a whole model in memory. A relay calls the holder's Peer service and
never another relay, so there are no chains and no loops. It serves only the pairs of nodes that the
ServerApp has assigned to it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import grpc

from ...errors import PeerError
from .. import peer_pb2 as pb
from ..client.channels import Target, open_node_channel
from ..client.probe import awaits_members
from ..peer_pb2_grpc import RelayServicer
from ..wire import raw_fetch, read
from .credentials import Served, ServerCredentials
from .limits import Refusal
from .network_service import Admission, NetworkService

MAX_RELAYED = 64
"""Models that one peer relays at the same time."""
READ_TIMEOUT_S = 60.0
"""How long the holder's peer may send nothing. A live one sends a heartbeat every second."""
MAX_RELAY_S = 3600.0
"""Limit for one relayed request, whatever deadline the reader has set. The reader may ask again."""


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
        self._channels: dict[tuple[Target, Served | None], Any] = {}
        self._relayed = 0

    async def Fetch(self, request: pb.FetchRequest, context: grpc.aio.ServicerContext) -> None:
        """Forward the answer of the holder's peer, frame by frame."""
        with self._network.monitor.watch(request) as event:
            relayed = _RelayedFetch(self._network, request, context)
            await relayed.wait_until_allowed()
            if self._relayed >= MAX_RELAYED:
                reason = f"this peer already relays {MAX_RELAYED} models"
                raise Refusal(grpc.StatusCode.RESOURCE_EXHAUSTED, reason)
            self._relayed += 1
            try:
                event.nbytes = await relayed.forward(self._call)
            finally:
                self._relayed -= 1
            event.outcome = "relayed"

    def _call(self, target: Target, request: pb.FetchRequest, timeout_s: float) -> Any:
        """Send ``request`` to a peer; the answers are raw bytes."""
        key = target, self._tls.served() if self._tls else None  # a channel keeps its certificate
        if key not in self._channels:
            try:
                self._channels[key] = open_node_channel(target, self._network.tls)
            except PeerError as error:
                raise Refusal(grpc.StatusCode.FAILED_PRECONDITION, str(error)) from None
        return raw_fetch(self._channels[key])(request, timeout=timeout_s)

    async def close(self) -> None:
        """Close the connections to other peers."""
        channels, self._channels = self._channels, {}
        await asyncio.gather(*(channel.close() for channel in channels.values()))


class _RelayedFetch(Admission):
    """A request for a model of another peer."""

    async def wait_until_allowed(self) -> None:
        """Send heartbeats until the run and the pair are registered here."""
        if not self._request.HasField("via"):
            raise Refusal(
                grpc.StatusCode.INVALID_ARGUMENT, "the request does not name the node that relays"
            )
        with self._changes() as changed:
            if not self._is_admitted():
                await self._wait_for_registration(changed)

    async def forward(self, ask: Callable[[Target, pb.FetchRequest, float], Any]) -> int:
        """Forward the request to the holder's peer and its answer to the reader.

        Returns the size of the answer in bytes. Errors name this relay and the holder's address, so
        that the reader can tell which of the two connections failed.
        """
        request = self._request
        addresses = self._mailbox.addresses(request.training)
        if not request.id.node < len(addresses):
            raise Refusal(grpc.StatusCode.INVALID_ARGUMENT, f"there is no node {request.id.node}")
        address = addresses[request.id.node]
        prefix, nbytes = f"node {request.via}, which relays, got", 0
        remaining_s = self._context.time_remaining()
        timeout_s = MAX_RELAY_S if remaining_s is None else min(remaining_s, MAX_RELAY_S)
        members = self._mailbox.trainings.members(request.training)
        target = Target(address, members.certificate_of(request.id.node))
        call = ask(target, request, timeout_s)
        try:
            while (frame := await read(call, READ_TIMEOUT_S)) is not grpc.aio.EOF:
                await self.write_to_member(frame)
                nbytes += len(frame)
        except TimeoutError:
            reason = f"{prefix} nothing from {address} for {READ_TIMEOUT_S:g} s"
            raise Refusal(grpc.StatusCode.DEADLINE_EXCEEDED, reason) from None
        except grpc.aio.AioRpcError as error:
            reason = f"{prefix} from {address}: {error.details()}"
            if await awaits_members(error, target, self._service.tls):  # the reader waits then
                raise Refusal(grpc.StatusCode.ABORTED, reason) from None
            raise Refusal(error.code(), reason) from None
        finally:
            call.cancel()  # if the reader has gone, the holder's peer must not go on sending
        return nbytes

    def _check_token(self, key: bytes) -> None:
        """Check that the reader has the key of the run.

        The challenge in the token is the holder's, so only the holder can check it, and the nonce.
        """
        self._check_signature(key)

    def _caller(self) -> int:
        # Here the caller is the reader itself; only the holder sees the relay's certificate.
        return self._request.requester
