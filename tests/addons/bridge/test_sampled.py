"""``num_active="sampled"`` follows the sampling of a project's strategy."""

import logging
import random
import re

import pytest
from flwr.serverapp.strategy import FedAvg, Strategy

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.errors import PlanError
from support.apps import Calls, play, quadratic_app
from support.logs import warnings_in

NODES = 12


def sampled(strategy=None, **options):
    strategy = strategy or FedAvg(fraction_train=0.25, fraction_evaluate=0.0)
    return Teleportation("sampled", strategy=strategy, weighting="equal", folder="", **options)


def trainings(strategy, rounds=4):
    calls = Calls()
    play(strategy, quadratic_app(calls), NODES, rounds)
    return sorted(calls.trained)


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments", [{}, {"fraction_train": 0.8}, {"fraction_train": 0.1, "min_train_nodes": 5}]
)
def test_as_many_nodes_train_as_with_flower(arguments, caplog):
    count = len(trainings(sampled(FedAvg(**arguments)), rounds=2))
    assert not warnings_in(caplog)
    assert count == len(trainings(FedAvg(**arguments), rounds=2))


@pytest.mark.slow
def test_each_run_draws_a_seed_that_repeats_it(caplog):
    caplog.set_level(logging.INFO, "flwr")
    strategy = sampled()
    random.seed(1)
    first = trainings(strategy)
    seed = int(re.search(r"drawn with seed=(\d+)", caplog.text)[1])
    assert trainings(strategy) != first
    assert trainings(sampled(seed=seed)) == first
    random.seed(1)
    assert trainings(strategy) == first


@pytest.mark.slow
def test_a_seed_of_zero_counts_as_given():
    assert trainings(sampled(seed=0)) == trainings(
        Teleportation(3, folder="", fraction_evaluate=0.0)
    )


@pytest.mark.slow
def test_a_resume_takes_the_seed_of_its_checkpoint(tmp_path):
    random.seed(2)
    whole = trainings(sampled())
    random.seed(2)
    begun = trainings(sampled(checkpoint=tmp_path), rounds=2)
    assert sorted(begun + trainings(sampled(resume=tmp_path))) == whole


@pytest.mark.slow
def test_each_job_for_devices_draws_other_nodes_if_its_strategy_samples(tmp_path):
    def job(rounds=2, **options):
        project = FedAvg(fraction_train=0.25, fraction_evaluate=0.0)
        return trainings(Teleportation.for_devices(strategy=project, folder="", **options), rounds)

    random.seed(3)
    first = job()
    assert job() != first
    random.seed(3)
    assert sorted(job(1, checkpoint=tmp_path) + job(resume=tmp_path)) == first


def test_it_needs_a_strategy():
    with pytest.raises(PlanError, match="no strategy whose sampling"):
        trainings(Teleportation("sampled", folder=""))


class Choosing(FedAvg):
    def configure_train(self, *args):
        return list(super().configure_train(*args))[:4]


class FromScratch(Strategy):
    inner = FedAvg()
    summary = inner.summary
    configure_train, aggregate_train = inner.configure_train, inner.aggregate_train
    configure_evaluate, aggregate_evaluate = inner.configure_evaluate, inner.aggregate_evaluate


@pytest.mark.parametrize("kind", [Choosing, FromScratch])
def test_a_number_that_cannot_be_observed_is_named_before_any_training(kind, caplog):
    logged = []
    app = quadratic_app(before_train=lambda *_: logged.append(" ".join(warnings_in(caplog))))
    play(sampled(kind()), app, NODES, 1)
    assert "be observed in advance" in logged[0]


@pytest.mark.parametrize(("nodes", "count"), [(2, 0), (3, 1)])
def test_equal_weights_get_a_warning_above_a_factor_of_two(nodes, count, caplog):
    strategy = Gossip("directed-ring", strategy=FedAvg(fraction_train=0.5), folder="")
    play(strategy, quadratic_app(), nodes, 3)  # node i has i + 1 examples
    assert ["have equal weight" in text for text in warnings_in(caplog)] == [True] * count
