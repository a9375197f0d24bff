"""With ``secure=True``, sites get FedAvg's model and metrics from masked sums."""

from contextlib import contextmanager
from threading import Event
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.addons.secure.client.transport import Purpose, Transport
from flwr_gossip.addons.secure.protocol import Skipped
from flwr_gossip.clients import evaluation
from flwr_gossip.clients.exchange.fetcher import Fetcher
from flwr_gossip.server_free.peers.server.training_state import TrainingState
from flwr_gossip.server_free.peers.types import Missing
from flwr_gossip.strategies import Gossip, serverless
from support.apps import (
    Calls,
    Crash,
    by_flower,
    initial,
    over_grpc,
    play,
    quadratic_app,
    shifting_app,
    to_vector,
)
from support.secure_sites import fedavg

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES, ROUNDS = 4, 3
ALL = [range(NODES)] * ROUNDS


def run(strategy, app=None):
    """Run with a thread for each client, so that the sums have their masks."""
    app, grid = app or quadratic_app(), {"max_workers": NODES}
    return play(strategy, app, NODES, ROUNDS, initial("float64"), grid=grid)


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


@pytest.mark.slow
@pytest.mark.parametrize("kind", STRATEGIES)
def test_the_model_and_the_metrics_are_flowers(kind):
    strategy, start = STRATEGIES[kind]()
    expected = plain(strategy, **start)
    found = plain(serverless(STRATEGIES[kind]()[0], secure=True), **start)
    np.testing.assert_allclose(to_vector(found.arrays), to_vector(expected.arrays), atol=1e-6)
    assert_same_metrics(found.train_metrics_clientapp, expected.train_metrics_clientapp)
    assert_same_metrics(found.evaluate_metrics_clientapp, expected.evaluate_metrics_clientapp)


@pytest.mark.slow
def test_gossip_gives_all_nodes_the_same_bits():
    calls = Calls()
    found = run(Gossip(secure=True), quadratic_app(calls))
    np.testing.assert_allclose(to_vector(found.arrays), fedavg(ALL), atol=1e-8)
    assert len({calls.given[node, ROUNDS].tobytes() for node in range(NODES)}) == 1


@pytest.mark.slow
def test_narrow_updates_save_bytes(hosts):
    def sent(codec):
        model = ArrayRecord({"w": Array(np.linspace(-1, 1, 200_000, dtype=np.float32))})
        strategy = Gossip(secure=True, codec=codec, fraction_evaluate=0.0)
        result = play(strategy, shifting_app(), 3, 1, model, grid=over_grpc(hosts[:3]))
        return result.traffic.bytes_between_clients - 2 * 800_000  # without the initial model

    whole = sent("none")
    assert sent("update:int8") / whole == pytest.approx(1 / 2, abs=0.02)
    assert sent("update:int4") / whole == pytest.approx(1 / 4, abs=0.02)


def test_a_failed_training_is_left_out_and_its_node_goes_on():
    def fail(node, round):
        if (node, round) == (1, 2):
            raise RuntimeError("no data")

    found = run(serverless(FedAvg(), secure=True), quadratic_app(before_train=fail))
    expected = fedavg([range(4), [0, 2, 3], range(4)])
    np.testing.assert_allclose(to_vector(found.arrays), expected, atol=1e-8)
    assert {(one.round, one.holder, one.kind) for one in found.missing_models} == {(2, 1, "failed")}


@pytest.mark.slow
def test_a_round_with_two_trained_models_is_skipped():
    def fail(node, round):
        if round == 2 and node < 2:
            raise RuntimeError("no data")

    found = run(serverless(FedAvg(), secure=True), quadratic_app(before_train=fail))
    np.testing.assert_allclose(to_vector(found.arrays), fedavg([range(4), [], range(4)]), atol=1e-8)
    assert 2 not in found.train_metrics_clientapp


@contextmanager
def first_mean_withheld_from_node_0():
    """Let node 0 neither open the sum of round 1, which has its update, nor fetch the mean."""
    take_part, fetch = Transport.run, Fetcher.fetch

    def take_part_in_vain(transport, member, before_sending):
        end = take_part(transport, member, before_sending)
        is_lost = (member.node, transport.round, transport.purpose) == (0, 1, Purpose.UPDATE)
        return Skipped("the releases were lost") if is_lost else end

    def fetch_in_vain(fetcher, id, *rest):
        if fetcher.node == 0 and id.node != 0 and id.round == 1:
            return Missing(id, "damaged", "its checksum is wrong")
        return fetch(fetcher, id, *rest)

    with (
        patch.object(Transport, "run", take_part_in_vain),
        patch.object(Fetcher, "fetch", fetch_in_vain),
    ):
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "count", "second"),
    [("planned", 3, ()), ("ordered", 3, ()), ("optimizer", 4, (1, 2, 3))],
)
def test_a_node_that_has_missed_a_mean_catches_up(hosts, kind, count, second):
    calls, grid = Calls(), over_grpc(hosts[:count])
    inner, start = STRATEGIES[kind]()
    strategy = serverless(type(inner)(fraction_evaluate=0.0), secure=True)
    with first_mean_withheld_from_node_0(), by_flower():
        found = play(
            strategy, quadratic_app(calls), count, 3, initial("float64"), grid=grid, **start
        )
    everyone = tuple(range(count))
    assert [one.members for one in found.secure_sums.values()] == [everyone, second, everyone]
    if not second:  # the others have not gone back to its model
        np.testing.assert_array_equal(calls.given[0, 3], calls.given[1, 2])


def test_nobody_waits_for_an_evaluator_that_has_crashed(hosts, caplog):
    fetch, has_crashed = evaluation._fetch, Event()
    detach = TrainingState.detach

    def crash_first(session, request):
        if request.node == 1:
            raise Crash("out of memory")
        assert has_crashed.wait(100.0)
        return fetch(session, request)

    def detach_and_tell(state, node, attachment, failure):
        detach(state, node, attachment, failure)
        if failure:
            has_crashed.set()

    with (
        patch.object(evaluation, "_fetch", crash_first),
        patch.object(TrainingState, "detach", detach_and_tell),
    ):
        found = play(Gossip(secure=True), quadratic_app(), NODES, 1, grid=over_grpc(hosts))
    assert found.secure_evaluations[1].members == (0, 2, 3)
    reasons = [line for line in caplog.messages if "lacks a message of node 1" in line]
    assert reasons
    assert all("gone" in line and "out of memory" not in line for line in reasons)
