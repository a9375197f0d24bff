"""A client's connection pool, which sends each fetch and probe to the right peer.

``GrpcPeerClient`` calls it in the event loop. :class:`.Routes` chooses between a direct connection
and a tunnel through a relay, whose target has a ``gateway``, the local peer's proxy. This module
caches one channel per target. Under a lease, the channels pass from each closed client to the next.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PeerError, one_line
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, Missing, RunContext
from flwr_gossip.server_free.reachability import Unreachable

from .channels import Target, open_node_channel, target_of
from .fetch import Fetch, FetchState, RequestedModel
from .own_peer import LocalPeer
from .probe import PROBE_S, Prober, with_proxy_note
from .redial import PeerChannel, RedialingChannel
from .routes import DIAGNOSE_S, DIRECT_S, RECONNECT_S, Routes

_TRAINED = (Kind.HALF_STEP, Kind.PART)

RELAYED_S = 120.0
"""With ``--direct``, a relayed connection of this age is not reused for the next order.

Only a new connection lets the peers try to connect directly again.
"""


@dataclass(frozen=True, slots=True)
class NodeConnections:
    """The channels of a closed client, and what it has learned about their peers.

    ``owner`` identifies the run and the keys for which the channels are valid. ``direct`` has the
    targets that were reached directly. ``challenges`` and ``small`` are as in :class:`.FetchState`.
    """

    owner: object
    channels: Mapping[Target, RedialingChannel]
    direct: frozenset[Target]
    challenges: Mapping[str, bytes]
    small: frozenset[str]

    async def close(self) -> None:
        """Close the channels."""
        for channel in self.channels.values():
            await channel.close()


class NodePeers:
    """Fetches from and probes the nodes' peers, including the local one, in the event loop.

    ``local_peer`` provides the TLS files and the tunnels.
    """

    def __init__(self, context: RunContext, local_peer: LocalPeer, fetches: FetchState) -> None:
        self._context = context
        self._local_peer = local_peer
        self._fetches = fetches
        self._missing = fetches.missing
        self.routes = Routes(context, local_peer, self._probe_peer, self._is_awaited)
        self._channels: dict[Target, RedialingChannel] = {}

    async def fetch(self, requested: RequestedModel, timeouts: FetchTimeouts) -> Model | Missing:
        """Fetch a model from its holder's peer; after a failure, retry if the route has changed."""
        id, node = requested.id, requested.id.node
        if id.kind in _TRAINED and 0 < id.round <= self._context.void.get(node, 0):
            return Missing(id, "known", f"node {node} was cut off when it trained this model")
        if self._context.is_own(requested.id):
            return await self._fetch_from(None, requested, timeouts)
        # One of the two nodes is known not to reach the other.
        if node in self._context.cut:
            label = target_of(self._context, node).label
            deadline = self._missing.deadline_of(requested.id, label, timeouts)
            return deadline.already_missing(self._context.cut[node])
        while True:
            target = await self.routes.target(node)
            if target.gateway:
                answer = await self._fetch_by_tunnel(target, requested, timeouts)
                retry = isinstance(answer, Missing) and self.routes.has_changed(target, node)
            else:
                answer = await self._fetch_from(target, requested, timeouts)
                retry = is_silence(answer) and await self.routes.fall_back(node)
            if not retry:
                return answer

    async def _fetch_by_tunnel(
        self, tunnel: Target, requested: RequestedModel, timeouts: FetchTimeouts
    ) -> Model | Missing:
        """Fetch with extra time for a relay's restart; ask the relays why a holder is silent."""
        extended = replace(timeouts, silence_s=timeouts.silence_s + RECONNECT_S)
        answer = await self._fetch_from(tunnel, requested, extended)
        if isinstance(answer, Missing) and is_silence(answer):
            reason = await self._local_peer.diagnose(requested.id.node, DIRECT_S)
            if reason:
                return replace(answer, reason=f"{answer.reason}; {reason}")
        return answer

    async def _fetch_from(
        self, holder: Target | None, requested: RequestedModel, timeouts: FetchTimeouts
    ) -> Model | Missing:
        """Fetch a model from the peer ``holder``, or from the local peer if that is None."""
        label = self._local_peer.address if holder is None else holder.label
        deadline = self._missing.deadline_of(requested.id, label, timeouts)
        try:
            channel = self._local_peer.channel if holder is None else self.channel(holder)
        except PeerError as error:
            return deadline.missing("refused", f"is not asked: {error}")
        try:
            fetch = Fetch(
                self._fetches, self._local_peer.registration, channel, deadline, requested, holder
            )
            answer = await fetch.run()
        except Exception as error:
            # Whatever another machine sends, this node must not fail for it.
            answer = deadline.missing("damaged", f"caused an error here: {one_line(error)}")
        if isinstance(answer, Missing):
            self._missing.waited_in_vain(requested.id, time.monotonic() - deadline.started_at)
        return answer

    async def probe(self, nodes: Collection[int], silence_s: float) -> list[Unreachable]:
        """Return the ``nodes`` that cannot be reached."""
        await self._local_peer.connect()  # it provides the TLS files
        probes = (self.routes.probe(node, silence_s) for node in nodes)
        return [with_proxy_note(f) for f in await asyncio.gather(*probes) if f is not None]

    async def _probe_peer(self, target: Target, node: int) -> Unreachable | None:
        async def probe_on(connection: PeerChannel) -> Unreachable | None:
            failure = await prober.probe(connection.channel, node)
            if failure is None:
                connection.mark_alive()
            return failure

        try:
            prober = Prober(
                self._context, self._local_peer.registration.info.tls_files, PROBE_S, target
            )
            channel = self.channel(target)
            with suppress(TimeoutError):  # the connection was dead, and another one works
                async with channel.use_until_replaced(PROBE_S) as connection:
                    return await probe_on(connection)
            with channel.use(PROBE_S) as connection:
                return await probe_on(connection)
        except Exception as error:  # nothing that another node says may end this client's work
            return Unreachable(self._context.node, node, target.address, "failed", one_line(error))

    async def _is_awaited(self, tunnel: Target, limit_s: float) -> bool:
        """Wait up to ``limit_s`` for a tunnel, and return whether waiting longer may help."""
        if self._missing.has_failed(tunnel.node):
            return False
        try:
            state = await self.channel(tunnel).connect(limit_s)
        except PeerError:  # the request itself reports unusable TLS files
            return False
        if state == "failed":
            # Wait longer only if no relay reaches the node: a node that is at the relay may not
            # know our key yet.
            return bool(await self._local_peer.diagnose(tunnel.node, DIAGNOSE_S))
        return state == "opening"

    def channel(self, target: Target) -> RedialingChannel:
        """Return the channel to a peer; raises ``PeerError`` if the TLS files are unusable."""
        if target not in self._channels:
            dial = partial(open_node_channel, target, self._local_peer.registration.info.tls_files)
            self._channels[target] = RedialingChannel(dial, is_direct=not target.gateway)
        return self._channels[target]

    async def adopt(self, previous: NodeConnections) -> None:
        """Reuse the previous client's connections that are still valid, and close the others."""
        direct = {target_of(self._context, node): node for node in self._nodes()}
        gateway = self._local_peer.registration.gateway
        tunnels = {replace(t, gateway=gateway, node=node) for t, node in direct.items()}
        is_same = previous.owner == self._owner()
        for target, channel in previous.channels.items():
            if is_same and (target in direct or target in tunnels) and channel.is_connected:
                self._channels[target] = channel
            else:
                await channel.close()
        if is_same:
            proven = previous.direct & self._channels.keys()
            self.routes.trust(frozenset(direct[target] for target in proven))
            self._fetches.challenges.update(previous.challenges)
            self._fetches.small.update(previous.small)

    async def hand_over(self) -> NodeConnections:
        """Return the open connections for the next client. No request may be in flight."""
        await self.routes.cancel_tests()
        channels, self._channels = self._channels, {}
        for target, channel in list(channels.items()):
            is_old = time.monotonic() >= channel.opened_at + RELAYED_S
            is_relayed = self._fetches.meter.is_relayed.get(target.node)
            if is_old and is_relayed and self._local_peer.registration.info.direct:
                await channels.pop(target).close()
        direct = frozenset(target_of(self._context, node) for node in self.routes.direct)
        fetches = self._fetches
        return NodeConnections(
            self._owner(), channels, direct, fetches.challenges, frozenset(fetches.small)
        )

    def _owner(self) -> object:
        """Return the run and the local peer's keys, on which the channels depend."""
        return self._context.training, self._context.key, self._local_peer.registration.info

    def _nodes(self) -> set[int]:
        return set(range(len(self._context.addresses))) - self._context.members.removed

    async def disconnect(self) -> None:
        """Release all gRPC objects; a later request connects again."""
        await self.routes.cancel_tests()
        for channel in self._channels.values():
            await channel.close()
        self._channels.clear()


def is_silence(answer: Model | Missing) -> bool:
    """Return whether nothing has come from the holder, so that the network may be at fault."""
    return isinstance(answer, Missing) and answer.kind in ("silent", "unreachable")
