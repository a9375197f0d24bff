"""With default settings, a site that is online and cannot be reached stops the run. Real peers."""

import math
import socket
from collections import Counter
from contextlib import ExitStack

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, serverless
from flwr_gossip.clients import session
from flwr_gossip.server_free.errors import PeerUnreachable
from flwr_gossip.server_free.peers.client.probe import Prober
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.strategies.loop.training_run import TrainingRun
from support import reference
from support.apps import Calls, by_flower, initial, local_update, quadratic_app, to_vector
from support.subclasses import OwnConfigs

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures(
        "patient_probes", "patient_fetches", "impatient_clients", "whole_segments"
    ),
]

X0 = initial("float64")
SOON = {"peer_timeout": 1.0}
CAUSE = r"(?s)^node 2 is online, but node \d cannot reach its peer.*nobody listens"
MAKERS = {
    "gossip": lambda **options: Gossip("ring", **options),
    "teleportation": lambda **options: Teleportation(topology="complete", **options),
    "serverless": lambda **options: serverless(OwnConfigs(), **options),
}


@pytest.fixture
def start():
    """Return a function that starts a peer; a closed one advertises a port without a listener."""
    with ExitStack() as stack:
        bound = stack.enter_context(socket.socket())
        bound.bind(("127.0.0.1", 0))
        nobody = f"127.0.0.1:{bound.getsockname()[1]}"
        yield lambda closed=False: stack.enter_context(
            PeerHost(advertise=nobody if closed else None)
        )


class Sites(InProcessGrid):
    """Three sites, of which the last connects when round ``late`` is trained."""

    def __init__(self, hosts, late=0, before_train=lambda node, round: None):
        self.calls, self.late, self.round = Calls(), late, 0

        def before(node, round):
            self.round = max(self.round, round)
            before_train(node, round)

        def config(node):
            return {"gossip-peer": hosts[node].local_address, "num-partitions": -1}

        app = quadratic_app(self.calls, before_train=before)
        super().__init__(app, 3, max_workers=3, node_config=config)

    def get_node_ids(self):
        return list(super().get_node_ids())[: 3 if self.round >= self.late else 2]


@pytest.mark.parametrize("name", MAKERS)
def test_a_closed_port_stops_the_run_before_it_trains(name, start):
    with Sites([start(), start(), start(closed=True)]) as grid:
        with pytest.raises(PeerUnreachable, match=CAUSE):
            MAKERS[name](**SOON).start(grid, X0, 6)
        assert grid.calls.trained == []


def test_a_site_is_tested_before_its_first_turn(start):
    strategy = Teleportation(1, "complete", **SOON)
    idle = min({0, 1, 2}.difference(*map(strategy.plan(3, 6).active, (1, 2))))
    grid = Sites([start(closed=node == idle) for node in range(3)])
    with by_flower(), grid, pytest.raises(PeerUnreachable, match=f"^node {idle} is online"):
        strategy.start(grid, X0, 6)
    assert len(grid.calls.trained) <= 2


def test_rounds_that_lacked_a_site_are_trained_again_after_a_resume(start, tmp_path):
    hosts = [start(), start(), start(closed=True)]
    with by_flower():
        with Sites(hosts) as grid, pytest.raises(PeerUnreachable, match=CAUSE):
            Gossip("ring", checkpoint=tmp_path, **SOON).start(grid, X0, 4)
        with Sites([*hosts[:2], start()]) as grid:
            result = Gossip("ring", resume=tmp_path, **SOON).start(grid, X0, 4)
    z = reference.dense(result.plan, to_vector(X0), local_update, 4)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-12)


@pytest.mark.parametrize("name", MAKERS)
def test_a_late_site_stops_a_run_that_can_be_resumed(name, start, tmp_path):
    hosts = [start(), start(), start(closed=True)]
    options = {"rounds_per_message": 1, **SOON}
    with by_flower():
        with Sites(hosts, late=2) as grid, pytest.raises(PeerUnreachable, match=CAUSE) as error:
            MAKERS[name](checkpoint=tmp_path, **options).start(grid, X0, 6)
        assert "To go on after round 2" in str(error.value)
        with Sites([*hosts[:2], start()], late=-1) as grid:
            result = MAKERS[name](resume=tmp_path, **options).start(grid, X0, 6)
    assert {round for _, round in grid.calls.trained} == {3, 4, 5, 6}
    assert 2 in {node for node, _ in grid.calls.trained}
    assert not result.missing_models


def test_a_site_that_returns_with_a_closed_port_stops_the_run(start, monkeypatch):
    hosts = [start(), start(), start()]
    closed = start(closed=True)

    def move(node, round):
        if (node, round) == (2, 2):
            moved[hosts[2].local_address] = closed.local_address

    moved = {}
    monkeypatch.setattr(
        "flwr_gossip.clients.session.configured_peer",
        lambda ctxt: moved.get(address := ctxt.node_config["gossip-peer"], address),
    )
    monkeypatch.setattr("flwr_gossip.clients.mod.configured_peer", session.configured_peer)
    grid = Sites(hosts, before_train=move)
    with by_flower(), grid, pytest.raises(PeerUnreachable, match=CAUSE):
        Gossip("ring", rounds_per_message=1, **SOON).start(grid, X0, 200)


@pytest.mark.parametrize("name", MAKERS)
def test_a_site_that_dies_before_the_test_is_absent(name, start, monkeypatch):
    hosts = [start(), start(), start()]
    carry_out = TrainingRun.carry_out

    def die_first(*arguments, **options):
        hosts[2].stop()
        grid.late = math.inf  # its SuperNode is offline too
        return carry_out(*arguments, **options)

    monkeypatch.setattr(TrainingRun, "carry_out", die_first)
    with by_flower(), Sites(hosts) as grid:
        result = MAKERS[name](**SOON).start(grid, X0, 4)
    assert result.failures.keys() == {2}
    assert {(0, 4), (1, 4)} <= set(grid.calls.trained)


@pytest.mark.parametrize("name", MAKERS)
def test_a_busy_site_does_not_stop_the_run(name, start, monkeypatch):
    probe, attempts = Prober.probe, Counter()

    async def answer_late(prober, channel, node):
        attempts[prober.context.node, node] += 1
        if node == 2 and attempts[prober.context.node, node] <= 5:
            return Unreachable(prober.context.node, node, "a:1", "timed-out", "it is busy")
        return await probe(prober, channel, node)

    monkeypatch.setattr(Prober, "probe", answer_late)
    with Sites([start(), start(), start()]) as grid:
        result = MAKERS[name](**SOON).start(grid, X0, 6)
    assert max(attempts.values()) == 6
    assert (result.unreachable, result.failures) == ([], {})
    assert all(missing.round <= 2 for missing in result.missing_models)


def test_the_test_costs_no_message(start):
    def num_messages(**options):
        messages = []
        with by_flower(), Sites([start(), start(), start()]) as grid:
            push = grid.push_messages
            grid.push_messages = lambda sent: (messages.extend(sent), push(sent))[1]
            serverless(FedAvg(), rounds_per_message=2, **options).start(grid, X0, 4)
        return len(messages)

    assert num_messages() == num_messages(unreachable="report") > 0
