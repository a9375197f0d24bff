"""``flwr-gossip simulate`` writes a run folder for any strategy, also for those of Flower."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MessageType,
    MetricRecord,
    RecordDict,
)
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAdam, FedAvg, Result, Strategy
from safetensors import safe_open
from safetensors.numpy import load_file

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.runs import Run, read_run
from flwr_gossip.server_free.runs.writer import is_held
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.simulation.baselines.flower_loops import recorded_starts
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.tools.report import read_all
from support.apps import first_of, initial, quadratic_app
from support.simulated_apps import run_app_in_process
from support.source_tree import ROOT

NODES = 5


def simulated(
    main: Callable[[Grid], Any], app: ClientApp | None = None, num_nodes: int = NODES
) -> Any:
    """Call ``main`` as ``flwr-gossip simulate`` calls a ServerApp."""
    config = {"batch-size": 8, "api-key": "abc"}
    app = quadratic_app() if app is None else app
    with InProcessGrid(app, num_nodes, run_config=config) as grid, recorded_starts(grid):
        return main(grid)


def only_run(runs: Path) -> Run:
    (folder,) = runs.iterdir()
    assert not is_held(folder)
    return read_run(folder)


def weighted(metrics: Any) -> dict[str, Any]:
    """Return the means by examples, with Flower's names."""
    suffix = "-weighted"
    return {k.removesuffix(suffix): v for k, v in metrics.items() if k.endswith(suffix)}


@pytest.mark.slow  # needs torch
def test_an_app_with_several_strategies_leaves_a_run_for_each(tmp_path: Path, runs: Path) -> None:
    file = tmp_path / "result.json"
    config = f'strategy="fedavg,gossip,fedavg" result-file="{file}" num-nodes=4 local-updates=16'
    run_app_in_process(ROOT / "examples" / "quickstart", 4, f"{config} evaluations=2")
    expected = json.loads(file.read_text())
    found = sorted(map(read_run, runs.iterdir()), key=lambda run: run.config.started)
    names = sorted(run.config.strategy["name"] for run in found)
    assert names == ["FedAvg", "FedAvg", "Gossip"]
    for run in found:
        if run.config.strategy["name"] == "Gossip":
            continue
        assert [row.round for row in run.rounds] == [1, 2, 3, 4]
        assert [row.round for row in run.evaluations] == [2, 4]
        # The quickstart counts the arrays, but not their shapes and types.
        through = pytest.approx(expected[0]["bytes-through-server"], rel=0.01)
        assert run.segments[-1].bytes_through_server == through
        assert run.segments[-1].bytes_between_clients == 0
        metrics = run.evaluations[-1].metrics
        assert metrics["accuracy"] == pytest.approx(expected[0]["accuracy-mean"])
        assert metrics["accuracy-min"] == pytest.approx(expected[0]["accuracy-worst"])


def test_the_run_has_the_numbers_of_flowers_result(runs: Path) -> None:
    strategy = FedAdam(fraction_train=0.6, eta=0.02)
    config = ConfigRecord({"lr": 0.1})
    result: Result = simulated(
        lambda grid: strategy.start(grid, initial(), 3, train_config=config, evaluate_fn=first_of)
    )
    run = only_run(runs)
    assert run.folder.name.endswith("-fedadam")
    about = run.config
    assert (about.status, about.runtime, about.num_nodes, about.num_slots, about.num_rounds) == (
        *("finished", "in-process", NODES, 3, 3),
    )
    assert about.strategy["settings"]["eta"] == 0.02
    assert about.hyperparameters == {"batch-size": 8, "lr": 0.1}
    assert about.model_bytes == 4 * about.parameters == 44
    for rows, expected in (
        ({row.round: row.train for row in run.rounds}, result.train_metrics_clientapp),
        ({row.round: row.metrics for row in run.evaluations}, result.evaluate_metrics_clientapp),
    ):
        assert list(rows) == [1, 2, 3]
        for round, metrics in rows.items():
            assert weighted(metrics) == pytest.approx(dict(expected[round]))
    assert {row.round: dict(row.metrics) for row in run.server_evaluations} == {
        round: dict(metrics) for round, metrics in result.evaluate_metrics_serverapp.items()
    }
    assert [sorted(row.nodes) for row in run.evaluations] == [[*range(NODES)]] * 3
    assert run.evaluations[0].nodes[2]["num-examples"] == 3
    seconds = [row.seconds for row in run.segments]
    assert run.end is not None and 0 < seconds[0] <= seconds[1] <= seconds[2] <= run.end.seconds
    assert run.model is not None
    for name, array in load_file(run.model).items():
        np.testing.assert_array_equal(array, result.arrays[name].numpy())


def with_own_loss(msg: Message, ctxt: Context, call_next: Any) -> Message:
    """Let each node report its number as its loss."""
    reply: Message = call_next(msg, ctxt)
    reply.content.metric_records["metrics"]["loss"] = float(ctxt.node_config["partition-id"])
    return reply


@pytest.mark.slow
@pytest.mark.parametrize("other", ["none", "serverless", "gossip"])
def test_the_report_has_the_mean_of_flowers_result(runs: Path, other: str) -> None:
    app = quadratic_app(mods=[gossip_mod, with_own_loss])
    result: Result = simulated(lambda grid: FedAvg().start(grid, initial(), 1), app)
    expected = result.evaluate_metrics_clientapp[1]["loss"]
    assert only_run(runs).evaluations[0].metrics["loss"] == pytest.approx(expected)
    if other != "none":
        strategy = serverless(FedAvg()) if other == "serverless" else Gossip()
        simulated(lambda grid: strategy.start(grid, initial(), 1), app)

    readings = read_all(list(runs.iterdir()))
    for reading in readings:
        assert reading.evaluations[-1].metrics["loss"].mean == pytest.approx(expected)


def test_every_byte_through_the_server_is_counted(runs: Path) -> None:
    total = 0

    def count(msg: Message, ctxt: Context, call_next: Any) -> Message:
        nonlocal total
        for content in (msg.content, (reply := call_next(msg, ctxt)).content):
            arrays = [a for record in content.array_records.values() for a in record.values()]
            total += sum(len(record.deflate()) for record in content.values())
            total += sum(len(array.data) for array in arrays)
        return reply

    app = quadratic_app(mods=[count])
    simulated(lambda grid: FedAvg(fraction_evaluate=0.5).start(grid, initial(), 3), app)
    assert only_run(runs).segments[-1].bytes_through_server == total > 0


def test_a_run_that_fails_says_why_and_keeps_its_rounds(runs: Path) -> None:
    def evaluate(round: int, arrays: ArrayRecord) -> MetricRecord:
        if round == 2:
            raise ValueError("the disk is full")
        return first_of(round, arrays)

    with pytest.raises(ValueError, match="the disk is full"):
        simulated(lambda grid: FedAvg().start(grid, initial(), 4, evaluate_fn=evaluate))
    run = only_run(runs)
    assert run.config.status == "failed" and "the disk is full" in str(run.config.error)
    assert [row.round for row in run.rounds] == [1, 2]
    assert [row.round for row in run.server_evaluations] == [0, 1]
    assert run.model is None


def test_a_node_that_fails_is_named(runs: Path) -> None:
    def fail(node: int, round: int) -> None:
        if (node, round) == (3, 2):
            raise ValueError("no more data")

    simulated(lambda grid: FedAvg().start(grid, initial(), 3), quadratic_app(before_train=fail))
    missing = [row.missing for row in only_run(runs).segments]
    assert [list(nodes) for nodes in missing] == [[], [3], []]
    assert "no more data" in missing[1][3]


def test_nothing_is_written_if_runs_are_turned_off(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", "")
    result = simulated(lambda grid: FedAvg().start(grid, initial(), 2, evaluate_fn=first_of))
    assert len(result.evaluate_metrics_serverapp) == 3
    assert list(tmp_path.iterdir()) == []


def test_one_node_is_enough(runs: Path) -> None:
    strategy = FedAvg(min_train_nodes=1, min_evaluate_nodes=1, min_available_nodes=1)
    simulated(lambda grid: strategy.start(grid, initial(), 2), num_nodes=1)
    run = only_run(runs)
    assert (run.config.num_nodes, run.config.num_slots, len(run.rounds)) == (1, 1, 2)


def test_only_the_messages_of_the_strategy_count(runs: Path) -> None:
    """The app asks the nodes something before and after the training."""
    app = quadratic_app()

    @app.query()
    def query(msg: Message, ctxt: Context) -> Message:
        return Message(RecordDict({"config": ConfigRecord({"words": "x" * 1000})}), reply_to=msg)

    def ask(grid: Grid) -> int:
        content = RecordDict({"config": ConfigRecord()})
        messages = [Message(content, node, MessageType.QUERY) for node in grid.get_node_ids()]
        return len([reply for reply in grid.send_and_receive(messages) if reply.has_content()])

    def main(grid: Grid) -> None:
        FedAvg().start(grid, initial(), 2)
        assert ask(grid) == NODES
        FedAvg().start(grid, initial(), 2)

    simulated(main, app)
    found = [read_run(folder) for folder in runs.iterdir()]
    sent = [[row.bytes_through_server for row in run.segments] for run in found]
    assert len(sent) == 2 and sent[0] == sent[1]


class OwnStart(FedAvg):
    """As in Flower's examples: a start with its own signature, which adds something."""

    def start(self, *args: Any, **kwargs: Any) -> Result:
        return super().start(*args, **kwargs)


class OwnRounds(Strategy):
    """A strategy that shares only the interface with Flower's, and does not tell the round."""

    def start(self, grid: Grid, model: ArrayRecord) -> None:  # type: ignore[override]
        for _ in range(3):
            self._ask(grid, model, "train")
            self._ask(grid, model, "evaluate")

    def _ask(self, grid: Grid, model: ArrayRecord, kind: str) -> None:
        content = RecordDict({"arrays": model})
        grid.send_and_receive([Message(content, node, kind) for node in grid.get_node_ids()])

    def configure_train(self, *_: Any) -> Iterable[Message]:
        raise NotImplementedError

    configure_evaluate = aggregate_train = aggregate_evaluate = summary = configure_train  # type: ignore[assignment]


def test_strategies_of_users_are_recorded_once(runs: Path) -> None:
    simulated(lambda grid: OwnStart().start(grid, initial(), 2, evaluate_fn=first_of))
    run = only_run(runs)
    assert run.config.strategy["name"] == "OwnStart"
    assert [row.round for row in run.rounds] == [1, 2]
    assert [row.round for row in run.server_evaluations] == [0, 1, 2]


def test_rounds_are_counted_if_the_strategy_does_not_tell_them(runs: Path) -> None:
    app = ClientApp()

    @app.train()
    @app.evaluate()
    def reply(msg: Message, ctxt: Context) -> Message:
        return Message(RecordDict({"metrics": MetricRecord({"loss": 0.5})}), reply_to=msg)

    simulated(lambda grid: OwnRounds().start(grid, initial()), app)
    run = only_run(runs)
    assert [row.round for row in run.rounds] == [row.round for row in run.evaluations] == [1, 2, 3]
    assert run.evaluations[-1].metrics == {"loss": 0.5, "loss-min": 0.5, "loss-max": 0.5}


def test_a_start_of_the_project_may_call_evaluate_fn_in_any_way(runs: Path) -> None:
    class Calling(FedAvg):
        def start(self, grid: Grid, arrays: ArrayRecord, evaluate_fn: Any) -> Any:  # type: ignore[override]
            first = evaluate_fn(64, arrays, 2.0)  # such as a batch size
            grid.send_and_receive(self.configure_train(1, arrays, ConfigRecord(), grid))
            return first, evaluate_fn(model=arrays, scale=3.0), evaluate_fn(scale=None)

    def scaled(step: int = 0, model: Any = None, scale: float | None = None) -> Any:
        return {"scale": scale} if scale else 0.25

    found = simulated(lambda grid: Calling().start(grid, initial(), evaluate_fn=scaled))
    assert found == ({"scale": 2.0}, {"scale": 3.0}, 0.25)
    rows = only_run(runs).server_evaluations
    assert [(row.round, row.metrics) for row in rows] == [(0, {"scale": 2.0}), (1, {"scale": 3.0})]


def test_strategies_of_this_package_are_recorded_once(runs: Path) -> None:
    before = Strategy.start, OwnStart.start, Gossip.start
    simulated(lambda grid: Gossip("ring").start(grid, initial(), 1))
    assert only_run(runs).config.strategy["name"] == "Gossip"
    assert (Strategy.start, OwnStart.start, Gossip.start) == before


class StopsEarly(FedAvg):
    """Ends after round 2, as ``should_stop`` does from Flower 1.43 on."""

    def start(self, grid: Grid, initial_arrays: ArrayRecord, num_rounds: int) -> Result:
        return super().start(grid, initial_arrays, 2)


def test_the_model_of_a_run_that_stops_early_has_the_round_in_which_it_did(runs: Path) -> None:
    simulated(lambda grid: StopsEarly().start(grid, initial(), 40))
    (file,) = only_run(runs).folder.glob("*.safetensors")
    with safe_open(file, "numpy") as model:
        assert model.metadata()["round"] == "2"
