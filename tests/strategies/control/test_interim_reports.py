"""Orders over leases: rounds are reported as they end, and members change between two orders."""

from __future__ import annotations

import random
from collections import Counter
from contextlib import nullcontext
from itertools import pairwise
from pathlib import Path
from threading import Event
from typing import Any

import numpy as np
import pytest
from flwr.app import ConfigRecord, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients.lease import reporter, run_watch, serving
from flwr_gossip.server_free.errors import NoNodesLeft, RosterError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.messages.reports import EvaluationFacts, Report, TrainFacts
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.display import RunProgress
from flwr_gossip.server_free.runs.reader import METRICS, REMOVED, Tail
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.nodes import arrivals
from support.apps import (
    Calls,
    Crash,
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

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")

NODES, ROUNDS = 3, 9
PATIENCE_S = 100.0
X0 = initial("float64")
ONE_SEGMENT = {"rounds_per_message": ROUNDS, "evaluate_every": 2}
TWO_SEGMENTS = {"rounds_per_message": 5, "evaluate_every": 2}


class Sites(InProcessGrid):
    """Nodes with peers of their own, of which those in ``away`` are not connected."""

    away: frozenset[int] = frozenset()

    def get_node_ids(self) -> list[int]:
        return [id for node, id in enumerate(super().get_node_ids()) if node not in self.away]


def train(strategy: Any, before_train: Any = lambda *_: None, **start: Any) -> GossipResult:
    random.seed(0)  # FedAvg adds up its metrics in the order in which it has sampled
    app = quadratic_app(start.pop("calls", None), before_train=before_train)
    with peers(NODES) as hosts, Sites(app, NODES, **over_grpc(hosts)) as grid:
        return strategy.start(grid, X0, **{"num_rounds": ROUNDS, "timeout": 1000, **start})


def segments(folder: Path) -> list[tuple[int, int]]:
    return [(row.first, row.last) for row in read_run(folder).segments]


def assert_exact(result: GossipResult) -> None:
    assert (result.failures, result.missing_models) == ({}, [])
    last = result.plan.num_rounds
    models = dense(result.plan, to_vector(X0), local_update, last)
    held = np.array(result.plan.active(last)) >= 0
    np.testing.assert_allclose(to_vector(result.arrays), models[held].mean(axis=0), atol=1e-12)


def outputs(result: GossipResult, folder: Path) -> dict[str, Any]:
    run = read_run(folder)
    return {
        "digest": result.digest,
        "train": list(result.train_metrics_clientapp.items()),
        "evaluate": list(result.evaluate_metrics_clientapp.items()),
        "nodes": result.node_evaluations,
        "distance": result.consensus_distance,
        "rounds": [(row.round, row.train) for row in run.rounds],
        "evaluations": [(row.round, row.metrics, row.nodes, row.idle) for row in run.evaluations],
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [
        lambda **options: Teleportation(2, "ring", **options),
        lambda **options: serverless(FedAvg(), **options),
    ],
    ids=["Teleportation", "serverless"],
)
def test_each_round_is_recorded_as_it_ends_with_the_same_result(make: Any, tmp_path: Path) -> None:
    live, plain = tmp_path / "live", tmp_path / "plain"

    def wait_for_the_rows(node: int, round: int) -> None:
        def has_rows() -> bool:
            run = read_run(live)
            evaluated = {row.round for row in run.evaluations}
            return run.last_round == round - 1 and evaluated == set(range(2, round - 1, 2))

        wait_until(has_rows)

    result = train(
        make(folder=live, checkpoint=True, **ONE_SEGMENT), wait_for_the_rows, num_rounds=5
    )
    with by_flower():
        expected = train(make(folder=plain, checkpoint=True, **ONE_SEGMENT), num_rounds=5)

    assert not result.failures
    assert segments(live) == [(1, 5)]
    assert outputs(result, live) == outputs(expected, plain)
    assert all(a.seconds < b.seconds for a, b in pairwise(read_run(live).rounds))
    assert result.traffic.bytes_through_server > expected.traffic.bytes_through_server
    stored = [
        train(make(resume=one / "checkpoints", **ONE_SEGMENT), num_rounds=5)
        for one in (live, plain)
    ]
    assert outputs(stored[0], live) == outputs(stored[1], plain)


@pytest.mark.slow
@pytest.mark.parametrize("make", [Gossip, lambda **options: serverless(FedAvg(), **options)])
def test_on_round_and_the_log_follow_the_training(make: Any, caplog: Any) -> None:
    caplog.set_level("INFO", "flwr")
    seen: list[tuple[int, Any, Any]] = []

    def note(round: int, result: GossipResult) -> None:
        evaluated = result.evaluate_metrics_clientapp.get(round)
        seen.append((round, result.train_metrics_clientapp[round], evaluated))

    def wait(node: int, round: int) -> None:
        if round == 8:
            wait_until(lambda: len(seen) >= 6 and f"6/{ROUNDS}" in caplog.text)

    result = train(make(evaluate_every=2), wait, on_round=note)
    assert not result.failures
    trained, evaluated = result.train_metrics_clientapp, result.evaluate_metrics_clientapp
    assert seen == [(t, trained[t], evaluated.get(t)) for t in range(1, ROUNDS + 1)]


@pytest.mark.slow
def test_quick_rounds_are_reported_together(monkeypatch: pytest.MonkeyPatch) -> None:
    sent, send = Counter[int](), reporter.send_interim
    aggregated = []

    def count(metadata: Any, content: RecordDict) -> bool:
        sent[metadata.dst_node_id] += 1
        return send(metadata, content)

    def aggregate(records: list[RecordDict], key: str) -> MetricRecord:
        aggregated.append([one["metrics"]["loss"] for one in records])
        return MetricRecord()

    monkeypatch.setattr(reporter, "send_interim", count)
    monkeypatch.setattr(reporter, "INTERVAL_S", PATIENCE_S)
    train(Gossip("one-peer-exponential", train_metrics_aggr_fn=aggregate, **ONE_SEGMENT))
    assert max(sent.values()) == 2  # the first round, and the rest
    assert aggregated == [[t, t + 1, t + 2] for t in range(1, ROUNDS + 1)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "report",
    [
        Report(reached=4),
        Report(reached=0),
        Report(reached=1, rounds=[1, 2]),
        Report(reached=1, evaluations=EvaluationFacts(evaluated=[1])),
        Report(reached=1, rounds=[1], trainings=TrainFacts(odd_metrics={"loss": {2: 1.0}})),
        None,
    ],
)
def test_an_invalid_interim_report_changes_no_metric(report: Any, monkeypatch: Any) -> None:
    send = reporter.send_interim
    liars: dict[str, int] = {}

    def lie(metadata: Any, content: RecordDict) -> bool:
        if liars.setdefault("first", metadata.dst_node_id) == metadata.dst_node_id:
            content = RecordDict({RECORD: ConfigRecord(report.to_values())} if report else {})
        return send(metadata, content)

    monkeypatch.setattr(reporter, "send_interim", lie)
    result = train(Gossip("one-peer-exponential", **ONE_SEGMENT), num_rounds=3)
    ((reason,),) = result.failures.values()
    assert reason.startswith("interim report: ")
    losses = [one["loss"] for one in result.train_metrics_clientapp.values()]
    assert losses == pytest.approx([round + 4 / 3 for round in (1, 2, 3)])


def test_a_crashed_node_keeps_its_metrics_and_returns_with_the_next_order(
    tmp_path: Path, node_waits: Event
) -> None:
    calls = Calls()

    def crash(node: int, round: int) -> None:
        if (node, round) == (2, 3):
            wait_until(lambda: read_run(tmp_path).last_round == 2)
            raise Crash("killed")
        if round == 4:
            assert node_waits.wait(PATIENCE_S)

    result = train(Gossip("complete", folder=tmp_path, **TWO_SEGMENTS), crash, calls=calls)
    assert segments(tmp_path) == [(1, 5), (6, ROUNDS)]
    assert [round for node, round in calls.trained if node == 2] == [1, 2, 6, 7, 8, 9]
    losses = {t: one["loss"] - t for t, one in result.train_metrics_clientapp.items()}
    assert losses == pytest.approx(
        {t: 2 / 3 if 3 <= t <= 5 else 4 / 3 for t in range(1, ROUNDS + 1)}
    )

    progress, shown = RunProgress(read_run(tmp_path).config), []
    for row in Tail(tmp_path / METRICS).read():
        progress.update([row])
        shown.append(dict(progress.lines())["active"])
    changes = [now for before, now in pairwise(["", *shown]) if now != before]
    first, absent = ["3 of 3 nodes"], ["2 of 3 nodes, 1 absent", "2 of 3 nodes", "3 of 3 nodes"]
    # Rounds that are written after the replies lack the node before it is known to be absent.
    assert changes in ([*first, *absent], [*first, "2 of 3 nodes", *absent])


@pytest.mark.slow
def test_a_node_is_shown_as_back_while_its_segment_runs(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With an idle node, the number of those that train does not tell who is absent."""
    caplog.set_level("INFO", "flwr")
    strategy = Teleportation(2, "ring", folder=tmp_path, **ONE_SEGMENT)
    victim, poll, seen = strategy.plan(NODES, ROUNDS).active(ROUNDS)[0], arrivals.Arrivals.poll, []

    def when_it_is_ready(self: arrivals.Arrivals, plan: Any, first: int | None) -> Any:
        if first == ROUNDS + 1:
            wait_until(self.watch)
        return poll(self, plan, first)

    def crash_and_look(node: int, round: int) -> None:
        if (node, round) == (victim, ROUNDS):
            raise Crash("killed")
        if round == 2 * ROUNDS:
            wait_until(lambda: read_run(tmp_path).last_round == round - 1)
            progress = RunProgress(read_run(tmp_path).config)
            progress.update(Tail(tmp_path / METRICS).read())
            lines = dict(progress.lines())
            seen.append((lines["active"], lines.get("missing"), caplog.text.count("is back")))

    monkeypatch.setattr(arrivals.Arrivals, "poll", when_it_is_ready)
    result = train(strategy, crash_and_look, num_rounds=2 * ROUNDS)
    assert segments(tmp_path) == [(1, ROUNDS), (ROUNDS + 1, 2 * ROUNDS)]
    assert any(victim in result.plan.active(t) for t in range(ROUNDS + 1, 2 * ROUNDS))
    assert seen == [("2 of 3 nodes", None, 1)] * 2
    # The next segment has missed its model of the round in which it crashed, which is no news.
    assert {(one.holder, one.round) for one in result.missing_models} == {(victim, ROUNDS)}
    assert (caplog.text.count("is back"), caplog.text.count("are missing")) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("num_errors", [0, 1])
def test_a_new_site_trains_from_the_next_order_on(
    num_errors: int, node_waits: Event, monkeypatch: Any
) -> None:
    errors = [RosterError("its peer does not answer")] * num_errors
    read_reply = arrivals.read_join_reply

    def read(reply: Any) -> Any:
        if errors:
            raise errors.pop()
        return read_reply(reply)

    def connect(node: int, round: int) -> None:
        if round == 3:
            grid.away = frozenset()
            assert node_waits.wait(PATIENCE_S)

    monkeypatch.setattr(arrivals, "read_join_reply", read)
    monkeypatch.setattr(arrivals, "_REFUSED_S", (0.5, 0.5))
    app = quadratic_app(before_train=connect)
    with peers(NODES) as hosts, Sites(app, NODES, **over_grpc(hosts)) as grid:
        grid.away = frozenset({2})
        strategy = Gossip("ring", admit_new_nodes=True, min_available_nodes=2, **TWO_SEGMENTS)
        result = strategy.start(grid, X0, 7)
    assert (errors, result.plan.joined) == ([], (6,))
    assert_exact(result)


def test_a_removed_site_leaves_after_the_order(tmp_path: Path) -> None:
    calls = Calls()

    def remove(node: int, round: int) -> None:
        if round == 3:
            (tmp_path / REMOVED).write_text("partition-id 1\n")

    result = train(Gossip("ring", folder=tmp_path, **TWO_SEGMENTS), remove, calls=calls)
    assert [round for node, round in calls.trained if node == 1] == [1, 2, 3, 4, 5]
    assert_exact(result)


@pytest.mark.slow
def test_an_error_in_on_round_ends_the_training(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = Calls()

    def fail(round: int, result: GossipResult) -> None:
        raise ZeroDivisionError

    def wait(node: int, round: int) -> None:
        if round == 2:
            wait_until(lambda: all(work.watch.why_gone() for work in [*serving._in_work.values()]))

    monkeypatch.setattr(run_watch, "SPREAD_S", 0.0)
    with pytest.raises(ZeroDivisionError):
        train(Gossip(**ONE_SEGMENT), wait, on_round=fail, calls=calls)
    assert max(round for _, round in calls.trained) == 2


@pytest.mark.slow
@pytest.mark.parametrize("carrier", [nullcontext, by_flower], ids=["leases", "Flower"])
@pytest.mark.usefixtures("idle_clock")
def test_the_timeout_counts_for_a_round(carrier: Any, running_clock: Any) -> None:
    def slow_down(node: int, round: int) -> None:
        running_clock.sleep(1.5 if round > 2 else 0.0)

    with carrier():  # all rounds together take longer than four timeouts
        result = train(serverless(FedAvg()), slow_down, num_rounds=18, timeout=5.0)
    assert (result.failures, result.missing_models) == ({}, [])
    assert list(result.train_metrics_clientapp) == list(range(1, 19))


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_node_that_was_late_once_is_waited_for_again() -> None:
    calls, has_caught_up = Calls(), Event()

    def hang(node: int, round: int) -> None:
        if (node, round) == (2, 2):
            wait_until(lambda: {(0, 3), (1, 3)} <= {*calls.trained})
        elif (node, round) == (2, 4):
            has_caught_up.set()
        elif round == 4:  # else their peers may drop models that node 2 has yet to read
            assert has_caught_up.wait(PATIENCE_S)

    result = train(Gossip("complete", **TWO_SEGMENTS), hang, calls=calls, timeout=8.0)
    assert {one.holder for one in result.missing_models} == {2}
    assert max(one.round for one in result.missing_models) <= 5
    assert result.train_metrics_clientapp[ROUNDS]["loss"] == pytest.approx(ROUNDS + 4 / 3)


@pytest.mark.slow
def test_an_order_of_serverless_names_the_timeout_of_the_user() -> None:
    has_ended = Event()

    def hang(node: int, round: int) -> None:
        assert has_ended.wait(PATIENCE_S)

    app = quadratic_app(before_train=hang)
    with peers(2) as hosts, Sites(app, 2, **over_grpc(hosts)) as grid:
        with pytest.raises(NoNodesLeft, match=r"no reply within timeout=0\.1 s"):
            serverless(FedAvg()).start(grid, X0, 1, timeout=0.1)
        has_ended.set()


def test_the_display_counts_the_nodes_that_a_strategy_has_chosen(tmp_path: Path) -> None:
    class Fewer(FedAvg):
        def configure_train(self, server_round: int, *arguments: Any) -> Any:
            return list(super().configure_train(server_round, *arguments))[: 4 - server_round]

    with InProcessGrid(quadratic_app(), 4) as grid:
        serverless(Fewer(), folder=tmp_path).start(grid, X0, 3)
    run = read_run(tmp_path)
    assert [row.active for row in run.rounds] == [3, 2, 1]
    progress = RunProgress(run.config)
    progress.update(Tail(tmp_path / METRICS).read())
    assert dict(progress.lines())["active"] == "1 of 4 nodes"


@pytest.mark.slow
def test_a_round_in_the_middle_of_a_segment_counts_only_the_nodes_that_trained(tmp_path) -> None:
    def fail_once(node: int, round: int) -> None:
        if (node, round) == (0, 2):
            raise OSError("no data")
        if round == 5:  # so the segment is still running when round 2 gets its row
            wait_until(lambda: read_run(tmp_path).last_round >= 2)

    train(Gossip("complete", folder=tmp_path, **ONE_SEGMENT), fail_once)
    assert [row.active for row in read_run(tmp_path).rounds] == [3, 2] + [3] * (ROUNDS - 2)
