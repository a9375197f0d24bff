"""The metrics of Teleportation count each node with the model that it has, also if it is idle."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.strategies import GossipResult, Teleportation
from support.apps import Calls, Crash, play, quadratic_app

pytestmark = pytest.mark.usefixtures("running_clock")

NODES, ACTIVE, ROUNDS = 9, 2, 14


def newest_models(calls: Calls, round: int) -> dict[int, tuple[int, float]]:
    """Return node -> round and first number of the newest model that its train function got."""
    given = sorted(calls.given.items())
    return {node: (turn - 1, z[0]) for (node, turn), z in given if turn <= round + 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("every", "start"),
    [
        (1, {}),
        (13, {"grid": {"max_workers": NODES}}),
        (4, {"should_stop": lambda round, result: False}),
        (4, {"evaluate_fn": lambda round, arrays: None, "grid": {"max_workers": NODES}}),
    ],
    ids=["sequential", "concurrent", "should_stop", "evaluate_fn"],
)
def test_each_node_counts_with_its_model(every: int, start: dict[str, Any], tmp_path: Path) -> None:
    calls = Calls()
    strategy = Teleportation(
        ACTIVE, "one-peer-exponential", evaluate_every=every, folder=tmp_path / "run"
    )
    result = play(strategy, quadratic_app(calls), NODES, ROUNDS, **start)
    *rows, final = read_run(tmp_path / "run").evaluations
    assert [row.round for row in rows] == list(range(every, ROUNDS, every))
    needed = {(node, ROUNDS) for node in range(NODES)}
    for row in rows:
        models = newest_models(calls, row.round)
        values = {node: value for node, (_, value) in models.items()}
        assert {node: own["first"] for node, own in row.nodes.items()} == values
        assert row.idle == {node: t for node, (t, _) in models.items() if t < row.round} != {}
        metrics = result.evaluate_metrics_clientapp[row.round]
        active = values.keys() - row.idle.keys()
        assert metrics["first-min"] == min(values[node] for node in active)
        for name, nodes in (("first-all", values), ("first", active), ("first-active", active)):
            mean = np.average([values[node] for node in nodes], weights=[n + 1 for n in nodes])
            assert metrics[name] == pytest.approx(mean)
        needed |= {(node, t) for node, (t, _) in models.items()}
    assert calls.evaluated.keys() == needed
    assert not final.idle
    assert final.metrics["first-min"] == pytest.approx(final.metrics["first-active"])


@pytest.mark.slow
def test_a_fraction_of_the_idle_nodes_evaluates(tmp_path: Path) -> None:
    strategy = Teleportation(
        2, "one-peer-exponential", evaluate_every=20, fraction_evaluate=0.5, folder=tmp_path / "run"
    )
    play(strategy, quadratic_app(), 8, 41)
    rows = read_run(tmp_path / "run").evaluations
    assert [(len(row.nodes), len(row.idle)) for row in rows] == [(4, 3), (4, 3), (4, 0)]


@pytest.mark.slow
def test_no_replaced_model_counts_after_a_failure(tmp_path: Path) -> None:
    strategy, calls = (
        Teleportation(ACTIVE, "one-peer-exponential", evaluate_every=6, folder=tmp_path / "run"),
        Calls(),
    )
    plan = strategy.plan(NODES, 60)

    def fail(node: int, round: int) -> None:
        if round % 6 == 4 and node == plan.active(round)[0]:
            raise Crash("out of memory")

    assert play(strategy, quadratic_app(calls, before_train=fail), NODES, 60).failures
    for row in read_run(tmp_path / "run").evaluations[:-1]:
        found = {node: (t, row.nodes[node]["first"]) for node, t in row.idle.items()}
        assert found and found.items() <= newest_models(calls, row.round).items()


@pytest.mark.slow
@pytest.mark.parametrize(("interrupted_after", "fraction"), [(6, 1.0), (7, 0.5), (8, 1.0)])
def test_a_resumed_run_has_the_same_metrics(
    interrupted_after: int, fraction: float, tmp_path: Path
) -> None:
    def run(on_round: Any = None, **options: Any) -> GossipResult:
        strategy = Teleportation(
            ACTIVE, "one-peer-exponential", evaluate_every=4, fraction_evaluate=fraction, **options
        )
        return play(strategy, quadratic_app(), NODES, ROUNDS, on_round=on_round)

    def interrupt(round: int, result: GossipResult) -> None:
        if round == interrupted_after:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        run(interrupt, checkpoint=tmp_path / "saved")
    resumed = run(resume=tmp_path / "saved")
    assert resumed.evaluate_metrics_clientapp == run().evaluate_metrics_clientapp


@pytest.mark.parametrize("options", [{}, {"final_average": False}, {"fraction_evaluate": 0.5}])
@pytest.mark.slow
def test_after_an_early_stop_only_final_models_count(options: dict[str, Any]) -> None:
    strategy = Teleportation(ACTIVE, "one-peer-exponential", evaluate_every=4, **options)
    result = play(strategy, quadratic_app(), NODES, ROUNDS, should_stop=lambda round, _: round == 8)
    metrics = result.evaluate_metrics_clientapp[8]
    assert metrics["first-min"] == pytest.approx(metrics["first-max"])
    assert {one.round for one in result.node_evaluations.values()} == {8}


@pytest.mark.slow
def test_private_layers_are_of_the_same_round_as_the_others() -> None:
    calls = Calls()
    play(
        Teleportation(ACTIVE, "one-peer-exponential", evaluate_every=8, private=["w"]),
        quadratic_app(calls),
        NODES,
        9,
    )
    for node, (round, _) in newest_models(calls, 8).items():
        np.testing.assert_array_equal(calls.evaluated[node, round], calls.given[node, round + 1])
