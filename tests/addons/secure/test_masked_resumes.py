"""A planned run that ends in a masked round is resumed without losing or repeating its sum."""

import threading
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.resume.client import saved_rounds
from flwr_gossip.addons.secure.client.means import MaskedMeans
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.strategies import serverless
from support.apps import Crash, to_vector
from support.stateful_sites import Killed, Sites, assert_same, deployed_sites, mortal

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]


def examples(node):
    return node  # so the first site has none


def test_a_round_that_only_a_site_without_a_term_has_finished_is_not_lost(tmp_path):
    mean, publish, has_finished = MaskedMeans.mean, Exchange.publish_failure, threading.Event()

    def note(exchange, slot, round, *rest):
        publish(exchange, slot, round, *rest)
        if round == 2:
            has_finished.set()

    def die_in_sum(means, round, *rest):
        if round < 2:
            return mean(means, round, *rest)
        assert has_finished.wait(100)
        is_dead.set()
        raise Crash("the machine is off")

    with deployed_sites(4, own_key=True, examples=examples) as sites:
        with (
            patch.object(Exchange, "publish_failure", note),
            patch.object(MaskedMeans, "mean", die_in_sum),
            mortal(lambda _: False) as is_dead,
            pytest.raises(Killed),
        ):
            sites.start(serverless(FedAvg(fraction_evaluate=0.0), checkpoint=tmp_path), 2)
        result = sites.start(serverless(FedAvg(fraction_evaluate=0.0), resume=tmp_path), 2)
    expected = Sites(4, examples=examples).start(serverless(FedAvg(fraction_evaluate=0.0)), 2)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-9)


def lopsided(node):
    return 1000 if node == 3 else node + 1


def plain(evaluates=False, **options):
    return serverless(FedAvg(fraction_evaluate=float(evaluates)), join_timeout=5, **options)


def die_at(step, sites, strategy):
    with mortal(lambda now: now == step), pytest.raises(Killed):
        sites.start(strategy, 3)


def unbroken(num_rounds, evaluates=False):
    with deployed_sites(4, own_key=True, examples=lopsided) as sites:
        return sites.start(plain(evaluates), num_rounds)


def assert_same_start(result, expected, round):
    """Compare the losses of a round, which depend only on the model with which it began."""
    losses = [run.train_metrics_clientapp[round]["loss"] for run in (result, expected)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-12)


@pytest.fixture
def sites():
    with deployed_sites(4, own_key=True, examples=lopsided) as sites:
        yield sites


@pytest.fixture
def sums():
    """The round of each site's part in a masked sum."""
    rounds, mean = [], MaskedMeans.mean

    def note(means, round, *rest):
        rounds.append(round)
        return mean(means, round, *rest)

    with patch.object(MaskedMeans, "mean", note):
        yield rounds


@pytest.mark.parametrize("options", [{}, {"rounds_per_message": 3}])
def test_each_masked_round_is_an_order_of_its_own(sites, options):
    steps = []
    with mortal(lambda step: bool(steps.append(step))):
        sites.start(plain(**options), 4)
    trainings = [step for step in steps if step.startswith("before training")]
    assert trainings == [f"before training {round}" for round in (1, 2, 3, 4)]


@pytest.mark.parametrize("step", ["before training 2", "after training 2", "after training 3"])
def test_the_result_is_that_of_an_unbroken_run(sites, tmp_path, step):
    die_at(step, sites, plain(True, checkpoint=tmp_path))
    assert_same(sites.start(plain(True, resume=tmp_path), 3), unbroken(3, evaluates=True))
    assert not sites.twice()


@pytest.mark.parametrize("step", ["after training 2", "after line segment 2"])
def test_the_heaviest_site_is_gone_and_stays_in_the_mean(sites, sums, tmp_path, step):
    die_at(step, sites, plain(checkpoint=tmp_path))
    sites.is_connected = lambda node: node != 3
    sites.hosts[3].stop()
    result = sites.start(plain(resume=tmp_path), 3)
    assert sums == [1] * 4 + [2] * 4 + [3] * 3
    assert_same_start(result, unbroken(3), 3)


def test_another_config_does_not_repeat_the_sum(sites, sums, tmp_path):
    die_at("after training 2", sites, plain(checkpoint=tmp_path))
    config = ConfigRecord({"rate": 0.5})
    result = sites.start(plain(resume=tmp_path), 3, train_config=config)
    assert sums.count(2) == 4
    assert_same_start(result, unbroken(3), 3)


def test_a_site_that_cannot_replay_its_round_keeps_its_mean(sites, sums, tmp_path):
    die_at("after training 2", sites, plain(checkpoint=tmp_path))
    with patch.object(saved_rounds, "_release", lambda: "a later one"):
        result = sites.start(plain(resume=tmp_path), 3)
    assert sums.count(2) == 4
    assert_same(result, unbroken(3))
