"""A relay between the devices of a simulated network, against times that are worked out by hand."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, MetricRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays.mean_steps import SERVER, Move
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.simulation import Network, OnlineTrace, OnOff, Timeline
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.jobs import Flows, direct_rate
from flwr_gossip.server_free.simulation.network.transfer_clock import TransferClock
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import play, shifting_app


def ends(network: Network, moves: list[Move], flows: Flows | None = None) -> list[float]:
    clock = TransferClock(network, 8, lambda _: None)
    clock.flows = flows or clock.flows
    ended = clock.move_all(moves, 1)
    return [ended[move].since for move in moves]


def test_transfers_between_devices_share_the_relay_and_those_of_the_server_do_not() -> None:
    moves = [Move(0, 1, 100), Move(2, 3, 300), Move(SERVER, 4, 1000), Move(5, SERVER, 500)]
    network = Network(relay_bytes_per_s=100, server_bytes_per_s=1000)
    assert ends(network, moves) == pytest.approx([2, 4, 1, 0.5])
    # Node 0 cannot use its share of 50. The other transfer has 50 bytes left after 5 s.
    slow = replace(network, upload_bytes_per_s=[20, *[inf] * 7])
    assert ends(slow, moves) == pytest.approx([5, 5.5, 1, 0.5])
    # While node 1 is away, from 1 s to 2 s, the other transfer has the whole relay.
    trace = {node: [(0, inf)] for node in range(8)} | {1: [(0, 1), (2, inf)]}
    assert ends(replace(network, availability=OnlineTrace(trace)), moves[:2]) == [3, 4]


class PlainRelay(Flows):
    """Works out the rate of every transfer anew at each change."""

    def __init__(self, rate: float) -> None:
        super().__init__()
        self.rate, self.seen = rate, {}

    def _divide_bandwidth(self, now: float) -> None:
        self.seen |= self._up
        self._update_shares()
        running = [transfer for node in self.seen for transfer in node.out]
        for transfer in running:
            self._update_left(transfer, now)
            transfer.rate = min(direct_rate(transfer), self.rate / len(running))
            transfer.due = now + transfer.left / transfer.rate
            self._schedule(transfer)


@pytest.mark.parametrize("rate", [1e6, 1.5e7, 1e9])
@pytest.mark.parametrize("availability", [None, OnOff(20, 8)])
def test_the_times_are_those_of_a_plain_relay(rate: float, availability: Any) -> None:
    network = Network.home(relay_bytes_per_s=rate, availability=availability)
    pairs = [(node, (node + step) % 8) for node in range(8) for step in (1, 2, 3)]
    moves = [Move(*pair, 10**6 * (1 + place % 7)) for place, pair in enumerate(pairs)]
    assert ends(network, moves) == pytest.approx(ends(network, moves, PlainRelay(rate)))


def test_a_round_of_a_timeline() -> None:
    plan = Plan(topologies.ring(4), AllActive(4), num_rounds=2)
    timeline = Timeline(Network(latency_s=0.1, relay_bytes_per_s=400), plan, model_bytes=100)
    seconds = [timeline.play(round).seconds for round in (1, 2)]
    assert seconds == pytest.approx([1, 1 + 0.2 + 8 * 100 / 400 + 1])


def test_latencies_of_pairs_take_the_detour_over_the_server() -> None:
    matrix = np.array([[0, 8, 1], [8, 0, 6], [9, 6, 0]])  # to the server: 4, 4 and 3
    senders, receivers = np.array([0, 2, 1]), np.array([2, 0, 2])
    relayed = Network(latency_s=matrix, relay_bytes_per_s=1e6)
    assert relayed.latency(senders, receivers, 1).tolist() == [7, 9, 7]
    assert relayed.server_latency(np.arange(3), 1).tolist() == [4, 4, 3]


def test_only_a_relay_that_exists_is_recorded() -> None:
    assert "relay_bytes_per_s" not in described(Network.home())
    assert described(Network(relay_bytes_per_s=5.0))["relay_bytes_per_s"] == 5


def ordered(**options: Any) -> Any:
    metrics = {"train_metrics_aggr_fn": lambda *_: MetricRecord()}
    return serverless(FedAvg(fraction_evaluate=0.0, **metrics), **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip("ring", fraction_evaluate=0.0),  # whole models, and the final mean
        lambda: Gossip("complete", fraction_evaluate=0.0),  # trees
        lambda: Teleportation(3, fraction_evaluate=0.0),
        ordered,
        lambda: ordered(secure=True),
        lambda: Gossip("complete", secure=True),  # with the sum of an evaluation
    ],
)
def test_if_only_the_relay_is_slow_a_run_takes_the_time_of_its_bytes(make: Any) -> None:
    network = Network(compute_s=0, relay_bytes_per_s=1e5, server_bytes_per_s=inf)
    arrays = ArrayRecord({"w": Array(np.linspace(-1, 1, 20_000))})
    result = play(make(), shifting_app(), 5, 2, arrays, grid={"network": network})
    between = result.traffic.bytes_between_clients
    assert between > 3 * 160_000
    assert result.simulated_seconds == pytest.approx(between / 1e5)


def test_a_strategy_with_a_server_does_not_use_the_relay() -> None:
    network = Network(relay_bytes_per_s=1.0)
    arrays = ArrayRecord({"w": Array(np.zeros(100))})
    strategy = FedAvg(fraction_evaluate=0.0)
    result = play(strategy, shifting_app(), 3, 2, arrays, grid={"network": network})
    assert result.simulated_seconds == 2
