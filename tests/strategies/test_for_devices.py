"""Teleportation.for_devices against the dense reference, and what idle devices cost."""

from dataclasses import replace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.plans.serialization import PlanContent
from flwr_gossip.server_free.plans.uplinks import with_speeds
from flwr_gossip.server_free.simulation import Network
from support.apps import (
    SIZE,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    quadratic_app,
    to_record,
    to_vector,
)
from support.reference import by_speed, for_devices

X0 = initial("float64")
UNEVEN = Network(upload_bytes_per_s=[20.0 * 1.4**node for node in range(12)])


def train(strategy, nodes, rounds, **grid):
    return play(strategy, quadratic_app(), nodes, rounds, X0, grid=grid)


def assert_is_reference(result):
    z = for_devices(result.plan, to_vector(X0), local_update, result.plan.num_rounds, 0.8)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-10)


@pytest.mark.slow
def test_the_clock_measures_speeds_and_the_stored_plan_gives_the_model():
    result = train(Teleportation.for_devices(evaluate_every=7), 12, 14, network=UNEVEN)
    plan = result.plan
    assert Plan.from_json(plan.to_json()) == plan
    slowest, *_, fastest = (speeds[-1][1] for _, speeds in sorted(plan.speeds.items()))
    assert fastest > 4 * slowest
    assert by_speed(plan, 12).sum(axis=0).min() == 0.5
    assert_is_reference(result)


@pytest.mark.slow
def test_its_rounds_are_shorter_than_those_of_plain_teleportation():
    plain, ours = (
        train(make(6), 12, 30, network=UNEVEN).simulated_seconds
        for make in (Teleportation, Teleportation.for_devices)
    )
    assert ours < 0.85 * plain


@pytest.mark.slow
def test_real_peers_give_the_reference_without_sending_the_momentum():
    with peers(5) as hosts:
        strategy = Teleportation.for_devices(3, peer_timeout=60.0)
        result = train(strategy, 5, 4, **over_grpc(hosts))
    assert_is_reference(result)
    plain = train(Teleportation(3, "one-peer-exponential"), 5, 4)
    ours = train(Teleportation.for_devices(3), 5, 4)
    assert ours.traffic.bytes_between_clients == plain.traffic.bytes_between_clients


@pytest.mark.parametrize(("nodes", "slots"), [(1, 1), (3, 2), (8, 4), (1000, 32)])
def test_the_slots_suit_the_nodes(nodes, slots):
    assert Teleportation.for_devices().plan(nodes, 1).num_slots == slots


def test_claims_are_bounded_and_count_only_from_planned_readers():
    plan = Teleportation.for_devices(4).plan(20, 3)
    holder = plan.active(1)[0]
    readers = plan.readers(holder, 1)
    stranger = min(set(range(20)) - {holder, *readers})
    assert not with_speeds(plan, 2, 2, {(holder, stranger): (1, 1.0)}).speeds
    assert with_speeds(plan, 2, 2, {(holder, readers[0]): (9, 0.0)}).speeds == {holder: ((3, 20),)}
    one_fast = {node: ((1, 1e9 if node == holder else 1.0),) for node in range(20)}
    assert len(replace(plan, speeds=one_fast).readers(holder, 1)) <= 3


@pytest.mark.parametrize(
    "make",
    [
        lambda: Teleportation.for_devices(weighting="examples"),
        lambda: Teleportation.for_devices(secure=True),
        lambda: Teleportation.for_devices("auto"),
        lambda: Teleportation.for_devices(topology="ring"),
        lambda: Gossip("one-peer-exponential", algorithm="for-devices").plan(8, 1),
    ],
)
def test_what_would_break_the_rules_is_refused(make):
    with pytest.raises(PlanError):
        make()


def test_the_error_for_a_converted_line_says_what_to_leave_out():
    with pytest.raises(PlanError, match=r"'sampled', but for_devices .* Leave it out"):
        Teleportation.for_devices(num_active="sampled")


@pytest.mark.slow
def test_only_the_first_nodes_get_the_initial_model():
    network = Network.home(server_bytes_per_s=1e6)
    short, long = (
        train(Teleportation.for_devices(4), 60, rounds, network=network) for rounds in (1, 12)
    )
    assert long.traffic.bytes_through_server == short.traffic.bytes_through_server


@pytest.mark.slow
def test_thousands_of_idle_nodes_get_the_same_draws_as_the_server():
    network = Network.mobile(server_bytes_per_s=1e6)
    strategy = Teleportation.for_devices(4, fraction_evaluate=0.0)
    result = train(strategy, 1000, 5, network=network)
    assert result.plan.live
    assert not result.failures
    assert not result.missing_models
    assert_is_reference(result)


def test_a_projects_strategy_gives_the_slots_and_gets_the_result():
    fedavg = FedAvg(fraction_train=0.25, fraction_evaluate=0.0)
    result = train(Teleportation.for_devices(strategy=fedavg), 12, 6, network=UNEVEN)
    assert result.plan.num_slots == 3
    assert result.plan.speeds
    assert_is_reference(result)


@pytest.mark.slow
def test_slow_and_fast_devices_count_alike():
    """Each training adds 1 to a number of its node. The first half of the nodes is slow."""

    def count(z, node, round):
        return z + (np.arange(z.size) == node // 6)

    app, ones = quadratic_app(update=count), to_record(np.ones(SIZE), "float64")
    strategy = Teleportation.for_devices(momentum=0.0, fraction_evaluate=0.0)
    result = play(strategy, app, 12, 40, ones, grid={"network": UNEVEN})
    turns = np.bincount([node // 6 for t in range(1, 41) for node in result.plan.active(t)])
    assert (to_vector(result.arrays)[:2] - 1) * 6 == pytest.approx(turns, rel=0.08)


@pytest.mark.slow
def test_an_order_does_not_grow_with_the_idle_nodes():
    def bytes_of_an_order(nodes):
        sizes, app = [], quadratic_app()
        app.on_message = lambda message: sizes.append(message.content[RECORD].count_bytes())
        strategy = Teleportation.for_devices(4, fraction_evaluate=0.0)
        play(strategy, app, nodes, 6, X0, grid={"network": Network.mobile(server_bytes_per_s=1e6)})
        return max(sizes)

    assert bytes_of_an_order(3000) < 1.2 * bytes_of_an_order(300)


@pytest.mark.slow
def test_long_segments_do_not_switch_the_speeds_off():
    assert train(
        Teleportation.for_devices(rounds_per_message=50), 12, 6, network=UNEVEN
    ).plan.speeds


def test_an_order_has_no_outdated_speeds():
    speeds = {0: ((2, 1.0), (5, 2.0), (9, 4.0))}
    plan = replace(Teleportation.for_devices(2).plan(4, 10), speeds=speeds)
    assert PlanContent.of(plan, range(6, 10)).speeds == {0: ((5, 2.0), (9, 4.0))}


def test_the_nodes_can_be_compared_with_training_alone():
    assert train(Teleportation.for_devices(compare="alone"), 4, 4).alone


@pytest.mark.slow
@pytest.mark.parametrize(("timeout", "is_warned"), [(2.0, True), (9.0, False)])
def test_the_clock_warns_of_uplinks_that_would_miss_the_timeout(timeout, is_warned, caplog):
    train(Teleportation.for_devices(peer_timeout=timeout), 12, 1, network=UNEVEN)
    assert ("they need peer_timeout=9" in caplog.text) == is_warned
