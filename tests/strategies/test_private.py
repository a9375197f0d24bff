"""Private layers: each node trains and evaluates with its own, and no other node gets them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.options import TABLE
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation, TeleportationSearch
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import play

NODES, ROUNDS = 4, 6
INITIAL = {
    "body": np.zeros(65),
    "head.w": np.full(2, 5.0),
    "tail": np.ones(1),
    "head.b": np.ones(1),
}


def app(evaluated: dict[int, dict[str, Any]]) -> ClientApp:
    """Return an app whose node i adds i + 1 to every array in each round."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, given = int(ctxt.node_config["partition-id"]), from_record(msg.content["arrays"])
        assert list(given) == list(INITIAL)
        trained = to_record({name: array + node + 1 for name, array in given.items()})
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": trained, "metrics": metrics}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        model = from_record(msg.content["arrays"])
        evaluated[int(ctxt.node_config["partition-id"])] = model
        metrics = MetricRecord({"num-examples": 1, "head": float(model["head.b"][0])})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def run(strategy: Decentralized, **grid: Any) -> tuple[Any, dict[int, dict[str, Any]]]:
    evaluated: dict[int, dict[str, Any]] = {}
    with InProcessGrid(app(evaluated), NODES, **grid) as opened:
        result = strategy.start(opened, to_record(INITIAL), num_rounds=ROUNDS)
    return result, evaluated


STRATEGIES: list[Callable[..., Decentralized]] = [
    lambda **options: Gossip("ring", **options),
    lambda **options: Gossip("ring", momentum=0.5, codec="fp16", **options),
    lambda **options: Teleportation(2, "ring", seed=1, **options),
]


@pytest.mark.parametrize(
    ("make", "on_peers"),
    list(zip(STRATEGIES, (False, False, True), strict=True)),
    ids=["gossip", "fp16", "teleportation"],
)
@pytest.mark.slow
def test_each_node_has_its_own(
    make: Callable[..., Decentralized], on_peers: bool, hosts: list[PeerHost]
) -> None:
    strategy = make(private=["head.*"], rounds_per_message=3, evaluate_every=ROUNDS)
    plain, _ = run(make(evaluate_every=ROUNDS))
    addresses = {
        "max_workers": NODES,
        "node_config": lambda node: {"gossip-peer": hosts[node].local_address},
    }
    for grid in ({}, addresses) if on_peers else ({},):
        result, evaluated = run(strategy, **grid)
        assert not result.missing_models
        assert not result.failures
        plan = strategy.plan(NODES, ROUNDS)
        for node in range(NODES):
            trained = sum(plan.slot(node, round) is not None for round in range(1, ROUNDS + 1))
            np.testing.assert_allclose(evaluated[node]["head.w"], 5.0 + trained * (node + 1))
            np.testing.assert_allclose(evaluated[node]["head.b"], 1.0 + trained * (node + 1))
        arrays, shared = from_record(result.arrays), from_record(plain.arrays)
        assert list(arrays) == list(INITIAL)
        for name in ("body", "tail"):
            np.testing.assert_allclose(arrays[name], shared[name], rtol=1e-12)
        for name in ("head.w", "head.b"):
            np.testing.assert_array_equal(arrays[name], INITIAL[name])


def test_the_server_is_told_which_layers_it_evaluates(caplog: pytest.LogCaptureFixture) -> None:
    seen: list[ArrayRecord] = []
    with InProcessGrid(app({}), NODES) as grid:
        Gossip("ring", private=["head.b"]).start(
            grid, to_record(INITIAL), num_rounds=2, evaluate_fn=lambda _, model: seen.append(model)
        )
    assert [from_record(model)["head.b"].tolist() for model in seen] == [[1.0]] * len(seen)
    assert caplog.text.count("['head.b'], but evaluate_fn gets the private layers") == 1


@pytest.mark.parametrize(
    ("private", "message"),
    [
        (["haed.*"], r"private has 'haed\.\*', which matches no array of the model; .* body, head"),
        (["*"], "leaves no array to exchange"),
        ([3], r"private must contain names and patterns.*, got 3"),
        ("head.*", r"must be a list of names, such as \['head"),
    ],
)
def test_invalid_patterns(private: Any, message: str) -> None:
    with InProcessGrid(app({}), NODES) as grid, pytest.raises(PlanError, match=message):
        Gossip("ring", private=private).start(grid, to_record(INITIAL), num_rounds=1)


def body_and_head_app(update: Callable[[int, np.ndarray, np.ndarray], np.ndarray]) -> ClientApp:
    """Return an app that trains the body with ``update``; the head that fits is its negative."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        model = from_record(msg.content["arrays"])
        new = update(int(ctxt.node_config["partition-id"]), model["body"], model["head"])
        arrays = to_record({"body": new, "head": -new})
        return Message(RecordDict({"arrays": arrays}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        model = from_record(msg.content["arrays"])
        metrics = MetricRecord({"loss": float(np.abs(model["body"] + model["head"]).sum())})
        return Message(RecordDict({"metrics": metrics}), reply_to=msg)

    return app


def test_cross_site_is_refused_since_it_would_test_models_that_nobody_has(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(PlanError, match=r"private is \['head'\] and compare 'cross-site'"):
        Gossip(private=["head"], compare="cross-site")
    monkeypatch.setitem(TABLE, "private", ())
    app = body_and_head_app(lambda node, body, head: np.eye(2)[node])
    arrays = to_record({"body": np.zeros(2), "head": np.zeros(2)})
    alone = play(Gossip(private=["head"], compare="cross-site"), app, 2, 1, arrays).alone
    assert alone is not None and alone.evaluate_metrics_clientapp[1]["loss-max"] == 0
    assert alone.cross_site[0][1]["loss"] == 2  # of a model that is perfect on any data


def test_a_search_is_refused_since_its_candidates_would_share_the_layers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with pytest.raises(PlanError, match=r"private is \['head'\], but a search "):
        TeleportationSearch(private=["head"])
    monkeypatch.setitem(TABLE, "private", ())
    is_foreign = []

    def update(node: int, body: np.ndarray, head: np.ndarray) -> np.ndarray:
        # Round 1 marks the bodies. Candidates never mix, so their marks stay apart.
        is_foreign.append(head.any() and not (head * body).any())
        return body if body.any() else np.eye(3)[node]

    arrays = to_record({"body": np.zeros(3), "head": np.zeros(3)})
    play(TeleportationSearch(private=["head"]), body_and_head_app(update), 3, ROUNDS, arrays)
    assert any(is_foreign)
