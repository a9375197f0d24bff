"""In-process, vectorized and dense: three ways to one training, of the same torch model and data.

Also what a history says of each round, recomputed from the dense reference's models.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid, simulate
from flwr_gossip.server_free.topologies import from_matrix, from_networkx
from flwr_gossip.strategies import Gossip, Teleportation
from support.reference import weights

pytestmark = pytest.mark.slow  # needs torch


MakeProblem = Callable[[list[int]], Any]
SIZES = [4, 7, 7, 5, 7, 4]
ROUNDS, RATE = 7, 0.4

# Each node has five neighbours, of which one has the weight 0.2 and the others 0.15.
UNEQUAL = from_matrix(0.05 * np.eye(6)[::-1] + 0.05 * np.eye(6) + 0.15)
DIRECTED = from_networkx(nx.DiGraph([*((i, (i + 1) % 6) for i in range(6)), (0, 2), (0, 4)]))
STRATEGIES = [
    Gossip("ring"),
    Teleportation(3, "ring", seed=2),
    Teleportation(1, seed=3),
    Gossip("ring", algorithm="exact-diffusion"),
    Gossip("one-peer-exponential", algorithm="gradient-tracking"),
    Teleportation(4, "ring", seed=2, momentum=0.5),
    Teleportation(4, "ring", seed=2, algorithm="gradient-tracking"),
    Gossip(DIRECTED),
    Gossip(DIRECTED, momentum=0.5),
    Gossip(DIRECTED, algorithm="push-sum"),
    Gossip(robust=1),
    Gossip(UNEQUAL, robust=1),
    Gossip("ring", average_every=3),
    Teleportation(4, "one-peer-exponential", momentum=0.7, average_every=3),
]


def app_of(problem: Any, evaluated: dict[int, Any]) -> ClientApp:
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        inputs, targets = problem.data[int(ctxt.node_config["partition-id"])]
        problem.load(msg.content["arrays"]["x"].numpy().copy())
        sgd = torch.optim.SGD(problem.parameters, lr=RATE)
        sgd.zero_grad()
        loss = problem.loss(problem.model(inputs), targets)
        loss.backward()
        sgd.step()
        metrics = MetricRecord({"loss": loss.item(), "num-examples": len(inputs)})
        arrays = ArrayRecord({"x": Array(problem.x0)})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        node = int(ctxt.node_config["partition-id"])
        evaluated[node] = msg.content["arrays"]["x"].numpy().copy()
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def in_process(problem: Any, strategy: Any) -> tuple[Any, dict[int, Any]]:
    """Return the mean model, and each node's mixed model after the last round."""
    evaluated: dict[int, Any] = {}
    app, x0 = app_of(problem, evaluated), problem.x0
    if not strategy.settings.average_every:
        strategy.settings = replace(strategy.settings, final_average=False)
    try:
        with InProcessGrid(app, len(problem.data)) as grid:
            result = strategy.start(grid, ArrayRecord({"x": Array(x0)}), num_rounds=ROUNDS)
        return result.arrays["x"].numpy(), evaluated
    finally:
        problem.load(x0)


@pytest.mark.parametrize(
    "strategy",
    [
        *STRATEGIES,
        Gossip("one-peer-exponential", overlap=True),
        Gossip("complete", overlap=True, momentum=0.9),
    ],
    ids=lambda one: f"{one.describe()} {one.settings.method}",
)
def test_three_runtimes_agree_on_one_problem(strategy: Any, make_problem: MakeProblem) -> None:
    problem = make_problem(SIZES)
    plan = strategy.plan(len(SIZES), ROUNDS)
    wanted = problem.reference(plan, learning_rate=RATE)
    vectorized = simulate(
        problem.model, problem.loss, problem.data, strategy, num_rounds=ROUNDS, learning_rate=RATE
    ).models.numpy()
    mean, of_nodes = in_process(problem, strategy)
    slots = np.stack([of_nodes[node] for node in range(plan.num_slots)])
    assert sorted(of_nodes) == list(range(len(SIZES)))
    for one, other in ((vectorized, wanted), (slots, wanted), (slots, vectorized)):
        np.testing.assert_allclose(one, other, rtol=1e-9, atol=1e-12)
    middle = np.median if plan.robust else np.mean
    np.testing.assert_allclose(mean, middle(wanted, axis=0), rtol=1e-9, atol=1e-12)
    assert np.abs(wanted - problem.x0).max() > 0.1


@pytest.mark.parametrize(
    "strategy",
    [
        Gossip("ring", algorithm="exact-diffusion"),
        Gossip(DIRECTED, algorithm="push-sum"),
        Gossip(UNEQUAL, robust=1),
        Gossip("ring", average_every=3),
        Teleportation(1, seed=3),
        Teleportation(4, "ring", seed=2, algorithm="gradient-tracking"),
        Teleportation(4, "one-peer-exponential", momentum=0.7, average_every=3),
    ],
    ids=lambda one: f"{one.describe()} {one.settings.method}",
)
def test_the_history_is_that_of_the_reference(strategy: Any, make_problem: MakeProblem) -> None:
    problem = make_problem(SIZES)
    inputs, targets = problem.data[1]
    result = simulate(
        problem.model,
        problem.loss,
        problem.data,
        strategy,
        num_rounds=ROUNDS,
        learning_rate=RATE,
        test_data=(inputs, targets),
        evaluate_every=1,
    )
    plan, x0 = strategy.plan(len(SIZES), ROUNDS), problem.x0
    before = np.tile(x0, (plan.num_slots, 1))
    for record in result.history:
        round, active = int(record["round"]), plan.active(record["round"])
        losses = [
            loss_of(problem, z, *problem.data[n]) for z, n in zip(before, active, strict=True)
        ]
        assert record["train_loss"] == pytest.approx(np.mean(losses))
        problem.load(x0)
        z = problem.reference(replace(plan, num_rounds=round), learning_rate=RATE)
        distance = ((z - z.mean(axis=0)) ** 2).sum() / len(z)
        assert record["consensus_distance"] == pytest.approx(distance, rel=1e-9, abs=1e-20)
        tested = [loss_of(problem, row, inputs, targets) for row in z]
        assert record["test_loss"] == pytest.approx(np.mean(tested))
        assert record["test_loss_max"] == pytest.approx(max(tested))
        assert record["test_loss_min"] == pytest.approx(min(tested))
        served = loss_of(problem, z.mean(axis=0), inputs, targets)
        assert record["served_loss"] == pytest.approx(served)
        assert record["transfers"] == transfers(plan, round)
        # What belongs to a slot is sent only to its next holder.
        later = plan.active(round + 1) if round < ROUNDS else active
        moved = sum(node != holder for node, holder in zip(active, later, strict=True))
        arrays = record["transfers"] * (1 + len(plan.algorithm.mixed))
        assert record["bytes"] == (arrays + moved * len(plan.algorithm.own)) * x0.nbytes
        before = z
    np.testing.assert_allclose(result.slot_metrics["loss"], tested)
    assert result.slot_metrics["accuracy"].shape == (plan.num_slots,)


def loss_of(problem: Any, vector: Any, inputs: Any, targets: Any) -> float:
    problem.load(vector.copy())
    with torch.no_grad():
        return float(problem.loss(problem.model(inputs), targets))


def transfers(plan: Any, round: int) -> int:
    """Return how many models another node must send, by the definition of a round."""
    w = weights(plan, round)
    senders = plan.active(round)
    receivers = plan.active(round + 1) if round < plan.num_rounds else senders
    needed = {
        (reader, slot)
        for reader in range(plan.num_slots)
        for slot in range(plan.num_slots)
        if w[reader, slot] > 0 or reader == slot
    }
    return sum(receivers[reader] != senders[slot] for reader, slot in needed)


@pytest.mark.parametrize("make", [Gossip, lambda: Teleportation(4, seed=1)])
def test_the_vectorized_runtime_follows_the_same_defaults(make, make_problem) -> None:
    problem, rounds = make_problem(SIZES), 14  # every second one gossips
    result = simulate(
        problem.model, problem.loss, problem.data, make(), num_rounds=rounds, learning_rate=RATE
    )
    x0 = problem.x0
    with InProcessGrid(app_of(problem, {}), len(SIZES)) as grid:
        wanted = make().start(grid, ArrayRecord({"x": Array(x0)}), rounds).arrays["x"].numpy()
    assert len(set(SIZES)) > 1
    for model in result.models.numpy():
        np.testing.assert_allclose(model, wanted, rtol=1e-9, atol=1e-12)
