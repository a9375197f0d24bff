"""Programs of the first release give the results that they gave with it.

This file uses only names of that release (commit 3513077), and the numbers are from there.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import asdict, replace
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from typer.testing import CliRunner

from flwr_gossip import Gossip, Teleportation, gossip_mod
from flwr_gossip.server_free import runs, simulation, theory
from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.orders import Loss
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.strategies import GossipResult, SearchResult, TeleportationSearch
from flwr_gossip.strategies.decentralized import Decentralized

pytestmark = pytest.mark.filterwarnings("ignore:result.losses:DeprecationWarning")

STAR = from_spec("star", 9)
RING = from_spec("ring", 9)
CHANGING = from_spec("one-peer-exponential", 6)
LOSS = Loss(2, 1, 1, 0, 0, "gone", "it left", "rest of the row")
COMPLETE = {1: 1.0, 3: 0.7, 9: 0.4}


@pytest.mark.parametrize(
    ("call", "expected"),
    [
        (lambda: theory.effective_neighbors(STAR, 0.9, "worst", "spectrum"), 2.8536585),
        (lambda: theory.effective_neighbors(STAR, 0.9, method="probes", seed=3), 3.1050496),
        (lambda: theory.effective_neighbors(STAR, 0.9, "worst", "monte-carlo", 3), 2.6368669),
        (lambda: theory.noise_variance(CHANGING, method="monte-carlo")(0.5).value, 0.74332181),
        (lambda: theory.quadratic_rate(STAR, 20, 0.1, mode="mean"), 0.14403962),
        (lambda: theory.quadratic_rate(STAR, 20, 0.1, "covariance"), 0.14082065),
        (lambda: theory.quadratic_rate(CHANGING, 20, 0.1, method="covariance"), 0.15448606),
        (lambda: theory.best_rate(STAR, 20, "mean"), 0.1441786),
        (lambda: theory.best_learning_rate(STAR, 20, mode="mean"), 0.10223064),
        (lambda: theory.fit_gamma(COMPLETE, [(STAR, 0.7)], "worst").gamma, 0.90957447),
        (lambda: theory.rounds_to_reach(0.1, RING, learning_rates=[0.01, 0.02]).rounds, 115),
    ],
)
def test_old_arguments_keep_their_effect(call: Callable[[], float], expected: float) -> None:
    assert call() == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("method", ["lyapunov", "probes", "monte-carlo"])
def test_an_estimate_names_the_method_that_was_asked_for(method: str) -> None:
    assert theory.effective_neighbors_estimate(RING, 0.5, method=method).method == method


@pytest.mark.parametrize(
    ("call", "named"),
    [
        (lambda: theory.noise_variance(RING, method="guess"), "guess"),
        (lambda: theory.noise_variance(STAR, "worst", "probes"), "worst"),
        (lambda: theory.quadratic_rate(RING, 2, 0.1, "guess"), "guess"),
        (lambda: theory.best_rate(RING, 2, "median"), "median"),
        (lambda: theory.rounds_to_reach(1, RING, learning_rates=[]), "empty"),
        (lambda: theory.rounds_to_reach(1, RING, learning_rates=[2.5]), "2.5"),
        (lambda: Loss.load("{}"), "texts"),
    ],
)
def test_wrong_old_arguments_are_refused(call: Callable[[], object], named: str) -> None:
    with pytest.raises(PlanError, match=named):
        call()


def test_a_subclass_implements_variance() -> None:
    class Complete(theory.Variance):
        num_nodes = 4

        def __call__(self, gamma: float) -> theory.Estimate:
            self.asked = gamma
            return theory.Estimate(1 / self.num_nodes / (1 - gamma), 0.0, "own")

    variance = Complete()
    assert theory.effective_neighbors(variance, 0.5) == 4
    assert variance.asked == 0.5


@pytest.mark.slow
def test_model_parameters_have_four_bytes() -> None:
    app = distribution("flwr-gossip").entry_points["flwr-gossip"].load()

    def run(options: str) -> Any:
        return CliRunner().invoke(app, f"topology --nodes 2 --json {options}")

    expected = json.loads(run("--model-bytes 4000").stdout)
    assert json.loads(run("--model-parameters 1000").stdout) == expected
    for wrong in ("0", "1 --model-bytes 4", "1 ring"):
        refused = run(f"--model-parameters {wrong}")
        assert refused.exit_code == 2
        assert "--model-parameters" in refused.output


def test_results_take_their_fields_in_the_old_order() -> None:
    first = (ArrayRecord(), {}, {}, {}, (0,), 7, {7: 0.5}, [LOSS], {1: ["left"]})
    search = SearchResult(*first, [], None, None, 4, 0.1, "loss")
    assert (search.num_active, search.learning_rate, search.metric) == (4, 0.1, "loss")
    for result in (GossipResult(*first), search):
        found = result.served_round, result.consensus_distance, result.losses, result.failures
        assert found == first[5:]
        assert replace(result, losses=[]).losses == []
        result.losses += [LOSS]
        assert result.losses.pop() == LOSS


def test_a_run_takes_its_fields_in_the_old_order() -> None:
    first = (Path(), None, (), (), (), (), (LOSS,))
    run = runs.Run(*first, 3, ({"round": 1},))
    assert (run.losses, run.losses_left_out, run.simulated) == ((LOSS,), 3, ({"round": 1},))
    assert runs.Run(*first) == runs.Run(Path(), None, losses=(LOSS,), losses_left_out=0)


def test_losses_keep_their_json() -> None:
    text = '{"texts":["it left","rest of the row"],"rows":[[2,1,1,0,0,"gone",0,1]]}'
    assert Loss.dump(losses=[LOSS]) == text
    assert set(Loss.load(text)) == {LOSS}
    assert isinstance(Loss.load(text)[0], Loss)


def test_steps_and_stragglers() -> None:
    times = np.array([1.0, np.nan, 4.0])
    step = simulation.Step(5, None, (0, -1, 2), times - 1, times, 9.0, {}, {}, {}, {}, frozenset())
    assert step.median_s == 2.5
    assert replace(step, finish=times * np.nan).median_s == 9.0
    assert step.absent_rows == {(0, 5, 1), (1, 5, 1), (2, 5, 1)}
    slow = simulation.Stragglers(0.5, 3.0, each_round=True)
    assert slow.factors(np.arange(6), 2, 1).tolist() == [3.0, 1.0, 3.0, 1.0, 1.0, 3.0]


def test_members_of_returned_objects() -> None:
    assert RING.modes(1).alike is True
    assert Gossip().codec.describe() == "none (exact)"
    codec = Gossip("ring", codec="choco:bf16").codec
    assert codec.describe() == "choco:bf16 (differences with error feedback)"
    assert codec.numbers.name == "bf16"


@pytest.mark.slow
@pytest.mark.parametrize("at_end", [False, True])
def test_an_own_strategy_and_its_folder(at_end: bool, tmp_path: Path) -> None:
    class Ring(Decentralized):
        metrics_at_end = at_end

        def plan(self, num_nodes: int, num_rounds: int) -> Plan:
            return Gossip("ring").plan(num_nodes, num_rounds)

        def describe(self) -> str:
            return "a ring"

    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        model = msg.content["arrays"].to_numpy_ndarrays()[0] + context.node_config["partition-id"]
        content = {"arrays": ArrayRecord([model]), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=msg)

    folder = tmp_path / "run"
    with simulation.InProcessGrid(app, 4) as grid:
        strategy = Ring(folder=folder, fraction_evaluate=0.0)
        result = strategy.start(grid, ArrayRecord([np.zeros(1)]), num_rounds=2)
    assert result.arrays.to_numpy_ndarrays()[0] == pytest.approx([3.0])

    rows = runs.Tail(folder / runs.METRICS).read()
    run = runs.sorted_rows(folder, runs.read_config(folder), rows)
    assert run == runs.read_run(folder)
    assert (rows.index(run.rounds[0]) > rows.index(run.segments[-1])) == at_end
    assert run.segments[-1].consensus_distance == pytest.approx(result.consensus_distance[2])
    assert asdict(replace(run.rounds[0], train={}, seconds=0)) == {
        "round": 1,
        "seconds": 0,
        "train": {},
    }
    assert (run.losses, run.losses_left_out, run.model) == ((), 0, folder / runs.MODEL)

    path = folder / runs.CONFIG
    content = json.loads(path.read_bytes())
    assert content["format"] == runs.FORMAT
    assert runs.RunConfig.of(content, path) == run.config
    with pytest.raises(RunError, match="num_nodes"):
        runs.RunConfig.of(content | {"num_nodes": "four"}, path)


def test_only_a_search_has_its_metrics_at_the_end() -> None:
    strategies = Gossip, Teleportation, TeleportationSearch
    assert [one.metrics_at_end for one in strategies] == [False, False, True]
