"""Random rounds, schedules and a mixer that is not linear give the numbers of a loop in numpy.

For more draws, set ``FLWR_GOSSIP_TEST_SEEDS=200``.
"""

import os
from dataclasses import replace

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import Network
from own_rules_kit import Bent, RandomSchedule, at_random, bent, recomputed, with_schedule
from support.apps import Calls, initial, over_grpc, peers, play, quadratic_app, to_vector
from support.apps import local_update as update
from support.reference import dense

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

SEEDS = range(int(os.environ.get("FLWR_GOSSIP_TEST_SEEDS", "8")))
ROUNDS = 6
X0 = to_vector(initial("float64"))


def draw(seed, nodes=None, **options):
    """Return a strategy with random rounds, every other pair with a mixer, and its nodes."""
    rng = np.random.default_rng(seed)
    nodes = nodes or int(rng.integers(4, 7))
    topology = ("complete", "ring", "complete", "one-peer-exponential")[seed // 4 % 4]
    options = {"folder": "", "mixer": Bent(0.5) if seed // 2 % 2 else None, **options}
    if seed % 2:
        return at_random(Teleportation, seed)(nodes - 1, topology, seed=seed, **options), nodes
    return at_random(Gossip, seed)(topology, **options), nodes


def train(strategy, nodes, rounds=ROUNDS, app=(), **arguments):
    calls = Calls()
    client = quadratic_app(calls, **dict(app))
    return play(strategy, client, nodes, rounds, initial("float64"), **arguments), calls


def assert_is_reference(strategy, result, calls):
    has_mixer = strategy.settings.mixer is not None
    given, final = recomputed(strategy.returned, X0, update, bent if has_mixer else None)
    assert calls.given.keys() == given.keys()
    for turn, model in given.items():
        np.testing.assert_allclose(calls.given[turn], model, atol=1e-12, err_msg=str(turn))
    np.testing.assert_allclose(to_vector(result.arrays), final, atol=1e-12)
    assert not (result.missing_models or result.failures or str(result.verdict))
    if not has_mixer:
        plan = Plan.from_json(result.plan.to_json())
        models = dense(plan, X0, update, plan.num_rounds)
        held = np.array(plan.active(plan.num_rounds)) >= 0
        np.testing.assert_allclose(models[held].mean(axis=0), final)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_in_one_process(seed):
    strategy, nodes = draw(seed)
    assert_is_reference(strategy, *train(strategy, nodes))


@pytest.mark.slow
def test_over_real_peers():
    strategy, nodes = draw(6)
    with peers(nodes) as hosts:
        assert_is_reference(strategy, *train(strategy, nodes, grid=over_grpc(hosts)))


@pytest.mark.slow
def test_a_model_that_is_averaged_in_parts(monkeypatch):
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_PART_BYTES", 16)
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_SAVED_BYTES", 0)
    strategy, nodes = draw(1, nodes=4)
    with peers(nodes) as hosts:
        assert_is_reference(strategy, *train(strategy, nodes, grid=over_grpc(hosts)))


def test_more_nodes_than_a_simulation_mixes_one_by_one(monkeypatch):
    monkeypatch.setattr("flwr_gossip.clients.exchange.shared_mean.MOST_READERS", 16)
    kind = at_random(Gossip, 0, changes=0.0)
    strategy = kind("complete", mixer=Bent(0.5), folder="", fraction_evaluate=0.0)
    result, calls = train(strategy, 17, rounds=1)
    assert_is_reference(strategy, result, calls)


@pytest.mark.slow
def test_a_shared_mean_between_changed_rounds(monkeypatch):
    monkeypatch.setattr("flwr_gossip.clients.exchange.shared_mean.MOST_READERS", 3)
    monkeypatch.setattr("flwr_gossip.clients.exchange.shared_mean.MIN_SLOTS", 4)
    strategy = at_random(Gossip, 3, changes=0.3)("complete", folder="", fraction_evaluate=0.0)
    result, calls = train(strategy, 5, rounds=12)
    assert 0 < len(result.plan.decided) < 6
    assert_is_reference(strategy, result, calls)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[:4])
def test_on_the_clock(seed):
    strategy, nodes = draw(seed, nodes=4)
    network = Network(compute_s=[1.0 + node for node in range(nodes)], server_bytes_per_s=1e12)
    result, calls = train(strategy, nodes, grid={"network": network})
    assert_is_reference(strategy, result, calls)
    slowest = [1.0 + max(one.active) for one in strategy.returned.values()]
    assert result.simulated_seconds == pytest.approx(sum(slowest), abs=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[:4])
def test_around_a_projects_strategy(seed):
    strategy, nodes = draw(seed, nodes=4)
    kept = type(strategy)._adapter(strategy, FedAvg(min_available_nodes=nodes))
    assert_is_reference(strategy, *train(kept, nodes))


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "is_real"), [(0, False), (1, False), (2, False), (3, True)])
def test_across_a_resume(seed, is_real, tmp_path):
    first, nodes = draw(seed, 4, checkpoint=tmp_path)
    second, _ = draw(seed, 4, resume=tmp_path)
    with peers(nodes * is_real) as hosts:
        grid = over_grpc(hosts) if is_real else {}
        _, calls = train(first, nodes, 3, grid=grid)
        result, later = train(second, nodes, grid=grid)
    assert second.asked == [4, 5, 6]
    second.returned = first.returned | second.returned
    assert_is_reference(second, result, replace(later, given=calls.given | later.given))


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS[:4])
def test_with_failing_trainings(seed):
    def fail(node, round):
        if node == round % 4:
            raise RuntimeError("the disk is full")

    def run(grid):
        strategy, nodes = draw(seed, nodes=5)
        return train(strategy, nodes, 4, app={"before_train": fail}, grid=grid)

    result, calls = run({"max_workers": 5})
    wanted, in_turn = run({})
    assert result.failures and result.failures.keys() == wanted.failures.keys()
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(wanted.arrays), atol=1e-12)
    assert calls.given.keys() == in_turn.given.keys()


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "is_real"), [("ring", True), ("complete", False)])
def test_a_schedule_runs_in_long_segments(topology, is_real, monkeypatch):
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_PART_BYTES", 16)
    monkeypatch.setattr("flwr_gossip.server_free.arrays.parts.MIN_SAVED_BYTES", 0)
    schedule = RandomSchedule(6, 4)
    strategy = with_schedule(schedule, topology, folder="", rounds_per_message=5, evaluate_every=2)
    orders = []
    calls = Calls()
    app = quadratic_app(calls)
    app.on_message = orders.append
    with peers(6 * is_real) as hosts:
        grid = over_grpc(hosts) if is_real else {"max_workers": 6}
        result = play(strategy, app, 6, 10, initial("float64"), grid=grid)
    assert set(calls.trained) == {
        (n, t) for t in range(1, 11) for n in schedule.active(t) if n >= 0
    }
    assert len(orders) < len(calls.trained)
    assert not (result.missing_models or result.failures)
    for plan in (result.plan, Plan.from_json(result.plan.to_json())):
        held = np.array(plan.active(10)) >= 0
        wanted = dense(plan, X0, update, 10)[held].mean(axis=0)
        np.testing.assert_allclose(to_vector(result.arrays), wanted, atol=1e-12)
