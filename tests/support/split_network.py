"""A network between peers on loopback that can fall apart without a word."""

from __future__ import annotations

import math
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field, replace
from typing import Any
from unittest.mock import patch

from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.peers.client.fetch import Fetch
from flwr_gossip.server_free.peers.client.node_peers import NodePeers
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.reachability import Unreachable
from support.patience import patient_with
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

    def split(self, *sides: Collection[int], rejects: bool = False) -> None:
        """Drop all packets between nodes that share no side, or reject their connections."""
        for pair, way in self.ways.items():
            if not any(set(pair) <= set(side) for side in sides):
                way.is_down, way.rejects = True, rejects
                way.forget()
                if rejects:
                    way.reset()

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
        way, address = ways.get((context.node, node)), address_of(context, node)
        return way.address if way and address in nodes else address

    def for_server(reply: JoinReply) -> PeerAddress:
        if reply.peer not in nodes:
            return peer_of(reply)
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
    """Let the short limits of fetches and probes apply only to the ways that were cut."""
    probe_peer = NodePeers._probe_peer

    def is_healthy(fetch: Fetch) -> bool:
        deadline = fetch.deadline
        return network.has_worked(fetch.shared.context.node, deadline.id.node, deadline.started_at)

    async def probe(peers: NodePeers, target: Any, node: int) -> Unreachable | None:
        reader = peers._context.node
        if network.has_worked(reader, node, time.monotonic()) or network.ways[reader, node].rejects:
            return await probe_peer(peers, target, node)
        return Unreachable(reader, node, target.address, "timed-out", "dropped")

    with patient_with(is_healthy), patch.object(NodePeers, "_probe_peer", probe):
        yield
