"""The nodes pass the initial model on, and the server steps in if that fails."""

from __future__ import annotations

import re
import threading
from collections import Counter
from contextlib import ExitStack
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.initial_parts import _open_tunnels
from flwr_gossip.server_free.arrays import broadcast
from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.errors import PeerUnreachable
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import RECORD, SERVER, read
from flwr_gossip.server_free.messages.requests import InitialRequest, SegmentRequest
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from support.apps import Crash, CrashingApp, over_grpc, peers, play
from support.attacks.members import BEHAVIOURS, HostilePeer, false_part

MODEL = {
    "w": np.asfortranarray(np.random.default_rng(0).normal(size=(400, 501)).astype("float32")),
    "frozen": np.array([-0.0, 1e-7, 3], "float16"),
    "scale": np.array(0.1),
    "steps": np.array(2**60 + 1),
    "mask": np.array([True, False]),
    "empty": np.zeros((0, 2), "float32"),
}
SIZE = MODEL["w"].nbytes


class Choosing(FedAvg):
    """Lets these nodes train in its rounds, and notes how many reply."""

    def __init__(self, *turns):
        super().__init__(fraction_evaluate=0)
        self.turns, self.replies = turns, []

    def configure_train(self, server_round, arrays, config, grid):
        ids = sorted(grid.get_node_ids())
        chosen = {ids[node] for node in self.turns[server_round - 1]}
        messages = super().configure_train(server_round, arrays, config, grid)
        return [one for one in messages if one.metadata.dst_node_id in chosen]

    def aggregate_train(self, server_round, replies):
        self.replies.append(sum(not one.has_error() for one in replies))
        return super().aggregate_train(server_round, replies)


def run(strategy, nodes, grid, on_step=lambda request: None, rounds=2, **start):
    """Return the result, and the nodes that have trained the very bits of the initial model."""
    app, exact, dead = CrashingApp(mods=[gossip_mod]), set(), set()

    def on_message(message):
        values = dict(message.content.get(RECORD, {}))
        if values.get("kind") == InitialRequest.KIND:
            try:
                on_step(read(InitialRequest, values, SERVER))
            except Crash:
                dead.add(message.metadata.dst_node_id)
                raise
        if message.metadata.dst_node_id in dead:
            raise ConnectionError("its machine is off")

    @app.train()
    def train(message, context):
        node, model = context.node_config["partition-id"], from_record(message.content["arrays"])
        if content_digest(model) == content_digest(MODEL):
            exact.add(node)
        arrays = to_record({**model, "w": model["w"] + 1 + node})
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=message)

    app.on_message = on_message
    return play(strategy, app, nodes, rounds, to_record(MODEL), grid=grid, **start), exact


def uploads(result):
    """Return the models that have passed the server, without the final one."""
    return pytest.approx(result.traffic.bytes_through_server / SIZE - 1, abs=0.2)


@pytest.mark.parametrize("num_nodes", [3, 16, 17, 32, 300])
def test_each_node_gets_each_part_once_from_a_node_of_the_step_before(num_nodes) -> None:
    nodes, count = range(5, 5 + num_nodes), broadcast.num_parts(num_nodes)
    before, received = {broadcast.FROM_SERVER: range(count)}, Counter()
    steps = broadcast.steps(nodes)
    for step in steps:
        for node, sources in step.items():
            assert (len(sources) == count) == (step is steps[-1])
            for part, source in sources.items():
                assert part in before[source]
                received[node, part] += source != node
        before = step
    assert received == {(node, part): 1 for node in nodes for part in range(count)}


@pytest.mark.parametrize(
    "strategy",
    [
        lambda: Gossip(private=["scale"]),
        pytest.param(
            lambda: Teleportation(3, strategy=FedAvg(fraction_evaluate=0), average_every=2),
            marks=pytest.mark.slow,
        ),
    ],
)
def test_the_server_uploads_one_model(strategy) -> None:
    asked = []
    with peers(4) as hosts:
        real, exact = run(strategy(), 4, over_grpc(hosts), asked.append)
        held = [
            id for node in exact for id in hosts[node].mailbox.stored_ids(asked[0].run.training)
        ]
    assert exact == set(real.plan.active(1))
    assert held
    assert all(id.kind != Kind.INITIAL_PART for id in held)
    simulated, _ = run(strategy(), 4, {})
    assert uploads(real) == 1
    assert uploads(simulated) == 1
    between = real.traffic.bytes_between_clients
    assert simulated.traffic.bytes_between_clients == pytest.approx(between, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    "behaviour",
    [false_part, BEHAVIOURS["sends a model with other names"], BEHAVIOURS["sends an empty frame"]],
)
def test_the_server_sends_the_model_to_the_readers_of_a_liar(behaviour, caplog) -> None:
    with HostilePeer(behaviour, first=None) as liar, peers(2) as hosts:
        result, exact = run(Gossip(), 3, over_grpc([liar, *hosts]))
    assert exact == {0, 1, 2}
    assert not (result.failures or result.missing_models)
    assert uploads(result) == 3
    assert re.search("so the server sends it: (the peer of )?node 0", caplog.text)


@pytest.mark.slow
def test_the_server_stands_in_for_a_first_node_that_fails(caplog) -> None:
    def fail(request):
        if request.node == 0:
            raise MemoryError

    with peers(4) as hosts:
        result, exact = run(Gossip(), 4, over_grpc(hosts), fail)
    assert exact == {0, 1, 2, 3}
    assert uploads(result) == 1 + 3 / 4 + 1
    assert "The initial model has not reached node 0" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", [Gossip, lambda: serverless(FedAvg(fraction_evaluate=0), wait_for=0.9)]
)
def test_a_huge_model_comes_before_the_order_even_if_nobody_passes_it_on(strategy, monkeypatch):
    monkeypatch.setattr("flwr_gossip.strategies.runtimes.deployment._MAX_STORED", 100)
    asked = []
    with peers(2) as hosts:
        _, exact = run(strategy(), 2, over_grpc(hosts), asked.append)
    assert exact == {0, 1}
    assert [request.sources for request in asked] == [{0: broadcast.FROM_SERVER}] * 2


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_fetches")
def test_the_others_get_it_if_a_site_dies_with_its_part() -> None:
    stopped = threading.Event()

    def die(request):
        if len(request.sources) == 1:
            return
        if request.node == 0:
            hosts[0].stop()
            stopped.set()
            raise Crash
        assert stopped.wait(120)

    with peers(4) as hosts:
        result, exact = run(Gossip(peer_timeout=2), 4, over_grpc(hosts), die)
    assert exact == {1, 2, 3}
    assert result.failures.keys() == {0}


@pytest.mark.slow
def test_a_resumed_run_passes_it_on_again_and_no_part_is_stored(tmp_path) -> None:
    def on_stores(strategy, rounds):
        with ExitStack() as stack:
            hosts = [stack.enter_context(PeerHost(store=Store(tmp_path / name))) for name in "abc"]
            return run(strategy, 3, over_grpc(hosts), rounds=rounds)[0]

    on_stores(Gossip("complete", checkpoint=tmp_path / "saved"), 1)
    resumed = on_stores(Gossip("complete", resume=tmp_path / "saved"), 2)
    np.testing.assert_allclose(from_record(resumed.arrays)["w"], MODEL["w"] + 4, atol=1e-5)
    assert uploads(resumed) == 3  # with the final model of the first run
    assert not list(tmp_path.rglob(f"*{Kind.INITIAL_PART}*"))


@pytest.mark.slow
def test_a_run_that_exchanges_only_the_initial_model_fails() -> None:
    refuse = BEHAVIOURS["refuses with a status text of 4 kB"]
    with (
        HostilePeer(refuse, 1) as first,
        HostilePeer(refuse, 1) as second,
        HostilePeer(refuse, 1) as third,
        pytest.raises(PeerUnreachable, match="got none from"),
    ):
        run(Gossip(), 3, over_grpc([first, second, third]))


@pytest.mark.slow
def test_32_sites_have_it_after_two_transfers_unless_there_is_a_relay() -> None:
    def timed(relay):
        lines = {"upload_bytes_per_s": SIZE, "download_bytes_per_s": SIZE, "latency_s": 0.0}
        network = Network(**lines, server_bytes_per_s=SIZE, relay_bytes_per_s=relay)
        return run(Gossip(), 32, {"network": network}, rounds=1)[0]

    direct, relayed = timed(None), timed(1e15)
    assert uploads(direct) == 1
    assert uploads(relayed) == 32
    assert relayed.simulated_seconds - direct.simulated_seconds == pytest.approx(32 - 2, abs=0.4)
    passed = direct.traffic.bytes_between_clients - relayed.traffic.bytes_between_clients
    assert passed / SIZE == pytest.approx(31, abs=0.2)


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
def test_a_projects_new_nodes_pass_it_on_in_each_round_and_no_bit_changes(request) -> None:
    def over_peers(on_step):
        with peers(7) as hosts:
            return run(make(), 7, over_grpc(hosts), on_step)

    def make():
        return serverless(Choosing([0, 1, 2], [2, 3, 4, 5]))

    asked = []
    real, exact = over_peers(asked.append)
    assert exact == {0, 1, 2}
    assert {one.node for one in asked} == set(range(6))
    assert real.traffic.bytes_through_server / SIZE == pytest.approx(2 + 1, abs=0.4)
    for grid in ({}, {"network": Network()}):
        traffic = run(make(), 7, grid)[0].traffic
        assert traffic.bytes_through_server / SIZE == pytest.approx(2 + 1, abs=0.4)
        between = real.traffic.bytes_between_clients
        assert traffic.bytes_between_clients == pytest.approx(between, rel=0.02)
    request.getfixturevalue("initial_from_server")
    assert over_peers(pytest.fail)[0].digest == real.digest


@pytest.mark.slow
def test_a_projects_round_begins_although_a_node_hangs_with_its_part(monkeypatch) -> None:
    limits = {240.0: 1.0, None: float("inf")}
    monkeypatch.setattr("flwr_gossip.strategies.runtimes.deployment.passing_limit_s", limits.get)
    ordered, asked = threading.Event(), []

    def hang(request):
        asked.append(request)
        if request.node == 0:
            assert ordered.wait(120)

    def push(self, messages):
        if any(one.content[RECORD]["kind"] == SegmentRequest.KIND for one in messages):
            ordered.set()
        return original(self, messages)

    original = PendingMessages.push
    monkeypatch.setattr(PendingMessages, "push", push)
    strategy = Choosing(range(3))
    with peers(3) as hosts:
        result, exact = run(serverless(strategy), 3, over_grpc(hosts), hang, 1, timeout=240)
    assert (exact, strategy.replies, result.failures) == ({0, 1, 2}, [3], {})
    # The nodes give up on each other in time, and nobody waits for the server to stand in.
    for options in (one.run.options for one in asked):
        assert max(options.ceiling_s, 2 * options.silence_s) < 1.0
    assert [len(one.sources) for one in asked] == [1] * len(asked)


def on_lines(strategy, nodes, slow=None, timeout=1000):
    """Return a round on lines that take a second for a model; a ``slow`` node needs 1000."""
    rates = [SIZE / (1000 if node == slow else 1) for node in range(nodes)]
    network = Network(upload_bytes_per_s=rates, download_bytes_per_s=rates, server_bytes_per_s=SIZE)
    return run(strategy, nodes, {"network": network}, rounds=1, timeout=timeout)[0]


def test_on_the_clock_a_projects_nodes_do_not_wait_for_one_that_it_has_not_chosen(request):
    passed = on_lines(serverless(Choosing(range(4))), 5, slow=4)
    request.getfixturevalue("initial_from_server")
    sent = on_lines(serverless(Choosing(range(4))), 5, slow=4)
    assert (uploads(passed), uploads(sent)) == (1, 4)
    assert sent.simulated_seconds - passed.simulated_seconds == pytest.approx(4 - 1.75, abs=0.05)
    assert passed.digest == sent.digest


@pytest.mark.slow
def test_on_the_clock_a_slow_node_costs_a_quarter_of_the_timeout_and_no_other_reply(request):
    strategies = Choosing(range(4)), Choosing(range(4))
    passed = on_lines(serverless(strategies[0]), 4, slow=3, timeout=6)
    request.getfixturevalue("initial_from_server")
    sent = on_lines(serverless(strategies[1]), 4, slow=3, timeout=6)
    assert [one.replies for one in strategies] == [[3], [3]]
    assert passed.simulated_seconds == pytest.approx(sent.simulated_seconds + 6 / 4)
    assert passed.digest == sent.digest


@pytest.mark.slow
def test_wait_for_does_not_wait_for_the_initial_model_of_a_slow_node() -> None:
    result = on_lines(serverless(FedAvg(fraction_evaluate=0), wait_for=0.75), 4, slow=3)
    assert result.simulated_seconds < 20


@pytest.mark.parametrize(
    ("num_nodes", "failed", "probed"),
    [(32, [], [[4, 5], [0, 2]]), (32, ["no-relay"], [[4, 5]]), (16, [], [[4, 5, 0, 2]])],
)
def test_a_node_opens_its_tunnels_a_few_at_a_time_until_one_fails(num_nodes, failed, probed):
    relays = Mock(closed=[0, 2, 3, 4, 5, 9])
    link = Mock(context=Mock(node=3, relays=relays, addresses=[""] * num_nodes))
    link.probe.return_value = failed
    _open_tunnels(link, set(range(6)))
    assert [call.args[0] for call in link.probe.call_args_list] == probed
