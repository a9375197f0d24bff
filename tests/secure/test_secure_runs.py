"""With ``secure=True``, sites over gRPC get FedAvg's model and metrics from masked sums."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAdam, FedAvg

from common.apps import Calls, by_flower, initial, over_grpc, play, quadratic_app, to_vector
from flwr_gossip.strategies import Gossip, serverless
from secure_sites import fedavg, tls_peers

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES, ROUNDS = 4, 3
ALL = [range(NODES)] * ROUNDS


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    with tls_peers(NODES, tmp_path_factory.mktemp("keys")) as started:
        yield started


def run(strategy, hosts, app=None, **start):
    app = app or quadratic_app()
    return play(strategy, app, NODES, ROUNDS, initial("float64"), grid=over_grpc(hosts), **start)


def plain(strategy, app=None, **start):
    return play(strategy, app or quadratic_app(), NODES, ROUNDS, initial("float64"), **start)


def assert_same_metrics(found, expected):
    assert found.keys() == expected.keys()
    for round, metrics in expected.items():
        assert dict(found[round]) == pytest.approx(dict(metrics), abs=1e-7)


STRATEGIES = {
    "planned": lambda: (FedAvg(), {}),
    "ordered": lambda: (FedAvg(), {"evaluate_fn": lambda round, arrays: None}),
    "optimizer": lambda: (FedAdam(), {}),
    "ordered optimizer": lambda: (FedAdam(), {"evaluate_fn": lambda round, arrays: None}),
}


@pytest.mark.slow_but_first
@pytest.mark.parametrize("kind", STRATEGIES)
def test_the_model_and_the_metrics_are_flowers(hosts, kind):
    strategy, start = STRATEGIES[kind]()
    expected = plain(strategy, **start)
    found = run(serverless(STRATEGIES[kind]()[0], secure=True), hosts, **start)
    np.testing.assert_allclose(to_vector(found.arrays), to_vector(expected.arrays), atol=1e-6)
    assert_same_metrics(found.train_metrics_clientapp, expected.train_metrics_clientapp)
    assert_same_metrics(found.evaluate_metrics_clientapp, expected.evaluate_metrics_clientapp)


@pytest.mark.slow
def test_it_works_without_leases(hosts):
    with by_flower():
        found = run(serverless(FedAvg(), secure=True), hosts)
    np.testing.assert_allclose(to_vector(found.arrays), fedavg(ALL), atol=1e-8)


@pytest.mark.slow
def test_gossip_gives_all_nodes_the_same_bits(hosts):
    calls = Calls()
    found = run(Gossip(secure=True), hosts, quadratic_app(calls))
    np.testing.assert_allclose(to_vector(found.arrays), fedavg(ALL, lambda node: 1), atol=1e-8)
    assert len({calls.given[node, ROUNDS].tobytes() for node in range(NODES)}) == 1


@pytest.mark.slow
def test_a_failed_training_is_left_out_and_its_node_goes_on(hosts):
    def fail(node, round):
        if (node, round) == (1, 2):
            raise RuntimeError("no data")

    found = run(serverless(FedAvg(), secure=True), hosts, quadratic_app(before_train=fail))
    expected = fedavg([range(4), [0, 2, 3], range(4)])
    np.testing.assert_allclose(to_vector(found.arrays), expected, atol=1e-8)
    assert {(one.round, one.holder, one.kind) for one in found.missing_models} == {(2, 1, "failed")}


@pytest.mark.slow
def test_a_round_with_two_trained_models_is_skipped(hosts):
    def fail(node, round):
        if round == 2 and node < 2:
            raise RuntimeError("no data")

    found = run(serverless(FedAvg(), secure=True), hosts, quadratic_app(before_train=fail))
    np.testing.assert_allclose(to_vector(found.arrays), fedavg([range(4), [], range(4)]), atol=1e-8)
    assert 2 not in found.train_metrics_clientapp
