"""The ServerApp's calls to the peers that end a segment early; see :mod:`..server.stops`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field, replace
from logging import WARNING

import grpc

from ...errors import PeerUnreachable
from ...files import TemporaryFolder, write_whole
from ...support.logs import brief, log
from .. import peer_pb2 as pb
from ..addresses import HostPort
from ..auth import stop_text
from ..own_keys import KEY_FILE, sign
from ..peer_pb2_grpc import PeerStub
from ..tunnel.connection import cancel
from ..tunnel.site import Site
from ..tunnel.tickets import Ticket
from ..types import MAX_HOLD_S, MAX_REASON, TlsFiles
from .channels import Target, open_node_channel

_RETRY_S = 0.5


@dataclass(slots=True)
class SegmentStop:
    """Ends the segment of the rounds ``first`` to ``last`` as soon as possible.

    ``identity`` is the ServerApp's key and certificate. The clients wait at most ``hold_s``.
    """

    training: str
    segment: str
    first: int
    last: int
    identity: tuple[bytes, bytes] = field(repr=False)
    hold_s: float = MAX_HOLD_S

    async def run(
        self, peers: Mapping[int, Target], closed: Sequence[int], tickets: Sequence[Ticket]
    ) -> int:
        """Return the new last round; raises ``PeerUnreachable`` if the segment goes on unchanged.

        With ``tickets`` the relays are tried too, and nothing else for the ``closed`` nodes.
        """
        async with AsyncExitStack() as stack:
            file = stack.enter_context(closing(TemporaryFolder())).path / KEY_FILE
            write_whole(file, self.identity)
            files = TlsFiles(str(file), str(file), self_made=True)
            site = Site(HostPort("127.0.0.1", 0))  # it has no peer that a caller could reach
            stack.push_async_callback(site.close)
            gateway = await site.join(tickets) if tickets else ""
            ways: dict[int, list[PeerStub]] = {node: [] for node in peers}
            for node, direct in peers.items():
                targets = [] if gateway and node in closed else [direct]
                targets += [replace(direct, gateway=gateway, node=node)] if gateway else []
                for target in targets:
                    channel = open_node_channel(target, files if direct.pin else None)
                    ways[node].append(PeerStub(await stack.enter_async_context(channel)))
            return await self._agree(ways)

    async def _agree(self, ways: Mapping[int, Sequence[PeerStub]]) -> int:
        async def tell_all(within_s: float, hold_s: float = 0.0, last: int = 0) -> list[int | str]:
            calls = (self._tell(node, ways[node], within_s, hold_s, last) for node in ways)
            return await asyncio.gather(*calls)

        # An empty order first, so that nobody is held while connections are made.
        _check(await tell_all(self.hold_s))
        try:
            begun = _check(await tell_all(self.hold_s / 3, hold_s=self.hold_s))
        except PeerUnreachable:
            await tell_all(self.hold_s / 3, last=self.last)  # ends the hold
            raise
        # A client must know the last round before it begins it: its models are kept and sent whole.
        last = min(self.last, max(self.first, max(begun) + 1))
        for answer in await tell_all(self.hold_s, last=last):
            if isinstance(answer, str):  # there is no way back: others may have ended already
                log(WARNING, "%s. The node fails if it trains beyond round %d.", answer, last)
        return last

    async def _tell(
        self, node: int, ways: Sequence[PeerStub], within_s: float, hold_s: float, last: int
    ) -> int | str:
        """Return the newest round that ``node`` has begun, or why its peer took no order."""
        order = pb.StopRequest(
            training=self.training, segment=self.segment, node=node, hold_s=hold_s, last=last
        )
        order.signature = sign(self.identity[0], stop_text(order))
        reason = "no answer"

        async def call(stub: PeerStub) -> int:
            nonlocal reason
            while True:  # the node's first message, which names the ServerApp, may still be due
                try:
                    return int((await stub.Stop(order)).begun)
                except grpc.aio.AioRpcError as error:
                    reason = brief(error.details() or error.code().name, MAX_REASON)
                await asyncio.sleep(_RETRY_S)

        calls = [asyncio.create_task(call(stub)) for stub in ways]
        try:
            return await next(asyncio.as_completed(calls, timeout=within_s))
        except TimeoutError:
            return f"the peer of node {node} did not take the order in {within_s:g} s ({reason})"
        finally:
            await cancel(calls)


def _check(answers: Sequence[int | str]) -> list[int]:
    """Return the rounds, or raise ``PeerUnreachable`` with the first reason."""
    for answer in answers:
        if isinstance(answer, str):
            raise PeerUnreachable(answer)
    return [int(answer) for answer in answers]
