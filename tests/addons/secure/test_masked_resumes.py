"""A planned run that ends in a masked round is resumed without losing or repeating its sum."""

import random
import threading
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

from flwr_gossip.addons.secure.client.means import MaskedMeans, Mean
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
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

    def die_in_sum(means, round, *rest, **named):
        if round < 2:
            return mean(means, round, *rest, **named)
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

    def note(means, round, *rest, **named):
        rounds.append(round)
        return mean(means, round, *rest, **named)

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
def test_the_result_is_that_of_an_unbroken_run(sites, sums, tmp_path, step):
    die_at(step, sites, plain(True, checkpoint=tmp_path))
    result = sites.start(plain(True, resume=tmp_path), 3)
    assert sums == [1] * 4 + [2] * 4 + [3] * 4
    assert_same(result, unbroken(3, evaluates=True))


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


def test_the_mean_stays_if_no_site_can_train_its_round_again(sites, sums, tmp_path):
    def fail(node, round):
        assert round != 2

    die_at("after training 2", sites, plain(checkpoint=tmp_path))
    with patch.object(sites, "before_train", fail), pytest.raises(NoNodesLeft, match="round 2"):
        sites.start(plain(resume=tmp_path), 3)
    result = sites.start(plain(resume=tmp_path), 3)
    assert sums.count(2) == 4
    assert_same_start(result, unbroken(3), 3)


def die_in_long_order(sites, strategy):
    """Leave the checkpoint of round 1, as a release that has summed rounds 2 and 3 in one order."""
    lengths = patch.object(SegmentScheduler, "last_round", lambda _, t, *__, **___: 2 * t - 1)
    with lengths, mortal(lambda step: step == "after training 2"), pytest.raises(Killed):
        sites.start(strategy, 4)


@pytest.fixture
def long_order(sites, tmp_path):
    die_in_long_order(sites, plain(checkpoint=tmp_path / "saved"))
    return tmp_path / "saved"


@pytest.mark.parametrize(("examples", "fraction"), [(examples, 1.0), (lopsided, 0.6)])
def test_a_long_order_needs_no_site_that_had_no_part_in_a_round(examples, fraction, tmp_path):
    def sampling(**options):
        return serverless(FedAvg(fraction_train=fraction, fraction_evaluate=0.0), **options)

    with deployed_sites(5, own_key=True, examples=examples) as sites:
        random.seed(0)
        die_in_long_order(sites, sampling(checkpoint=tmp_path))
        result = sites.start(sampling(resume=tmp_path), 4)
        random.seed(0)
        assert_same(result, sites.start(sampling(), 4))


def test_a_long_order_whose_sum_lacked_a_site_is_not_repeated_with_it(sites, tmp_path):
    def fail(node, round):
        assert (node, round) != (0, 2)

    with patch.object(sites, "before_train", fail):
        die_in_long_order(sites, plain(checkpoint=tmp_path / "saved"))
    for folder in (tmp_path / "first", tmp_path / "second"):
        with pytest.raises(NoNodesLeft, match=r"round 2 cannot be repeated.* lacked a site"):
            sites.start(plain(resume=tmp_path / "saved", folder=folder), 4)
        saved = load_file(folder / "model.safetensors")
        for name, array in unbroken(1).arrays.items():
            np.testing.assert_allclose(saved[name], array.numpy(), atol=1e-9)


class Own(FedAvg):
    def aggregate_train(self, *arguments):
        return super().aggregate_train(*arguments)


@pytest.mark.parametrize(
    "make",
    [
        lambda **options: Gossip("complete", fraction_evaluate=0.0, **options),
        lambda **options: serverless(Own(fraction_evaluate=0.0), **options),
    ],
    ids=["planned", "ordered"],
)
def test_a_secure_round_waits_for_all_its_sites_and_the_model_is_saved(make, sites, tmp_path):
    def secure(**options):
        return make(secure=True, join_timeout=5, **options)

    die_at("after training 2", sites, secure(checkpoint=tmp_path / "saved"))
    with (
        patch.object(sites, "is_connected", lambda node: node > 0),
        pytest.raises(NoNodesLeft, match="round 2 cannot be repeated: node 0 took no part"),
    ):
        sites.start(secure(resume=tmp_path / "saved", folder=tmp_path / "run"), 3)
    result = sites.start(secure(resume=tmp_path / "saved"), 3)
    with deployed_sites(4, own_key=True, examples=lopsided) as others:
        first, expected = others.start(secure(), 1), others.start(secure(), 3)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-9)
    saved = load_file(tmp_path / "run" / "model.safetensors")
    for name, array in first.arrays.items():
        np.testing.assert_allclose(saved[name], array.numpy(), atol=1e-9)


def test_a_long_order_of_an_earlier_release_is_repeated_with_all_its_sites(sites, long_order):
    assert_same(sites.start(plain(resume=long_order), 4), unbroken(4))


@pytest.mark.parametrize(("fate", "round"), [("gone", 2), ("broken", 2), ("broken", 3)])
def test_without_one_of_them_no_sum_opens_and_the_model_is_saved(
    sites, long_order, tmp_path, fate, round
):
    def fail(node, now):
        assert (node, now) != (0, round)

    def note(means, *arguments, **named):
        end = mean(means, *arguments, **named)
        opened.extend([len(end.members)] if isinstance(end, Mean) else [])
        return end

    opened, mean = [], MaskedMeans.mean
    sites.before_train, sites.is_connected = fail, lambda node: node or fate != "gone"
    cause = f"round {round} cannot be repeated: node 0 took no part"
    for folder in (tmp_path / "first", tmp_path / "second"):  # the checkpoint knows it too
        with patch.object(MaskedMeans, "mean", note), pytest.raises(NoNodesLeft, match=cause):
            sites.start(plain(resume=long_order, folder=folder), 4)
        saved = load_file(folder / "model.safetensors")
        for name, array in unbroken(round - 1).arrays.items():
            np.testing.assert_allclose(saved[name], array.numpy(), atol=1e-9)
    assert set(opened) <= {4}
    sites.before_train, sites.is_connected = lambda node, round: None, lambda node: True
    result = sites.start(plain(resume=long_order), 4)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(unbroken(4).arrays), atol=1e-9)
