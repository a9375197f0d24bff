"""Finds out which peers a client reaches, on the routes that its fetches take."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace

import grpc

from flwr_gossip.server_free.connectivity.quorum import Headcount
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client.channels import Target
from flwr_gossip.server_free.peers.client.node_peers import NodePeers
from flwr_gossip.server_free.peers.client.own_peer import LocalPeer
from flwr_gossip.server_free.peers.client.probe import NOT_INTRODUCED, diagnose, probe_request
from flwr_gossip.server_free.peers.event_loop import in_thread
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.tunnel.connection import cancel
from flwr_gossip.server_free.peers.types import RunContext

_REFUSALS = ("refused", "certificate", "plain-text")
"""The diagnoses of a machine that answers, but serves no model."""
_MOST_DIAGNOSES = 16
"""Diagnoses at a time; each takes a thread."""
_RETRY_S = 0.25
_RELAY_RETRY_S = 1.0


@dataclass(frozen=True, slots=True)
class HeadCounter:
    """Takes the headcounts of one client, in its event loop."""

    context: RunContext
    local_peer: LocalPeer
    peers: NodePeers

    async def count(
        self,
        nodes: Collection[int],
        limit_s: float,
        is_enough: Callable[[Headcount], bool],
        *,
        needs_replies: bool = False,
    ) -> Headcount:
        """Return the answers of ``nodes`` after ``limit_s``, or as soon as they are enough.

        A handshake shows that a peer is there, but not whether it has gone on. If the caller
        ``needs_replies``, such a peer is asked again: its link may have returned just now.
        """
        me, relays = self.context.node, self.context.relays
        closed = frozenset(relays.closed if relays else ())
        alone = Headcount(frozenset({me}), lacks_relay=relays is not None)
        diagnoses = asyncio.Semaphore(_MOST_DIAGNOSES)
        may_dial = asyncio.Event()
        if me not in closed:  # it may have a majority before the relay answers
            may_dial.set()
        asking = [
            self._ask(node, limit_s, diagnoses, may_dial, needs_replies)
            for node in nodes
            if node != me
        ]
        if relays is not None:
            asking.append(self._ask_relays(limit_s, may_dial))

        def counted(count: Headcount) -> Headcount:
            if not count.lacks_relay:
                return count
            # A closed site pauses without a relay, since some nodes cannot reach it. So nobody
            # counts it towards a majority, even if a direct connection to it still works.
            return replace(
                count, reachable=alone.reachable if me in closed else count.reachable - closed
            )

        tasks = [asyncio.create_task(one) for one in asking]
        count = alone
        try:
            with suppress(TimeoutError):
                for answer in asyncio.as_completed(tasks, timeout=limit_s):
                    count = _joined(count, await answer)
                    if is_enough(counted(count)):
                        break
        finally:
            await cancel(tasks)
        return counted(count)

    async def _ask_relays(self, limit_s: float, may_dial: asyncio.Event) -> Headcount:
        """Return as soon as a relay leads to this site; try until cancelled."""
        while await self.local_peer.diagnose(self.context.node, limit_s):
            await asyncio.sleep(_RELAY_RETRY_S)
        may_dial.set()
        return Headcount(frozenset())

    async def _ask(
        self,
        node: int,
        limit_s: float,
        diagnoses: asyncio.Semaphore,
        may_dial: asyncio.Event,
        needs_reply: bool,
    ) -> Headcount:
        """Return the answer of one node; try until cancelled."""
        only = frozenset({node})
        nobody = Headcount(frozenset(), lacks_relay=True)
        if self.peers.needs_new_tunnel(node):
            # If the relay is merely slow, new tunnels between all pairs would overload it.
            await may_dial.wait()
        while True:
            target = await self.peers.routes.target(node)
            try:
                reply = await self._probe(target, node, limit_s)
            except (TimeoutError, PeerError):
                pass
            except grpc.aio.AioRpcError:
                async with diagnoses:
                    kind = await self._diagnose(target, limit_s)
                if kind == NOT_INTRODUCED and not needs_reply:
                    return replace(nobody, reachable=only)
                # In a tunnel, it may be the relay that refuses or hangs up.
                if kind in _REFUSALS and not target.gateway:
                    return replace(nobody, down=only)
            else:
                gone_on = only if reply.has_gone_on else frozenset()
                in_step = only - gone_on if reply.has_same_order else frozenset()
                return replace(nobody, reachable=only, gone_on=gone_on, in_step=in_step)
            await asyncio.sleep(_RETRY_S)

    async def _probe(self, target: Target, node: int, limit_s: float) -> pb.ProbeReply:
        """Probe a peer; raises ``TimeoutError`` if another connection has taken over."""
        async with self.peers.channel(target).use_until_replaced(limit_s) as line:
            request = probe_request(self.context, node)
            reply: pb.ProbeReply = await PeerStub(line.channel).Probe(request)
            line.hear()
            return reply

    async def _diagnose(self, target: Target, limit_s: float) -> str:
        tls = self.local_peer.registration.info.tls_files
        with suppress(OSError):  # the own TLS files are being replaced
            found = await in_thread(
                lambda: diagnose(target.address, tls, limit_s, target.pin, target)
            )
            return found[0]
        return "failed"


def _joined(one: Headcount, other: Headcount) -> Headcount:
    """Return the answers of both; the relay is lacking until one of them has found it."""
    return Headcount(
        reachable=one.reachable | other.reachable,
        down=one.down | other.down,
        gone_on=one.gone_on | other.gone_on,
        in_step=one.in_step | other.in_step,
        lacks_relay=one.lacks_relay and other.lacks_relay,
    )
