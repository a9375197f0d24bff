"""Under a lease, a peer client takes over the connections of the previous one while they fit."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.fetch import Fetch
from flwr_gossip.server_free.peers.client.node_peers import NodePeers
from flwr_gossip.server_free.peers.client.resource_cache import keep_connections
from flwr_gossip.server_free.peers.own_keys import KEY_FILE
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import FetchTimeouts, Kind, ModelId, RunContext
from flwr_gossip.server_free.reachability import RelayAccess
from flwr_gossip.server_free.sites.membership import Membership
from support.proxies import Nat

pytestmark = pytest.mark.usefixtures("running_clock")

READER, HOLDER = 0, 1
FINAL = ModelId(0, 0, HOLDER, Kind.FINAL)
MODEL = {"w": np.arange(10.0)}
PATIENT = FetchTimeouts(silence_s=60.0)


class Pair:
    """A reader, and a holder behind a NAT that counts the connections."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.stack = stack
        self.hosts = [stack.enter_context(PeerHost(own_key=str(folder / name))) for name in "ab"]
        self.nat = stack.enter_context(closing(Nat(self.hosts[HOLDER].address)))
        self.version = 0
        self.announce()

    def announce(self, **changes: Any) -> None:
        """Make a member list, and let the holder publish under it."""
        self.version += 1
        certificates = tuple(host.info.certificate for host in self.hosts)
        members = Membership(self.version, certificates, **changes)
        addresses = self.hosts[READER].address, self.nat.address
        self.context = RunContext("t", bytes(32), READER, "", addresses, members=members)
        with connect(self.hosts[HOLDER].local_address, replace(self.context, node=HOLDER)) as link:
            link.publish(FINAL, MODEL, [], keep=True)

    def connect(self, overlaps: bool = False, **changes: Any) -> Any:
        context = replace(self.context, **changes)
        return connect(self.hosts[READER].local_address, context, overlaps=overlaps)

    def read(self, **options: Any) -> Any:
        with self.connect(**options) as link:
            np.testing.assert_equal(link.fetch([FINAL], PATIENT), [MODEL])
        return link


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with ExitStack() as stack:
        yield Pair(stack, tmp_path)


def count_calls(monkeypatch: pytest.MonkeyPatch, owner: type, name: str) -> list[Any]:
    calls, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: calls.append(None) or method(*args))
    return calls


def test_one_handshake_challenge_and_test_of_the_route_serve_all_rounds(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    challenges = count_calls(monkeypatch, Fetch, "_accept_challenge")
    probes = count_calls(monkeypatch, NodePeers, "_probe_peer")
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.routes.DIRECT_S", 60.0)
    with keep_connections():
        for _ in range(3):
            pair.read(relays=RelayAccess(()))
    assert (pair.nat.connections, len(challenges), len(probes)) == (1, 1, 1)
    pair.read(relays=RelayAccess(()))
    assert (pair.nat.connections, len(challenges), len(probes)) == (2, 2, 2)


@pytest.mark.parametrize("change", ["own key", "holder's key", "address"])
@pytest.mark.slow
def test_a_connection_that_no_longer_fits_is_not_used(
    pair: Pair, tmp_path: Path, change: str
) -> None:
    with keep_connections():
        pair.read()
        before = pair.nat
        if change == "address":
            pair.nat = pair.stack.enter_context(closing(Nat(before.target)))
        else:
            (tmp_path / ("a" if change == "own key" else "b") / KEY_FILE).unlink()
        with keep_connections():  # the holder's client must not take the reader's connections
            pair.announce()
        pair.read()
    assert pair.nat.connections == (2 if pair.nat is before else 1)


def test_a_removed_site_gains_nothing_from_its_connection(pair: Pair) -> None:
    with keep_connections():
        pair.read()
        known = pair.context.members
        with keep_connections():
            pair.announce(removed=frozenset({READER}))
        with pair.connect(members=known) as link:
            [answer] = link.fetch([FINAL], PATIENT)
    assert "was removed" in answer.reason and pair.nat.connections == 1


def test_a_kept_connection_that_a_nat_has_forgotten_is_replaced(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.redial.REDIAL_S", 0.2)
    with keep_connections():
        pair.read()
        pair.nat.forget()
        pair.read()
    assert pair.nat.connections >= 2


@pytest.mark.slow
def test_with_overlap_one_process_serves_all_rounds_and_ends_with_the_lease(pair: Pair) -> None:
    with keep_connections():
        first, second = pair.read(overlaps=True), pair.read(overlaps=True)
        assert first._child is second._child and second._child.is_alive
        with pytest.raises(PeerError, match="closed"):
            first.fetch([FINAL], PATIENT)
        second._child._process.kill()
        second._child._process.wait()
        third = pair.read(overlaps=True)
        with pair.connect(overlaps=True) as failing:
            failing.close("it has failed")
        assert failing._child is third._child and not third._child.is_alive
        last = pair.read(overlaps=True)
    assert not last._child.is_alive


FORKING = """
import multiprocessing, sys
import numpy as np
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.resource_cache import keep_connections
from flwr_gossip.server_free.peers.types import RunContext, ModelId, FetchTimeouts, Kind
def fork():
    with multiprocessing.get_context("fork").Pool(2) as pool:
        assert pool.map_async(abs, [-1, -2]).get(100) == [1, 2]
with keep_connections():
    for round in range(6):
        with connect(sys.argv[1], RunContext("t", bytes(32), 0, "s", tuple(sys.argv[2:]))) as link:
            if round % 3 == 1:
                fork()
            [model] = link.fetch([ModelId(0, 0, 1, Kind.FINAL)], FetchTimeouts())
            assert model["w"][1] == 1
        if round % 3 == 2:
            fork()
"""


@pytest.mark.slow
def test_a_client_may_fork_in_a_round_and_between_two() -> None:
    with PeerHost() as own, PeerHost() as other:
        addresses = own.address, other.address
        with connect(other.local_address, RunContext("t", bytes(32), 1, "", addresses)) as link:
            link.publish(FINAL, MODEL, [], keep=True)
        command = [sys.executable, "-c", FORKING, own.local_address, *addresses]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stderr) == (0, "")
