"""Chooses a client's route to each node's peer: direct if possible, else a tunnel through a relay.

``NodePeers`` asks for the route before each fetch or probe. Each client tests the direct route when
it first needs a node, so a pair can switch either way when the network changes. The client waits
for that test only if the direct route has worked before, or was not tried.

A peer without a public port is never dialled. Any other peer gets three seconds to answer the test.
If it does not, the client uses a relay, and tests again in the background with each later message.
If a direct route is silent for ``peer_timeout``, the client requests the same model through a
relay. A relayed holder gets eight seconds more.

With ``--direct``, the peers may replace a tunnel with a direct connection between them. That still
counts as a tunnel here, since the client reaches it through the same gateway, the local peer's
proxy.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace

from flwr_gossip.server_free.peers.tunnel.connection import cancel
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.reachability import NO_WAY, Unreachable

from .channels import Target, target_of
from .own_peer import LocalPeer

DIRECT_S = 3.0
"""How long to wait for the direct route. If it answers later, later fetches still use it."""
RECONNECT_S = 8.0
"""The time that both sites may need to find a restarted relay, in addition to ``silence_s``."""
DIAGNOSE_S = 25.0
_OPENING_S = 10.0
"""If a tunnel has not opened in this time, the relay is asked whether the node is there."""
_PAUSE_S = 0.5


@dataclass(slots=True)
class Routes:
    """The routes of one client. All methods must be called in its event loop.

    Parameters
    ----------
    local_peer : LocalPeer
        Opens the tunnels, and knows why one cannot be opened.
    probe_peer : Callable[[Target, int], Awaitable[Unreachable | None]]
        Probes the peer of a node on one route.
    is_awaited : Callable[[Target, float], Awaitable[bool]]
        Waits the given seconds for a tunnel to open, and returns whether a longer wait may help.
    indirect : frozenset[int]
        The nodes that were not reached directly; may be read in any thread.
    """

    context: RunContext
    local_peer: LocalPeer
    probe_peer: Callable[[Target, int], Awaitable[Unreachable | None]]
    is_awaited: Callable[[Target, float], Awaitable[bool]]
    indirect: frozenset[int] = frozenset()
    _started_at: float = field(default_factory=time.monotonic)
    _is_direct: dict[int, bool] = field(default_factory=dict)  # results of finished tests
    _tests: dict[int, asyncio.Task[None]] = field(default_factory=dict)  # tests in progress
    _starting: set[int] = field(default_factory=set)  # nodes not seen at a relay yet

    def __post_init__(self) -> None:
        if access := self.context.relays:
            self.indirect = frozenset(access.indirect)
            self._starting = set(access.starting)

    async def target(self, node: int) -> Target:
        """Return the route to the peer of ``node``; for a tunnel, wait for the node to start."""
        direct, access = target_of(self.context, node), self.context.relays
        if access is None or (node not in access.closed and await self._connects(direct, node)):
            return direct
        await self._wait_for_start(node, self._started_at + access.start_s)
        return direct if self._is_direct.get(node) else self._tunnel(node)

    async def _wait_for_start(self, node: int, deadline: float) -> None:
        """Wait until a starting node is at a relay. The tunnel that detects this stays open."""
        asked_at = time.monotonic()
        while node in self._starting and time.monotonic() < deadline:
            if not await self.is_awaited(self._tunnel(node), _PAUSE_S):
                self._starting.discard(node)
            elif time.monotonic() > asked_at + _OPENING_S:
                # If a relay reaches the node, stop waiting: the fetch shows what is wrong.
                if not await self.local_peer.diagnose(node, DIAGNOSE_S):
                    self._starting.discard(node)
                asked_at = time.monotonic()

    async def fall_back(self, node: int) -> bool:
        """Switch from a silent direct route to a relay if one reaches ``node``; return True if so.

        If no relay does, the node itself is gone, and a second wait would only delay its readers.
        """
        if self.context.relays is None or await self.local_peer.diagnose(node, DIRECT_S):
            return False
        self._is_direct[node] = False
        return True

    def has_changed(self, target: Target, node: int) -> bool:
        """Return whether there is a newer route to ``node`` than the tunnel ``target``."""
        return (
            self._is_direct.get(node, False)
            or target.gateway != self.local_peer.registration.gateway
        )

    async def probe(self, node: int, silence_s: float) -> Unreachable | None:
        """Return why ``node`` cannot be reached; a tunnel gets as much time as in a fetch."""
        target = await self.target(node)
        deadline = time.monotonic() + silence_s + RECONNECT_S
        # The relay is asked only after a failure, since that opens a tunnel of its own.
        if target.gateway and await self.probe_peer(target, node) is None:
            return None
        while target.gateway:
            if reason := await self.local_peer.diagnose(node, DIAGNOSE_S):
                unreachable = Unreachable(
                    self.context.node, node, target.address, "no-relay", reason
                )
            elif (failure := await self.probe_peer(target, node)) is None:
                return None
            else:
                unreachable = (
                    replace(failure, kind="no-relay") if failure.kind in NO_WAY else failure
                )
            if time.monotonic() > deadline:
                return unreachable
            await asyncio.sleep(_PAUSE_S)
            target = await self.target(node)
        return None if self._is_direct.get(node) else await self.probe_peer(target, node)

    @property
    def direct(self) -> frozenset[int]:
        """The nodes to which the direct route has worked."""
        return frozenset(node for node, is_direct in self._is_direct.items() if is_direct)

    def trust(self, nodes: frozenset[int]) -> None:
        """Use the direct routes to ``nodes`` without a test, since they are still connected."""
        self._is_direct.update(dict.fromkeys(nodes, True))
        self.indirect -= nodes

    async def cancel_tests(self) -> None:
        """Cancel the running tests of direct routes; they restart when needed."""
        await cancel(self._tests.values())

    def _tunnel(self, node: int) -> Target:
        gateway = self.local_peer.registration.gateway
        return replace(target_of(self.context, node), gateway=gateway, node=node)

    async def _connects(self, direct: Target, node: int) -> bool:
        """Return whether the direct route is known to work; start its test if there was none."""
        if node not in self._is_direct:
            if node not in self._tests:
                self._tests[node] = asyncio.create_task(self._test(direct, node))
                # Drop the finished task, which would keep gRPC alive during a fork. A test that the
                # fork cancels is restarted later.
                self._tests[node].add_done_callback(lambda _: self._tests.pop(node))
            if node not in self.indirect:
                await asyncio.wait([self._tests[node]], timeout=DIRECT_S)
        if not (is_direct := self._is_direct.get(node, False)):
            self.indirect |= {node}
        return is_direct

    async def _test(self, direct: Target, node: int) -> None:
        self._is_direct[node] = await self.probe_peer(direct, node) is None
        if self._is_direct[node]:
            self.indirect -= {node}
