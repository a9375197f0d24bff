"""A network between peers on loopback that can fall apart without a word."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from unittest.mock import patch

from flwr_gossip.server_free.connectivity.quorum import Headcount
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.peers.client.fetch import Fetch
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.pauses.headcount import HeadCounter
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from support.patience import PATIENCE_S, patient_with
from support.proxies import Nat

SERVER = -1


@dataclass
class SplitNetwork:
    """(Caller, node) -> the way to the peer of that node; the caller may be ``SERVER``."""

    ways: dict[tuple[int, int], Nat]
    _healed_at: dict[tuple[int, int], float] = field(default_factory=dict)

    def has_worked(self, caller: int, node: int, since: float) -> bool:
        """Return whether a way has been up all the time. The one to the own peer always is."""
        way = self.ways.get((caller, node))
        if way is None:
            return True
        return not way.is_down and self._healed_at.get((caller, node), -math.inf) < since

    def split(self, *sides: Collection[int]) -> None:
        """Drop all packets between nodes that share no side."""
        for pair, way in self.ways.items():
            if not any(set(pair) <= set(side) for side in sides):
                way.is_down = True
                way.forget()

    def heal(self, only: Collection[int] | None = None) -> None:
        """Let all packets through again, or ``only`` those between some nodes."""
        for pair, way in self.ways.items():
            if way.is_down and (only is None or set(pair) <= set(only)):
                self._healed_at[pair] = time.monotonic()
                way.is_down = False
                way.reset()


@contextmanager
def split_network(hosts: Sequence[PeerHost]) -> Iterator[SplitNetwork]:
    """Give the clients of this process and the ServerApp a way of their own to each peer."""
    nodes = {host.address: node for node, host in enumerate(hosts)}
    address_of, peer_of = RunContext.address_of, PeerAddress.of

    def for_client(context: RunContext, node: int) -> str:
        way = ways.get((context.node, node))
        return way.address if way else address_of(context, node)

    def for_server(reply: JoinReply) -> PeerAddress:
        return replace(peer_of(reply), address=ways[SERVER, nodes[reply.peer]].address)

    with ExitStack() as stack:
        ways = {
            (caller, node): stack.enter_context(closing(Nat(address)))
            for address, node in nodes.items()
            for caller in (SERVER, *nodes.values())
            if caller != node
        }
        stack.enter_context(patch.object(RunContext, "address_of", for_client))
        stack.enter_context(patch.object(PeerAddress, "of", for_server))
        network = SplitNetwork(ways)
        stack.enter_context(_patient_on_working_ways(network))
        yield network


@contextmanager
def _patient_on_working_ways(network: SplitNetwork) -> Iterator[None]:
    """Let the short limits of fetches and headcounts apply only to the ways that were cut."""
    count = HeadCounter.count

    def is_healthy(fetch: Fetch) -> bool:
        deadline = fetch.deadline
        return network.has_worked(fetch.shared.context.node, deadline.id.node, deadline.started_at)

    async def count_again(
        counter: HeadCounter,
        nodes: Collection[int],
        limit_s: float,
        is_enough: Callable[[Headcount], bool],
        **options: bool,
    ) -> Headcount:
        began = time.monotonic()
        while True:
            found = await count(counter, nodes, limit_s, is_enough, **options)
            unheard = set(nodes) - found.reachable - found.down
            slow = [
                node for node in unheard if network.has_worked(counter.context.node, node, began)
            ]
            if not slow or is_enough(found) or time.monotonic() > began + PATIENCE_S:
                return found

    with patient_with(is_healthy), patch.object(HeadCounter, "count", count_again):
        yield
