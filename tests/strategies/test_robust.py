"""Robust mixing: false models of a few nodes do not ruin those of the others."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Message

from flwr_gossip.server_free.arrays.mixing import RobustMixture, mix
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, TeleportationSearch
from support.apps import SIZE, Calls, Vector, initial, local_update, play, quadratic_app, to_vector
from support.message_fields import set_fields
from support.reference import dense
from support.report_pages import page_of

NODES, ROUNDS, LIAR = 8, 12, 5
HONEST = [node for node in range(NODES) if node != LIAR]


def test_it_gives_the_numbers_of_the_reference() -> None:
    grid = {"max_workers": NODES}
    strategy = Gossip(robust=1, rounds_per_message=2, evaluate_every=3)
    result = play(strategy, quadratic_app(), NODES, 3, initial("float64"), grid=grid)
    plan = strategy.plan(NODES, 3)
    models = dense(plan, to_vector(initial("float64")), local_update, 3)
    np.testing.assert_allclose(to_vector(result.arrays), np.median(models, axis=0), rtol=1e-12)
    assert Plan.from_json(plan.to_json()) == plan


def similar(z: Vector, node: int, round: int) -> Vector:
    """Return h after a step towards a target that is much the same for all nodes."""
    return z + 0.2 * (1.0 + 0.1 * np.sin(np.arange(z.size) * (node + 1.0)) - z)


def noise(z: Vector, round: int) -> Vector:
    return np.random.default_rng(round).normal(size=SIZE) * 10.0**round


def negated_mean(z: Vector, round: int) -> Vector:
    return -np.mean([similar(z, node, round) for node in HONEST], axis=0)


def trained(lie: Any, **options: Any) -> tuple[Vector, GossipResult]:
    """Return the final models of the honest nodes, and the result."""
    calls = Calls()

    def update(z: Vector, node: int, round: int) -> Vector:
        return lie(z, round) if lie and node == LIAR else similar(z, node, round)

    app = quadratic_app(calls, update=update)
    result = play(Gossip(evaluate_every=ROUNDS, **options), app, NODES, ROUNDS, initial("float64"))
    return np.stack([calls.evaluated[node, ROUNDS] for node in HONEST]), result


@pytest.mark.slow
@pytest.mark.parametrize(("lie", "options"), [(noise, {"momentum": 0.5}), (negated_mean, {})])
def test_a_node_that_lies_does_not_ruin_the_others(lie: Any, options: dict[str, Any]) -> None:
    wanted, honest = trained(None, robust=1, **options)
    robust, result = trained(lie, robust=1, **options)
    plain, _ = trained(lie, topology="random-regular:4", **options)
    moved = np.linalg.norm(wanted - to_vector(initial("float64")), axis=1).mean()
    assert np.linalg.norm(robust - wanted, axis=1).max() < 0.05 * moved
    assert np.linalg.norm(plain - wanted, axis=1).max() > 0.3 * moved
    # The model that the server returns is none of the liar's either.
    assert np.linalg.norm(to_vector(result.arrays) - to_vector(honest.arrays)) < 0.05 * moved
    assert f"Node {LIAR} differs from its neighbours" in str(result)
    assert str(result).count("differs") == 1
    assert "differs" not in str(honest)


@pytest.mark.slow
def test_a_node_cannot_accuse_others_of_more_than_it_has_read() -> None:
    class Accusing(InProcessGrid):
        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            replies = list(super().pull_messages(message_ids))
            for reply in replies:
                is_report = reply.content[RECORD]["kind"] == "report"
                if is_report and reply.metadata.src_node_id == list(self.get_node_ids())[LIAR]:
                    set_fields(reply.content, clipped=[*HONEST, -1, NODES] * ROUNDS)
            return replies

    app = quadratic_app(update=similar)
    result = play(Gossip("complete", robust=1), app, NODES, ROUNDS, grid_type=Accusing)
    assert dict(result.clipped) == dict.fromkeys(HONEST, ROUNDS - 1)
    assert "differs" not in str(result)


@pytest.mark.slow
def test_a_resumed_run_remembers_who_was_clipped(tmp_path: Path) -> None:
    app = quadratic_app(
        update=lambda z, node, t: noise(z, t) if node == LIAR else similar(z, node, t)
    )
    first = play(Gossip(robust=1, checkpoint=tmp_path), app, NODES, 4)
    again = play(Gossip(robust=1, resume=tmp_path), app, NODES, 4)
    assert first.clipped[LIAR] == again.clipped[LIAR] == 3 * 4


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_the_report_names_who_was_clipped_and_how_often(tmp_path: Path) -> None:
    app = quadratic_app(
        update=lambda z, node, t: noise(z, t) if node == LIAR else similar(z, node, t)
    )
    play(Gossip(robust=1, evaluate_every=6, folder=tmp_path / "run"), app, NODES, ROUNDS)
    text = page_of(tmp_path / "run").words()
    assert "Node 5 differs from its neighbours: they clipped 44 of the 44 models" in text
    assert "node 5 clipped" in text
    assert text.count("differs") == 1


@pytest.mark.slow
def test_error_feedback_works_over_a_fixed_topology() -> None:
    exact, coded = (
        trained(negated_mean, topology="exponential", robust=1, codec=codec)[0]
        for codec in ("none", "choco:fp16")
    )
    np.testing.assert_allclose(coded, exact, atol=1e-3)


# --- one mixing step --------------------------------------------------------------------------


def mixed(models: dict[int, Model], own: int = 0) -> tuple[Model, dict[int, float]]:
    mixture = RobustMixture(own, liars=1)
    for slot, model in models.items():
        mixture.add(slot, model, 1 / len(models))
    return mixture.finish(), mixture.clipping_factors


def test_false_statistics_are_clipped_too() -> None:
    models: dict[int, Model] = {
        slot: {
            "w": np.array([1.0 + slot % 2], "f4"),
            "bn.running_var": np.array([1e30 if slot == 3 else 1.0 + slot / 10], "f4"),
            "steps": np.array(slot),
        }
        for slot in range(5)
    }
    result, kept = mixed(models)
    assert kept[3] < 1e-29
    assert 1.0 <= result["bn.running_var"][0] < 1.2
    assert 1.0 <= result["w"][0] < 1.5
    assert result["steps"] == 0


def test_without_the_own_model_the_plain_rule_applies() -> None:
    models: dict[int, Model] = {slot: {"w": np.array([10.0**slot])} for slot in range(1, 5)}
    weights = dict.fromkeys(models, 0.25)
    assert mixed(models)[0]["w"] == mix(models, weights, local_slot=0)["w"]


def test_with_too_few_neighbours_the_own_model_is_kept() -> None:
    models: dict[int, Model] = {slot: {"w": np.array([10.0**slot])} for slot in range(3)}
    assert mixed(models)[0]["w"] == [1.0]


# --- options ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Gossip(robust=-1), "robust must be an integer of at least 0, got -1"),
        (lambda: Gossip("ring", robust=1).plan(9, 1), r"3 neighbours.*'ring'.*'random-regular:4"),
        (
            lambda: Gossip("one-peer-exponential", robust=1).plan(8, 1),
            "node 0 of 'one-peer-exponential' has too few",
        ),
        (
            lambda: Gossip(robust=2).plan(5, 1),
            r"needs 5 neighbours.*'random-regular:6' with 6 or more nodes",
        ),
        (lambda: Gossip(robust=1, codec="choco:fp16").plan(9, 1), "other neighbours each round"),
        (lambda: Gossip(robust=1, algorithm="gradient-tracking"), "leave one of them out"),
        (lambda: Gossip(robust=1, algorithm="exact-diffusion"), "leave one of them out"),
        (lambda: Gossip(robust=1, travelling=["optimizer"]), r"travelling \['optimizer'\]"),
        (lambda: Teleportation(4, robust=1), "comes from another node, which may be Byzantine"),
        (lambda: TeleportationSearch(robust=1), "comes from another node, which may be Byzantine"),
    ],
)
def test_what_does_not_work_with_it_is_refused(make: Any, message: str) -> None:
    with pytest.raises(PlanError, match=message):
        make()


@pytest.mark.parametrize("nodes", [4, 5, 6, 7, 30])
def test_the_default_topology_fits_any_number_of_nodes(nodes: int) -> None:
    plan = Gossip(robust=1).plan(nodes, 2)
    assert plan.topology.max_degree == min(4, nodes - 1)
