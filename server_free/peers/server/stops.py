"""Ends a segment early on the ServerApp's order, which cannot reach a busy SuperNode via Flower.

A client asks its peer before it trains a round. The ServerApp first *holds* all clients there and
learns how far they are. Then it names a last round that none of them has begun.

An average in parts saves that call: its publication asks. The parts of all models are there by
then, so no node is still in the previous training. The publication of a half-step model asks only
after a quick round: a fast node then counts as being ahead of a slow one, so that a stop may take a
round longer.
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
    begun: int = 0
    last: int = 0
    held_until: float = 0.0  # monotonic time
    decided: asyncio.Event = field(default_factory=asyncio.Event)

    def begin(self, round: int) -> pb.BeginReply:
        self.begun = max(self.begun, round)
        return pb.BeginReply(last=self.last)


class Stops:
    """The progress of this peer's clients. All methods belong to one event loop."""

    def __init__(self) -> None:
        self._segments: defaultdict[tuple[str, str, int], _Progress] = defaultdict(_Progress)

    async def begin(self, request: pb.BeginRequest) -> pb.BeginReply:
        """Note that a client begins a round, after a hold has ended or lapsed."""
        progress = self._progress(request)
        if request.round and (left_s := progress.held_until - time.monotonic()) > 0:
            with suppress(TimeoutError):
                await asyncio.wait_for(progress.decided.wait(), left_s)
        return progress.begin(request.round)

    def begin_unless_held(self, request: pb.BeginRequest) -> pb.BeginReply | None:
        """Do :meth:`begin` if that need not wait; else note nothing, and return None."""
        progress = self._progress(request)
        if progress.held_until > time.monotonic() and not progress.last:
            return None
        return progress.begin(request.round)

    def obey(self, order: pb.StopRequest) -> pb.StopReply:
        """Carry out an order whose signature was checked. A replay of it changes nothing."""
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
