"""Whole runs with the option ``relay``: real peers and a real relay, with threads as SuperNodes."""

from __future__ import annotations

import logging
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from msgspec import structs

from flwr_gossip.addons.resume.supervised.training import working_on
from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.errors import PeerError, PeerUnreachable, PlanError, RosterError
from flwr_gossip.server_free.messages import JoinReply
from flwr_gossip.server_free.peers import late_models
from flwr_gossip.server_free.peers.client import routes
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_VARIABLE, Ticket
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.control.machine.control import Control
from flwr_gossip.strategies.nodes.joining import Member, assemble
from flwr_gossip.strategies.nodes.relays import Relays, open_relays
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.tools.report import page, read_all
from running_clock import RunningClock
from support.apps import (
    TIMEOUT_S,
    Calls,
    by_flower,
    deployed,
    initial,
    local_update,
    over_grpc,
    play,
    quadratic_app,
    to_vector,
)
from support.offices import Office
from support.patience import wait_until
from support.proxies import Nat, free_port
from support.reference import dense
from support.superlink import hurry, superlink
from support.tapped_relay import TappedRelay, running

from ...addons.late_sites.test_wait_for import LARGE, Sites, Slow, every_third, uses

pytestmark = pytest.mark.usefixtures("patient_probes", "idle_clock")
Start = Callable[..., PeerHost]
ROUNDS = 6
FEW_ROUNDS = 3
"""Enough for a run in which nothing changes after the start."""


@pytest.fixture
def relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TappedRelay]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(routes, "DIRECT_S", 60.0)  # under load too, the direct way wins
    with running(tmp_path / "relay") as tapped:
        monkeypatch.setenv(TOKEN_VARIABLE, tapped.relay.token.text)
        yield tapped


def sites(start: Start, num_open: int, num_nodes: int = 4) -> list[PeerHost]:
    return [start(advertise="127.0.0.1:0" if n < num_open else None) for n in range(num_nodes)]


def before_connecting(monkeypatch: pytest.MonkeyPatch, call: Callable[[RunContext], None]) -> None:
    """Call a function whenever a client has got a message, before its peer learns of it."""

    def connect_later(local: str, context: RunContext, **options: Any) -> Any:
        call(context)
        return connect(local, context, **options)

    monkeypatch.setattr("flwr_gossip.clients.assembly.connect", connect_later)


def assert_is_reference(result: GossipResult, rounds: int = ROUNDS) -> None:
    assert result.plan is not None
    assert (result.missing_models, result.unreachable, result.failures) == ([], [], {})
    expected = dense(result.plan, to_vector(initial("float64")), local_update, rounds).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, rtol=1e-12, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(("num_open", "kind", "first"), [(0, Teleportation, (2,)), (2, Gossip, ())])
def test_closed_sites_give_the_reference(
    relay: TappedRelay, start: Start, num_open: int, kind: Any, first: Any
) -> None:
    result = deployed(
        kind(*first, "ring", relay=relay.address), sites(start, num_open), Calls(), ROUNDS
    )
    assert_is_reference(result)
    assert {holder for _, holder in result.relayed} == set(range(num_open, 4))
    assert result.relayed.total() == result.traffic.bytes_relayed
    assert (result.traffic.bytes_relayed < result.traffic.bytes_between_clients) == (num_open > 0)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_site_that_starts_late_is_waited_for(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch, running_clock: RunningClock
) -> None:
    monkeypatch.setattr(routes, "RECONNECT_S", 0.0)
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.node_peers.RECONNECT_S", 0.0)

    def late(context: RunContext) -> None:
        if (context.node, context.first) == (1, 1):
            running_clock.sleep(17.5)

    before_connecting(monkeypatch, late)
    strategy = Gossip("ring", relay=relay.address, peer_timeout=5.0)
    assert_is_reference(deployed(strategy, sites(start, 0, 2), None, FEW_ROUNDS), FEW_ROUNDS)


@pytest.mark.slow
def test_sites_that_are_lost_as_the_leases_are_renewed_are_not_waited_for(
    relay: TappedRelay, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others would wait two minutes for them at the relay, and two more for their clients."""
    calls, expire_all, starting = Calls(), Control._expire_all, {}

    def expiring(self: Control, **options: object) -> None:
        if grid.nodes[2].cut_at is None:
            grid.cut(2, 3)
        expire_all(self, **options)

    hurry(monkeypatch)
    monkeypatch.setattr(Control, "_expire_all", expiring)
    before_connecting(monkeypatch, lambda one: starting.update({one.first: one.relays.starting}))
    with superlink(quadratic_app(calls), 4, own_key=True) as grid:
        strategy = Gossip("complete", relay=relay.address, rounds_per_message=2)
        result = strategy.start(grid, initial("float64"), 4)
    assert sorted(result.failures) == [2, 3]
    assert starting[3] == ()
    assert {one.kind for one in result.missing_models} == {"known"}
    assert sorted(node for node, round in calls.trained if round > 2) == [0, 0, 1, 1]


@pytest.mark.slow
def test_a_restart_of_the_relay_costs_no_model(
    relay: TappedRelay, start: Start, running_clock: RunningClock
) -> None:
    def restart(node: int, round: int) -> None:
        if (node, round) == (0, 3):
            relay.stop()
            running_clock.sleep(5.0)
            relay.start()

    strategy = Gossip("ring", relay=relay.address, peer_timeout=5.0, rounds_per_message=ROUNDS)
    assert_is_reference(deployed(strategy, sites(start, 0, 2), None, ROUNDS, before_train=restart))


@pytest.mark.slow
@pytest.mark.parametrize(("num_open", "overlap"), [(1, False), (0, True)])
@pytest.mark.usefixtures("patient_fetches")
def test_an_order_is_repeated_if_the_only_relay_was_away(
    relay: TappedRelay, start: Start, num_open: int, overlap: bool, monkeypatch: Any, caplog: Any
) -> None:
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.node_peers.RECONNECT_S", 0.0)
    # These limits do run out here, so they cannot be those of patient_probes.
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.node_peers.PROBE_S", 5.0)
    monkeypatch.setattr("flwr_gossip.server_free.peers.client.probe.DIAGNOSE_S", 3.0)

    def start_when_all_have_gone_on() -> None:
        try:
            wait_until(lambda: len(in_last_round) == 3)
        finally:
            relay.start()

    def stop(node: int, round: int) -> None:
        if (node, round) == (0, 3) and starter.ident is None:  # not in the repetition
            relay.stop()
            starter.start()
        if round == ROUNDS:
            in_last_round.add(node)

    in_last_round: set[int] = set()
    starter = threading.Thread(target=start_when_all_have_gone_on)
    options = {"rounds_per_message": ROUNDS, "overlap": overlap}
    strategy = Gossip("complete", relay=relay.address, peer_timeout=5.0, **options)
    result = deployed(strategy, sites(start, num_open, 3), None, ROUNDS, before_train=stop)
    starter.join(TIMEOUT_S)
    assert not starter.is_alive()
    assert (result.missing_models, result.failures) == ([], {})
    assert caplog.text.count("The network was split, so the nodes begin their work again.") == 1
    unbroken = play(Gossip("complete", **options), quadratic_app(), 3, ROUNDS, initial("float64"))
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(unbroken.arrays), atol=1e-12)


@pytest.mark.slow
def test_a_nat_that_forgets_all_connections_costs_no_model(
    relay: TappedRelay, start: Start
) -> None:
    def forget(node: int, round: int) -> None:
        if (node, round) == (0, 3):
            nat.forget()

    with closing(Nat(relay.address)) as nat:
        options = {"relay": nat.address, "rounds_per_message": ROUNDS}
        result = deployed(
            Gossip("complete", **options), sites(start, 0, 3), None, ROUNDS, before_train=forget
        )
    assert (result.missing_models, result.failures, str(result.verdict)) == ([], {}, "")
    assert_is_reference(result)


@pytest.mark.slow
def test_another_relay_takes_over(relay: TappedRelay, start: Start) -> None:
    def end_relay(node: int, round: int) -> None:
        if (node, round) == (0, 3):
            relay.stop()

    with running(relay.folder) as other:
        strategy = Gossip("ring", relay=[relay.address, other.address])
        assert_is_reference(
            deployed(strategy, sites(start, 0, 2), None, ROUNDS, before_train=end_relay)
        )


@pytest.mark.slow
def test_a_peer_that_restarts_registers_again(
    relay: TappedRelay, start: Start, tmp_path: Path
) -> None:
    def stored() -> PeerHost:
        return start(listen=listen, local=local, store=Store(tmp_path / "store"))

    def restart(node: int, round: int) -> None:
        if (node, round) == (0, 3):
            time.sleep(0.5)  # node 1 is waiting for this model through its gateway
            hosts[1].stop()
            stored()

    listen, local = (f"127.0.0.1:{free_port()}" for _ in range(2))
    hosts = [start(), stored()]
    strategy = Gossip(
        "complete",
        relay=relay.address,
        evaluate_every=ROUNDS,
        rounds_per_message=ROUNDS,
    )
    assert_is_reference(deployed(strategy, hosts, None, ROUNDS, before_train=restart))


@pytest.mark.usefixtures("whole_segments")
def test_a_closed_site_joins_a_run(relay: TappedRelay, start: Start, monkeypatch: Any) -> None:
    # Or this short run would be over before the site's ClientApp has started.
    monkeypatch.setattr(
        "flwr_gossip.strategies.nodes.arrivals.Arrivals._live_nodes_wait", lambda _: True
    )
    calls, hosts = Calls(), sites(start, 0, 3)

    class Growing(InProcessGrid):
        def get_node_ids(self) -> list[int]:
            return list(super().get_node_ids())[: 3 if calls.trained else 2]

    def node_config(node: int) -> dict[str, Any]:
        return {"gossip-peer": hosts[node].local_address, "num-partitions": max(2, node + 1)}

    strategy = Gossip("complete", relay=relay.address)
    with Growing(quadratic_app(calls), 3, max_workers=3, node_config=node_config) as grid:
        result = strategy.start(grid, initial("float64"), 4, timeout=60)
    assert_is_reference(result, 4)
    assert {(2, 0), (0, 2)} <= result.relayed.keys()


@pytest.mark.slow
def test_it_gets_the_final_model_also_after_all_sites_have_restarted(
    relay: TappedRelay, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def away(context: RunContext) -> None:
        if context.node == 2 and not context.segment:
            raise PeerError("away")

    def start_all() -> list[PeerHost]:
        return [
            start(store=Store(tmp_path / f"s{n}"), save_models=str(tmp_path / n)) for n in "012"
        ]

    before_connecting(monkeypatch, away)
    hosts = start_all()
    result = deployed(Gossip("complete", relay=relay.address, evaluate_every=2), hosts, None, 2)
    for host in hosts:
        host.stop()
    assert not list_models(tmp_path / "2")
    for name in ("FIRST_S", "IDLE_S"):
        monkeypatch.setattr(late_models, name, 0.1)
    start_all()
    wait_until(lambda: list_models(tmp_path / "2"))
    assert [info.digest for info in list_models(tmp_path / "2").values()] == [result.digest]


@pytest.mark.slow
def test_a_site_that_was_away_gets_the_final_model(
    relay: TappedRelay, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def away(context: RunContext) -> None:
        if context.node == 2 and not context.segment:
            raise PeerError("away")

    before_connecting(monkeypatch, away)
    monkeypatch.setattr(late_models, "FIRST_S", 0.1)
    hosts = [start(save_models=str(tmp_path / str(node))) for node in range(3)]
    deployed(Gossip("complete", relay=relay.address, evaluate_every=2), hosts, None, 2)
    (awaited,) = (tmp_path / "2").iterdir()
    assert awaited.suffix == late_models.SUFFIX
    monkeypatch.setattr(late_models, "IDLE_S", 0.1)
    ends = time.monotonic() + 60.0
    while awaited.exists() and time.monotonic() < ends:
        time.sleep(0.05)
    assert not awaited.exists() and any((tmp_path / "2").iterdir())


@pytest.mark.slow
def test_a_pair_returns_to_the_direct_way(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    contexts: list[Any] = []
    test = routes.Routes._test

    async def blocked_at_first(self: routes.Routes, direct: Any, node: int) -> None:
        if self.context.first != 1:
            await test(self, direct, node)

    monkeypatch.setattr(routes.Routes, "_test", blocked_at_first)
    before_connecting(monkeypatch, contexts.append)
    strategy = Gossip("complete", relay=relay.address, rounds_per_message=2, evaluate_every=12)
    result = deployed(
        strategy, sites(start, 2, 2), None, 12, before_train=lambda *_: time.sleep(0.1)
    )
    assert_is_reference(result, 12)
    known = [context.relays.indirect for context in contexts if context.node == 0]
    assert (known[0], known[1], known[-1]) == ((), (1,), ())
    assert 0 < result.traffic.bytes_relayed < result.traffic.bytes_between_clients


@pytest.mark.slow
def test_the_relay_sees_no_model(relay: TappedRelay, start: Start) -> None:
    marker = np.float64(1234.5678)

    def update(z: np.ndarray, node: int, round: int) -> np.ndarray:
        return np.full_like(z, marker)

    result = deployed(
        Gossip("ring", relay=relay.address), sites(start, 0, 2), None, 3, update=update
    )
    np.testing.assert_allclose(to_vector(result.arrays), marker)
    assert sum(map(len, relay.streams)) > 2 * result.traffic.bytes_between_clients > 0
    assert not any(marker.tobytes() in stream for stream in relay.streams)


@pytest.mark.slow
def test_a_port_that_never_answers_is_waited_for_once(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routes, "DIRECT_S", 1.0)
    contexts: list[Any] = []
    before_connecting(monkeypatch, contexts.append)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hosts = [start(), start(advertise=f"127.0.0.1:{silent.getsockname()[1]}")]
        strategy = Gossip("complete", relay=relay.address, rounds_per_message=2)
        assert_is_reference(deployed(strategy, hosts, None, ROUNDS))
    known = [context.relays.indirect for context in contexts if context.node == 0]
    assert known[0] == () and set(known[1:]) == {(1,)}


@pytest.mark.slow
def test_issued_certificates_work_with_names_that_do_not_resolve(
    relay: TappedRelay, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_direct_way(*arguments: object) -> bool:  # and so no question to a name server
        return False

    monkeypatch.setattr(routes.Routes, "_connects", no_direct_way)
    office = Office(tmp_path / "ca")
    names = ["a.invalid", "b.invalid"]
    hosts = [
        start(own_key=False, advertise=f"{name}:9400", tls=office.issue(name, ca=office.ca))
        for name in names
    ]
    result = deployed(Gossip("complete", relay=relay.address), hosts, None, FEW_ROUNDS)
    assert_is_reference(result, FEW_ROUNDS)
    assert result.relayed.keys() == {(0, 1), (1, 0)}


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_pairs_are_named_and_secrets_are_not(
    relay: TappedRelay,
    start: Start,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    contexts: list[Any] = []
    before_connecting(monkeypatch, contexts.append)
    hosts, out = sites(start, 1, 2), tmp_path / "out"
    options: dict[str, Any] = {"relay": relay.address, "folder": out / "run"}
    with caplog.at_level(logging.INFO, logger="flwr"):
        first = deployed(
            Gossip("one-peer-exponential", checkpoint=out / "saved", **options), hosts, None, 3
        )
        resuming = Gossip("one-peer-exponential", resume=out / "saved", **options)
        result = deployed(resuming, hosts, None, ROUNDS)
    assert_is_reference(result)
    assert result.relayed == {(0, 1): result.traffic.bytes_relayed}
    assert result.relayed[0, 1] > first.relayed[0, 1]
    assert f"Through a relay ({relay.address}): node 1 to 0." in caplog.text
    named = "went through a relay: node 1 to 0 ("
    assert named in caplog.text and named in repr(result)
    (reading,) = readings = read_all([out / "run"])
    assert named in page(readings) and "through relay" in page(readings)
    assert reading.bytes_relayed == first.traffic.bytes_relayed  # the resumed run has a new folder
    assert re.search(
        r"the server\. Of the clients' traffic, \S+ \w+ went through a relay", caplog.text
    )
    tickets = [(one.node, Ticket.decode(*one.relays.tickets)) for one in contexts]
    assert tickets and all(node == ticket.node for node, ticket in tickets)
    written = [path.read_bytes() for path in out.rglob("*") if path.is_file()]
    for secret in (relay.relay.token.secret, *(ticket.mac for _, ticket in tickets)):
        for text in (*written, caplog.text.encode()):
            assert secret not in text and secret.hex().encode() not in text


def stop_after_its_check(relay: TappedRelay, monkeypatch: pytest.MonkeyPatch) -> None:
    check = Relays.check

    def stop_afterwards(self: Relays, may_wait: Any) -> None:
        check(self, may_wait)
        relay.stop()

    monkeypatch.setattr(Relays, "check", stop_afterwards)


def give_up_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flwr_gossip.strategies.runtimes.deployment.START_S", 0.1)
    monkeypatch.setattr(routes, "RECONNECT_S", 0.0)
    for name in ("node_peers.PROBE_S", "probe.DIAGNOSE_S", "routes.DIAGNOSE_S"):
        monkeypatch.setattr(f"flwr_gossip.server_free.peers.client.{name}", 1.0)
    monkeypatch.setattr("flwr_gossip.strategies.loop.preparation._BUSY_S", 0.0)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_late_site_with_neither_a_port_nor_the_relay_stops_the_run(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, hosts = Calls(), sites(start, 2, 3)

    class Growing(InProcessGrid):
        def get_node_ids(self) -> list[int]:
            if calls.trained:  # the healthy sites have reached each other
                give_up_soon(monkeypatch)
            return list(super().get_node_ids())[: 3 if calls.trained else 2]

    def node_config(node: int) -> dict[str, Any]:
        return {"gossip-peer": hosts[node].local_address, "num-partitions": -1}

    stop_after_its_check(relay, monkeypatch)
    strategy = Gossip("complete", relay=relay.address, peer_timeout=1.0)
    grid = Growing(quadratic_app(calls), 3, max_workers=3, node_config=node_config)
    with by_flower(), grid, pytest.raises(PeerUnreachable, match=r"(?s)^node 2 is .*no-relay"):
        strategy.start(grid, initial("float64"), 4)
    assert {node for node, _ in calls.trained} == {0, 1}


@pytest.mark.slow
def test_a_relay_that_is_down_is_named(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With leases, this is an outage, and the probes wait for its end."""
    give_up_soon(monkeypatch)
    stop_after_its_check(relay, monkeypatch)
    strategy = Gossip(relay=relay.address, peer_timeout=1.0)
    named = f"no-relay .*the relay {relay.address}: .*refused"
    with by_flower(), pytest.raises(PeerUnreachable, match=named):
        deployed(strategy, sites(start, 0, 2), None, ROUNDS)


@pytest.mark.slow
def test_a_relay_that_goes_down_before_round_1_is_waited_for(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    def start_in_the_outage() -> None:
        try:
            wait_until(lambda: "Outage: the ServerApp hears" in caplog.text)
        finally:
            relay.start()

    stop_after_its_check(relay, monkeypatch)
    strategy = Gossip("one-peer-exponential", relay=relay.address)
    with ThreadPoolExecutor(1) as pool:
        starting = pool.submit(start_in_the_outage)
        assert_is_reference(deployed(strategy, sites(start, 0, 2), None, FEW_ROUNDS), FEW_ROUNDS)
    starting.result()


@pytest.mark.parametrize("wrong", ["port", "secret", "pin"])
@pytest.mark.usefixtures("impatient_clients")
def test_a_relay_that_the_sites_cannot_use_is_refused_before_round_1(
    relay: TappedRelay, start: Start, monkeypatch: pytest.MonkeyPatch, wrong: str
) -> None:
    calls, address = Calls(), relay.address
    if wrong == "port":
        address = f"127.0.0.1:{free_port()}"
    else:
        monkeypatch.setenv(TOKEN_VARIABLE, replace(relay.relay.token, **{wrong: bytes(32)}).text)
    reason = {"port": "nothing listens", "secret": "not of this relay", "pin": "not the one in"}
    with pytest.raises(PeerUnreachable, match=f"relay is '{address}'.*{reason[wrong]}.*Give the"):
        deployed(Gossip(relay=address), sites(start, 0, 2), calls, 2)
    assert calls.trained == []


@pytest.mark.slow
@pytest.mark.usefixtures("impatient_clients")
@pytest.mark.parametrize("end", ["returns", "stop", "time is up"])
def test_an_unattended_resume_waits_for_the_relay(
    relay: TappedRelay, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    def try_and_end_the_outage(self: Relays) -> dict[int, str]:
        tries.append(try_at_sites(self))
        if len(tries) == 2 and end == "returns":
            relay.start()
        if len(tries) == 2 and end == "stop":
            (training.folder / "stop").touch()
        return tries[-1]

    hosts, saved = sites(start, 0, 2), tmp_path / "saved"
    deployed(Gossip("one-peer-exponential", relay=relay.address, checkpoint=saved), hosts, None, 1)
    relay.stop()
    tries: list[dict[int, str]] = []
    try_at_sites = Relays._try_at_sites
    monkeypatch.setattr(Relays, "_try_at_sites", try_and_end_the_outage)
    monkeypatch.setattr("flwr_gossip.strategies.nodes.relays._RETRY_S", 0.0)
    monkeypatch.setenv("FLWR_HOME", str(tmp_path / "home"))
    if end == "time is up":
        monkeypatch.setattr(outages, "OUTAGE_S", 0.0)
    resuming = Gossip("one-peer-exponential", relay=relay.address, resume=saved)
    with working_on("one") as training:
        if end == "returns":
            assert_is_reference(deployed(resuming, hosts, None, 2), 2)
            return
        with pytest.raises(PeerUnreachable, match="cannot use"):
            deployed(resuming, hosts, None, 2)
    assert len(tries) == (2 if end == "stop" else 1)


@pytest.mark.slow
def test_one_of_three_sites_without_a_relay_is_only_named(
    relay: TappedRelay,
    start: Start,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def blocked(*arguments: object) -> str:
        return "blocked"

    hosts = sites(start, 3, 3)
    monkeypatch.setattr(hosts[2]._tunnels, "diagnose", blocked)
    assert_is_reference(
        deployed(Gossip("ring", relay=relay.address), hosts, None, FEW_ROUNDS), FEW_ROUNDS
    )
    assert "which node 2 cannot use" in caplog.text and "blocked" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_direct_way_that_breaks_costs_no_model(relay: TappedRelay, start: Start) -> None:
    def cut(node: int, round: int) -> None:
        if (node, round) == (1, 3):
            port.stop()

    loop = LoopThread.acquire()
    port = TappedRelay(relay.folder, loop)  # here it forwards to the peer
    hosts = [start(), start(advertise=port.address)]
    strategy = Gossip(
        "complete",
        relay=relay.address,
        peer_timeout=5.0,
        evaluate_every=ROUNDS,
        rounds_per_message=ROUNDS,
    )
    try:
        port.start()
        port.relay = replace(port.relay, address=hosts[1].listen_address)
        result = deployed(strategy, hosts, None, ROUNDS, before_train=cut)
    finally:
        port.stop()
        loop.release()
    assert_is_reference(result)
    assert 0 < result.relayed[0, 1] < result.relayed[1, 0]


def test_it_is_checked_before_round_1(
    start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv(TOKEN_VARIABLE, raising=False)
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    calls, address = Calls(), f"127.0.0.1:{free_port()}"
    with pytest.raises(PlanError, match=f"no token for the relay {address}"):
        deployed(Gossip(relay=address), sites(start, 0, 2), calls, 2)
    with pytest.raises(RosterError, match=r"in plain text\. Start the peers without --insecure"):
        deployed(Gossip(relay=address), [start(own_key=False) for _ in range(2)], calls, 2)
    assert calls.trained == []


def test_closed_sites_on_several_machines_need_a_relay(start: Start) -> None:
    with InProcessGrid(quadratic_app(), 2, **over_grpc(sites(start, 0, 2))) as grid:
        members = assemble(grid, 2, 60.0)
        assert open_relays((), Roster(grid, members)) is None
        members[1] = Member(
            members[1].node_id, structs.replace(members[1].join_reply, host="elsewhere")
        )
        with pytest.raises(PeerUnreachable, match='relay="HOST:PORT"'):
            open_relays((), Roster(grid, members))


@pytest.mark.usefixtures("impatient_clients")
def test_without_a_relay_a_closed_port_names_the_option_and_the_proxy(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{free_port()}")
    hosts = [start(advertise=f"127.0.0.1:{port}") for port in (0, free_port())]
    with pytest.raises(PeerUnreachable, match=r"(?s)https_proxy is set.*start 'flwr-gossip relay'"):
        deployed(Gossip(peer_timeout=5.0), hosts, None, 2)


@pytest.mark.parametrize("given", ["host", "host:0", "a:1,", "https://a:1", ["a:1", 2], True, {}])
def test_an_invalid_address_is_refused(given: Any) -> None:
    with pytest.raises(PlanError, match=r'^relay must .* "HOST:PORT"'):
        Gossip(relay=given)


@pytest.mark.parametrize(("num_nodes", "each"), [(8, 7), (32, 2), (100, 2)])
def test_many_sites_probe_only_a_few_others_through_the_relay(num_nodes: int, each: int) -> None:
    nodes = set(range(num_nodes))
    fields = {"partition": 0, "num_partitions": num_nodes, "name": "", "host": "a", "process": 1}
    for closed, expected in ((True, each), (False, num_nodes - 1)):
        reply = JoinReply(**fields, peer="10.0.0.1:9400", closed=closed, simulated=False)
        members = [SimpleNamespace(join_reply=reply)] * num_nodes
        relays = Relays(SimpleNamespace(members=members), {})
        probed = [other for node in nodes for other in relays.worth_probing(node, nodes - {node})]
        assert sorted(probed) == sorted([*nodes] * expected)


def test_the_forms_of_the_option() -> None:
    for given in ("a:1, [::1]:2", ["a:1", "[::1]:2"]):
        assert Gossip(relay=given).settings.relay == ("a:1", "[::1]:2")
    assert Gossip(relay="").settings.relay is None
    secret = "cd" * 32
    with pytest.raises(PlanError) as error:
        Gossip(relay=f"{'ab' * 32}.{secret}")
    assert "cdcd" not in str(error.value)


@pytest.mark.slow
@pytest.mark.usefixtures("early_parts")
def test_the_update_of_a_late_closed_site_reaches_a_peer_with_a_store(
    relay: TappedRelay, start: Start, tmp_path: Path
) -> None:
    app = Sites(4, LARGE, Slow(3, every_third(5)))
    with PeerHost(own_key=True, store=Store(tmp_path / "store")) as first:
        hosts = [first, *sites(start, 0, num_nodes=3)]
        result = app.run(Gossip("complete", wait_for=0.75, relay=relay.address), 5, hosts=hosts)
    app.check(result, 5, equal=True)
    assert uses(result, 3)[4] == 1
    assert result.relayed[0, 3] > 0
    assert not (result.failures or result.missing_models or result.verdict.without_final_model)
