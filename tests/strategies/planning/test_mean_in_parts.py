"""No node downloads all models for a mean, or to mix a round once more: over real peers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from msgspec import structs

from flwr_gossip.clients.exchange.offers import Offers
from flwr_gossip.server_free.arrays import trees
from flwr_gossip.server_free.peers.client.fetch import Fetch
from flwr_gossip.server_free.peers.types import Kind, Missing, ModelId
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from support import apps, reference
from support.apps import Calls, deployed, local_update, play, quadratic_app, to_vector

from ..loop.test_stop_in_segment import StoppedRun

pytestmark = pytest.mark.usefixtures("equal_lines", "patient_probes", "running_clock")

NODES, ROUNDS, SIZE = 6, 2, 24_000
CLOSE: dict[str, Any] = {"rtol": 1e-12, "atol": 1e-12}
IN_PARTS = 2 * (NODES - 1) / NODES
"""The models that a node receives for an exact average."""


class Received:
    """The models that each node has received from others, counted in bytes where they arrive."""

    def __init__(self) -> None:
        self.transfers: list[tuple[int, ModelId, float]] = []

    def by_node(self, is_counted: Callable[[ModelId], bool] = lambda id: True) -> Counter[int]:
        models: Any = Counter()
        for node, id, size in self.transfers:
            models[node] += size if is_counted(id) else 0
        return models

    def most(self, is_counted: Callable[[ModelId], bool] = lambda id: True) -> float:
        return round(max(self.by_node(is_counted).values()), 2)


def is_for_mean(id: ModelId) -> bool:
    return id.kind in (Kind.MIXED, Kind.MEAN, Kind.FINAL)


@pytest.fixture(autouse=True)
def received(monkeypatch: pytest.MonkeyPatch) -> Received:
    monkeypatch.setattr(apps, "SHAPES", {"w": (SIZE - 4,), "b": (4,)})
    monkeypatch.setattr(apps, "SIZE", SIZE)
    found, receive = Received(), Fetch._receive

    async def counted(self: Fetch, line: Any, call: Any, header: Any, *rest: Any) -> Any:
        model = await receive(self, line, call, header, *rest)
        context, id = self.shared.context, self.deadline.id
        if model is not None and not context.is_own(id):
            found.transfers.append((context.node, id, header.nbytes / (8 * SIZE)))
        return model

    monkeypatch.setattr(Fetch, "_receive", counted)
    return found


@pytest.fixture
def small_cells(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give eight nodes two levels."""
    monkeypatch.setattr(trees, "MAX_SUBGROUP_SIZE", 3)
    trees.tree.cache_clear()
    yield
    trees.tree.cache_clear()


@pytest.fixture
def eight_hosts() -> Iterator[list[Any]]:
    with apps.peers(8) as hosts:
        yield hosts


def x0() -> np.ndarray:
    return to_vector(apps.initial("float64"))


def mixed(result: GossipResult, round: int = ROUNDS) -> np.ndarray:
    assert result.plan is not None
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    return reference.dense(result.plan, x0(), local_update, round, missing)


def check_mean(result: GossipResult, calls: Calls, models: np.ndarray, slots: Any) -> None:
    """Check the final model, and that all nodes which evaluated it had its bits."""
    assert result.served_slots == tuple(slots)
    mean = to_vector(result.arrays)
    np.testing.assert_allclose(mean, models[list(slots)].mean(axis=0), **CLOSE)
    final = [z for (_, round), z in calls.evaluated.items() if round == result.served_round]
    assert len(final) >= len(slots)
    for z in final:
        np.testing.assert_array_equal(z, mean)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [Teleportation(5, "ring", seed=2), Gossip("ring", codec="choco:fp16")],
    ids=["Teleportation", "no parts in the rounds"],
)
def test_the_final_mean_costs_a_node_two_models(strategy, hosts, received) -> None:
    calls = Calls()
    result = deployed(strategy, hosts, calls, 1)
    check_mean(result, calls, mixed(result, 1), range(result.plan.num_slots))
    assert received.most(is_for_mean) <= 2


@pytest.mark.slow
def test_levels_keep_the_weights_of_the_models(eight_hosts, received, small_cells) -> None:
    strategy, app = Gossip("ring", weighting="examples"), quadratic_app()
    alone = play(strategy, app, 8, ROUNDS, apps.initial("float64"))
    result = deployed(strategy, eight_hosts, None, ROUNDS)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(alone.arrays), **CLOSE)
    assert received.most(is_for_mean) <= 2.5


@pytest.mark.slow
def test_momentum_on_a_complete_graph(hosts, received) -> None:
    calls, strategy = Calls(), Gossip("complete", momentum=0.5)
    result = deployed(strategy, hosts, calls, ROUNDS)
    models = reference.momentum(result.plan, x0(), local_update, ROUNDS, 0.5)
    check_mean(result, calls, models, [0])
    np.testing.assert_allclose(to_vector(result.arrays), models.mean(axis=0), **CLOSE)
    assert received.most(lambda id: id.kind == Kind.MIXED) == 0  # nothing is added up again


@pytest.mark.parametrize("topology", ["complete", "ring"])
@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_dead_node_costs_the_holder_one_more_model(topology, eight_hosts, received) -> None:
    def die(node: int, round: int) -> None:
        if (node, round) == (5, ROUNDS):
            eight_hosts[5].stop()

    calls, strategy = Calls(), Gossip(topology, weighting="equal", peer_timeout=5.0)
    result = deployed(strategy, eight_hosts, calls, ROUNDS, before_train=die)
    check_mean(result, calls, mixed(result), [0, 1, 2, 3, 4, 6, 7])
    assert received.most(is_for_mean) <= 2.5


@pytest.mark.parametrize(
    ("reader", "slots"),
    [(1, range(8)), (0, [0, 1, 3, 4, 5, 6, 7])],
    ids=["at an owner", "at the holder"],
)
@pytest.mark.slow
def test_all_parts_have_the_same_models_if_one_is_missing(
    reader, slots, eight_hosts, small_cells, monkeypatch
) -> None:
    fetch = Offers.fetch

    def without_node_2(self: Offers, wanted: Any, *rest: Any) -> Any:
        for answer in fetch(self, wanted, *rest):
            is_cut = (self.peer_client.context.node, answer.id.node) == (reader, 2)
            yield Missing(answer.id, "silent", "cut") if is_cut else answer

    monkeypatch.setattr(Offers, "fetch", without_node_2)
    calls = Calls()
    result = deployed(Gossip("ring", weighting="equal"), eight_hosts, calls, 1)
    check_mean(result, calls, mixed(result, 1), slots)


@pytest.mark.slow
def test_an_invalid_sum_is_computed_again(hosts, monkeypatch) -> None:
    store = Offers.store

    def spoil(self: Offers, place: int, one: Any) -> None:
        if one.id.node == 3:
            one = structs.replace(
                one, model={name: np.nan * part for name, part in one.model.items()}
            )
        if one.id.node == 4:
            one = structs.replace(one, metadata=structs.replace(one.metadata, missing_slots=None))
        store(self, place, one)

    monkeypatch.setattr(Offers, "store", spoil)
    calls = Calls()
    result = deployed(Gossip("ring", weighting="equal"), hosts, calls, 1)
    check_mean(result, calls, mixed(result, 1), range(NODES))


@pytest.mark.slow
def test_a_pause_and_a_stop_after_it_mix_once(hosts, received) -> None:
    calls = Calls()
    result = play(
        Gossip("complete", weighting="equal", evaluate_every=1),
        quadratic_app(calls),
        NODES,
        5,
        apps.initial("float64"),
        grid=apps.over_grpc(hosts),
        should_stop=lambda round, _: round == ROUNDS,
        evaluate_fn=lambda *_: None,
    )
    np.testing.assert_allclose(to_vector(result.arrays), mixed(result)[0], **CLOSE)
    for node in range(NODES):
        np.testing.assert_allclose(calls.evaluated[node, 1], mixed(result, 1)[node], **CLOSE)
    # The pause, and the start of the next round.
    assert received.most(lambda id: not is_for_mean(id)) <= (2 * ROUNDS - 1) * IN_PARTS + 0.01
    assert received.most(is_for_mean) <= 2


@pytest.mark.slow
def test_the_nodes_mix_together_after_a_stop(hosts, received, tmp_path) -> None:
    run = StoppedRun(tmp_path)
    result = run.play(Gossip, hosts, topology="complete")
    last = result.served_round
    assert last < 10
    np.testing.assert_allclose(to_vector(result.arrays), mixed(result, last)[0], **CLOSE)
    assert received.most(lambda id: id.round >= last and id.kind == Kind.PART) <= 2
    assert received.most(is_for_mean) <= 2


@pytest.mark.slow
@pytest.mark.usefixtures("early_parts")
def test_nodes_that_only_evaluate_get_the_mean_from_one_that_has_averaged(hosts, received) -> None:
    strategy = serverless(FedAvg(fraction_train=0.75))
    with InProcessGrid(quadratic_app(), NODES, **apps.over_grpc(hosts)) as grid:
        result = strategy.start(grid, apps.initial("float64"), 2)
    idle = set(range(NODES)).difference(result.plan.active(1))
    models = received.by_node(lambda id: id.round == 1)
    assert {round(models[node], 2) for node in idle} == {1}


@pytest.mark.slow
def test_the_nodes_of_an_ordered_run_mix_together_when_it_resumes(
    hosts, received, tmp_path: Path
) -> None:
    class Own(FedAvg):
        def configure_train(self, *arguments: Any) -> Any:
            return super().configure_train(*arguments)

    options = {"fraction_evaluate": 0.0, "min_available_nodes": NODES, "min_train_nodes": NODES}
    deployed(serverless(Own(**options), checkpoint=tmp_path), hosts, None, 1)
    received.transfers.clear()
    result = deployed(serverless(Own(**options), resume=tmp_path), hosts, None, 2)
    flower = play(Own(**options), quadratic_app(mods=[]), NODES, 2, apps.initial("float64"))
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(flower.arrays), **CLOSE)
    assert received.most() <= 2 * IN_PARTS + 0.01


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", [Gossip("complete", momentum=0.5), Gossip("complete")], ids=["momentum", "complete"]
)
def test_the_clock_moves_the_bytes_of_a_deployment(strategy, hosts, received) -> None:
    """It does not play the final model's way to the nodes, so they do not evaluate."""
    strategy.settings = replace(strategy.settings, fraction_evaluate=0.0)
    network = Network(server_bytes_per_s=1e9)
    arrays = apps.initial("float64")
    simulated = play(strategy, quadratic_app(), NODES, 1, arrays, grid={"network": network})
    deployed(strategy, hosts, None, 1)
    real = 8 * SIZE * received.by_node().total()
    assert simulated.traffic.bytes_between_clients == pytest.approx(real, rel=0.01)
