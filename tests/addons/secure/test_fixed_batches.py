"""A secure run samples fixed batches, and warns of the sites that stand out nevertheless."""

import logging
from collections import Counter
from unittest.mock import patch

import numpy as np
import pytest
from flwr.server import strategy as old
from flwr.serverapp.strategy import FedAdam, FedAvg, FedProx

from flwr_gossip.addons.secure.server.participation import add_sums
from flwr_gossip.server_free.errors import CheckpointError, PlanError
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.peers.server import training_state
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.schedules import Batches
from flwr_gossip.server_free.sections.secure_sums import SumReport
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from flwr_gossip.strategies import Teleportation, serverless
from flwr_gossip.strategies.values.outcome import Participation
from support.apps import Calls, initial, over_grpc, play, quadratic_app, to_vector
from support.flower_projects import SIZES, Project, with_initial
from support.secure_sites import fedavg

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

NODES, ROUNDS = 7, 4
SCHEDULE = Batches(NODES, 3)
SMALL, LARGE = sorted(SCHEDULE.batches(1), key=len)


def members(schedule, round, live=None):
    return tuple(node for node in schedule.active(round, live) if node != VACANT)


def turns(schedule=SCHEDULE, rounds=ROUNDS):
    return [members(schedule, round) for round in range(1, rounds + 1)]


def by_round(calls):
    """Return the sorted nodes of each round that has any, from pairs of node and round."""
    rounds = sorted({round for _, round in calls})
    return [tuple(sorted(node for node, t in calls if t == round)) for round in rounds]


def lines(caplog, part):
    return [one.getMessage() for one in caplog.records if part in one.getMessage()]


# ----- the schedule


@pytest.mark.parametrize(("nodes", "size"), [(3, 3), (5, 3), (7, 3), (12, 4), (15, 8), (101, 7)])
def test_each_node_has_one_turn_in_each_cycle_always_with_the_same_others(nodes, size):
    schedule, cycle = Batches(nodes, size, seed=5), nodes // size
    found = turns(schedule, 4 * cycle)
    for start in range(0, len(found), cycle):
        assert sorted(sum(found[start : start + cycle], ())) == list(range(nodes))
    assert len(set(found)) == cycle
    sizes = set(map(len, found))
    assert size <= min(sizes) >= max(sizes) - 1
    assert max(sizes) == schedule.num_slots == len(schedule.active(1))


def test_the_seed_decides_on_the_batches():
    assert Batches(12, 3, seed=1).batches(1) != Batches(12, 3, seed=2).batches(1)


def test_a_batch_trains_without_absent_members_while_it_has_three():
    live = sorted(set(range(NODES)) - {LARGE[0]})
    assert Counter(members(SCHEDULE, t, live) for t in range(1, 9)) == {SMALL: 4, LARGE[1:]: 4}
    live = sorted(set(range(NODES)) - {SMALL[0]})
    assert {members(SCHEDULE, t, live) for t in range(1, 9)} == {LARGE}
    assert SCHEDULE.waiting(1, live) == set(SMALL[1:])
    live = sorted(SMALL[:2] + LARGE[:2])  # the batches are not merged
    assert {members(SCHEDULE, t, live) for t in range(1, 9)} == {SMALL[:2], LARGE[:2]}


def test_new_nodes_form_a_batch_of_their_own_and_change_no_earlier_round():
    first = Teleportation(4, secure=True).plan(9, 30)
    plan = first.with_newcomers([5, 5, 5]).with_live(5, range(12))
    plan = plan.with_newcomers([11]).with_live(11, range(13))
    assert all(plan.active(t) == first.active(t) for t in range(1, 11))
    later = {tuple(sorted(set(plan.active(t)) - {VACANT})) for t in range(11, 31)}
    assert later == {*first.schedule.batches(1), (9, 10, 11, 12)}
    assert Plan.from_json(plan.to_json()) == plan


def test_teleportation_refuses_fewer_than_three_active_nodes():
    with pytest.raises(PlanError, match="num_active is 2, but a secure sum needs 3"):
        Teleportation(2, secure=True)


# ----- the warning


def warned(caplog, sums, is_training=True, before=None):
    reports = [Report(secure_sums={t: SumReport(members=one)}) for t, one in enumerate(sums, 1)]
    after = add_sums(before or Participation(), reports, is_training, NODES)
    return after, lines(caplog, "stand out")


def test_fixed_batches_and_skipped_sums_cause_no_warning(caplog):
    after, _ = warned(caplog, [SMALL, LARGE, (), SMALL, tuple(range(NODES))])
    assert warned(caplog, [(0, 1, 2), (3, 4, 5, 6)], False, after)[1] == []


def test_a_site_that_stands_out_is_named_once(caplog):
    sums = [(0, 1, 2, 3, 4), (0, 1, 2, 4), (0, 1, 2, 3, 4), (0, 1, 2, 4)]
    after, _ = warned(caplog, sums)
    (line,) = warned(caplog, sums, False, after)[1]
    assert "node 3 stand out from the training of round 2" in line


def test_a_site_stands_out_also_if_no_two_sums_differ_by_it_alone(caplog):
    (line,) = warned(caplog, [(0, 1, 2), (3, 4, 5), tuple(range(7))])[1]
    assert "node 6 stand out" in line


# ----- runs


MASKED = {"max_workers": NODES}  # simulated clients that run at the same time use masks


def run(strategy, grid, app, rounds=ROUNDS):
    return play(strategy, app, NODES, rounds, initial("float64"), grid=grid)


def assert_model(result, expected):
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-7)


@pytest.mark.slow
def test_teleportation_trains_batches_and_all_evaluate_the_latest_mean(caplog):
    caplog.set_level(logging.INFO)
    calls = Calls()
    found = run(Teleportation(3, secure=True, evaluate_every=2), None, quadratic_app(calls))
    assert by_round(calls.trained) == turns()
    assert_model(found, fedavg(turns()))
    assert by_round(calls.evaluated) == [tuple(range(NODES))] * 2
    for round in (2, 4):
        expected = fedavg(turns()[:round])[0]
        assert found.evaluate_metrics_clientapp[round]["first"] == pytest.approx(expected, abs=1e-7)
    assert not found.missing_models
    assert len(lines(caplog, "2 fixed batches of 3 or 4 nodes")) == 1
    assert not lines(caplog, "stand out")


def test_teleportation_samples_its_evaluators_in_batches():
    calls = Calls()
    strategy = Teleportation(3, secure=True, evaluate_every=1, fraction_evaluate=0.1)
    found = run(strategy, None, quadratic_app(calls), 2)
    assert by_round(calls.evaluated) == turns(rounds=2)
    assert found.evaluate_metrics_clientapp.keys() == {1, 2}


@pytest.mark.parametrize("grid", [None, MASKED], ids=["in turn", "masked"])
@pytest.mark.slow
def test_a_skipped_round_leaves_the_next_batch_the_model_before_it(grid):
    expected = turns()
    skipped = expected.index(SMALL, 1) + 1
    expected[skipped - 1] = ()

    def fail(node, round):
        if (node, round) == (SMALL[0], skipped):
            raise RuntimeError("no data")

    strategy = Teleportation(3, secure=True, fraction_evaluate=0)
    found = run(strategy, grid, quadratic_app(before_train=fail))
    assert_model(found, fedavg(expected))


def on_members(kind, trainers, evaluators):
    """Return a strategy of Flower that trains and evaluates with these nodes in each round."""

    def only(nodes, messages, grid):
        node_ids = list(grid.get_node_ids())
        return [one for one in messages if node_ids.index(one.metadata.dst_node_id) in nodes]

    class OnMembers(kind):
        def configure_train(self, round, arrays, config, grid):
            messages = super().configure_train(round, arrays, config, grid)
            return only(trainers[round - 1], messages, grid)

        def configure_evaluate(self, round, arrays, config, grid):
            messages = super().configure_evaluate(round, arrays, config, grid)
            return only(evaluators[round - 1], messages, grid)

    return OnMembers()


class WithRate(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        config["rate"] = 0.1 * server_round
        return super().configure_train(server_round, arrays, config, grid)


SAMPLING = {
    "planned": (FedAvg, 1.0, {}, None),
    "planned optimizer with a seed, masked": (FedAdam, 1.0, {"seed": 3}, MASKED),
    "sampled evaluations, masked": (FedProx, 0.3, {}, MASKED),
    "ordered optimizer": (FedAdam, 0.3, {}, None),
    "own config with a seed": (WithRate, 1.0, {"seed": 3}, None),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", SAMPLING)
def test_sampling_gives_flowers_numbers_for_the_batches(caplog, case):
    caplog.set_level(logging.INFO)
    kind, evaluating, options, grid = SAMPLING[case]
    calls, trainers = Calls(), turns(Batches(NODES, 3, options.get("seed", 0)), 3)
    evaluators = trainers if evaluating < 1 else [tuple(range(NODES))] * 3
    sampling = kind(fraction_train=0.3, fraction_evaluate=evaluating)
    found = run(serverless(sampling, secure=True, **options), grid, quadratic_app(calls), 3)
    assert (by_round(calls.trained), by_round(calls.evaluated)) == (trainers, evaluators)
    assert len(lines(caplog, "fraction_train is replaced by 2 fixed batches")) == 1
    assert len(lines(caplog, "fraction_evaluate is replaced")) == (evaluating < 1)
    assert not lines(caplog, "stand out")

    expected = run(on_members(kind, trainers, evaluators), None, quadratic_app(), 3)
    np.testing.assert_allclose(to_vector(found.arrays), to_vector(expected.arrays), atol=1e-6)
    for name in ("train_metrics_clientapp", "evaluate_metrics_clientapp"):
        for round, metrics in getattr(expected, name).items():
            assert dict(getattr(found, name)[round]) == pytest.approx(dict(metrics), abs=1e-6)


@pytest.mark.slow
def test_a_subclass_may_change_the_config_in_planned_rounds():
    calls = Calls()
    strategy = serverless(WithRate(0.3, 0.0), secure=True, weighting="equal")
    found = run(strategy, None, quadratic_app(calls), 3)
    assert_model(found, fedavg(turns(rounds=3), lambda node: 1))
    assert all(one["rate"] == 0.1 * one["server-round"] for one in calls.configs)


@pytest.mark.parametrize("evaluating", [0.0, 0.3], ids=["planned", "ordered"])
def test_the_old_api_samples_batches(evaluating):
    project = Project(NODES, rounds=2)
    strategy = old.FedAvg(fraction_fit=0.3, fraction_evaluate=evaluating)
    arrays, history = project.serve(serverless(with_initial(strategy), secure=True))
    expected = project.initial
    for nodes in turns(rounds=2):
        trained = [Project().train(expected, node, 0, {}) for node in nodes]
        weights = [SIZES[node % 6] for node in nodes]
        expected = [np.average(one, 0, weights) for one in zip(*trained, strict=True)]
    for found, wanted in zip(arrays, expected, strict=True):
        np.testing.assert_allclose(found, wanted, atol=1e-7)
    if evaluating:
        last = turns(rounds=2)[-1]
        losses = [Project().loss(expected, node, 0, {}) for node in last]
        loss = np.average(losses, weights=[3 + node for node in last])
        assert history.losses_distributed[-1] == (2, pytest.approx(loss))


class Selecting(FedAvg):
    def configure_train(self, *args):
        return list(super().configure_train(*args))[1:]


class SelectingEvaluators(FedAvg):
    def configure_evaluate(self, *args):
        return list(super().configure_evaluate(*args))[1:]


class Growing(FedAvg):
    def configure_train(self, server_round, *args):
        self.fraction_train = 0.4 * server_round
        return super().configure_train(server_round, *args)


REFUSED = {
    "of all": (Selecting, "selects 6 of 7 nodes to train in round 1.*fraction_train"),
    "of a batch": (lambda: Selecting(0.3), r"selects \d of 7 nodes to train in round 1"),
    "evaluators": (SelectingEvaluators, "selects 6 of 7 nodes to evaluate.*site_metrics=True"),
    "another size": (lambda: Growing(0.4, 0.0), "another number of nodes in round 2"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED)
def test_a_strategys_own_selection_is_refused(case):
    make, reason = REFUSED[case]
    with pytest.raises(PlanError, match=reason):
        run(serverless(make(), secure=True), None, quadratic_app())


RESUMED = {
    "Teleportation": lambda **given: Teleportation(
        3, fraction_evaluate=0, weighting="examples", **given
    ),
    "planned": lambda **given: serverless(FedAvg(0.3, 0.0), **given),
    "ordered": lambda **given: serverless(WithRate(0.3, 0.0), **given),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", RESUMED)
def test_a_resumed_run_keeps_its_batches_and_knows_the_earlier_sums(tmp_path, caplog, case):
    expected = turns()
    failing = expected.index(LARGE, 2) + 1
    expected[failing - 1] = LARGE[1:]

    def fail(node, round):
        if (node, round) == (LARGE[0], failing):
            raise RuntimeError("no data")

    app, make = quadratic_app(before_train=fail), RESUMED[case]
    grid = MASKED if case == "planned" else None
    run(make(secure=True, checkpoint=tmp_path / "saved"), grid, app, 2)
    assert not lines(caplog, "stand out")
    found = run(make(secure=True, resume=tmp_path / "saved"), grid, app)
    assert_model(found, fedavg(expected))
    (line,) = lines(caplog, "stand out")
    assert f"node {LARGE[0]} stand out from the training of round {failing}" in line


@pytest.mark.slow
def test_a_resumed_run_refuses_other_batches(tmp_path):
    """Both sizes give batches of at most four of these nodes."""
    options = {"secure": True, "fraction_evaluate": 0}
    play(Teleportation(3, checkpoint=tmp_path / "saved", **options), quadratic_app(), 16, 1)
    with pytest.raises(CheckpointError, match="num_active"):
        play(Teleportation(4, resume=tmp_path / "saved", **options), quadratic_app(), 16, 2)


@pytest.mark.parametrize("kind", [FedAvg, WithRate], ids=["planned", "ordered"])
def test_on_a_simulated_network_a_batch_trains_without_its_offline_node(kind):
    online = {node: [] if node == LARGE[0] else [(0.0, 1e6)] for node in range(NODES)}
    calls, network = Calls(), Network(availability=OnlineTrace(online))
    found = run(serverless(kind(0.3, 0.0), secure=True), {"network": network}, quadratic_app(calls))
    expected = [LARGE[1:] if one == LARGE else one for one in turns()]
    assert by_round(calls.trained) == expected
    assert_model(found, fedavg(expected))


@pytest.mark.slow
def test_a_new_holder_fetches_one_mean(hosts):
    fetched, delivered = Counter(), Mailbox.delivered

    def note(mailbox, training, id, reader, *args):
        if id.kind != Kind.MASKED and reader != id.node and 0 < id.round < ROUNDS:
            fetched[id.round + 1, reader] += 1
        delivered(mailbox, training, id, reader, *args)

    with patch.object(Mailbox, "delivered", note):
        run(Teleportation(3, secure=True, fraction_evaluate=0), over_grpc(hosts), quadratic_app())
    changes = [t for t in range(2, ROUNDS + 1) if turns()[t - 1] != turns()[t - 2]]
    assert fetched == {(t, node): 1 for t in changes for node in turns()[t - 1]}


@pytest.mark.slow
def test_a_new_node_waits_for_a_batch_and_no_peers_memory_grows(hosts, caplog):
    """That node evaluates in each round, but never publishes a model."""
    calls, held, put = Calls(), {}, Mailbox.put

    def note(mailbox, training, id, *args, **options):
        put(mailbox, training, id, *args, **options)
        held[id.node] = {one.round for one in mailbox.stored_ids(training)} - {0}

    class Joining(InProcessGrid):
        def get_node_ids(self):
            return list(super().get_node_ids())[: 4 if calls.trained else 3]

    def config(node):
        return {"gossip-peer": hosts[node].local_address, "num-partitions": max(3, node + 1)}

    grid, strategy = {"max_workers": 4, "node_config": config}, serverless(FedAvg(0.3), secure=True)
    with patch.object(Mailbox, "put", note), patch.object(training_state, "RETRY_ROUNDS", 3):
        play(strategy, quadratic_app(calls), 4, 8, grid=grid, grid_type=Joining)
    assert set(by_round(calls.trained)) == {(0, 1, 2)}
    assert len(lines(caplog, "there is no batch for node 3")) == 1
    assert len(lines(caplog, "node 3 stand out from the evaluation")) == 1
    assert all(held[node] and min(held[node]) >= 5 for node in range(4)), held
