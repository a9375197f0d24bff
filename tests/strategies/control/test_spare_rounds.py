"""With leases, an order has spare rounds, which the sites train if the ServerApp is cut off."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from threading import Barrier, Event
from typing import Any

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients.lease import serving
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.planning.early_end import Renewal
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
from flwr_gossip.strategies.runtimes.deployment import Deployment
from support.apps import (
    Calls,
    by_flower,
    initial,
    local_update,
    over_grpc,
    peers,
    quadratic_app,
    to_vector,
)
from support.patience import wait_until
from support.reference import dense
from support.split_network import SERVER, SplitNetwork, split_network

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes", "idle_clock")]

NODES, ROUNDS = 3, 26
ROUND_S = 30.0
"""So a segment without spare rounds has 2, and a standing order has 20: rounds 3 to 22."""
PATIENCE_S = 100.0
X0 = initial("float64")


@pytest.fixture(autouse=True)
def slow_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let each round count as ``ROUND_S`` for the length of orders and for their renewal."""
    record, is_due = SegmentScheduler.record_duration, Renewal.is_due

    def record_slow(scheduler: SegmentScheduler, rounds: int, *_: float) -> None:
        record(scheduler, rounds, rounds * ROUND_S, rounds * ROUND_S)

    def is_due_slow(renewal: Renewal, reached: int, _: float) -> bool:
        return is_due(renewal, reached, (reached + 1 - renewal.order.first) * ROUND_S)

    monkeypatch.setattr(SegmentScheduler, "record_duration", record_slow)
    monkeypatch.setattr(Renewal, "is_due", is_due_slow)


@pytest.fixture
def shortened(monkeypatch: pytest.MonkeyPatch) -> Event:
    """Set once the ServerApp has ended a segment early."""
    event, shorten = Event(), Deployment.shorten

    def shorten_and_tell(*arguments: Any) -> int | None:
        last = shorten(*arguments)
        event.set()
        return last

    monkeypatch.setattr(Deployment, "shorten", shorten_and_tell)
    return event


@contextmanager
def sites(calls: Calls, before_train: Any) -> Iterator[tuple[InProcessGrid, SplitNetwork]]:
    app = quadratic_app(calls, before_train=before_train)
    with (
        peers(NODES) as hosts,
        split_network(hosts) as network,
        InProcessGrid(app, NODES, **over_grpc(hosts)) as grid,
    ):
        yield grid, network


@pytest.fixture
def orders(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """The first and the last round of each order, as it was given."""
    given, start_segment = [], Deployment.start_segment

    def note(runtime: Deployment, order: Any) -> Any:
        given.append((order.first, order.last))
        return start_segment(runtime, order)

    monkeypatch.setattr(Deployment, "start_segment", note)
    return given


def assert_is_reference(result: GossipResult) -> None:
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    models = dense(result.plan, to_vector(X0), local_update, ROUNDS, missing)
    expected = models[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)


def outputs(result: GossipResult) -> tuple[Any, ...]:
    assert (result.failures, result.missing_models) == ({}, [])
    metrics = result.train_metrics_clientapp, result.evaluate_metrics_clientapp
    return result.digest, metrics, result.node_evaluations


def simulated(strategy: Any) -> GossipResult:
    with InProcessGrid(quadratic_app(), NODES) as grid:
        return strategy.start(grid, X0, ROUNDS)


def test_the_sites_train_for_nine_minutes_without_the_serverapp(tmp_path: Path) -> None:
    def cut_off(node: int, round: int) -> None:
        if round in (4, 22):
            all_there.wait(PATIENCE_S)

    def cut_or_mend() -> None:
        if network.ways[SERVER, 0].is_down:
            heard.append(read_run(tmp_path).last_round)
            network.heal()
        else:
            network.split(range(NODES))

    calls, heard, all_there = Calls(), [], Barrier(NODES, cut_or_mend)
    with sites(calls, cut_off) as (grid, network):
        result = Gossip("one-peer-exponential", folder=tmp_path, checkpoint=True).start(
            grid, X0, ROUNDS
        )
    assert heard in ([2], [3])
    assert len(calls.trained) == NODES * ROUNDS
    assert outputs(result) == outputs(simulated(Gossip("one-peer-exponential")))


def test_an_order_is_replaced_when_half_of_it_is_left(
    tmp_path: Path, shortened: Event, orders: list[tuple[int, int]]
) -> None:
    def wait(node: int, round: int) -> None:
        assert round != 13 or shortened.wait(PATIENCE_S)

    with sites(Calls(), wait) as (grid, _):
        result = Teleportation(2, "one-peer-exponential", folder=tmp_path, checkpoint=True).start(
            grid, X0, ROUNDS
        )
    assert orders[1:] in ([(3, 22), (14, ROUNDS)], [(3, 22), (15, ROUNDS)])
    assert outputs(result) == outputs(simulated(Teleportation(2, "one-peer-exponential")))


def test_a_failed_training_ends_the_segment_after_a_minute(
    shortened: Event, orders: list[tuple[int, int]]
) -> None:
    def fail(node: int, round: int) -> None:
        if (node, round) == (1, 3):
            raise ValueError("no data")
        assert round != 5 or shortened.wait(PATIENCE_S)

    with sites(Calls(), fail) as (grid, _):
        result = serverless(FedAvg()).start(grid, X0, 9)
    assert orders[1] == (3, 9) and orders[2][0] in (6, 7)
    assert list(result.failures) == [1]


def test_no_segment_ends_early_while_a_site_trains_that_would_not_hear_of_it(
    tmp_path: Path, orders: list[tuple[int, int]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def cut_off(node: int, round: int) -> None:
        if round == 4:
            all_there.wait(PATIENCE_S)
        elif round == 16:  # the rounds end only when the ServerApp has given node 2 up
            wait_until(lambda: read_run(tmp_path).last_round >= 15)

    calls = Calls()
    all_there = Barrier(NODES, lambda: network.split(range(NODES), {SERVER, 0, 1}))
    with sites(calls, cut_off) as (grid, network):
        result = Gossip("ring", folder=tmp_path).start(grid, X0, ROUNDS)
        # The lease of node 2 would outlast the run by two minutes.
        monkeypatch.setattr(serving._Lease, "_patience_s", lambda _: 0.0)
    assert orders[1] == (3, 22) and orders[2][0] == 23
    assert [round for node, round in calls.trained if node == 2] == list(range(1, 23))
    assert list(result.failures) == [2]
    assert_is_reference(result)


class Aggregating(Gossip):
    def aggregate_train(self, *arguments: Any) -> Any:
        return super().aggregate_train(*arguments)


@pytest.mark.parametrize("cause", ["should_stop", "aggregate_train", "no leases"])
def test_no_spare_rounds_if_anything_waits_for_the_end_of_a_segment(
    cause: str, orders: list[tuple[int, int]]
) -> None:
    make = Aggregating if cause == "aggregate_train" else Gossip
    start = {"should_stop": lambda *_: False} if cause == "should_stop" else {}
    carrier = by_flower if cause == "no leases" else nullcontext
    with carrier(), sites(Calls(), lambda *_: None) as (grid, _):
        make(evaluate_every=6).start(grid, X0, 6, **start)
    assert orders == [(1, 2), (3, 4), (5, 6)]
