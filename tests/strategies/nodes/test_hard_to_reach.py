"""Which sites count as closed in a run with a relay, and which get no part of a mean."""

import socket
from types import SimpleNamespace

import pytest

from flwr_gossip.server_free.arrays import trees
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.messages.reports import Measured, Report, TrafficFacts
from flwr_gossip.server_free.peers.orders.channel_factory import PeerAddress
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.nodes.link_speeds import LinkSpeeds
from flwr_gossip.strategies.nodes.relays import Relays


def site(name, host, peer):
    numbers = {"partition": 0, "num_partitions": 3, "process": 1}
    return Member(1, JoinReply(**numbers, name=name, host=host, peer=peer, simulated=False))


@pytest.mark.parametrize(
    ("host", "is_local"),
    [
        *((one, True) for one in ("127.0.0.9", "localhost", "[::1]", "[::ffff:127.0.0.1]")),
        *((one, True) for one in ("0.0.0.0", "169.254.1.1", "[fe80::1]")),
        *((one, False) for one in ("192.168.1.2", "203.0.113.7", "oslo.example.org")),
    ],
)
def test_only_its_own_machine_dials_a_local_address(host, is_local, caplog):
    oslo = site("oslo", "north", f"{host}:9400")
    members = [site("paris", "west", "10.0.0.1:9400"), site("bergen", "north", "10.0.0.2:1"), oslo]
    relays = Relays(SimpleNamespace(members=members, removed=()), {})
    for _ in range(2):
        assert relays.access("run", 0, (), 0.0).closed == ((2,) if is_local else ())
        assert relays.access("run", 1, (), 0.0).closed == ()
    assert caplog.text.count(f"oslo advertises {host}:9400") == is_local
    assert PeerAddress.of(oslo.join_reply).closed == is_local
    beside = site("rome", socket.gethostname(), f"{host}:9400")
    assert not PeerAddress.of(beside.join_reply).closed


@pytest.mark.parametrize("reads_directly", [False, True], ids=["hard NAT", "no --direct"])
@pytest.mark.parametrize(("count", "hard"), [(8, {2, 5}), (8, {0, 1, 2}), (5, {1, 3})])
def test_a_site_that_needs_the_relay_owns_no_part_of_later_means(count, hard, reads_directly):
    lines, owners = LinkSpeeds(), set(range(count))
    for _ in range(4):
        for reader in range(count):
            holders = set(range(count)) if reader in owners else owners
            reads_relayed = reader in hard and not reads_directly
            routes = {holder: holder in hard or reads_relayed for holder in holders - {reader}}
            relayed = {holder: 1000 for holder in routes if routes[holder]}
            traffic = TrafficFacts(relayed=relayed, is_relayed=routes)
            lines.add({reader: Report(traffic=traffic, measured=Measured(fetches=len(routes)))})
        speeds = tuple(lines.speeds().get(node, 1.0) for node in range(count))
        owners = set(trees.tree(speeds, count).owners)
        assert owners == set(range(count)) - hard
