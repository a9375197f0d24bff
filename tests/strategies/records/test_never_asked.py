"""The verdict names the nodes that were never asked to train, unless sampling explains it."""

import numpy as np
import pytest
from flwr.app import Message, RecordDict
from flwr.serverapp.strategy import FedAvg
from flwr.serverapp.strategy.strategy_utils import sample_nodes

from flwr_gossip import Gossip, Teleportation, serverless
from flwr_gossip.server_free.plans import holders
from flwr_gossip.server_free.simulation import Network, OnlineTrace
from flwr_gossip.strategies.records.never_asked import never_asked
from support.apps import Calls, play, quadratic_app


class Loyal(FedAvg):
    """Asks for all nodes once, and keeps to the first two that it gets."""

    chosen = ()

    def configure_train(self, server_round, arrays, config, grid):
        self.chosen = self.chosen or sample_nodes(grid, 5, 5)[0][:2]
        config["server-round"] = server_round
        content = RecordDict({"arrays": arrays, "config": config})
        return [Message(content, node, "train") for node in self.chosen]


def assert_names_the_others(result, calls, num_nodes):
    others = set(range(num_nodes)) - {node for node, _ in calls.trained}
    assert others and set(result.verdict.never_trained) == others
    assert "never trained." in str(result.verdict)


@pytest.mark.parametrize(
    "around",
    [
        serverless,
        lambda own: Gossip("complete", strategy=own),
        pytest.param(lambda own: Gossip("ring", strategy=own), marks=pytest.mark.slow),
        pytest.param(lambda own: Teleportation(2, strategy=own), marks=pytest.mark.slow),
    ],
)
def test_a_strategy_keeps_to_the_same_nodes(around):
    calls = Calls()
    result = play(around(Loyal(fraction_evaluate=0.0)), quadratic_app(calls), 5, 12)
    assert_names_the_others(result, calls, 5)


@pytest.mark.slow
def test_a_node_that_teleportation_has_drawn_in_vain_is_named_also_in_a_short_run():
    calls, strategy = Calls(), Teleportation(2, strategy=Loyal(fraction_evaluate=0.0))
    result = play(strategy, quadratic_app(calls), 5, 3)
    drawn = {node for round in (1, 2, 3) for node in holders(Teleportation(2).plan(5, 3), round)}
    in_vain = drawn - {node for node, _ in calls.trained}
    assert in_vain and set(result.verdict.never_trained) == in_vain


@pytest.mark.parametrize("strategy", [Gossip(), Teleportation(2)])
def test_a_device_is_never_online(strategy):
    spans = {node: [(1e9 * (node == 3), np.inf)] for node in range(4)}
    network = Network(compute_s=1.0, availability=OnlineTrace(spans))
    result = play(strategy, quadratic_app(), 4, 2, grid={"network": network})
    assert result.verdict.never_trained == (3,)


def test_a_short_run_that_samples_raises_no_alarm():
    calls = Calls()
    result = play(serverless(FedAvg(fraction_train=0.25)), quadratic_app(calls), 8, 2)
    assert len({node for node, _ in calls.trained}) < 8
    assert str(result.verdict) == ""


@pytest.mark.parametrize(("nodes", "active", "rounds"), [(6, 1, 30), (2_000, 10, 50)])
def test_the_nodes_that_teleportation_has_not_drawn_are_never_named(nodes, active, rounds):
    for seed in range(10):
        plan = Teleportation(active, seed=seed).plan(nodes, rounds)
        drawn = {node for round in range(1, rounds + 1) for node in holders(plan, round)}
        assert never_asked(plan, rounds, drawn, {}) == ()
        first = set(plan.active(1))
        assert set(never_asked(plan, rounds, first, {})) == drawn - first
