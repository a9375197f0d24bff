"""With missing models and absent nodes, every algorithm gives the numbers of its formula."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import networkx as nx
import numpy as np
import pytest

from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.server_free.algorithms import GradientTracking
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import Network, Timeline
from flwr_gossip.server_free.topologies import from_networkx
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import SIZE, Calls, initial, play, quadratic_app, to_vector
from support.reference import Train, Vector, with_algorithm

NODES, ROUNDS, RATE = 5, 9, 0.3
X0 = to_vector(initial("float64"))
TARGETS = np.random.default_rng(0).normal(size=(NODES, SIZE))
LOSSY = Network(loss_probability=0.15, seed=1)
CLOSE = {"rtol": 1e-11, "atol": 1e-11}

DIRECTED = from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (0, 3)]))
UNEVEN = from_networkx(nx.diamond_graph())

Make = Callable[..., Decentralized]
GOSSIP = {
    "momentum": partial(Gossip, "ring", momentum=0.9),
    "exact diffusion": partial(Gossip, "ring", algorithm="exact-diffusion"),
    "gradient tracking": partial(Gossip, "ring", algorithm=GradientTracking(keep=0.9)),
    "push-sum": partial(Gossip, DIRECTED, algorithm="push-sum"),
}
ALL = GOSSIP | {
    f"Teleportation, {name}": partial(Teleportation, 4, UNEVEN, algorithm=name)
    for name in ("momentum", "gradient-tracking", "push-sum")
}


def update(z: Vector, node: int, round: int) -> Vector:
    return z - RATE * (z - TARGETS[node])


def vectorized(plan: Plan, **options: Any) -> Vector:
    # Imported here, since the tests of clients run without torch.
    from flwr_gossip.server_free.simulation import simulate
    from support.points import Point, half_square

    data = [(np.zeros((1, 1)), target[None]) for target in TARGETS]
    options |= {"num_rounds": plan.num_rounds, "learning_rate": RATE}
    return simulate(Point(x=X0), half_square, data, plan, **options).models.numpy()


def dropped(plan: Plan) -> set[tuple[int, int, int]]:
    """Return the models that ``LOSSY`` drops. If slots move, some of them lose their own."""
    timeline = Timeline(LOSSY, plan, X0.nbytes)
    steps = [*map(timeline.play, range(1, ROUNDS + 1)), timeline.finish()]
    missing = {edge for step in steps for edge in step.missing}
    assert any(reader == slot or plan.num_slots == NODES for reader, _, slot in missing)
    return missing


def check_clients(result: GossipResult, calls: Calls, train: Train = update) -> None:
    """Compare all models from which clients have trained with the formula."""
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    assert result.plan
    after = [with_algorithm(result.plan, X0, train, rounds, missing) for rounds in range(ROUNDS)]
    for (node, round), z in calls.given.items():
        np.testing.assert_allclose(z, after[round - 1][result.plan.slot(node, round)], **CLOSE)


@pytest.mark.parametrize("make", ALL.values(), ids=ALL)
@pytest.mark.slow  # needs torch
def test_missing_models_in_the_vectorized_runtime(make: Make) -> None:
    plan = make().plan(NODES, ROUNDS)
    expected = with_algorithm(plan, X0, update, ROUNDS, dropped(plan))
    np.testing.assert_allclose(vectorized(plan, network=LOSSY), expected, **CLOSE)


@pytest.mark.parametrize(
    ("name", "over_grpc"),
    [*((name, False) for name in ALL), ("Teleportation, gradient-tracking", True)],
)
@pytest.mark.slow
def test_missing_models_at_clients(
    name: str, over_grpc: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    make = ALL[name]
    plan, accept, calls = make().plan(NODES, ROUNDS), Fetcher.accept, Calls()
    missing = dropped(plan)

    def damaging(self: Fetcher, id: ModelId, answer: Any, oldest: int) -> Any:
        if (plan.slot(self.node, min(id.round + 1, ROUNDS)), id.round, id.slot) in missing:
            answer = Missing(id, "damaged", "its checksum is wrong")
        return accept(self, id, answer, oldest)

    monkeypatch.setattr(Fetcher, "accept", damaging)
    with ExitStack() as stack:
        grid: dict[str, Any] = {}
        if over_grpc:
            hosts = [stack.enter_context(PeerHost()) for _ in range(NODES)]
            grid["node_config"] = lambda node: {"gossip-peer": hosts[node].local_address}
            grid["max_workers"] = NODES
        app, strategy = quadratic_app(calls, update=update), make(fraction_evaluate=0.0)
        result = play(strategy, app, NODES, ROUNDS, initial("float64"), grid=grid)
    assert {(one.reader_slot, one.round, one.slot) for one in result.missing_models} == missing
    check_clients(result, calls)
    is_biased = plan.algorithm.name in ("exact-diffusion", "gradient-tracking")
    assert caplog.text.count("use momentum=0.7 instead") == is_biased


@pytest.mark.parametrize("make", GOSSIP.values(), ids=GOSSIP)
@pytest.mark.slow  # needs torch
def test_a_node_that_returns_in_the_vectorized_runtime(make: Make) -> None:
    plan = make().plan(NODES, ROUNDS).with_live(4, [0, 2, 3, 4]).with_live(7, range(NODES))
    np.testing.assert_allclose(vectorized(plan), with_algorithm(plan, X0, update, ROUNDS), **CLOSE)


@pytest.mark.parametrize("make", GOSSIP.values(), ids=GOSSIP)
@pytest.mark.slow
def test_a_client_that_fails_and_returns(make: Make) -> None:
    def fail(node: int, round: int) -> None:
        if (node, round) == (1, 3):
            raise RuntimeError("out of memory")

    calls = Calls()
    app = quadratic_app(calls, update=update, before_train=fail)
    result = play(make(), app, NODES, ROUNDS, initial("float64"))
    assert (1, ROUNDS) in calls.given
    assert result.plan
    if result.plan.algorithm.name in ("exact-diffusion", "gradient-tracking"):
        assert not result.missing_models
        check_clients(result, calls, lambda z, *turn: z if turn == (1, 3) else update(z, *turn))
    else:
        assert result.missing_models
        check_clients(result, calls)


@pytest.mark.slow  # needs torch
def test_the_error_of_an_absence_fades_if_gradient_tracking_forgets() -> None:
    def error(keep: float) -> float:
        plan = Gossip("ring", algorithm=GradientTracking(keep)).plan(NODES, 200)
        plan = plan.with_live(20, [0, 2, 3, 4]).with_live(21, range(NODES))
        return float(np.abs(vectorized(plan).mean(axis=0) - TARGETS.mean(axis=0)).max())

    assert error(keep=0.95) < 1e-3 < 0.1 < error(keep=1.0)


@pytest.mark.parametrize("name", ["momentum", "exact diffusion", "gradient tracking"])
@pytest.mark.slow  # needs torch
def test_simulate_warns_once_if_missing_models_bias_an_algorithm(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    for network in (Network(), LOSSY):
        vectorized(GOSSIP[name]().plan(NODES, ROUNDS), network=network)
    assert caplog.text.count("use momentum=0.7 instead") == (name != "momentum")
