"""With the option ``compare``, each node also trains alone, to see what it gained."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.runs.reader import ALONE, STOP, read_run
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.cli.stop import stop_run
from support.apps import Calls, initial, local_update, play, quadratic_app, to_record, to_vector

NODES, ROUNDS = 4, 4


def sum_app(failing: int = -1) -> ClientApp:
    """Return an app whose metric is the sum of the model; the node ``failing`` never trains."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, round = int(ctxt.node_config["partition-id"]), msg.content["config"]["server-round"]
        if node == failing:
            raise RuntimeError("no data")
        h = local_update(to_vector(msg.content["arrays"]), node, round)
        content = {"arrays": to_record(h, "float64"), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        total = float(to_vector(msg.content["arrays"]).sum())
        metrics = MetricRecord({"sum": total, "num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def alone(node: int, rounds: int) -> float:
    """Return the metric of a model that a node has trained alone."""
    z = to_vector(initial("float64"))
    for round in range(1, rounds + 1):
        z = local_update(z, node, round)
    return float(z.sum())


@pytest.mark.parametrize(
    ("strategy", "rounds"),
    [(Gossip("ring", compare="alone"), ROUNDS), (Teleportation(2, compare="alone"), ROUNDS // 2)],
    ids=["Gossip", "Teleportation"],
)
@pytest.mark.slow
def test_each_node_trains_alone_for_as_many_rounds(
    strategy: Decentralized, rounds: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    result = play(strategy, sum_app(), NODES, ROUNDS, initial("float64"))
    folder = next(tmp_path.iterdir())
    own = read_run(folder / ALONE)
    last = own.evaluations[-1]
    assert last.round == rounds
    assert {node: metrics["sum"] for node, metrics in last.nodes.items()} == pytest.approx(
        {node: alone(node, rounds) for node in range(NODES)}
    )
    assert result.alone is not None and result.alone.traffic.bytes_between_clients == 0
    assert own.model is None  # there is no common model
    together = [metrics["sum"] for metrics in read_run(folder).evaluations[-1].nodes.values()]
    assert together == [pytest.approx(to_vector(result.arrays).sum())] * NODES


@pytest.mark.slow
def test_nodes_evaluate_the_models_of_the_others() -> None:
    strategy = Gossip("ring", compare="cross-site", folder="")
    result = play(strategy, sum_app(failing=2), NODES, ROUNDS, initial("float64"))
    assert result.alone is not None
    live = set(range(NODES)) - {2}
    assert result.alone.cross_site.keys() == live
    for owner, nodes in result.alone.cross_site.items():
        assert nodes.keys() == live - {owner}
        values = [metrics["sum"] for metrics in nodes.values()]
        np.testing.assert_allclose(values, alone(owner, ROUNDS))


@pytest.mark.slow
def test_each_node_starts_alone_with_its_initial_private_layers() -> None:
    calls = Calls()
    strategy = Gossip("ring", compare="alone", private=["w"], folder="")
    play(strategy, quadratic_app(calls), NODES, ROUNDS)
    for node in range(NODES):  # the second training has replaced the calls of the first one
        np.testing.assert_array_equal(calls.given[node, 1], to_vector(initial()))


def test_a_run_that_the_user_stops_is_not_compared(tmp_path: Path) -> None:
    def stop(node: int, round: int) -> None:
        if (node, round) == (0, 3):
            (tmp_path / "run" / STOP).touch()  # as ``flwr-gossip stop`` does

    strategy = Gossip("ring", compare="alone", folder=tmp_path / "run")
    result = play(strategy, quadratic_app(before_train=stop), NODES, ROUNDS)
    assert result.plan is not None and result.plan.num_rounds == 3
    assert result.alone is None


@pytest.mark.slow
def test_nodes_that_were_stopped_alone_are_no_baseline(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    monkeypatch.setattr("flwr_gossip.tools.cli.stop._WAIT_S", 0.0)
    calls = Calls()

    def stop(node: int, round: int) -> None:
        if len(calls.trained) == NODES * (ROUNDS + 2):
            stop_run(None)

    strategy = Gossip("ring", compare="alone")
    result = play(strategy, quadratic_app(calls, before_train=stop), NODES, ROUNDS)
    assert result.served_round == ROUNDS and result.alone is None
    assert "could not be compared: their training was stopped after round 3." in caplog.text
    (run,) = tmp_path.iterdir()
    assert read_run(run / ALONE).config.status == "failed"


def test_an_app_that_does_not_evaluate_is_not_compared() -> None:
    app = ClientApp(mods=[gossip_mod])
    app.train()(lambda msg, ctxt: quadratic_app(mods=[])(msg, ctxt))
    assert play(Gossip("ring", compare="alone", folder=""), app, NODES, ROUNDS).alone is None


@pytest.mark.slow
def test_a_comparison_that_fails_does_not_lose_the_model(caplog: pytest.LogCaptureFixture) -> None:
    calls = Calls()

    def fail(node: int, round: int) -> None:
        if len(calls.trained) == NODES * ROUNDS:
            raise RuntimeError("out of memory")

    strategy = Gossip("ring", compare="alone", folder="")
    result = play(strategy, quadratic_app(calls, before_train=fail), NODES, ROUNDS)
    assert result.served_round == ROUNDS and result.alone is None
    assert "The nodes could not be compared: no round has succeeded" in caplog.text
    assert sorted(result.failures) == list(range(NODES))


def test_the_result_has_the_failures_of_both_trainings() -> None:
    def fail(node: int, round: int) -> None:
        if (node, round) == (1, 2):
            raise RuntimeError("out of memory")

    strategy = Gossip("ring", compare="alone", folder="")
    result = play(strategy, quadratic_app(before_train=fail), 3, 3)
    (failure,) = result.alone.failures[1]
    assert result.failures == {1: [failure, failure]}


def test_a_comparison_needs_all_nodes_and_a_round() -> None:
    with pytest.raises(PlanError, match=r"compare must be one of .*, got 'other'"):
        Gossip(compare="other")
    with pytest.raises(PlanError, match=r"fraction_evaluate 0\.5; all nodes have to evaluate"):
        Gossip(compare="alone", fraction_evaluate=0.5)
    with pytest.raises(PlanError, match="others also get the models that a node trains alone"):
        Gossip(compare="cross-site", max_epsilon=3.0)
    with pytest.raises(PlanError, match="'alone'; the nodes train alone already"):
        Gossip("alone", compare="alone")
    with pytest.raises(PlanError, match="num_rounds is 0"):
        play(Gossip(compare="alone"), quadratic_app(), NODES, 0)


def test_the_log_says_which_run_its_result_is_of(caplog: pytest.LogCaptureFixture) -> None:
    """The rows above that line are those of the nodes alone."""
    with caplog.at_level("INFO", "flwr"):
        result = play(Gossip(compare="alone"), sum_app(), 3, 2, initial("float64"))
    total = result.evaluate_metrics_clientapp[2]["sum"]
    (line,) = {text for text in caplog.messages if text.startswith("Finished in")}
    assert line.endswith(f", with sum {total:#.3g} after training together.")
