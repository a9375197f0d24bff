"""Devices that come and go as in public traces. FedAvg on the same network is the oracle."""

from __future__ import annotations

import random
from collections.abc import Callable
from math import exp, inf, log
from typing import Any

import numpy as np
import pytest
from flwr import common
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.flower_projects import INITIAL, Project

Intervals = list[tuple[float, float]]
ALWAYS = [(0, inf)]


def fedavg(**options: Any) -> FedAvg:
    return FedAvg(fraction_evaluate=0.0, **options)


def with_callback(**options: Any) -> FedAvg:
    """Return a FedAvg for which ``serverless`` orders each step."""
    return fedavg(train_metrics_aggr_fn=lambda *_: MetricRecord(), **options)


STRATEGIES: dict[str, Callable[[], Any]] = {
    "gossip": lambda: Gossip(fraction_evaluate=0.0),
    "momentum": lambda: Gossip(fraction_evaluate=0.0, momentum=0.1),
    "teleportation": lambda: Teleportation(3, fraction_evaluate=0.0),
    "planned": lambda: serverless(fedavg()),
    "sparse": lambda: serverless(fedavg(), topology="ring"),
    "ordered": lambda: serverless(with_callback()),
    "sampling": lambda: serverless(fedavg(fraction_train=0.5)),
    "wait_for": lambda: serverless(fedavg(), wait_for=0.7),
}


def run(strategy: Any, trace: list[Intervals], rounds: int, **network: Any) -> Any:
    """Train a model that counts its trainings. Each takes 5 s, which is known only afterwards."""
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def train(message: Message, context: Context) -> Message:
        (count,) = message.content["arrays"].to_numpy_ndarrays()
        records = {
            "arrays": ArrayRecord([count + 1]),
            "metrics": MetricRecord({"num-examples": 10}),
        }
        return Message(RecordDict(records), reply_to=message)

    options = {"compute_s": 0.5, "compute_per": "example", "server_bytes_per_s": inf, **network}
    devices = Network(availability=OnlineTrace(dict(enumerate(trace))), **options)
    random.seed(0)
    with InProcessGrid(client, num_nodes=len(trace), network=devices) as grid:
        return strategy.start(grid, ArrayRecord([np.zeros(1)]), num_rounds=rounds)


def trainings(result: Any) -> float:
    return float(result.arrays.to_numpy_ndarrays()[0][0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "later"),
    [
        *((name, [(86_400, inf)]) for name in STRATEGIES),
        ("gossip", []),
        ("planned", []),
        ("ordered", []),
    ],
)
def test_nobody_waits_for_a_first_device_that_leaves(name: str, later: Intervals) -> None:
    trace = [[(0, 1), *later], *[[(60, inf)]] * 3]
    result = run(STRATEGIES[name](), trace, 3)
    # Without a minimum, round 1 goes to the device that leaves.
    expected = 2 if name in ("gossip", "momentum", "teleportation") else 3
    assert result.simulated_seconds == 60 + 5 * expected
    assert trainings(result) == pytest.approx(expected, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("make", [fedavg, with_callback])
@pytest.mark.parametrize(
    ("minimum", "trace", "seconds"),
    [
        ("min_train_nodes", [ALWAYS, ALWAYS, [(600, inf)]], 630),
        ("min_available_nodes", [ALWAYS, ALWAYS, [(0, 15), (600, inf)]], 615),  # within a segment
    ],
)
def test_serverless_waits_for_the_minimum(
    make: Any, minimum: str, trace: list[Intervals], seconds: float, caplog: Any
) -> None:
    result = run(serverless(make(**{minimum: 3})), trace, 6)
    assert "The server waited" in caplog.text
    central = run(make(**{minimum: 3}), trace, 6)
    assert result.simulated_seconds == central.simulated_seconds == seconds
    assert trainings(result) == pytest.approx(trainings(central))


@pytest.mark.parametrize(("make", "seconds", "kept"), [(with_callback, 615, 6), (fedavg, 625, 3)])
def test_only_an_ordered_run_keeps_the_model_whose_holders_leave_during_the_wait(
    make: Any, seconds: float, kept: int, caplog: Any
) -> None:
    trace = [[(0, 15)], [(0, 99)], [(0, 99)], *[[(600, inf)]] * 3]
    result = run(serverless(make(min_train_nodes=3)), trace, 6)
    assert (result.simulated_seconds, trainings(result)) == (seconds, pytest.approx(kept))
    assert ("all nodes that had the latest models went offline" in caplog.text) == (kept < 6)


def test_a_wait_does_not_bring_the_server_one_nodes_model(caplog: Any) -> None:
    result = run(serverless(with_callback()), [ALWAYS, [(0, 7), (600, inf)]], 4)
    assert trainings(result) == pytest.approx(4)
    assert "The server waited" in caplog.text
    assert "averages a single reply" not in caplog.text


def test_a_minimum_that_never_comes_is_an_error() -> None:
    with pytest.raises(NoNodesLeft, match="3 of 3 are never online at once"):
        run(serverless(fedavg(min_train_nodes=3)), [ALWAYS, [(0, 9)], [(9, inf)]], 2)


def test_a_planned_run_of_the_old_api_waits_too() -> None:
    initial = common.ndarrays_to_parameters(INITIAL)
    strategy = serverless(old.FedAvg(min_available_clients=4, initial_parameters=initial))
    trace = OnlineTrace({0: ALWAYS, 1: ALWAYS, 2: ALWAYS, 3: [(500, inf)]})
    network = Network(availability=trace, server_bytes_per_s=inf)
    Project(rounds=2, simulated={"network": network}).serve(strategy)
    assert strategy.gossip_result.simulated_seconds == 502


@pytest.mark.slow
def test_teleportation_draws_anew_before_offline_nodes_have_cost_many_turns() -> None:
    # Three nodes leave within one segment, each when it has no work left.
    trace = [*[ALWAYS] * 7, *[[(0, 15.0)], [(0, 20.0)], [(0, 25.0)]]]
    result = run(Teleportation(3, fraction_evaluate=0.0, rounds_per_message=14), trace, 14)
    first, live = result.plan.live[-1]
    assert live == tuple(range(7))
    assert 6 < first <= 10  # one segment goes on past all three departures
    assert {one.holder for one in result.missing_models} <= {7, 8, 9}
    assert 1 <= len({(one.round, one.holder) for one in result.missing_models}) <= 6


def test_a_newcomer_gets_the_model_before_the_only_holder_leaves() -> None:
    result = run(Gossip(fraction_evaluate=0.0), [[(0, 32)], [(21, inf)]], 10)
    assert trainings(result) == pytest.approx(10)


def test_it_is_told_if_all_models_have_left(caplog: Any) -> None:
    shifts = [[(0, 12)], [(0, 12)], [(100, inf)], [(100, inf)]]
    result = run(Gossip(fraction_evaluate=0.0), shifts, 5)
    assert (result.simulated_seconds, trainings(result)) == (10 + 105 + 10, 3)
    assert caplog.text.count("Before round 3, all nodes that had the latest models went") == 1


def test_a_wait_for_the_holders_of_the_model_is_told(caplog: Any) -> None:
    away = [(0, 7), (900, inf)]
    result = run(serverless(with_callback()), [away, away, [(10, inf)], [(10, inf)]], 3)
    assert (result.simulated_seconds, trainings(result)) == (905, 2)  # round 2 has failed
    assert "waited 883 simulated seconds because all nodes that had the model" in caplog.text


def test_a_round_whose_only_reporter_has_left_is_discarded() -> None:
    trace = [[(0, 6)], [(0, 7)], [(9, inf)], [(9, inf)]]
    result = run(serverless(with_callback()), trace, 3, compute_s=[0.5, 1, 0.5, 0.5])
    assert (result.simulated_seconds, trainings(result)) == (7 + 10 + 2 * 5, 2)


def sessions(rng: random.Random) -> Intervals:
    """Return sessions of a second to three hours, for a fifth of the time."""

    def seconds() -> float:
        return exp(rng.uniform(0, log(10_000)))

    start = 0 if rng.random() < 0.2 else 4 * seconds()
    intervals = []
    for _ in range(rng.choice([1, 20, 20])):
        intervals.append((start, start + seconds()))
        start = intervals[-1][1] + 4 * seconds()
    return intervals


@pytest.mark.slow
def test_all_strategies_keep_up_with_fedavg_on_generated_traces() -> None:
    rng = random.Random(1)
    trace = [sessions(rng) for _ in range(20)]
    devices = {"compute_s": [rng.uniform(0.1, 1) for _ in trace], "latency_s": 0.02}
    central = run(fedavg(), trace, 8, **devices)
    for name, make in STRATEGIES.items():
        result = run(make(), trace, 8, **devices)
        assert result.simulated_seconds < 2 * central.simulated_seconds, name
        assert trainings(result) > 0.6 * trainings(central), name
