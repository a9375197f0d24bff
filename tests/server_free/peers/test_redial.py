"""A connection that a NAT has forgotten costs a stall and no model, on every way between peers."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.server_free.peers import wire
from flwr_gossip.server_free.peers.client import node_peers, redial
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.client.fetch import Fetch
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tunnel import server, site
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.reachability import RelayAccess
from flwr_gossip.server_free.sites.membership import Membership
from support.patience import wait_until
from support.proxies import Nat
from support.tunnels import running_relay

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = b"k" * 32
READER, HOLDER = 0, 1
SMALL = {"w": np.arange(10.0)}
LARGE = {"w": np.arange(150_000.0)}
PATIENT = FetchTimeouts(silence_s=60.0)
HASTY = FetchTimeouts(silence_s=10.0)
"""For a transfer that stalls, which begins anew only after this silence."""
DEAF = FetchTimeouts(silence_s=1.5)
"""For a holder that never answers."""


class Sites:
    """The clients of a reader and a holder, and a NAT for each."""

    def __init__(self, links: list[PeerClient], nats: list[Nat]) -> None:
        self.links = links
        self.nats = nats
        self._round = 0
        np.testing.assert_equal(self.exchange(SMALL, PATIENT), SMALL)

    def publish(self, model: Any) -> ModelId:
        self._round += 1
        id = ModelId(self._round, HOLDER, HOLDER)
        self.links[HOLDER].publish(id, model, [READER])
        return id

    def exchange(self, model: Any, timeouts: FetchTimeouts) -> Any:
        return self.links[READER].fetch([self.publish(model)], timeouts)[0]


def with_open_ports(stack: ExitStack, **reading: Any) -> Sites:
    """Return sites whose NATs are in front of their peers' ports."""
    hosts = [stack.enter_context(PeerHost()) for _ in range(2)]
    nats = [stack.enter_context(closing(Nat(host.address))) for host in hosts]
    addresses = tuple(nat.address for nat in nats)
    links = []
    for node, host in enumerate(hosts):
        context = RunContext("t", KEY, node, "s", addresses)
        options = reading if node == READER else {}
        links.append(stack.enter_context(connect(host.local_address, context, **options)))
    return Sites(links, nats)


def behind_a_relay(stack: ExitStack, folder: Path) -> Sites:
    """Return sites that accept no connections, and dial a relay through their NATs."""
    loop, running = LoopThread.acquire(), AsyncExitStack()
    stack.callback(loop.release)
    relay = loop.run(running.enter_async_context(running_relay(folder)))
    stack.callback(lambda: loop.run(running.aclose()))
    nats = [stack.enter_context(closing(Nat(relay.address))) for _ in range(2)]
    hosts = [stack.enter_context(PeerHost(own_key=True)) for _ in nats]
    addresses = tuple(host.address for host in hosts)
    members = Membership(1, tuple(host.info.certificate for host in hosts), frozenset())
    links = []
    for node, host in enumerate(hosts):
        ticket = relay.token.ticket(nats[node].address, "t", node)
        access = RelayAccess((ticket.encode(),), closed=(READER, HOLDER))
        context = RunContext("t", KEY, node, "s", addresses, members=members, relays=access)
        links.append(stack.enter_context(connect(host.local_address, context)))
    return Sites(links, nats)


@pytest.fixture
def sites(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Sites]]:
    monkeypatch.setattr(redial, "REDIAL_S", 0.2)
    with ExitStack() as stack:
        yield lambda **reading: with_open_ports(stack, **reading)


@pytest.fixture
def closed_sites(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Sites]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(redial, "REDIAL_S", 0.2)
    monkeypatch.setattr(node_peers, "RECONNECT_S", 1.5)
    monkeypatch.setattr(server, "PING_S", 0.1)
    monkeypatch.setattr(site, "REDIAL_S", 0.5)
    with ExitStack() as stack:
        yield behind_a_relay(stack, tmp_path)


@pytest.mark.slow
def test_a_connection_is_forgotten_between_two_models(sites: Any) -> None:
    run = sites()
    for model in (SMALL, LARGE):
        run.nats[HOLDER].forget()
        np.testing.assert_equal(run.exchange(model, PATIENT), model)
    assert run.links[READER].known_missing == {}


@pytest.mark.slow
def test_a_connection_is_forgotten_while_the_holder_trains(sites: Any, in_background: Any) -> None:
    run = sites()
    before = run.nats[HOLDER].forwarded
    fetched = in_background(lambda: run.links[READER].fetch([ModelId(2, HOLDER, HOLDER)], PATIENT))
    wait_until(lambda: run.nats[HOLDER].forwarded > before)
    run.nats[HOLDER].forget()
    run.publish(SMALL)
    np.testing.assert_equal(fetched(), [SMALL])


@pytest.mark.slow
def test_a_connection_is_forgotten_in_the_middle_of_a_model(sites: Any) -> None:
    run = sites()
    run.nats[HOLDER].forget_after = 400_000
    np.testing.assert_equal(run.exchange(LARGE, HASTY), LARGE)
    assert run.nats[HOLDER].connections > 1


@pytest.mark.parametrize("forgetful", [[READER], [HOLDER]], ids=str)
@pytest.mark.slow
def test_a_tunnel_is_forgotten_between_two_models(closed_sites: Sites, forgetful: Any) -> None:
    for model in (SMALL, LARGE):
        for node in forgetful:
            closed_sites.nats[node].forget()
        np.testing.assert_equal(closed_sites.exchange(model, PATIENT), model)


@pytest.mark.slow
def test_a_tunnel_is_forgotten_in_the_middle_of_a_model(
    closed_sites: Sites, in_background: Any
) -> None:
    nats, model = closed_sites.nats, {"w": np.arange(4_000_000.0)}  # more than all buffers take
    nats[READER].rate = 1e6
    fetched = in_background(lambda: closed_sites.exchange(model, HASTY))
    wait_until(lambda: nats[READER].forwarded > 400_000)
    for nat in nats:
        nat.forget()
    nats[READER].rate = math.inf
    np.testing.assert_equal(fetched(), model)
    assert nats[READER].forwarded > model["w"].nbytes + 400_000


@pytest.mark.slow
def test_a_holder_that_has_gone_on_still_has_the_swallowed_model(
    sites: Any, in_background: Any
) -> None:
    run = sites()
    nat = run.nats[HOLDER]
    nat.is_down, nat.forget_after = True, 300_000
    model = {"w": np.arange(50_000.0)}
    first = run.publish(model)
    fetched = in_background(lambda: run.links[READER].fetch([first], HASTY))
    wait_until(lambda: nat.connections > 1)
    nat.is_down = False
    for _ in range(20):  # as in a directed ring
        run.publish(SMALL)
    np.testing.assert_equal(fetched(), [model])


@pytest.mark.slow
def test_a_short_deadline_after_a_long_one_is_met(
    sites: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redial, "REDIAL_S", 60.0)
    run = sites()
    run.nats[HOLDER].forget()
    np.testing.assert_equal(run.exchange(SMALL, HASTY), SMALL)


@pytest.mark.slow
def test_the_child_process_of_overlap_redials(sites: Any) -> None:
    run = sites(overlaps=True)
    run.nats[HOLDER].forget()
    np.testing.assert_equal(run.exchange(SMALL, PATIENT), SMALL)
    assert run.nats[HOLDER].connections > 1


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_death_costs_one_deadline(sites: Any) -> None:
    run = sites()
    run.nats[HOLDER].is_down = True
    run.nats[HOLDER].forget()
    began = time.monotonic()  # this clock stands still while the process does
    assert run.exchange(SMALL, DEAF).kind == "silent"
    assert DEAF.silence_s <= time.monotonic() - began < 1.9 * DEAF.silence_s


@pytest.mark.slow
def test_a_node_that_counts_as_missing_is_found_again(sites: Any) -> None:
    run = sites()
    nat, brief = run.nats[HOLDER], FetchTimeouts(silence_s=0.3)
    nat.is_down = True
    nat.forget()
    assert isinstance(run.exchange(SMALL, brief), Missing)
    run.links[READER].report_missing({HOLDER: "it was silent"})
    nat.is_down = False
    wait_until(lambda: not isinstance(run.exchange(SMALL, PATIENT), Missing))
    assert run.links[READER].known_missing == {}


def test_a_probe_does_not_wait_on_a_connection_that_is_replaced(
    sites: Any, monkeypatch: pytest.MonkeyPatch, in_background: Any
) -> None:
    monkeypatch.setattr(node_peers, "PROBE_S", 3600.0)
    run = sites()
    run.nats[HOLDER].forget()
    found: list[Any] = []
    in_background(lambda: found.append(run.links[READER].probe([HOLDER])))
    wait_until(lambda: found)
    assert found == [[]]


@pytest.mark.slow
def test_a_long_outage_does_not_make_the_attempts_rare(
    sites: Any, monkeypatch: pytest.MonkeyPatch, in_background: Any
) -> None:
    monkeypatch.setattr(redial, "KNOCK_S", 0.1)
    run = sites()
    nat = run.nats[HOLDER]
    nat.is_down = True
    nat.forget()
    fetched = in_background(lambda: run.exchange(SMALL, FetchTimeouts(silence_s=600.0)))
    wait_until(lambda: nat.connections > 25)  # growing intervals would take ten minutes
    monkeypatch.setattr(redial, "KNOCK_S", 4.0)
    nat.is_down = False
    np.testing.assert_equal(fetched(), SMALL)


@pytest.mark.slow
def test_a_slow_transfer_is_not_begun_anew(sites: Any) -> None:
    run, model = sites(), {"w": np.arange(65_536.0)}
    nat = run.nats[HOLDER]
    nat.rate = 400_000  # a chunk takes three times as long as the silence before a redial
    np.testing.assert_equal(run.exchange(model, PATIENT), model)
    assert nat.connections > 1 and nat.forwarded < 1.1 * model["w"].nbytes


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_request_that_was_moved_still_hears_the_transfer_it_waits_for(has_begun: bool) -> None:
    async def hear() -> None:
        Fetch._on_chunk(fetch, "the old line", timer)

    fetch = Mock(_connection="the new line", _transfer_ends_at=1e18 if has_begun else math.inf)
    fetch.deadline.timeouts.silence_s = 10.0
    fetch.shared.missing.reason.return_value = None
    timer = Mock(when=lambda: 0.0, expired=lambda: False)
    asyncio.run(hear())
    assert timer.reschedule.called != has_begun


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_heartbeats_keep_the_connection(sites: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redial, "REDIAL_S", 60.0)
    run, waiting = sites(), FetchTimeouts(silence_s=9.0, ceiling_s=4.5)
    assert run.links[READER].fetch([ModelId(2, HOLDER, HOLDER)], waiting)[0].kind == "late"
    assert run.nats[HOLDER].connections == 1


@pytest.mark.slow
def test_pings_keep_an_idle_connection_and_the_peer_permits_them(
    sites: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "KEEPALIVE_MS", 200)
    # Only the reader pings here. By default, a peer would hang up after the third one.
    permitting = [one for one in wire.keepalive_options() if one[0] != "grpc.keepalive_time_ms"]
    monkeypatch.setattr(
        "flwr_gossip.server_free.peers.server.limits.keepalive_options", lambda: permitting
    )
    monkeypatch.setattr(redial, "REDIAL_S", 60.0)
    run = sites()
    nat = run.nats[HOLDER]
    before = nat.forwarded
    wait_until(lambda: nat.forwarded > before + 6 * 34)  # a ping and its answer have 34 bytes
    np.testing.assert_equal(run.exchange(SMALL, PATIENT), SMALL)
    assert nat.connections == 1
