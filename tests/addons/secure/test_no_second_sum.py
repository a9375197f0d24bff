"""A resumed run replays a server-directed round from its stored masked sums, and orders no others.

A second sum, without one of the members, would reveal that member's update.
"""

import random
from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.addons.resume.server.summed_round import SUMMED_ROUND
from flwr_gossip.addons.secure.client.means import MaskedMeans
from flwr_gossip.server_free.errors import CheckpointError
from flwr_gossip.server_free.flower_internals import old
from flwr_gossip.strategies import serverless
from support.apps import Crash, to_record, to_vector
from support.flower_projects import Project
from support.stateful_sites import Killed, Sites, assert_same, deployed_sites, mortal

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

BEFORE_SUM, AFTER_SUM, IN_EVALUATION = "before tasks 2", "after tasks 2", "after evaluation 2"
HEAVIEST = 3


class Directed(FedAvg):
    def configure_train(self, *arguments):
        return super().configure_train(*arguments)


class Noisy(FedAvg):
    """Logs a plain mean, and goes half of the way to the weighted one, with noise."""

    def __init__(self, **options):
        super().__init__(**options)
        self.rng = np.random.default_rng(0)

    def configure_train(self, server_round, arrays, *arguments):
        self.start_arrays = arrays
        return super().configure_train(server_round, arrays, *arguments)

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        mean, metrics = super().aggregate_train(server_round, replies)
        model = (to_vector(mean) + to_vector(self.start_arrays)) / 2
        for reply in filter(lambda reply: reply.has_content(), replies):
            reply.content["metrics"]["num-examples"] = 1
        plain, _ = super().aggregate_train(server_round, replies)
        metrics["plain"] = float(to_vector(plain).sum())
        return to_record(model + 0.01 * self.rng.normal(size=model.shape), "float64"), metrics


class AtRandom(FedAvg):
    """Leaves out one node, which no restored state could predict."""

    def configure_train(self, *arguments):
        messages = list(super().configure_train(*arguments))
        return sorted(messages, key=lambda message: message.metadata.dst_node_id)[choice()]


def choice():
    return slice(1, None)


def norm(round, arrays):
    return MetricRecord({"norm": float(np.linalg.norm(to_vector(arrays)))})


CASES = {
    "subclass": (Directed, {}),
    "evaluate_fn": (FedAvg, {"evaluate_fn": norm}),
    "sampling": (lambda: FedAvg(fraction_train=0.75), {}),
    "two means": (Noisy, {}),
    "optimizer": (FedAdam, {"evaluate_fn": norm}),
}


def four_sites():
    return deployed_sites(4, own_key=True, examples=lambda n: 1000 if n == HEAVIEST else n + 1)


def run(sites, case, **options):
    strategy, start = CASES.get(case, (case, {}))
    random.seed(0)
    return sites.start(serverless(strategy(), join_timeout=5, **options), 3, **start)


def die_at(step, sites, case, **options):
    with mortal(lambda now: now == step), pytest.raises(Killed):
        run(sites, case, **options)


def unbroken(case):
    with four_sites() as sites:
        return run(sites, case)


def lose(sites, gone):
    sites.is_connected = lambda node: node != gone
    sites.hosts[gone].stop()


def assert_same_start(result, expected):
    """Compare the losses of round 3, which depend only on the model with which it began."""
    losses = [ended.train_metrics_clientapp[3]["loss"] for ended in (result, expected)]
    assert losses[0] == pytest.approx(losses[1], rel=1e-9)


@pytest.fixture
def sites():
    with four_sites() as sites:
        yield sites


@contextmanager
def summing(before):
    """Call ``before`` with the round whenever a site takes part in a sum."""
    mean = MaskedMeans.mean

    def call(means, round, *rest, **named):
        before(round)
        return mean(means, round, *rest, **named)

    with patch.object(MaskedMeans, "mean", call):
        yield


@pytest.mark.parametrize(
    ("case", "step"),
    [
        *((case, IN_EVALUATION) for case in CASES),
        ("evaluate_fn", AFTER_SUM),
        ("optimizer", "after tasks 1"),
        ("two means", "after tasks 1"),
        ("subclass", "after tasks 3"),
    ],
)
def test_the_result_is_that_of_an_unbroken_run(sites, tmp_path, case, step):
    sums, expected_sums = [], []
    with summing(sums.append):
        die_at(step, sites, case, checkpoint=tmp_path)
        result = run(sites, case, resume=tmp_path)
    with summing(expected_sums.append):
        assert_same(result, unbroken(case))
    assert sums == expected_sums
    assert not sites.twice()
    assert not (tmp_path / SUMMED_ROUND).exists()


@pytest.mark.parametrize("case", ["subclass", "two means", "optimizer"])
def test_the_heaviest_site_is_gone_and_stays_in_the_mean(sites, tmp_path, case):
    die_at(IN_EVALUATION, sites, case, checkpoint=tmp_path)
    lose(sites, HEAVIEST)
    sums = []
    with summing(sums.append):
        result = run(sites, case, resume=tmp_path)
    assert set(sums) == {3}
    assert_same_start(result, unbroken(case))


@pytest.mark.parametrize("case", ["subclass", "evaluate_fn", "two means"])
def test_a_checkpoint_needs_no_particular_site(sites, tmp_path, case):
    die_at("after line segment 2", sites, case, checkpoint=tmp_path)
    lose(sites, HEAVIEST)
    assert_same_start(run(sites, case, resume=tmp_path), unbroken(case))


def test_a_round_whose_sum_no_site_has_got_is_trained_again(sites, tmp_path):
    die_at(BEFORE_SUM, sites, "subclass", checkpoint=tmp_path)
    assert_same(run(sites, "subclass", resume=tmp_path), unbroken("subclass"))
    assert sites.twice() == [(node, 2) for node in range(4)]


def test_a_sum_that_a_blackout_has_cut_short_is_repeated(sites, tmp_path):
    def cut_power(round):
        if round == 2:
            is_dead.set()
            raise Crash("the machine is off")

    with summing(cut_power), mortal(lambda _: False) as is_dead, pytest.raises(Killed):
        run(sites, "evaluate_fn", checkpoint=tmp_path)
    assert_same(run(sites, "evaluate_fn", resume=tmp_path), unbroken("evaluate_fn"))


def test_a_sum_that_ends_without_the_server_app_is_not_repeated(sites, tmp_path):
    with (
        summing(lambda round: round == 2 and is_dead.set()),
        mortal(lambda _: False) as is_dead,
        pytest.raises(Killed),
    ):
        run(sites, "evaluate_fn", checkpoint=tmp_path)
    assert_same(run(sites, "evaluate_fn", resume=tmp_path), unbroken("evaluate_fn"))
    assert not sites.twice()


@pytest.mark.parametrize("step", ["after line order 2", IN_EVALUATION])
def test_a_replay_can_be_interrupted_too(sites, tmp_path, step):
    die_at(AFTER_SUM, sites, "two means", checkpoint=tmp_path)
    die_at(step, sites, "two means", resume=tmp_path)
    assert_same(run(sites, "two means", resume=tmp_path), unbroken("two means"))
    assert not sites.twice()


def test_another_sample_gets_the_replies_of_the_first(sites, tmp_path):
    die_at(AFTER_SUM, sites, AtRandom, checkpoint=tmp_path)
    with patch(f"{__name__}.choice", lambda: slice(None, 3)):
        result = run(sites, AtRandom, resume=tmp_path)
    assert sum(count for (_, round), count in sites.trained.items() if round == 2) == 3
    assert_same_start(result, unbroken(AtRandom))


class OldAtRandom(old.FedAvg):
    def configure_fit(self, server_round, parameters, client_manager):
        pairs = super().configure_fit(server_round, parameters, client_manager)
        return sorted(pairs, key=lambda pair: pair[0].node_id)[choice()]


@pytest.mark.parametrize("sample", [slice(1, None), slice(None, 3)])
def test_the_old_api_gets_the_same_results_again(sites, tmp_path, sample):
    def serve(**options):
        initial = old.ndarrays_to_parameters(project.initial)
        return project.serve(
            serverless(
                OldAtRandom(
                    initial_parameters=initial, on_fit_config_fn=lambda round: {"round": round}
                ),
                **options,
            )
        )[0]

    project = Project(rounds=2, hosts=sites.hosts)
    with mortal(lambda step: step == AFTER_SUM), pytest.raises(Killed):
        serve(checkpoint=tmp_path)
    with patch(f"{__name__}.choice", lambda: sample):
        arrays = serve(resume=tmp_path)
    assert len(project.asked("train")[2]) == 3
    for array, expected in zip(arrays, serve(), strict=True):
        np.testing.assert_allclose(array, expected, 1e-9)


def test_a_failed_training_stays_a_failure(sites, tmp_path):
    def fail(node, round):
        if (node, round) == (0, 2):
            raise OSError("the disk is not mounted")

    with patch.object(sites, "before_train", fail):
        die_at(AFTER_SUM, sites, "subclass", checkpoint=tmp_path)
    result = run(sites, "subclass", resume=tmp_path)
    with four_sites() as others:
        others.before_train = fail
        expected = run(others, "subclass")
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), 0, 1e-12)
    assert (result.failures, result.missing_models) == (expected.failures, expected.missing_models)
    assert result.verdict == expected.verdict


def test_a_damaged_record_is_an_error(sites, tmp_path):
    die_at(AFTER_SUM, sites, "subclass", checkpoint=tmp_path)
    (tmp_path / SUMMED_ROUND).write_bytes(b"\x01")
    with pytest.raises(CheckpointError, match="Delete it to train round 2 again"):
        run(sites, "subclass", resume=tmp_path)


class Rescaled(FedAvg):
    """Multiplies all weights by a factor that a resumed run cannot reproduce."""

    def aggregate_train(self, server_round, replies):
        replies, factor = list(replies), 1 + random.SystemRandom().random()
        for reply in filter(lambda reply: reply.has_content(), replies):
            reply.content["metrics"]["num-examples"] *= factor
        return super().aggregate_train(server_round, replies)


def test_a_multiple_of_the_weights_gets_the_stored_sum(tmp_path):
    sums = []
    with four_sites() as sites:
        die_at(IN_EVALUATION, sites, Rescaled, checkpoint=tmp_path)
        lose(sites, 1)
        with summing(sums.append):
            run(sites, Rescaled, resume=tmp_path)
    assert set(sums) == {3}


@pytest.mark.parametrize("skipped", [{3}, {2, 3}], ids=str)
def test_the_peers_keep_the_model_over_rounds_without_training(skipped, tmp_path):
    class Pausing(FedAvg):
        def configure_train(self, server_round, *arguments):
            messages = super().configure_train(server_round, *arguments)
            return [] if server_round in skipped else messages

    with deployed_sites(4, own_key=True) as sites:
        result = sites.start(serverless(Pausing(), checkpoint=tmp_path), 5)
    expected = Sites(4).start(Pausing(), 5)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-9)
