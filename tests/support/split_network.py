"""A network between peers on loopback that can fall apart without a word."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from unittest.mock import patch

from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.peers.orders.ways import PeerAddress
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from support.proxies import Nat

SERVER = -1


@dataclass
class SplitNetwork:
    """(Caller, node) -> the way to the peer of that node; the caller may be ``SERVER``."""

    ways: dict[tuple[int, int], Nat]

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
        yield SplitNetwork(ways)
