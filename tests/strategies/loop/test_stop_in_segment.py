"""``flwr-gossip stop`` ends a long segment of a deployment within two rounds: over real peers."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from threading import Event, Semaphore
from typing import Any

import grpc
import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from msgspec import structs

from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.auth import stop_text
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.local_calls import MIN_FILE_BYTES
from flwr_gossip.server_free.peers.client.stop import SegmentStop
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.own_keys import make_key, sign
from flwr_gossip.server_free.peers.peer_pb2_grpc import PeerStub
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_VARIABLE
from flwr_gossip.server_free.peers.types import MAX_HOLD_S, Kind, ModelId, RunContext
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.sites.membership import Membership
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.runtimes.deployment import Deployment
from support.apps import Calls, initial, local_update, over_grpc, quadratic_app, to_vector
from support.offices import Office
from support.reference import dense, overlap
from support.tunnels import running_relay

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")
ROUNDS, STOP_IN, RESUMED_TO = 12, 3, 7


class StoppedRun:
    """Runs one long segment. In round ``stop_in`` the user stops it, which that round outlasts."""

    def __init__(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch, rounds: int = 24, stop_in: int = 5
    ) -> None:
        self.rounds, self.stop_in = rounds, stop_in
        self.folder, self.calls, self.has_asked = folder, Calls(), Event()
        shorten = Deployment.shorten

        def shorten_and_tell(*arguments: Any) -> int | None:
            try:
                return shorten(*arguments)
            finally:
                self.has_asked.set()

        monkeypatch.setattr(Deployment, "shorten", shorten_and_tell)

    def before_train(self, node: int, round: int) -> None:
        if round == self.stop_in:
            (self.folder / "run" / "stop").touch()
            assert self.has_asked.wait(100.0)

    def play(self, kind: Any, hosts: Sequence[PeerHost], **options: Any) -> GossipResult:
        options |= {"rounds_per_message": self.rounds, "checkpoint": str(self.folder / "saved")}
        options |= {"weighting": "equal"}
        app = quadratic_app(self.calls, before_train=self.before_train)
        strategy = kind(folder=str(self.folder / "run"), evaluate_every=2, **options)
        with InProcessGrid(app, len(hosts), **over_grpc(hosts)) as grid:
            return strategy.start(grid, initial("float64"), self.rounds)

    def resume(self, kind: Any, hosts: Sequence[PeerHost], **options: Any) -> GossipResult:
        strategy = kind(
            resume=str(self.folder / "saved"), evaluate_every=2, weighting="equal", **options
        )
        with InProcessGrid(quadratic_app(None), len(hosts), **over_grpc(hosts)) as grid:
            return strategy.start(grid, initial("float64"), RESUMED_TO)


@pytest.fixture
def relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    loop, stack = LoopThread.acquire(), AsyncExitStack()
    running = loop.run(stack.enter_async_context(running_relay(tmp_path / "relay")))
    monkeypatch.setenv(TOKEN_VARIABLE, running.token.text)
    yield str(running.address)
    loop.run(stack.aclose())
    loop.release()


def assert_is_reference(result: GossipResult, rounds: int) -> None:
    assert (result.plan.num_rounds, result.missing_models, result.failures) == (rounds, [], {})
    expected = dense(result.plan, to_vector(initial("float64")), local_update, rounds).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, rtol=1e-12, atol=1e-12)


@pytest.fixture
def stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> StoppedRun:
    return StoppedRun(tmp_path, monkeypatch, ROUNDS, STOP_IN)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "kind", "options"),
    [("relayed", Gossip, {"topology": "ring"}), ("plain", Teleportation, {"num_active": 2})],
)
def test_the_result_is_that_of_a_shorter_run_and_resumes(
    stopped: StoppedRun, relay: str, start: Any, way: str, kind: Any, options: Any, caplog
) -> None:
    hosts = [start(own_key=way != "plain") for _ in range(4)]
    if way == "relayed":
        # The relay shares a busy machine with all sites, and its silence must not be an outage.
        options = {**options, "relay": relay, "peer_timeout": 60.0}
    result = stopped.play(kind, hosts, **options)
    last = result.plan.num_rounds
    assert last == STOP_IN + 1
    assert_is_reference(result, last)
    assert list(result.train_metrics_clientapp) == list(range(1, last + 1))
    assert sorted(result.evaluate_metrics_clientapp) == [2, 4]
    assert len(stopped.calls.trained) == last * result.plan.num_slots
    assert result.verdict.left_out == ()
    assert [one.message for one in caplog.records if one.levelname == "WARNING"] == []
    assert_is_reference(stopped.resume(kind, hosts, **options), RESUMED_TO)


@pytest.mark.slow
def test_nodes_whose_turn_has_not_come_are_not_left_out(stopped: StoppedRun, start: Any) -> None:
    result = stopped.play(Teleportation, [start() for _ in range(6)], num_active=1)
    assert_is_reference(result, STOP_IN + 1)
    assert result.verdict.left_out == ()


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"codec": "choco:block-int8"}, {"algorithm": "gradient-tracking"}]
)
def test_the_last_round_publishes_all_that_the_end_needs(
    stopped: StoppedRun, start: Any, options: Any
) -> None:
    hosts = [start() for _ in range(4)]
    result = stopped.play(Gossip, hosts, topology="ring", **options)
    whole = Gossip("ring", rounds_per_message=ROUNDS, **options)
    with InProcessGrid(quadratic_app(None), 4, max_workers=4) as grid:
        expected = whole.start(grid, initial("float64"), STOP_IN + 1)
    assert (result.digest, result.missing_models) == (expected.digest, [])


@pytest.mark.slow
def test_idle_nodes_that_wait_for_parts_end_too(
    stopped: StoppedRun, start: Any, monkeypatch
) -> None:
    monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    hosts = [start() for _ in range(5)]
    result = stopped.play(Teleportation, hosts, num_active=3, topology="complete")
    assert_is_reference(result, STOP_IN + 1)
    assert any(
        id.kind == Kind.PART
        for host in hosts
        for name in host.mailbox.trainings.states
        for id in host.mailbox.stored_ids(name)
    )


@pytest.mark.slow
@pytest.mark.parametrize(("in_parts", "is_quick"), [(True, False), (False, True)])
def test_nodes_that_wait_for_a_slow_one_count_as_a_round_ahead_only_after_a_quick_round(
    stopped: StoppedRun, start: Any, monkeypatch, in_parts: bool, is_quick: bool
) -> None:
    monkeypatch.setattr("flwr_gossip.clients.session.QUICK_ROUND_S", 1e9 if is_quick else 0.0)
    if in_parts:
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    publish, stop, published = Exchange.publish, stopped.before_train, Semaphore(0)

    def publish_and_tell(self: Exchange, slot: int, round: int, *rest: Any) -> Any:
        result = publish(self, slot, round, *rest)
        if round == STOP_IN:
            published.release()
        return result

    def stop_after_the_others(node: int, round: int) -> None:
        if (node, round) == (0, STOP_IN):
            assert all(published.acquire(timeout=100.0) for _ in range(2))
            stop(node, round)

    monkeypatch.setattr(Exchange, "publish", publish_and_tell)
    monkeypatch.setattr(stopped, "before_train", stop_after_the_others)
    result = stopped.play(Gossip, [start() for _ in range(3)], topology="complete")
    assert_is_reference(result, STOP_IN + 1 + is_quick)


@pytest.mark.parametrize(("secure", "last"), [(False, STOP_IN + 1), (None, STOP_IN)])
def test_a_strategy_of_flower_stops_too(stopped: StoppedRun, start: Any, secure, last) -> None:
    """Each masked round is an order of its own, so no node has begun the next one."""
    folder = str(stopped.folder / "run")
    strategy = serverless(FedAvg(), rounds_per_message=ROUNDS, folder=folder, secure=secure)
    app = quadratic_app(None, before_train=stopped.before_train)
    with InProcessGrid(app, 3, **over_grpc([start() for _ in range(3)])) as grid:
        result = strategy.start(grid, initial("float64"), ROUNDS)
    with InProcessGrid(quadratic_app(None), 3) as grid:
        expected = FedAvg().start(grid, initial("float64"), last)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-12)


@pytest.mark.slow
def test_nodes_that_skip_rounds_end_with_the_same_round(stopped: StoppedRun, start: Any) -> None:
    result = stopped.play(Gossip, [start() for _ in range(4)], topology="ring", max_staleness=2)
    assert STOP_IN < result.plan.num_rounds < ROUNDS
    assert (result.missing_models, result.failures) == ([], {})


def test_sites_with_issued_certificates_stop_too(
    stopped: StoppedRun, start: Any, tmp_path: Path
) -> None:
    office = Office(tmp_path)
    files = (office.issue("127.0.0.1", ca=office.ca) for _ in range(3))
    hosts = [start(own_key=False, tls=one) for one in files]
    assert_is_reference(stopped.play(Gossip, hosts, topology="ring"), STOP_IN + 1)


@pytest.mark.slow
def test_the_segment_goes_on_if_a_peer_takes_no_order(
    stopped: StoppedRun, start: Any, monkeypatch, caplog
) -> None:
    hosts, tell = [start() for _ in range(3)], SegmentStop.send
    why = "node 1 did not take the request"

    async def fail_to_hold(self, node, caller, within_s, hold_s, last):
        if node == 1 and hold_s:
            return why
        return await tell(self, node, caller, within_s, hold_s, last)

    monkeypatch.setattr(SegmentStop, "send", fail_to_hold)
    assert_is_reference(stopped.play(Gossip, hosts, topology="ring"), ROUNDS)
    assert caplog.text.count(f"stops only after round {ROUNDS}") == 1
    assert why in caplog.text


def test_a_stop_is_repeated_if_a_peer_was_silent_at_first(
    stopped: StoppedRun, start: Any, monkeypatch, caplog
) -> None:
    hosts, tell, silences = [start() for _ in range(3)], SegmentStop.send, ["no answer"]
    is_repeated, before_train = Event(), stopped.before_train

    async def silent_once(self, node, caller, within_s, hold_s, last):
        if node == 1 and silences:
            return silences.pop()
        answer = await tell(self, node, caller, within_s, hold_s, last)
        if last:
            is_repeated.set()
        return answer

    def wait_for_the_order(node: int, round: int) -> None:
        before_train(node, round)
        assert round < STOP_IN or is_repeated.wait(100.0)

    monkeypatch.setattr(SegmentStop, "send", silent_once)
    monkeypatch.setattr("flwr_gossip.strategies.planning.early_end.AGAIN_S", 0.0)
    monkeypatch.setattr(stopped, "before_train", wait_for_the_order)
    assert_is_reference(stopped.play(Gossip, hosts, topology="complete"), STOP_IN + 1)
    assert caplog.text.count("cannot end early yet: no answer") == 1


@pytest.mark.slow
def test_a_peer_that_is_out_of_reach_is_given_up(
    stopped: StoppedRun, relay: str, start: Any, monkeypatch, caplog
) -> None:
    monkeypatch.setattr("flwr_gossip.strategies.runtimes.deployment.MAX_HOLD_S", 1.0)
    monkeypatch.setattr("flwr_gossip.strategies.planning.early_end.AGAIN_S", 1000.0)
    stop = SegmentStop.run

    async def run_without_admission(self, peers, tickets) -> int:
        return await stop(self, peers, [structs.replace(tickets[0], mac=bytes(32))])

    monkeypatch.setattr(SegmentStop, "run", run_without_admission)
    result = stopped.play(Gossip, [start() for _ in range(3)], topology="ring", relay=relay)
    assert_is_reference(result, ROUNDS)
    assert caplog.text.count("the peer of node 0 did not take the request in 1 s") == 1


def test_only_the_serverapp_gives_orders_and_a_hold_lapses(start: Any) -> None:
    host, (secret, certificate) = start(own_key=False), make_key()
    members = Membership(1, server=certificate.decode())
    context = RunContext("t", bytes(32), 0, "s", (host.address,), 1, 9, members=members)

    def order(key: bytes = secret, training: str = "t", **fields: Any) -> pb.StopRequest:
        request = pb.StopRequest(training=training, segment="s", **fields)
        request.signature = sign(key, stop_text(request))
        return request

    changed = order(last=9)
    changed.last = 2
    refused = [order(make_key()[0], last=2), order(training="other", last=2), changed]
    with (
        connect(host.local_address, context) as link,
        grpc.insecure_channel(host.address, [("grpc.enable_http_proxy", 0)]) as channel,
    ):
        stop = PeerStub(channel).Stop
        for request in [*refused, pb.StopRequest(training="t", segment="s", hold_s=30.0)]:
            with pytest.raises(grpc.RpcError, match="not from the ServerApp"):
                stop(request)
        link.begin(3)
        began = time.monotonic()
        assert stop(order(hold_s=0.3)).begun == 3
        link.begin(4)
        assert time.monotonic() - began >= 0.3 and link.context.last == 9
        stop(order(node=1, last=5))  # another node's order, passed on by that node
        stop(order(last=6))
        link.begin(5)
        assert link.context.last == 6


@pytest.mark.parametrize("size", [1, MIN_FILE_BYTES])
def test_a_publication_begins_a_round_unless_the_client_is_held(start: Any, size: int) -> None:
    host, (secret, certificate) = start(own_key=False), make_key()
    members = Membership(1, server=certificate.decode())
    context = RunContext("t", bytes(32), 0, "s", (host.address,), 1, 9, members=members)
    with (
        connect(host.local_address, context) as link,
        grpc.insecure_channel(host.address, [("grpc.enable_http_proxy", 0)]) as channel,
    ):

        def begun_at(**order: Any) -> int:
            request = pb.StopRequest(training="t", segment="s", **order)
            request.signature = sign(secret, stop_text(request))
            return int(PeerStub(channel).Stop(request).begun)

        def publish_average(round: int) -> None:
            link.begin_soon(round)
            link.publish(ModelId(round, 0, 0, Kind.AVERAGE), {"w": np.ones(size, np.uint8)}, [1])

        publish_average(2)
        assert begun_at(hold_s=MAX_HOLD_S) == 2
        publish_average(3)
        assert begun_at(last=3) == 2
        assert link.context.last == 9
        link.begin(3)
        assert (begun_at(), link.context.last) == (3, 3)

    with connect(host.local_address, context) as link:
        publish_average(3)
        assert link.context.last == 3


@pytest.mark.slow
def test_a_run_with_overlap_stops_and_resumes(
    start: Callable[..., PeerHost], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts, stopped = [start(), start()], StoppedRun(tmp_path, monkeypatch, ROUNDS, STOP_IN)
    first = stopped.play(Gossip, hosts, overlap=True)
    last = max(round for _, round in stopped.calls.trained)
    assert STOP_IN <= last <= STOP_IN + 2
    for result, rounds in (
        (first, last),
        (stopped.resume(Gossip, hosts, overlap=True), RESUMED_TO),
    ):
        z = overlap(result.plan, to_vector(initial("float64")), local_update, rounds)
        np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-12)
