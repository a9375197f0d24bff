"""A peer's side of the two-phase protocol with which the ServerApp ends a segment early.

Flower's messages cannot reach a busy SuperNode, so the ServerApp calls the peers. Each client
announces a round to its peer before it trains. In the first phase, the ServerApp *holds* (blocks)
all clients at that call, and learns how far they are. In the second, it ends the segment with a
round that no client has begun yet.

A client can save the call by piggybacking the announcement on a publication. In an all-reduce it
uses the average: the parts of all models have arrived by then, so no node is still training the
previous round. With a half-step model, a fast node would count as being ahead of a slow one, and a
stop may take a round longer. So a client uses that model only after a quick round.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field

from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.types import MAX_HOLD_S

MAX_SEGMENTS = 4096
"""Segments that a peer remembers, counted once for each of its nodes."""


@dataclass(slots=True)
class _Progress:
    # The newest round that the node has begun, and the early last round (0 if there is none).
    begun: int = 0
    last: int = 0
    held_until: float = 0.0  # monotonic time
    decided: asyncio.Event = field(default_factory=asyncio.Event)

    def begin(self, round: int) -> pb.BeginReply:
        self.begun = max(self.begun, round)
        return pb.BeginReply(last=self.last)


class Stops:
    """Tracks the rounds of this peer's clients, and holds them. Use from one event loop only."""

    def __init__(self) -> None:
        self._segments: defaultdict[tuple[str, str, int], _Progress] = defaultdict(_Progress)

    async def begin(self, request: pb.BeginRequest) -> pb.BeginReply:
        """Wait until any hold has ended or expired, then record that a client begins a round."""
        progress = self._progress(request)
        if request.round and (remaining_s := progress.held_until - time.monotonic()) > 0:
            with suppress(TimeoutError):
                await asyncio.wait_for(progress.decided.wait(), remaining_s)
        return progress.begin(request.round)

    def begin_unless_held(self, request: pb.BeginRequest) -> pb.BeginReply | None:
        """Do :meth:`begin` if that would not block; otherwise record nothing and return None."""
        progress = self._progress(request)
        if progress.held_until > time.monotonic() and not progress.last:
            return None
        return progress.begin(request.round)

    def obey(self, order: pb.StopRequest) -> pb.StopReply:
        """Apply a hold or a last round; idempotent. The caller has checked the signature."""
        progress = self._progress(order)
        if order.hold_s and not progress.held_until:
            progress.held_until = time.monotonic() + min(order.hold_s, MAX_HOLD_S)
        if order.last and not progress.last:
            progress.last = order.last
            progress.decided.set()
        return pb.StopReply(begun=progress.begun)

    def _progress(self, request: pb.BeginRequest | pb.StopRequest) -> _Progress:
        if len(self._segments) > MAX_SEGMENTS:
            del self._segments[next(iter(self._segments))]
        return self._segments[request.training, request.segment, request.node]
