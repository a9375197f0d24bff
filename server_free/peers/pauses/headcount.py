"""Takes a *headcount*: probes peers concurrently to find out which of them a client reaches.

:mod:`.fetches` uses it to decide whether the client is in the majority of a network partition, or
was left behind. The probes take the same routes as the fetches. A *closed* site has no public port,
and depends on a relay.
"""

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
"""The diagnoses that mean that a machine answers, but serves no model."""
_MAX_DIAGNOSES = 16
"""The limit on concurrent diagnoses, each of which takes a thread."""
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

        A TLS handshake shows that a peer is there, but not whether it has gone on without this
        node. With ``needs_replies``, such a peer is probed again: its link may have returned just
        now.
        """
        me, relays = self.context.node, self.context.relays
        closed = frozenset(relays.closed if relays else ())
        alone = Headcount(frozenset({me}), lacks_relay=relays is not None)
        diagnoses = asyncio.Semaphore(_MAX_DIAGNOSES)
        may_dial = asyncio.Event()
        # A site with a public port may reach a majority before the relay answers.
        if me not in closed:
            may_dial.set()
        queries = [
            self._ask(node, limit_s, diagnoses, may_dial, needs_replies)
            for node in nodes
            if node != me
        ]
        if relays is not None:
            queries.append(self._ask_relays(limit_s, may_dial))

        def effective(count: Headcount) -> Headcount:
            if not count.lacks_relay:
                return count
            # A closed site pauses without a relay, since some nodes cannot reach it. So nobody
            # counts it towards a majority, even if a direct connection to it still works.
            return replace(
                count, reachable=alone.reachable if me in closed else count.reachable - closed
            )

        tasks = [asyncio.create_task(query) for query in queries]
        count = alone
        try:
            with suppress(TimeoutError):
                for answer in asyncio.as_completed(tasks, timeout=limit_s):
                    count = _merge(count, await answer)
                    if is_enough(effective(count)):
                        break
        finally:
            await cancel(tasks)
        return effective(count)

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
        just_node = frozenset({node})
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
                    return replace(nobody, reachable=just_node)
                # In a tunnel, it may be the relay that refuses or hangs up.
                if kind in _REFUSALS and not target.gateway:
                    return replace(nobody, down=just_node)
            else:
                gone_on = just_node if reply.has_gone_on else frozenset()
                in_step = just_node - gone_on if reply.has_same_order else frozenset()
                return replace(nobody, reachable=just_node, gone_on=gone_on, in_step=in_step)
            await asyncio.sleep(_RETRY_S)

    async def _probe(self, target: Target, node: int, limit_s: float) -> pb.ProbeReply:
        """Probe a peer; raises ``TimeoutError`` if another connection has taken over."""
        async with self.peers.channel(target).use_until_replaced(limit_s) as connection:
            request = probe_request(self.context, node)
            reply: pb.ProbeReply = await PeerStub(connection.channel).Probe(request)
            connection.mark_alive()
            return reply

    async def _diagnose(self, target: Target, limit_s: float) -> str:
        tls = self.local_peer.registration.info.tls_files
        with suppress(OSError):  # the local TLS files are being replaced
            kind, _ = await in_thread(lambda: diagnose(target, tls, limit_s))
            return kind
        return "failed"


def _merge(first: Headcount, second: Headcount) -> Headcount:
    """Return the union of two headcounts, which lacks a relay only if both do."""
    return Headcount(
        reachable=first.reachable | second.reachable,
        down=first.down | second.down,
        gone_on=first.gone_on | second.gone_on,
        in_step=first.in_step | second.in_step,
        lacks_relay=first.lacks_relay and second.lacks_relay,
    )
