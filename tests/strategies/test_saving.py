"""``save_result`` makes a run folder of Flower's ``Result``, for comparisons in a report."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, Result
from safetensors.numpy import load_file

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.simulation.baselines.flower_loops import recorded_starts
from flwr_gossip.strategies import Gossip, save_result
from flwr_gossip.tools.report import read_all
from support.apps import first_of, initial, play, quadratic_app

pytestmark = pytest.mark.usefixtures("runs")

NODES = 5


@pytest.fixture
def grid() -> Iterator[Grid]:
    with InProcessGrid(quadratic_app(), NODES) as grid:
        yield grid


def train(strategy: FedAvg, grid: Grid) -> Result:
    return strategy.start(grid, initial(), 3, evaluate_fn=first_of)


def test_a_result_alone_is_enough(grid: Grid, runs: Path) -> None:
    result = train(FedAvg(), grid)
    folder = save_result(result)
    assert folder is not None and folder.parent == runs and folder.name.endswith("-fedavg")
    run = read_run(folder)
    assert (run.config.status, run.config.num_rounds) == ("finished", 3)
    for rows, expected in (
        ({row.round: row.train for row in run.rounds}, result.train_metrics_clientapp),
        ({row.round: row.metrics for row in run.evaluations}, result.evaluate_metrics_clientapp),
    ):
        assert rows == {
            round: {f"{name}-weighted": value for name, value in metrics.items()}
            for round, metrics in expected.items()
        }
    served = {row.round: dict(row.metrics) for row in run.server_evaluations}
    assert served == {t: dict(m) for t, m in result.evaluate_metrics_serverapp.items()}
    assert run.model is not None
    for name, array in load_file(run.model).items():
        np.testing.assert_array_equal(array, result.arrays[name].numpy())


@pytest.mark.slow
def test_a_report_compares_it_and_guesses_nothing(grid: Grid, runs: Path) -> None:
    fedavg = save_result(train(FedAvg(), grid))
    play(Gossip("ring", folder=runs / "gossip"), quadratic_app(), NODES, 3, evaluate_fn=first_of)
    assert fedavg is not None
    saved, other = read_all([fedavg, runs / "gossip"])
    for reading in (saved, other):
        assert {"first", "first of the global model"} <= reading.evaluations[-1].metrics.keys()
    for name in ("updates", "bytes_through"):
        assert math.isnan(getattr(saved, name)) and getattr(other, name) > 0


def test_what_a_server_app_has_at_hand_tells_the_rest(grid: Grid) -> None:
    def average(contents: list[RecordDict], key: str) -> MetricRecord:
        return MetricRecord({"first": 0.25})

    strategy = FedAvg(fraction_train=0.7, evaluate_metrics_aggr_fn=average)
    config: dict[str, Any] = {"lr": 0.1, "api-key": "abc"}
    context = Context(7, 1, node_config={}, state=RecordDict(), run_config=config)
    result = train(strategy, grid)
    folder = save_result(result, strategy=strategy, grid=grid, context=context)
    run = read_run(str(folder))
    assert (run.config.num_nodes, run.config.num_slots) == (NODES, 3)
    assert (run.config.flower_run, run.config.hyperparameters) == (7, {"lr": 0.1})
    assert run.config.strategy["settings"]["fraction_train"] == 0.7
    assert run.evaluations[-1].metrics == {"first": 0.25}  # not known to be weighted
    assert "loss-weighted" in run.rounds[-1].train


def test_a_run_that_is_recorded_anyway_is_not_saved_twice(runs: Path) -> None:
    with InProcessGrid(quadratic_app(), NODES) as grid, recorded_starts(grid):
        folder = save_result(train(FedAvg(), grid))
    assert [folder] == list(runs.iterdir())
    assert save_result(play(Gossip("ring", folder=""), quadratic_app(), NODES, 1)) is None
    assert [folder] == list(runs.iterdir())


def test_a_folder_that_cannot_be_written_does_not_end_the_app(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "file").write_text("")
    result = Result(train_metrics_clientapp={1: MetricRecord({"loss": 1.0})})
    assert save_result(result, tmp_path / "file" / "run") is None
    assert "which cannot be used" in caplog.text
    assert save_result(result, tmp_path / "run") == tmp_path / "run"
    assert save_result(result, tmp_path / "run", strategy="My own/1") == tmp_path / "run-2"
