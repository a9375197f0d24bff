"""The log of a run is a short table, and names a failed node once until it is back."""

from __future__ import annotations

import logging
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.log_table import metric_cells
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import ring
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch, serverless
from flwr_gossip.strategies.records import recorder, run_log
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.values.outcome import MetricChange, ProgressChange
from support.apps import Crash, play, quadratic_app
from support.flower_projects import Project
from support.report_pages import page_of

ROUNDS = 20
WIDTH = 80 - len("INFO :      ")
"""Characters of a line that Flower's log leaves in a terminal with 80 columns."""

METRICS = {
    "loss": 0.4321,
    "accuracy": 0.876,
    "accuracy-min": 0.5,
    "accuracy-max": 1.0,
    "other": 1.0,
}


@pytest.fixture
def log(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    caplog.set_level(logging.INFO, logger="flwr")
    return caplog


def table(log: pytest.LogCaptureFixture) -> list[str]:
    """Return the header and the rows of the table."""
    return [line for line in log.messages if re.match(r" +(round|\d+/\d+)  ", line)]


def returning(metrics: dict[str, float]) -> Callable[[Sequence[Any], str], MetricRecord]:
    return lambda records, key: MetricRecord(metrics)


@pytest.mark.parametrize(
    ("num_rounds", "listed"),
    [
        (2, "round 2"),
        (8, "rounds 2, 4, 6, 8"),
        (9, "rounds 2, 4, 6, ..., 9"),
        (sys.maxsize, f"rounds 2, 4, 6, ..., {sys.maxsize}"),
    ],
)
def test_the_log_lists_only_the_first_evaluations(
    num_rounds: int, listed: str, log: pytest.LogCaptureFixture
) -> None:
    run_log.RunLog(num_rounds).start((), every=2)
    assert f"evaluation after {listed} (evaluate_every=2)" in log.text


@pytest.mark.slow
def test_a_row_for_each_evaluation(log: pytest.LogCaptureFixture) -> None:
    strategy = Gossip(
        "ring", evaluate_every=5, weighting="equal", evaluate_metrics_aggr_fn=returning(METRICS)
    )
    result = play(strategy, quadratic_app(), 2, ROUNDS)
    header, *rows = table(log)
    assert header.split() == ["round", "accuracy", "worst", "best", "loss", "exchanged", "time"]
    assert [row.split()[:5] for row in rows] == [
        [f"{round}/{ROUNDS}", "87.6%", "50.0%", "100.0%", "0.432"] for round in (5, 10, 15, 20)
    ]
    assert len({len(line) for line in (header, *rows)}) == 1 and len(header) <= WIDTH
    assert len(log.messages) <= 15
    assert any(re.fullmatch(r"Finished in .*, with accuracy 87\.6%\.", m) for m in log.messages)
    assert re.match(r"To see more: flwr-gossip report /.*gossip", log.messages[-1])
    assert result.evaluate_metrics_clientapp.keys() == {5, 10, 15, 20}


def test_an_evaluation_after_a_stop_gets_its_row_and_the_last_line(log) -> None:
    losses = {round: MetricRecord({"loss": 1 / round}) for round in (1, 2)}
    stopped = run_log.RunLog(5)
    stopped.begin(Plan(ring(3), AllActive(3), 5), [], shows_evaluations=True)
    stopped.add(MetricChange(evaluate_metrics={1: losses[1]}))
    stopped.add(ProgressChange(last=2, is_trained=True, last_complete=1))
    stopped.add(MetricChange(evaluate_metrics={2: losses[2]}))
    stopped.end(GossipResult(evaluate_metrics_clientapp=losses), [])
    assert [row.split()[:2] for row in table(log)[1:]] == [["1/5", "1.00"], ["2/5", "0.500"]]
    assert "with loss 0.500." in log.text


def test_the_times_are_those_of_the_run_folder(
    log: pytest.LogCaptureFixture, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(run_log, "time", clock)
    monkeypatch.setattr(recorder, "time", clock)

    def take_ten_seconds(*_: Any) -> MetricRecord:
        clock.now += 10
        return MetricRecord({"accuracy": 0.5})

    strategy = Gossip("ring", evaluate_every=1, folder=tmp_path / "run")
    monkeypatch.setattr(strategy, "summary", take_ten_seconds)  # before the nodes have joined
    play(strategy, quadratic_app(), 4, 2, evaluate_fn=take_ten_seconds)
    assert [row.split()[-2] for row in table(log)[-2:]] == ["10", "20"]
    assert [row.seconds for row in read_run(tmp_path / "run").evaluations] == [10, 20]


@pytest.mark.parametrize("num_active", [2, 4])
@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_log_and_report_say_whether_idle_nodes_count(
    num_active: int, log: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    play(Teleportation(num_active, "ring", folder=tmp_path / "run"), quadratic_app(), 4, 4)
    assert log.text.count("the table leaves out idle nodes") == (num_active < 4)
    assert page_of(tmp_path / "run").words().count("over the active nodes") == (num_active < 4)


def test_the_last_line_begins_with_the_central_test(log: pytest.LogCaptureFixture) -> None:
    strategy = Gossip(evaluate_metrics_aggr_fn=returning(METRICS))
    play(strategy, quadratic_app(), 2, 2, evaluate_fn=lambda *_: MetricRecord({"acc": 0.25}))
    said = "with accuracy 25.0% in the central test of round 2. The nodes measured accuracy 87.6%."
    assert said in log.text


@pytest.mark.slow
def test_the_mean_model_has_a_column(log: pytest.LogCaptureFixture) -> None:
    strategy = Gossip("ring", evaluate_every=5, evaluate_metrics_aggr_fn=returning(METRICS))
    play(strategy, quadratic_app(), 2, ROUNDS, evaluate_fn=lambda *_: MetricRecord({"acc": 0.25}))
    header, *rows = table(log)
    assert "best  global  exchanged" in header and len(header) <= WIDTH
    assert [row.split()[4] for row in rows] == ["25.0%"] * 4


@pytest.mark.parametrize(
    ("metrics", "cells"),
    [
        ({"eval_loss": 123.4, "eval_loss-min": 1.0, "eval_loss-max": 1234.0}, "123 1.23e+03 1.00"),
        *(
            ({name: 2.0, f"{name}-min": 1.0, f"{name}-max": 4.0}, "2.00 4.00 1.00")
            for name in ("rmse", "val_MAE", "mape", "perplexity", "dice_loss")
        ),
        ({"f1": 0.5, "f1-min": 0.25, "f1-max": float("nan")}, "0.500 0.250 nan"),
        ({"accuracy": 87.65, "accuracy-min": 0.5}, "87.7 0.500"),
        ({}, ""),
    ],
)
def test_other_metrics_than_an_accuracy(metrics: dict[str, float], cells: str) -> None:
    assert " ".join(metric_cells(metrics).values()) == cells


@pytest.mark.slow
def test_without_evaluation_there_are_signs_of_life(
    log: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    play(Teleportation(2, fraction_evaluate=0.0), quadratic_app(), 4, ROUNDS)
    header, *rows = table(log)
    assert header.split() == ["round", "train", "loss", "exchanged", "time"]
    assert 3 < len(rows) < 6 and rows[-1].split()[0] == f"{ROUNDS}/{ROUNDS}"
    monkeypatch.setattr(run_log, "SILENCE_S", 0.0)
    log.clear()
    play(Gossip("ring", evaluate_every=ROUNDS), quadratic_app(), 2, ROUNDS)
    assert len(table(log)) == ROUNDS + 2  # the last row has other columns


def test_a_search_has_a_row_for_each_candidate(log: pytest.LogCaptureFixture) -> None:
    play(TeleportationSearch(metric="first", maximize=False), quadratic_app(), 4, 3)
    header, *rows = table(log)
    assert header.split()[:3] == ["round", "active", "first"]
    assert [row.split()[:2] for row in rows] == [["3/3", "1"], ["3/3", "2"], ["3/3", "4"]]


@pytest.mark.slow
def test_uneven_turns_are_logged(log: pytest.LogCaptureFixture) -> None:
    play(Teleportation(3, fraction_evaluate=0.0), quadratic_app(), 4, 12)
    assert "turns to train" not in log.text
    play(Teleportation(2), quadratic_app(), 5, 1)
    assert "The nodes had 0 to 1 turns to train; 3 of 5 had none." in log.text


def test_a_travelling_record_that_is_never_returned_is_named_once(
    log: pytest.LogCaptureFixture,
) -> None:
    def with_velocity(msg, context, call_next):
        reply = call_next(msg, context)
        reply.content["velocity"] = reply.content["arrays"].copy()
        return reply

    app = ClientApp(mods=[gossip_mod, with_velocity])

    @app.train()
    def train(msg, context):
        content = {"arrays": msg.content["arrays"], "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=msg)

    play(Gossip(travelling=["velocity", "optimiser"], fraction_evaluate=0.0), app, 3, 3)
    (warning,) = (one for one in log.messages if one.startswith("travelling has"))
    assert warning.startswith("travelling has 'optimiser', but so far no train function")


@pytest.mark.slow
def test_a_failing_node_is_named_once_per_pause(log: pytest.LogCaptureFixture) -> None:
    """Node 1 fails in two rounds only; node 2 is asked again and again, and always fails."""

    def before_train(node: int, round: int) -> None:
        if node == 2 and round >= 7:
            raise RuntimeError(f"CUDA out of memory: {round} MB")
        if node == 1 and round in (3, 12):
            raise RuntimeError("the disk is full")

    result = play(Gossip("ring"), quadratic_app(before_train=before_train), 4, ROUNDS)
    assert len(result.failures[2]) > 4
    lines = [message.splitlines()[0] for message in log.messages]
    about = [line.partition(" (")[0] for line in lines if "node " in line]
    paused = "node 2: 5 or more failures in a row, so no further attempt "
    ends = [f"before round {round}." for round in (14, 19, 26, 37) if round <= ROUNDS]
    ends.append("in the rest of the run.")
    assert about[:-2] == ["node 1", "node 2", *(paused + end for end in ends)]
    assert len(result.failures[1]) == 2
    assert log.text.count("Traceback") == 2
    assert about[-2] == "2 failures of node 1: rounds 3 and 12: RuntimeError: the disk is full"
    assert about[-1].startswith(f"{len(result.failures[2])} failures of node 2: rounds 7 to 11, 14")


@pytest.mark.parametrize("error", [RuntimeError, Crash])
@pytest.mark.slow
def test_failed_trainings_do_not_read_like_a_network_fault(error: type[BaseException]) -> None:
    def before_train(node: int, round: int) -> None:
        if node == 1 and 3 <= round <= 7:
            raise error("the database is down")

    result = play(Gossip("ring"), quadratic_app(before_train=before_train), 4, 10)
    assert result.missing_models
    assert ("did not arrive" in "".join(result.problems())) == (error is Crash)


@pytest.mark.slow
def test_a_node_that_crashes_is_named_again_after_it_was_back(
    log: pytest.LogCaptureFixture,
) -> None:
    def before_train(node: int, round: int) -> None:
        if node == 1 and round in (3, 12):
            raise Crash("killed")

    play(Gossip("ring"), quadratic_app(before_train=before_train), 6, ROUNDS)
    about = [line.partition(" (")[0] for line in log.messages if "node " in line]
    verdict = (
        f"4 of {ROUNDS} rounds lacked the models of node 1. "
        "Node 1 has 12.7 % of the training instead of 16.7 %."
    )
    again, total = "the same on node 1: round 12: killed", "2 failures of node 1: killed"
    assert about == ["node 1", "node 1", again, "node 1", total, verdict]
    assert sum("is back" in line for line in log.messages) == 2


def estimates(log, monkeypatch, strategy, round_s: float, num_rounds: int = 8) -> list[str]:
    """Return the lines about the remaining time of a run whose first round takes 10 s longer."""
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(run_log, "time", SimpleNamespace(monotonic=lambda: clock.now_s))

    def take_time(message, context, call_next):
        clock.now_s += round_s / 2 + 10 * (clock.now_s == 0)
        return call_next(message, context)

    log.clear()
    play(strategy, quadratic_app(train_mods=[take_time]), 2, num_rounds)
    return [line for line in log.messages if " left for " in line]


class Configuring(FedAvg):
    def configure_train(self, *arguments):
        return super().configure_train(*arguments)


@pytest.mark.parametrize(
    "make", [Gossip, lambda: serverless(FedAvg()), lambda: serverless(Configuring())]
)
def test_the_remaining_time_leaves_out_the_start(log, monkeypatch, make) -> None:
    assert estimates(log, monkeypatch, make(), 30.0) == [
        "About 2 min 30 s left for 5 rounds, at 30 s per round.",
        "About 30 s left for 1 round, at 30 s per round.",
    ]


def test_the_older_api_logs_the_remaining_time(log, monkeypatch) -> None:
    evaluated = []
    monkeypatch.setattr(run_log, "time", SimpleNamespace(monotonic=lambda: 30.0 * len(evaluated)))
    strategy = old.FedAvg(evaluate_fn=lambda round, arrays, config: evaluated.append(round))
    Project(rounds=5).serve(serverless(strategy))
    assert "About 1 min left for 2 rounds, at 30 s per round." in log.messages


def test_a_run_of_seconds_logs_no_remaining_time(log, monkeypatch) -> None:
    assert estimates(log, monkeypatch, Gossip(), 1.0) == []


def test_the_remaining_time_leaves_out_the_rounds_before_a_resume(log, monkeypatch, tmp_path):
    estimates(log, monkeypatch, Gossip(checkpoint=tmp_path), 1.0, num_rounds=4)
    assert estimates(log, monkeypatch, Gossip(resume=tmp_path), 30.0) == [
        "About 30 s left for 1 round, at 30 s per round."
    ]
