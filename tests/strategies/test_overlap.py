"""The option ``overlap`` gives the numbers of its formula; see also ``test_overlap_over_grpc``."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.algorithms.overlap import is_stable
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.errors import CheckpointError, PlanError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.topologies import Topology, from_matrix, from_spec
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support import reference
from support.apps import Calls, Crash, initial, local_update, play, quadratic_app, to_vector

NODES, ROUNDS = 5, 5
CLOSE = {"rtol": 1e-11, "atol": 1e-11}
X0 = to_vector(initial("float64"))
SIZES = np.arange(1, NODES + 1)


def run(strategy: Any, rounds: int = ROUNDS, calls: Calls | None = None, **app: Any) -> Any:
    return play(strategy, quadratic_app(calls, **app), NODES, rounds, initial("float64"))


def app_of(train: Callable[[dict[str, Any], int, int], dict[str, Any]]) -> ClientApp:
    """Return an app that trains with ``train(arrays, node, round)``."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def _(msg: Message, ctxt: Context) -> Message:
        at = int(ctxt.node_config["partition-id"]), msg.content["config"]["server-round"]
        arrays = to_record(train(from_record(msg.content["arrays"]), *at))
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    return app


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "beta"), [("auto", 0.9), ("complete", 0.9), ("base-graph:1", 0.0)]
)
def test_the_numbers_are_those_of_the_reference(topology: str, beta: float) -> None:
    calls = Calls()
    result = run(
        Gossip(topology, overlap=True, momentum=beta, evaluate_every=3, weighting="equal"),
        calls=calls,
    )
    z = reference.overlap(result.plan, X0, local_update, ROUNDS, beta)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), **CLOSE)
    blocking = reference.momentum(result.plan, X0, local_update, ROUNDS, beta)
    assert np.abs(z - blocking).max() > 1e-2
    evaluated = [calls.evaluated[node, 3] for node in range(NODES)]
    np.testing.assert_allclose(
        evaluated, reference.overlap(result.plan, X0, local_update, 3, beta), **CLOSE
    )


@pytest.mark.parametrize("in_parts", [False, True])
@pytest.mark.slow
def test_a_failed_training_has_no_weight(in_parts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if in_parts:
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 8)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)

    def fail(node: int, round: int) -> None:
        if (node, round) == (2, 3):
            raise ValueError("no data")

    def update(s: Any, node: int, round: int) -> Any:
        return s if (node, round) == (2, 3) else local_update(s, node, round)

    result = run(Gossip(overlap=True, momentum=0.5, weighting="examples"), before_train=fail)
    sizes = np.tile(SIZES, (ROUNDS, 1))
    sizes[2, 2] = 0
    z = reference.overlap(result.plan, X0, update, ROUNDS, 0.5, sizes=sizes)
    np.testing.assert_allclose(to_vector(result.arrays), z[0], **CLOSE)


@pytest.mark.parametrize(
    ("rounds", "update"), [(1, local_update), (4, lambda s, node, t: s + np.sin(node * t + X0))]
)
@pytest.mark.slow
def test_it_is_fedavg_if_the_start_does_not_matter(rounds: int, update: Any) -> None:
    ours = run(serverless(FedAvg(), overlap=True), rounds, update=update)
    theirs = run(FedAvg(), rounds, update=update)
    np.testing.assert_allclose(to_vector(ours.arrays), to_vector(theirs.arrays), **CLOSE)


@pytest.mark.slow
def test_a_node_that_returns_starts_from_the_mixed_model() -> None:
    def crash(node: int, round: int) -> None:
        if (node, round) == (1, 3):
            raise Crash

    calls = Calls()
    strategy = Gossip(
        "complete", overlap=True, momentum=0.5, rounds_per_message=1, evaluate_every=4
    )
    result = run(strategy, 9, calls, before_train=crash)
    assert (1, 9) in calls.trained
    missing = {(slot, 3, 1) for slot in range(NODES)}
    z = reference.overlap(result.plan, X0, local_update, 9, 0.5, missing)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), **CLOSE)


@pytest.mark.slow
def test_a_resumed_run_has_the_same_bits(tmp_path: Path) -> None:
    options: Any = {"overlap": True, "momentum": 0.5, "evaluate_every": 3}
    run(Gossip(checkpoint=tmp_path, **options), 3)
    with pytest.raises(CheckpointError, match="algorithm"):
        run(Gossip(resume=tmp_path, momentum=0.5))
    resumed = run(Gossip(resume=tmp_path, **options))
    assert to_vector(resumed.arrays).tolist() == to_vector(run(Gossip(**options)).arrays).tolist()


@pytest.mark.slow
@pytest.mark.parametrize("beta", [0.0, 0.9])
def test_other_arrays_than_weights_stay_valid(beta: float) -> None:
    rng, seen = np.random.default_rng(0), []
    weights, frozen = rng.normal(size=(2, 300)).astype(np.float32)
    model = {"a": weights, "tied": weights, "frozen": frozen, "early": frozen + 1}
    model |= {"bn.running_var": np.ones(3), "bn.num_batches_tracked": np.array(0)}

    def train(given: dict[str, Any], node: int, round: int) -> dict[str, Any]:
        seen.append((round, given))
        moved = 0.5 * given["a"] + node
        return given | {
            "a": moved,
            "tied": moved,
            "early": given["early"] + (round <= 2),
            "bn.running_var": 1e-3 * given["bn.running_var"],  # the rule would go below zero
            "bn.num_batches_tracked": np.asarray(given["bn.num_batches_tracked"] + 1),
        }

    strategy = Gossip("complete", overlap=True, momentum=beta, fraction_evaluate=0.0)
    final = from_record(play(strategy, app_of(train), 3, 7, to_record(model)).arrays)
    for round, given in [*seen, (8, final)]:
        assert given["bn.num_batches_tracked"] == round - 1
        assert (given["bn.running_var"] > 0).all()
        assert given["frozen"].tobytes() == frozen.tobytes()
        assert given["tied"].tobytes() == given["a"].tobytes()
        assert round < 4 or given["early"].tobytes() == final["early"].tobytes()
    np.testing.assert_allclose(final["early"], frozen + 3 + beta * (1 - beta), atol=1e-5)


@pytest.mark.parametrize(
    "others",
    [
        {"mask": np.array([0.0, -np.inf])},
        {"observer.min_val": np.zeros(0), "observer.max_val": np.zeros(0)},
    ],
    ids=["infinite", "growing"],
)
def test_other_arrays_do_not_cost_a_node_its_start(others: dict[str, Any]) -> None:
    def update(s: Any, node: int, round: int) -> Any:
        return s if (node, round) == (1, 1) else 0.5 * s + node

    def train(given: dict[str, Any], node: int, round: int) -> dict[str, Any]:
        if (node, round) == (1, 1):  # so its vectors grow later than those of the others
            raise ValueError("no data")
        grown = {name: np.ones(4) for name in others if "observer" in name}
        return given | grown | {"weight": update(given["weight"], node, round)}

    strategy = Gossip("complete", overlap=True, momentum=0.5, fraction_evaluate=0.0)
    result = play(strategy, app_of(train), 3, 4, to_record({"weight": X0, **others}))
    z = reference.overlap(result.plan, X0, update, 4, 0.5)
    np.testing.assert_allclose(from_record(result.arrays)["weight"], z[0], **CLOSE)


@pytest.mark.parametrize("steps", [(4, 4, 4, 4), (1, 3, 5, 7)])
@pytest.mark.slow
def test_statistics_keep_up_with_those_of_fedavg(steps: tuple[int, ...]) -> None:
    def update(var: Any, node: int, round: int) -> Any:
        return 0.01 + 0.9 ** steps[node] * (var - 0.01)

    app = app_of(lambda given, *at: {"w": given["w"] + 1, "bn.var": update(given["bn.var"], *at)})
    model = to_record({"w": np.zeros(3), "bn.var": np.array([1.0, 0.5, 0.001])})
    plain = FedAvg(fraction_evaluate=0.0)
    ours, theirs = (
        play(one, app, 4, 12, model) for one in (serverless(plain, overlap=True), plain)
    )
    found = from_record(ours.arrays)["bn.var"]
    z = reference.overlap_statistics(ours.plan, [1.0, 0.5, 0.001], update, 12)
    np.testing.assert_allclose(found, z[0], **CLOSE)
    np.testing.assert_allclose(found, from_record(theirs.arrays)["bn.var"], atol=0.01)


@pytest.mark.parametrize(
    ("codec", "saving", "in_parts"),
    [("update:int4", 5.0, False), ("update:int4", 5.0, True), ("choco:bf16", 1.0, False)],
)
@pytest.mark.slow
def test_codecs(codec: str, saving: float, in_parts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if in_parts:
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 8)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    x0, *targets = np.random.default_rng(0).normal(size=(5, 8192)).astype(np.float32)
    app = app_of(lambda given, node, _: {"x": given["x"] + 0.1 * (targets[node] - given["x"])})
    exact, coded, short_exact, short_coded = (
        play(
            Gossip("complete", overlap=True, codec=one, fraction_evaluate=0.0),
            app,
            4,
            rounds,
            to_record({"x": x0}),
        )
        for rounds in (7, 2)
        for one in ("none", codec)
    )
    assert np.std(to_vector(coded.arrays) - to_vector(exact.arrays)) < 0.06
    assert not coded.missing_models
    # Those of the further rounds: the final mean is not compressed.
    exact_bytes, coded_bytes = (
        whole.traffic.bytes_between_clients - short.traffic.bytes_between_clients
        for whole, short in ((exact, short_exact), (coded, short_coded))
    )
    assert exact_bytes >= saving * coded_bytes > 0


def test_with_a_choco_codec_the_default_topology_is_stable() -> None:
    assert Gossip(overlap=True, codec="choco:bf16").plan(16, 3).topology.spec == "complete"


@pytest.mark.slow
def test_a_plan_that_becomes_unstable_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    def crash(node: int, round: int) -> None:
        if node == 1 and round > 1:
            raise Crash

    run(Gossip("ring", overlap=True), before_train=crash)
    assert "4 nodes train from round 3 on; with topology 'ring'" in caplog.text


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (lambda: Gossip("ring", overlap=True).plan(16, 3), "diverge. Use 'complete'"),
        (lambda: Gossip("alone", overlap=True), "exchange nothing"),
        (lambda: Gossip(overlap=True, algorithm="gradient-tracking"), "rule of its own"),
        (lambda: Gossip(overlap=True, robust=1), "clipping"),
        (lambda: Gossip(overlap=True, max_staleness=1), "delay of one round"),
        (lambda: Gossip(overlap=True, travelling=["optimizer"]), "context.state"),
        (lambda: Gossip(overlap="false"), "must be True or False"),
        (lambda: Teleportation(2, overlap=True), "use Gossip"),
        (lambda: Teleportation("auto", overlap=True), "use Gossip"),
        (lambda: serverless(FedAdam(), overlap=True), "server optimizer"),
        (lambda: run(serverless(FedAvg(fraction_train=0.5), overlap=True)), "fraction_train=1.0"),
    ],
)
def test_refusals(make: Callable[[], Any], reason: str) -> None:
    with pytest.raises(PlanError, match=f"^overlap (is .*)?{reason}"):
        make()


def diverges(topology: Topology, beta: float) -> bool:
    """Return whether the reference does, if each training overshoots the optimum by a fifth."""
    plan = Gossip(topology).plan(topology.num_nodes, 150)
    noise = np.random.default_rng(0).normal(size=topology.num_nodes)
    z = reference.overlap(plan, [0.0], lambda s, i, t: -0.2 * s + (t == 1) * noise[i], 150, beta)
    return bool(np.abs(z).max() > 1)


@pytest.mark.parametrize(
    ("spec", "nodes", "beta", "stable"),
    [
        ("ring", 5, 0.0, True),
        ("ring", 16, 0.9, False),
        ("one-peer-exponential", 16, 0.9, True),
        ("complete", 4, 0.5, True),
        ("one-peer-exponential", 4, 0.5, False),
        ("hypercube", 8, 0.0, False),
        ("base-graph:3", 10, 0.0, True),
        ("base-graph:3", 10, 0.5, False),
    ],
)
@pytest.mark.slow
def test_the_test_of_stability_foretells_the_run(
    spec: str, nodes: int, beta: float, stable: bool
) -> None:
    topology = from_spec(spec, nodes)
    assert is_stable(topology, beta) == stable != diverges(topology, beta)
    if topology.period == 1:  # the same without a spectrum in closed form
        assert is_stable(from_matrix(topology.matrix(1)), beta) == stable


def test_large_topologies_are_tested_too() -> None:
    assert is_stable(from_spec("one-peer-exponential", 20_000))
    assert is_stable(from_spec("base-graph:3", 100_000))
    assert not is_stable(from_spec("ring", 100_000))


@pytest.mark.slow
def test_the_privacy_budget_allows_as_many_trainings_as_without_overlap() -> None:
    plain, overlapping = Calls(), Calls()
    for calls, overlap in ((plain, False), (overlapping, True)):
        strategy = Gossip("complete", overlap=overlap, max_epsilon=2.0)
        run(strategy, 30, calls, train_mods=[LocalDpMod(1.0, 2.0, 1.0, 1e-5)])
    assert sorted(overlapping.trained) == sorted(plain.trained)
    assert NODES < len(plain.trained) < 30 * NODES
    # A start has half of the node's own update, which must have its noise too.
    noiseless = (X0 + local_update(X0, 0, 1)) / 2
    assert np.linalg.norm(overlapping.given[0, 2] - noiseless) > 3
