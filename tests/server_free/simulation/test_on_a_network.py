"""``simulate`` on a network: what is late, lost or offline is missing as in the dense reference."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import Tensor

from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS
from flwr_gossip.server_free.compression import Base, Codec, Direct
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import (
    LogNormal,
    Network,
    OnlineTrace,
    OnOff,
    SimulationResult,
    Stragglers,
    Timeline,
    simulate,
)
from flwr_gossip.server_free.topologies import from_networkx
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.report.run_data import read_all
from support.points import Point, half_square
from support.reference import weights
from support.report_pages import page_of

pytestmark = pytest.mark.slow  # needs torch


N, ROUNDS, RATE = 7, 9, 0.4
TARGETS = np.random.default_rng(0).normal(size=(N, 3))
X0 = np.arange(3.0)

BAD = Network(
    compute_s=LogNormal(1.0, 0.5),
    latency_s=0.05,
    upload_bytes_per_s=500.0,
    availability=OnOff(8.0, 3.0),
    loss_probability=0.1,
    seed=3,
)


def run(strategy: Decentralized, num_rounds: int = ROUNDS, **settings: object) -> SimulationResult:
    data = [(np.zeros((1, 1)), TARGETS[i : i + 1]) for i in range(N)]
    return simulate(
        Point(x=X0),
        half_square,
        data,
        strategy,
        num_rounds=num_rounds,
        learning_rate=RATE,
        **settings,
    )


STRATEGIES = [
    Gossip("ring"),
    Gossip("one-peer-exponential"),
    Teleportation(4, "ring", seed=1),
    Teleportation(1, seed=2),
    Gossip(from_networkx(nx.DiGraph([*((i, (i + 1) % N) for i in range(N)), (0, 2), (3, 1)]))),
]


@pytest.mark.parametrize("strategy", STRATEGIES, ids=lambda strategy: strategy.describe())
@pytest.mark.parametrize("replan_every", [None, 3])
def test_losses_are_those_of_the_reference(
    strategy: Decentralized, replan_every: int | None
) -> None:
    result = run(strategy, network=BAD, peer_timeout=2.0, replan_every=replan_every)
    size = X0.nbytes
    timeline = Timeline(
        BAD, strategy.plan(N, ROUNDS), size, timeout_s=2.0, replan_every=replan_every
    )
    steps = [*(timeline.play(round) for round in range(1, ROUNDS + 1)), timeline.finish()]
    missing = {row for step in steps for row in step.missing} | steps[-2].absent_edges
    assert missing
    assert result.plan == timeline.plan
    assert [r["seconds"] for r in result.history] == [step.mixed_s for step in steps[1:]]
    assert [r["missing"] for r in result.history] == [len(step.missing) for step in steps[1:]]
    expected = by_hand(steps[:-1], missing)
    np.testing.assert_allclose(result.models.numpy(), expected, rtol=0, atol=1e-12)


def by_hand(steps: list, missing: set) -> np.ndarray:
    """Return the mixed models: ``reference.dense``, but for holders that did not train."""
    slots = len(steps[0].active)
    h = np.tile(X0, (slots, 1))
    z = h.copy()
    for step in steps:
        before = h.copy()
        for slot, node in enumerate(step.active):
            if node != -1:
                h[slot] = z[slot] - RATE * (z[slot] - TARGETS[node])
        w = weights(step.plan, step.round, missing)
        z = np.where(w.any(axis=1, keepdims=True), w @ h, before)
    return z


def test_a_good_network_changes_no_number() -> None:
    for strategy in STRATEGIES:
        plain = run(strategy)
        timed = run(strategy, network=Network.lan(compute_s=0.5))
        assert torch.equal(plain.models, timed.models)
        seconds = [record["seconds"] for record in timed.history]
        assert seconds == sorted(seconds)
        assert seconds[0] == pytest.approx(0.5, rel=1e-3)


def test_each_node_says_what_it_did() -> None:
    result = run(Teleportation(3, "ring", seed=1), network=Network(compute_s=2.0))
    rounds = {node: usage.rounds for node, usage in result.nodes.items() if usage.rounds}
    active = [node for t in range(1, ROUNDS + 1) for node in result.plan.active(t)]
    assert rounds == {node: active.count(node) for node in set(active)}
    assert all(usage.busy_s == pytest.approx(2.0 * usage.rounds) for usage in result.nodes.values())
    sent = sum(usage.sent for usage in result.nodes.values())
    assert sent == sum(usage.received for usage in result.nodes.values())
    assert sent == sum(record["bytes"] for record in result.history) > 0


def test_a_training_ends_with_the_last_round_that_fits() -> None:
    # A local step takes 1 s, and a round 2 s; each exchange takes 1 s for 24 + 6 bytes.
    slow = Network(compute_s=1.0, upload_bytes_per_s=30.0, overhead_bytes=6)
    strategy = Gossip("one-peer-exponential")
    result = run(strategy, network=slow, max_seconds=14.9, local_steps=2)
    assert [record["seconds"] for record in result.history] == [3, 6, 9, 12]
    assert all(record["bytes"] == 30 * N for record in result.history)
    assert len(run(strategy, network=slow, max_seconds=1e9).history) == ROUNDS
    assert not run(strategy, 0, network=slow, max_seconds=1.0).history


def test_all_models_pass_the_relay() -> None:
    # Each exchange has N models of 24 bytes.
    result = run(Gossip("one-peer-exponential"), 3, network=Network(relay_bytes_per_s=12.0 * N))
    assert [record["seconds"] for record in result.history] == pytest.approx([3, 6, 9])


@pytest.mark.parametrize(
    ("codec", "count", "size"),
    # The short arrays count as exact.
    [("bf16", 65, 130), ("bf16", 64, 512), ("fp16", 64, 512), ("block-int8:lossy", 3, 24)],
)
@pytest.mark.usefixtures("no_small_arrays")
def test_compressed_models_are_mixed_and_sent(codec: str, count: int, size: int) -> None:
    strategy = Gossip("ring", codec=codec, seed=4)
    x0, *targets = np.random.default_rng(0).normal(size=(N + 1, count))
    data = [(np.zeros((1, 1)), target[None]) for target in targets]
    settings: dict[str, Any] = {"num_rounds": ROUNDS, "learning_rate": RATE, "network": Network()}
    result = simulate(Point(x=x0), half_square, data, strategy, **settings)
    compressor, plan = Direct(Codec(codec).quantizer, seed=4), strategy.plan(N, ROUNDS)
    z = np.tile(x0, (N, 1))
    for round in range(1, ROUNDS + 1):
        h = z - RATE * (z - targets)
        base = Base("initial", {"x": x0}) if round < ROUNDS else None  # the last round is exact
        seen = [
            compressor.encode(
                i, round, {"x": h[i]}, whole=True, handling=ALL_WEIGHTS, base=base
            ).decoded["x"]
            for i in range(N)
        ]
        z = weights(plan, round) @ np.array(seen)
    np.testing.assert_allclose(result.models.numpy(), z, rtol=0, atol=1e-12)
    sizes = [size] * (ROUNDS - 1) + [x0.nbytes]
    assert [record["bytes"] for record in result.history] == [2 * N * one for one in sizes]


def test_momentum_that_travels_is_sent_to_the_next_holder() -> None:
    size = X0.nbytes
    for network in (None, Network()):
        for momentum, parts in ((0.0, 1), (0.9, 2)):
            result = run(Teleportation(1, seed=2), momentum=momentum, network=network)
            moves = [
                result.plan.active(t) != result.plan.active(t + 1) for t in range(1, ROUNDS)
            ] + [False]
            assert [r["bytes"] for r in result.history] == [size * parts * m for m in moves]


@pytest.mark.usefixtures("no_charts")
@pytest.mark.parametrize("evaluate_nodes", [False, True])
def test_the_report_says_if_idle_nodes_count(evaluate_nodes: bool, tmp_path: Path) -> None:
    test, folder = (np.zeros((1, 1)), TARGETS[:1]), tmp_path / "run"
    result = run(Teleportation(2), test_data=test, evaluate_nodes=evaluate_nodes, folder=folder)
    words = page_of(folder).words()
    assert ("their older models" in words) == evaluate_nodes
    assert ("only the active nodes" in words) != evaluate_nodes
    (reading,) = read_all([folder])
    worst = result.history[-1]["nodes_loss_max" if evaluate_nodes else "test_loss_max"]
    assert reading.evaluations[-1].metrics["loss"].worst == worst


def test_the_models_of_idle_nodes_are_evaluated() -> None:
    def first(outputs: Tensor, targets: Tensor) -> Tensor:
        return outputs[0, 0]

    test = (np.zeros((1, 1)), TARGETS[:1])
    result = run(
        Teleportation(2, "ring", seed=3),
        test_data=test,
        metrics={"x": first},
        evaluate_every=1,
        evaluate_nodes=True,
    )
    held, z = np.full(N, X0[0]), np.full(2, X0[0])
    for record in result.history:
        nodes = list(result.plan.active(int(record["round"])))
        held[nodes] = z  # what a node has when it trains is all that it has while it is idle
        h = z - RATE * (z - TARGETS[nodes, 0])
        z = weights(result.plan, int(record["round"])) @ h
        newest = held.copy()
        newest[nodes] = z
        found = [record[f"nodes_x{end}"] for end in ("", "_min", "_max")]
        assert found == pytest.approx([newest.mean(), newest.min(), newest.max()])


def test_a_straggler_costs_gossip_time_and_no_accuracy() -> None:
    slow = Network(compute_s=1.0, stragglers=Stragglers(share=0.3, factor=10.0), seed=1)
    even = run(Gossip("ring"), network=Network(compute_s=1.0))
    uneven = run(Gossip("ring"), network=slow)
    assert torch.equal(even.models, uneven.models)
    assert uneven.history[-1]["seconds"] > 5 * even.history[-1]["seconds"]


def test_a_node_that_is_never_there_is_left_out_of_the_plan() -> None:
    online = {node: [] if node == 2 else [(0.0, np.inf)] for node in range(N)}
    away = Network(compute_s=1.0, availability=OnlineTrace(online))
    result = run(Gossip("ring"), network=away, replan_every=2, peer_timeout=1.0)
    assert 2 not in (result.plan.live_in(ROUNDS) or ())
    assert all(record["active"] == N - 1 for record in result.history)


def test_bad_input() -> None:
    with pytest.raises(PlanError, match=r"replan_every must be .*, got 0"):
        run(Gossip("ring"), network=Network(), replan_every=0)
    with pytest.raises(
        PlanError, match=r"peer_timeout must be a finite number of at least 0, got -1.0"
    ):
        run(Gossip("ring"), network=Network(), peer_timeout=-1.0)


def test_averages_in_parts_are_not_compressed_with_momentum() -> None:
    size, nodes = 65_536, 4
    data = [(np.zeros((1, 1), "f4"), np.ones((1, size), "f4"))] * nodes

    def sent(**options: Any) -> int:
        model, strategy = Point(x=np.zeros(size, "f4")), Gossip("complete", **options)
        settings: dict[str, Any] = {"num_rounds": 2, "learning_rate": RATE, "network": Network()}
        return int(simulate(model, half_square, data, strategy, **settings).history[0]["bytes"])

    assert sent(codec="bf16") == (nodes - 1) * size * (2 + 2)
    assert sent(codec="bf16", momentum=0.9) == (nodes - 1) * size * (2 + 4)


def test_the_verdict_is_in_the_result_the_log_and_the_record(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert not str(run(Gossip("ring"), network=Network()).verdict)
    away = OnlineTrace({node: [(0.0, np.inf)] * (node != 2) for node in range(N)})
    assert run(Gossip("ring"), network=Network(availability=away)).verdict.left_out == (2,)
    data = [(np.zeros((1, 1)), TARGETS[:1])] * 3
    still = simulate(Point(x=X0), half_square, data, Gossip(), num_rounds=2, learning_rate=0.0)
    assert still.verdict.is_untrained
    cut_off = run(Gossip("ring"), network=Network(loss_probability=1.0), folder=tmp_path / "run")
    assert cut_off.verdict.no_exchange
    assert caplog.messages[-1] == str(cut_off.verdict)
    assert read_all([tmp_path / "run"])[0].verdict == cut_off.verdict


def test_the_verdict_counts_the_rounds_with_lost_models(tmp_path: Path) -> None:
    network = Network(loss_probability=0.1)
    result = run(Gossip("ring"), 30, network=network, folder=tmp_path / "run")
    count = sum(bool(record["missing"]) for record in result.history)
    assert 3 < count < 30
    assert f"as configured. {count} of 30 rounds lacked the models" in result.verdict.outage_note
    assert not str(result.verdict)
    assert read_all([tmp_path / "run"])[0].verdict == result.verdict


def test_parameters_that_torch_would_train_otherwise_are_named(
    caplog: pytest.LogCaptureFixture,
) -> None:
    model = torch.nn.Linear(1, 3).double()
    model.twin = torch.nn.Parameter(model.weight.T)
    data = [(np.ones((1, 1)), TARGETS[:1])] * 3
    simulate(model, half_square, data, Gossip(), num_rounds=1, learning_rate=RATE, weight_decay=0.1)
    assert caplog.text.count("'weight' and 'twin' share their memory") == 1
    assert caplog.text.count("get no gradient: twin.") == 1
