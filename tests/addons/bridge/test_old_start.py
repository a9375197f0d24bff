"""A notebook starts a wrapped strategy of Flower's old API on a grid."""

from contextlib import nullcontext
from functools import partial
from statistics import fmean

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, RecordDict
from flwr.client import ClientApp, NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod, serverless
from flwr_gossip.addons.bridge import old_api
from flwr_gossip.addons.bridge.flower_loop_run import FlowerLoopRun
from flwr_gossip.addons.bridge.rounds import Reply
from flwr_gossip.server_free.errors import PlanError, RosterError
from flwr_gossip.strategies.loop.start_arguments import StartArguments

NAMED = ArrayRecord({f"w{index}": Array(np.full(1, float(index))) for index in range(12)})
SAMPLED = partial(Teleportation, "sampled")


class Client(NumPyClient):
    def get_parameters(self, config):
        return [np.ones(1)]

    def fit(self, parameters, config):
        return [array + 1 for array in parameters], 1, {}

    def evaluate(self, parameters, config):
        return 0.0, 1, {}


def start(strategy, *args, **kwargs):
    app = ClientApp(lambda context: Client().to_client(), mods=[gossip_mod])
    with InProcessGrid(app, 4) as grid:
        return strategy.start(grid, *args, **kwargs).arrays


@pytest.mark.parametrize("wrap", [serverless, Gossip, SAMPLED])
def test_the_first_model_is_the_given_one_or_that_of_a_client(wrap):
    strategy = wrap(strategy=FedAvg(), folder="")
    assert start(strategy, NAMED, num_rounds=2)["w10"].numpy() == 12
    assert start(strategy)["0"].numpy() == 4


def test_the_model_of_the_strategy_goes_first(caplog):
    strategy = FedAvg(initial_parameters=ndarrays_to_parameters([np.zeros(1)]))
    assert start(serverless(strategy, folder=""), NAMED)["0"].numpy() == 3
    assert "initial_arrays has no effect" in caplog.text
    assert start(serverless(strategy, folder=""))["0"].numpy() == 3


@pytest.mark.parametrize("name", ["evaluate_fn", "initial_arrays"])
def test_a_wrong_argument_is_named(name):
    with pytest.raises(PlanError, match=name):
        start(serverless(FedAvg()), **{name: print})


def test_a_strategy_keeps_its_own_attribute_start():
    strategy = serverless(FedAvg())
    strategy.start = 5
    assert strategy.start == 5


def test_a_sample_that_is_not_followed_names_num_active(caplog):
    class Three(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            client_manager.sample(3)
            return super().configure_fit(server_round, parameters, client_manager)

    start(SAMPLED(strategy=Three(), folder=""))
    assert "write num_active=3" in caplog.text


@pytest.mark.parametrize("fields", [{"loss": 0.5}, {"num_examples": 1, "loss": "low"}])
def test_a_reply_without_its_numbers_is_a_failure(fields):
    reply = Reply(RecordDict({old_api.OLD_RESULT: ConfigRecord(fields)}))
    assert "no number of examples or no loss" in old_api._result(reply)


def test_the_mean_of_a_pooled_metric_is_told_from_its_sum(monkeypatch):
    def aggregate(pairs):
        values, counts = [one["a"] for _, one in pairs], [count for count, _ in pairs]
        return {"a": fmean(values, counts) if is_mean else sum(values)}

    monkeypatch.setattr(Client, "fit", lambda _, arrays, config: (arrays, 1, {"a": 0.3}))
    monkeypatch.setattr(Client, "evaluate", lambda *_: (0.0, 1, {"a": 0.3}))
    for is_mean in (True, False):
        own = FedAvg(
            fit_metrics_aggregation_fn=aggregate, evaluate_metrics_aggregation_fn=aggregate
        )
        with nullcontext() if is_mean else pytest.raises(PlanError, match="of the metric 'a'"):
            start(serverless(own, secure=True, folder=""), ArrayRecord([np.ones(1)]), 1)


def test_a_sample_cannot_include_a_site_without_which_the_run_began(monkeypatch):
    class Five(FedAvg):
        def configure_fit(self, server_round, parameters, client_manager):
            client_manager.sample(5)
            return []

    monkeypatch.setattr(StartArguments, "absent_sites", lambda *_: ("north",))
    with pytest.raises(RosterError, match="asks for 5 nodes, but the run began without north"):
        start(Gossip(strategy=Five(), folder=""), num_rounds=1)


def test_a_server_cannot_train_a_round_twice(monkeypatch):
    def twice(*arguments):
        train(*arguments)
        return train(*arguments)

    train = FlowerLoopRun.train
    monkeypatch.setattr(FlowerLoopRun, "train", twice)
    with pytest.raises(PlanError, match="train a second time in round 1"):
        start(serverless(FedAvg(), folder=""), num_rounds=1)
