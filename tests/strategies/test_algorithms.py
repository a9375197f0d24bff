"""Every algorithm gives the numbers of its formula, written as a loop in dense numpy.

Here in one process and over gRPC; for the vectorized simulation see ``test_agreement.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import networkx as nx
import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.algorithms import DSGD, ExactDiffusion, State, Tensors, get_algorithm
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeerClient
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import Kind, Missing
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.server_free.topologies import from_matrix, from_networkx, from_spec
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support import reference
from support.apps import initial, local_update, play, quadratic_app, to_vector

NODES, ROUNDS = 5, 5
CLOSE = {"rtol": 1e-12, "atol": 1e-12}


@dataclass(frozen=True)
class Damped(DSGD):
    """An algorithm of the user's own: it publishes only a part of each update."""

    part: float = 0.5

    def before_training(self, state: State) -> tuple[Any, Any]:
        return state.model, state.model

    def after_training(self, trained: Any, kept: Any) -> State:
        return State(kept + self.part * (trained - kept))


def damped(plan: Plan, x0: Any, train: Any, num_rounds: int) -> Any:
    return reference.dense(plan, x0, lambda z, *at: (z + train(z.copy(), *at)) / 2, num_rounds)


# Its smallest eigenvalue, -0.81, is too small for exact diffusion without a change.
ONLY_NEIGHBOURS = from_matrix((np.roll(np.eye(NODES), 1, 0) + np.roll(np.eye(NODES), -1, 0)) / 2)

# Node 0 has three readers, and node 4 has one.
DIRECTED = from_networkx(nx.DiGraph([(0, 1), (1, 2), (2, 3), (3, 4), (4, 0), (0, 2), (0, 3)]))

Case = tuple[Callable[..., Decentralized], Callable[..., Any]]
CASES: dict[str, Case] = {
    "momentum": (partial(Gossip, "ring", momentum=0.9), partial(reference.momentum, beta=0.9)),
    "momentum, Teleportation": (
        partial(Teleportation, 4, "ring", seed=2, momentum=0.5),
        partial(reference.momentum, beta=0.5),
    ),
    "momentum, one slot": (
        partial(Teleportation, 1, momentum=0.9),
        partial(reference.momentum, beta=0.9),
    ),
    "exact diffusion": (
        partial(Gossip, "ring", algorithm="exact-diffusion"),
        partial(reference.exact_diffusion, keep=0.99),
    ),
    "exact diffusion, W halved": (
        partial(Gossip, ONLY_NEIGHBOURS, algorithm=ExactDiffusion(keep=1.0)),
        partial(reference.exact_diffusion, keep=1.0),
    ),
    "gradient tracking": (
        partial(Gossip, "one-peer-exponential", algorithm="gradient-tracking"),
        reference.gradient_tracking,
    ),
    "gradient tracking, directed graph": (
        partial(Gossip, DIRECTED, algorithm="gradient-tracking"),
        reference.gradient_tracking,
    ),
    "gradient tracking, Teleportation": (
        partial(Teleportation, 4, "ring", seed=2, algorithm="gradient-tracking"),
        reference.gradient_tracking,
    ),
    "push-sum": (partial(Gossip, "star", algorithm="push-sum"), reference.push_sum),
    "push-sum, directed graph": (
        partial(Gossip, DIRECTED, algorithm="push-sum"),
        reference.push_sum,
    ),
    "push-sum, Teleportation": (
        partial(Teleportation, 4, "star", seed=2, algorithm="push-sum"),
        reference.push_sum,
    ),
    "the user's own": (partial(Gossip, "ring", algorithm=Damped(0.5)), damped),
}
each_case = pytest.mark.parametrize(("make", "formula"), CASES.values(), ids=CASES)


def expected(strategy: Decentralized, formula: Callable[..., Any], nodes: int = NODES) -> Any:
    plan, x0 = strategy.plan(nodes, ROUNDS), to_vector(initial("float64"))
    models = formula(plan, x0, local_update, ROUNDS)
    assert (
        nodes == 1 or np.abs(models - reference.dense(plan, x0, local_update, ROUNDS)).max() > 1e-3
    )
    return models.mean(axis=0)


@each_case
@pytest.mark.slow
def test_in_one_process(make: Callable[..., Decentralized], formula: Callable[..., Any]) -> None:
    result = play(make(evaluate_every=3), quadratic_app(), NODES, ROUNDS, initial("float64"))
    np.testing.assert_allclose(to_vector(result.arrays), expected(make(), formula), **CLOSE)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "dtype", "tolerance"),
    [
        ("momentum, Teleportation", "float16", 2e-2),
        ("exact diffusion", "float16", 2e-2),
        ("exact diffusion, W halved", "float32", 1e-5),
        ("gradient tracking", "float16", 2e-2),
        ("push-sum, directed graph", "float16", 2e-2),
        ("the user's own", "float32", 1e-5),
    ],
)
def test_with_less_precision(name: str, dtype: str, tolerance: float) -> None:
    make, formula = CASES[name]
    result = play(make(evaluate_every=3), quadratic_app(), NODES, ROUNDS, initial(dtype))
    assert {array.dtype for array in result.arrays.values()} == {dtype}
    np.testing.assert_allclose(to_vector(result.arrays), expected(make(), formula), atol=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["momentum, Teleportation", "push-sum, directed graph"])
def test_over_grpc_in_segments(name: str, hosts: list[PeerHost]) -> None:
    make, formula = CASES[name]
    grid = {
        "max_workers": NODES,
        "node_config": lambda node: {"gossip-peer": hosts[node].local_address},
    }
    strategy = make(rounds_per_message=3, evaluate_every=ROUNDS)
    result = play(strategy, quadratic_app(), NODES, ROUNDS, initial("float64"), grid=grid)
    assert not result.missing_models
    np.testing.assert_allclose(to_vector(result.arrays), expected(strategy, formula), **CLOSE)


@pytest.mark.parametrize("name", ["momentum", "exact diffusion", "gradient tracking", "push-sum"])
def test_a_single_node(name: str) -> None:
    make, formula = CASES[name]
    result = play(make(evaluate_every=3), quadratic_app(), 1, ROUNDS, initial("float64"))
    np.testing.assert_allclose(to_vector(result.arrays), expected(make(), formula, 1), **CLOSE)


def test_arithmetic_changes_only_the_weights() -> None:
    def model(w: list[float], other: int) -> Tensors:
        return Tensors(
            w=np.array(w, np.float32),
            steps=np.array(other),
            **{"bn.running_var": np.array([other], np.float32)},
        )

    left, right = model([1.0, 2.0], 7), model([0.5, 0.5], 1)
    for result, w in ((left + right, [1.5, 2.5]), (left - right, [0.5, 1.5]), (2.0 * left, [2, 4])):
        assert (result["w"].tolist(), result["w"].dtype, result["steps"]) == (w, np.float32, 7)
        assert result["bn.running_var"] == [7]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "sgd"}, r"algorithm must be one of d-sgd, momentum.*, got 'sgd'"),
        ({"algorithm": "push-sum", "robust": 1}, "robust is 1 and algorithm 'push-sum'"),
        ({"algorithm": "push-sum", "max_staleness": 2}, "and algorithm 'push-sum'"),
        ({"algorithm": 3}, "algorithm must be .*, got 3"),
        ({"momentum": 1.0}, "momentum must be between 0 and 0.999, got 1.0"),
        ({"momentum": "0.9"}, "momentum must be between 0 and 0.999, got '0.9'"),
        ({"momentum": float("nan")}, "momentum must be .*, got nan"),
        ({"momentum": 0.9, "algorithm": "exact-diffusion"}, "leave one of them out"),
    ],
)
def test_invalid_options(options: dict[str, Any], message: str) -> None:
    with pytest.raises(PlanError, match=message):
        Gossip(**options)


def test_exact_diffusion_says_where_it_works() -> None:
    with pytest.raises(PlanError, match="neighbours that stay the same"):
        Gossip("one-peer-exponential", algorithm="exact-diffusion").plan(8, 1)
    with pytest.raises(PlanError, match="weigh each other equally"):
        Gossip(DIRECTED, algorithm="exact-diffusion").plan(NODES, 1)
    with pytest.raises(PlanError, match="Teleportation moves a slot to another node"):
        Teleportation(4, algorithm="exact-diffusion")


def test_push_sum_refuses_a_new_graph_in_each_round() -> None:
    with pytest.raises(PlanError, match="'push-sum' does not work with topology 'random-regular:2"):
        Gossip("random-regular:2", algorithm="push-sum").plan(8, 1)


def test_the_masses_of_push_sum_in_any_round() -> None:
    phases = [from_spec(spec, 40).matrix(1) for spec in ("chain", "chain", "binary-tree")]
    plan = Gossip(from_matrix(phases), algorithm="push-sum").plan(40, 300)
    masses = [np.ones(40)]
    for w in phases * 100:
        masses.append((w > 0) / (w > 0).sum(axis=0) @ masses[-1])
    for round in (200, 1, 65, 64, 66, 300, 129):
        np.testing.assert_allclose(plan.masses(round), masses[round - 1], **CLOSE)


def test_an_algorithm_that_a_client_lacks_is_explained() -> None:
    with pytest.raises(
        PlanError, match=r"cannot import the algorithm 'nowhere:Mine'.*module of your"
    ):
        get_algorithm("nowhere:Mine")
    with pytest.raises(PlanError, match=r"'numpy:array' is not a subclass of"):
        get_algorithm("numpy:array")


def test_integers_and_batch_statistics_are_mixed_as_without_momentum() -> None:
    x0 = {"w": np.ones(3), "bn.running_var": np.ones(2), "steps": np.array(0)}
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node, given = int(ctxt.node_config["partition-id"]), from_record(msg.content["arrays"])
        arrays = {
            "w": given["w"] - 0.1 * (given["w"] - node),
            "bn.running_var": given["bn.running_var"] / 2 + node,
            "steps": given["steps"] + node,
        }
        content = {"arrays": to_record(arrays), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(content), reply_to=msg)

    def run(**options: float) -> dict[str, Any]:
        with InProcessGrid(app, NODES) as grid:
            strategy = Gossip("ring", fraction_evaluate=0.0, fetch_models=1, **options)
            return from_record(strategy.start(grid, to_record(x0), num_rounds=4).arrays)

    plain, moving = run(), run(momentum=0.9)
    assert np.abs(plain["w"] - moving["w"]).max() > 0.01
    for name in ("bn.running_var", "steps"):
        np.testing.assert_array_equal(plain[name], moving[name])


def test_half_the_weight_stays_with_the_own_slot_of_a_lazy_topology() -> None:
    torus = from_spec("torus:3x4", 12)
    plan = Gossip("torus:3x4", algorithm="exact-diffusion").plan(12, 1)
    np.testing.assert_allclose(plan.topology.matrix(1), (np.eye(12) + torus.matrix(1)) / 2)
    assert Plan.from_json(plan.to_json()) == plan


class WithParameter(DSGD):
    def __init__(self, part: float) -> None:
        self.part = part


class Undeclared(DSGD):
    def init(self, model: Any) -> State:
        return State(model, own={"velocity": model})


class Forgotten(DSGD):
    own = ("velocity",)

    def init(self, model: Any) -> State:
        return State(model, own={"velocity": model})


class WithoutState(DSGD):
    def after_training(self, trained: Any, kept: Any) -> Any:
        return trained


class OneValue(DSGD):
    def before_training(self, state: State) -> Any:
        return state.model


class Fails(DSGD):
    def before_training(self, state: State) -> Any:
        return state.model / 2, None


@pytest.mark.parametrize(
    ("algorithm", "message"),
    [
        (WithParameter(0.1), r"WithParameter has the parameters part.*@dataclass\(frozen=True\)"),
        (Damped(part=print), "a parameter must be a number.*, got a builtin_function_or_method"),
        (Undeclared(), r"init returned a State with own \('velocity',\), but the class has own"),
        (Forgotten(), r"after_training returned a State with own \(\), but the class has own"),
        (WithoutState(), "after_training returned a Tensors, but must return a State"),
        (OneValue(), "before_training must return two values, got a Tensors"),
        (Fails(), r"Fails does not work: TypeError: .*\(test_algorithms.py, line \d+\)"),
    ],
)
def test_a_mistake_in_an_own_algorithm_is_found_before_the_run(
    algorithm: Any, message: str
) -> None:
    with pytest.raises(PlanError, match=message):
        play(Gossip("ring", algorithm=algorithm), quadratic_app(), 2, 1, initial("float64"))


def test_the_class_of_an_algorithm_is_no_algorithm() -> None:
    with pytest.raises(
        PlanError, match=r"algorithm must be an instance, got a class: write Damped\(\)"
    ):
        Gossip(algorithm=Damped)  # type: ignore[arg-type]


def test_private_names_may_come_from_a_generator() -> None:
    assert Gossip(private=(name for name in ["head.*"])).settings.private == ("head.*",)  # type: ignore[arg-type]


def test_nobody_waits_for_the_momentum_of_a_model_without_weights(monkeypatch):
    fetch, answers = InProcessPeerClient.fetch, []

    def watched(self, wants, *args):
        found = fetch(self, wants, *args)
        answers.extend(one for id, one in zip(wants, found, strict=True) if id.kind == Kind.PRIVATE)
        return found

    monkeypatch.setattr(InProcessPeerClient, "fetch", watched)
    play(Gossip(momentum=0.9, roles={"*": "statistics"}), quadratic_app(), 3, 2)
    assert answers
    assert not any(isinstance(answer, Missing) for answer in answers)
