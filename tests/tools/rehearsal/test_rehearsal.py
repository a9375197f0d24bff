"""Rehearsals: their forecast of the traffic is that of the run, and they leave nothing behind."""

from __future__ import annotations

import os
import re
import time
from collections import Counter
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import evaluation, gossip_mod, reports
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.forecast import Forecast
from flwr_gossip.server_free.peers.server import local_service
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.server_free.support.platforms import process_bytes
from flwr_gossip.strategies import (
    Gossip,
    GossipResult,
    Teleportation,
    TeleportationSearch,
    serverless,
)
from flwr_gossip.strategies.control.leases import Leases
from flwr_gossip.strategies.records import run_log
from flwr_gossip.strategies.runtimes import deployment
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.rehearsal import rehearsal
from support.apps import (
    Calls,
    by_flower,
    first_of,
    initial,
    over_grpc,
    peers,
    play,
    quadratic_app,
)
from support.flower_projects import Project

NODES, ROUNDS = 6, 40
FEWER_ROUNDS = 8
"""For runs that are played in full; the forecast must still go beyond the rehearsal."""


@pytest.fixture
def short_rehearsals(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rehearse the first round, the two around an evaluation, and one more."""
    monkeypatch.setattr(rehearsal, "MAX_ROUNDS", 4)


def forecast_of(strategy: Decentralized, *app: Any, **options: Any) -> Forecast:
    result = play(strategy, *app, **options)
    assert result.forecast is not None
    return result.forecast


@pytest.mark.parametrize(
    ("strategy", "options", "start", "workers"),
    [
        (Gossip, {}, {}, 1),
        (Gossip, {"topology": "ring", "codec": "bf16", "evaluate_every": 7}, {}, NODES),
        (Gossip, {"topology": "ring", "algorithm": "gradient-tracking"}, {}, 1),
        (Gossip, {"codec": "update:int4"}, {}, NODES),
        (Gossip, {"robust": 1, "fraction_evaluate": 0.5}, {}, 1),
        (Gossip, {"final_average": False}, {"evaluate_fn": first_of}, NODES),
        (Gossip, {"fetch_models": 2}, {"should_stop": lambda round, result: False}, 1),
        (
            Teleportation,
            {"num_active": 3, "topology": "exponential"},
            {"evaluate_fn": first_of},
            NODES,
        ),
        (Teleportation, {"num_active": 2, "topology": "ring", "momentum": 0.9}, {}, 1),
        (Teleportation, {"num_active": 4, "topology": "torus:2x2"}, {}, NODES),
    ],
)
@pytest.mark.slow
@pytest.mark.usefixtures("short_rehearsals", "wide_model")
def test_the_traffic_is_that_of_the_run(
    strategy: type[Decentralized],
    options: dict[str, Any],
    start: dict[str, Any],
    workers: int,
    tmp_path: Path,
) -> None:
    if options:  # the default evaluates so short a run in each round
        options = {"evaluate_every": 3} | options
    grid = {"max_workers": workers}
    rehearsed = strategy(**options, rehearsal=True)
    forecast = forecast_of(rehearsed, quadratic_app(), NODES, FEWER_ROUNDS, grid=grid, **start)
    run = strategy(**options, folder=tmp_path / "run")
    result = play(run, quadratic_app(), NODES, FEWER_ROUNDS, grid=grid, **start)
    received: Counter[int] = Counter()
    for segment in read_run(tmp_path / "run").segments:
        received.update({node: fetched for node, (fetched, _) in segment.node_bytes.items()})
    assert [site.bytes_received for site in forecast.sites] == [received[n] for n in range(NODES)]
    total = result.traffic.bytes_between_clients
    assert sum(site.bytes_sent for site in forecast.sites) == total > 0


@pytest.mark.usefixtures("equal_lines", "short_rehearsals")
@pytest.mark.parametrize(
    ("make", "start"),
    [
        (Gossip, {}),
        (partial(Teleportation, 4), {"evaluate_fn": first_of}),
        (partial(Gossip, strategy=FedAvg(), evaluate_every=1), {}),
    ],
)
@pytest.mark.slow
def test_the_traffic_includes_the_global_averages(make, start) -> None:
    app = quadratic_app()
    forecast = forecast_of(make(average_every=3, rehearsal=True), app, NODES, FEWER_ROUNDS, **start)
    with peers(NODES) as hosts:
        result = play(
            make(average_every=3), app, NODES, FEWER_ROUNDS, grid=over_grpc(hosts), **start
        )
    total = sum(site.bytes_sent for site in forecast.sites)
    assert total == pytest.approx(result.traffic.bytes_between_clients, rel=0.02)


@pytest.mark.slow
def test_every_node_trains_in_the_rehearsal_of_a_teleportation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    calls, seen = Calls(), list[int]()
    strategy = Teleportation(2, rehearsal=True, checkpoint=True)

    def note(round: int, result: GossipResult) -> None:
        seen.append(round)

    forecast = forecast_of(strategy, quadratic_app(calls), NODES, 1000, on_round=note)
    rounds = {t for _, t in calls.trained}
    assert len(rounds) < 20
    assert set(calls.trained) == {(node, t) for node in range(NODES) for t in rounds}
    assert not seen and not list(tmp_path.iterdir())
    assert forecast.num_rounds == 1000 and forecast.seconds > 0


@pytest.mark.slow
def test_long_rounds_are_played_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rehearsal, "_LONGEST_S", 0.0)
    calls, grid = Calls(), {"max_workers": NODES}
    forecast = forecast_of(
        Gossip("ring", rehearsal=True), quadratic_app(calls), NODES, FEWER_ROUNDS, grid=grid
    )
    assert {t for _, t in calls.trained} == {1}
    result = play(Gossip("ring"), quadratic_app(), NODES, FEWER_ROUNDS, grid=grid)
    total = result.traffic.bytes_between_clients
    assert sum(site.bytes_sent for site in forecast.sites) == total


@pytest.mark.slow
def test_a_short_run_is_rehearsed_with_as_many_rounds() -> None:
    calls = Calls()
    forecast_of(
        Gossip("ring", rehearsal=True), quadratic_app(calls), NODES, 5, grid={"max_workers": NODES}
    )
    assert {t for _, t in calls.trained} == {1, 2, 3, 4, 5}


class ByRound(Gossip):
    def configure_train(self, *args: Any, **options: Any) -> Any:
        return super().configure_train(*args, **options)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (Gossip, {}),
        (Gossip, {"overlap": True}),
        (Gossip, {"fraction_evaluate": 0.5}),
        (ByRound, {}),
    ],
)
@pytest.mark.slow
@pytest.mark.usefixtures("short_rehearsals")
def test_the_start_of_a_process_is_not_charged_to_every_evaluation(
    kind: type[Gossip], options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def report(outcome: Any, *others: Any, **named: Any) -> RecordDict:
        """Make the final evaluation, which has a message of its own, look slow."""
        return reports.evaluation_report(replace(outcome, seconds=5000.0), *others, **named)

    monkeypatch.setattr(evaluation, "evaluation_report", report)
    strategy, means = kind("complete", rehearsal=True, evaluate_every=2, **options), []
    start = {"grid": {"max_workers": 4}, "evaluate_fn": lambda round, _: means.append(round)}
    result = play(strategy, quadratic_app(), 4, ROUNDS, **start)
    assert list(result.evaluate_metrics_clientapp) == [2, rehearsal.MAX_ROUNDS]
    assert means == [0, rehearsal.MAX_ROUNDS]
    assert result.forecast.seconds < 5000


@pytest.mark.slow
@pytest.mark.usefixtures("short_rehearsals")
def test_the_forecast_includes_a_comparison() -> None:
    numbers = [
        forecast_of(
            Teleportation(3, rehearsal=True, compare=compare), quadratic_app(), NODES, ROUNDS
        ).num_messages
        for compare in ("none", "alone", "cross-site")
    ]
    assert numbers == [ROUNDS, ROUNDS + ROUNDS // 2, ROUNDS + ROUNDS // 2 + NODES - 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("carrier", "options", "messages"),
    [(ExitStack, {}, 1), (ExitStack, {"rounds_per_message": 2}, 2), (by_flower, {}, 3)],
)
def test_a_flower_message_counts_for_each_lease_or_else_for_each_order(
    carrier: Any, options: dict[str, Any], messages: int
) -> None:
    strategy = serverless(FedAvg(), rehearsal=True, **options)
    with peers(2) as hosts, carrier():
        start = {"grid": over_grpc(hosts), "evaluate_fn": first_of, "timeout": 3600}
        assert forecast_of(strategy, quadratic_app(), 2, 3, **start).num_messages == messages


class Own(FedAvg):
    """Counts as code of the project, so that each step is an order."""


@pytest.mark.slow
def test_a_callback_of_serverless_adds_no_traffic_between_the_nodes() -> None:
    plain, reading = (
        forecast_of(serverless(Own(), rehearsal=True), quadratic_app(), 3, 4, **start)
        for start in ({}, {"evaluate_fn": first_of})
    )
    assert [one.bytes_sent for one in reading.sites] == [one.bytes_sent for one in plain.sites]


@pytest.mark.parametrize(("fraction", "over_peers"), [(1.0, False), (0.5, False), (0.5, True)])
@pytest.mark.usefixtures("running_clock", "patient_probes", "equal_lines")
@pytest.mark.slow
def test_the_traffic_of_a_strategy_that_orders_each_step(fraction: float, over_peers: bool) -> None:
    def run(**options: Any) -> Any:
        project = Project(rounds=3, initial=[np.ones(30_000)], over_peers=over_peers)
        strategy = serverless(FedAvg(fraction_train=fraction), seed=1, **options)
        return project.start(strategy, evaluate_fn=lambda *_: None)

    sites = run(rehearsal=True).forecast.sites
    # In a simulation, it depends on the draw whether the node with the mean trains next.
    leeway = 2 * 240_000 if fraction < 1 and not over_peers else 0
    wanted = run().traffic.bytes_between_clients
    assert sum(site.bytes_sent for site in sites) == pytest.approx(wanted, abs=leeway + 20_000)


@pytest.mark.slow
@pytest.mark.usefixtures("running_clock", "patient_probes", "equal_lines")
@pytest.mark.parametrize("num_active", [5, 4])
def test_the_traffic_of_a_plan_in_parts(num_active: int) -> None:
    def run(**options: Any) -> Any:
        project = Project(num_nodes=5, rounds=3, initial=[np.ones(50_000)], over_peers=True)
        options |= {"topology": "complete", "fraction_evaluate": 0.0}
        strategy = Gossip(**options) if num_active == 5 else Teleportation(num_active, **options)
        return project.start(strategy)

    sent = sum(site.bytes_sent for site in run(rehearsal=True).forecast.sites)
    assert sent == pytest.approx(run().traffic.bytes_between_clients, rel=0.02)


@pytest.mark.slow
@pytest.mark.usefixtures("short_rehearsals")
def test_the_nodes_that_train_alone_get_no_order_for_each_round() -> None:
    def messages(compare: str) -> int:
        strategy = serverless(FedAvg(), rehearsal=True, compare=compare)
        start = {"grid": {"max_workers": 2}, "evaluate_fn": first_of}
        with by_flower():
            return forecast_of(strategy, quadratic_app(), 2, ROUNDS, **start).num_messages

    assert messages("none") == ROUNDS < messages("alone") < ROUNDS + 10


@pytest.mark.slow
def test_each_renewal_of_the_leases_counts_as_long_as_their_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    wait, waited_s = Leases.wait_for_turn, [0.0]

    def wait_long(leases: Leases) -> None:
        waited_s[0] = waited_s[0] or 1000.0
        wait(leases)

    clock = SimpleNamespace(monotonic=lambda: time.monotonic() + waited_s[0])
    monkeypatch.setattr(Leases, "wait_for_turn", wait_long)
    monkeypatch.setattr(deployment, "time", clock)
    monkeypatch.setattr(run_log, "time", clock)
    monkeypatch.setattr(rehearsal, "_LONGEST_S", 0.0)
    with peers(2) as hosts:
        strategy = Gossip(rehearsal=True, rounds_per_message=2)
        forecast = forecast_of(strategy, quadratic_app(), 2, 10, grid=over_grpc(hosts))
    assert forecast.num_messages == 5
    assert 5000 < forecast.seconds < 6000


@pytest.mark.slow
@pytest.mark.usefixtures("short_rehearsals")
def test_a_node_that_fails_is_named() -> None:
    def fail(node: int, round: int) -> None:
        if node == 2:
            raise RuntimeError("the disk is full")

    app = quadratic_app(before_train=fail)
    forecast = forecast_of(Gossip("ring", rehearsal=True), app, NODES, 100, initial())
    assert forecast.failures.keys() == {2}
    assert re.search(r"Node 2 \(partition-id 2\) failed: round \d+: .*the disk", str(forecast))


def test_combinations_that_make_no_sense_are_refused() -> None:
    with pytest.raises(PlanError, match=r"rehearsal is True and resume 'runs/x'; .* leave one"):
        Gossip(rehearsal=True, resume="runs/x")
    for search in (TeleportationSearch, Teleportation):
        options: dict[str, Any] = {"num_active": "auto"} if search is Teleportation else {}
        with pytest.raises(PlanError, match="rehearsal is True, but a search has a run for each"):
            search(**options, rehearsal=True)
        with pytest.raises(PlanError, match="compare is 'alone', but a search has a run for each"):
            search(**options, compare="alone")
    with pytest.raises(
        PlanError, match=r"num_rounds must be .*, got 0, which leaves nothing to rehearse"
    ):
        play(Gossip(rehearsal=True), quadratic_app(), NODES, 0)


@pytest.mark.parametrize(("topology", "is_advised"), [("complete", True), ("ring", False)])
@pytest.mark.slow
@pytest.mark.usefixtures("short_rehearsals")
def test_updates_are_advised_only_for_an_exact_average(
    topology: str, is_advised: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rehearsal, "WORTHWHILE", -1.0)  # transfers in one process take no time
    forecast = forecast_of(Gossip(topology, rehearsal=True), quadratic_app(), 4, ROUNDS)
    assert ('codec="update:int4"' in forecast.savings) == is_advised


def test_a_simulation_states_no_memory() -> None:
    forecast = forecast_of(Gossip(rehearsal=True), quadratic_app(), 2, 2)
    assert {(site.client_memory, site.peer_memory) for site in forecast.sites} == {(0, 0)}


@pytest.mark.slow
def test_the_memory_is_measured_at_the_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    def rehearsed(resident: int) -> Forecast:
        # Here the peers share one process, so only their files tell them apart.
        monkeypatch.setattr(local_service, "process_bytes", lambda: resident)
        strategy, arrays = Gossip(rehearsal=True), ArrayRecord([np.zeros(size // 8)])
        return forecast_of(strategy, app, 2, 3, arrays, grid=over_grpc(hosts))

    app, size = ClientApp(mods=[gossip_mod]), 8_000_000

    @app.train()
    def train(msg: Message, _: Context) -> Message:
        arrays = ArrayRecord([one + 1 for one in from_record(msg.content["arrays"]).values()])
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    with peers(2) as hosts:
        earlier, later = rehearsed(10**9), rehearsed(0)
    for site in earlier.sites:
        assert 2 * size <= site.peer_memory - 10**9 < 9 * size
        assert 3 * size < site.client_memory <= process_bytes(peak=True)
    assert all(0 < site.peer_memory < 10**9 for site in later.sites)
    assert re.search(r"peak memory: client +peer +name\n.* 1\.0\d GB  partition-id 0", str(earlier))


def test_the_process_that_fetches_during_a_training_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reports, "process_bytes", lambda peak: 1)
    with peers(2) as hosts:
        strategy = Gossip(overlap=True, rehearsal=True)
        forecast = forecast_of(strategy, quadratic_app(), 2, 1, grid=over_grpc(hosts))
    assert all(site.client_memory > 10_000_000 for site in forecast.sites)


@pytest.mark.skipif(not os.path.isdir("/proc/self"), reason="other systems tell only the peak")
def test_the_memory_of_a_process_follows_its_arrays() -> None:
    before, array = process_bytes(), np.ones(10_000_000)
    assert process_bytes() - before == pytest.approx(array.nbytes, rel=0.2)
    del array
    assert process_bytes(peak=True) > process_bytes() + 60_000_000
