"""A round is planned around the nodes that will not train, whichever code has left them out."""

import dataclasses

import numpy as np
import pytest
from flwr.app import Message
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import FitIns, ndarrays_to_parameters
from flwr.server import Server, ServerConfig, SimpleClientManager
from flwr.server import strategy as old
from flwr.server.compat.app import start_grid
from flwr.server.criterion import Criterion
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Round, Teleportation, gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from support import reference
from support.apps import (
    SIZE,
    Calls,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    quadratic_app,
    to_vector,
)

NODES = 8
X0 = to_vector(initial("float64"))
WAYS = ["configure_round", "configure_train", "filter", "own messages", "criterion"]
QUIET = {"fraction_evaluate": 0.0}
slow = pytest.mark.slow


def at_random(seed, nodes=NODES):
    """Return round -> the nodes that may train: all in round 1, then about two thirds."""

    def allowed(round):
        draws = np.random.default_rng([seed, round]).random(nodes)
        return {n for n in range(nodes) if round == 1 or draws[n] > 0.35 or n == draws.argmax()}

    return allowed


def leaving_out(way, kind, allowed, node_of, **options):
    """Return a strategy of the Message API under which only the allowed nodes train."""

    class Steering(kind):
        def configure_round(self, round, planned, nodes):
            active = [node if node in allowed(round) else -1 for node in planned.active]
            return Round(active if max(active) >= 0 else [min(allowed(round))], planned.weights)

    class Filtering(kind if way == "configure_train" else FedAvg):
        def configure_train(self, round, arrays, config, grid):
            messages = list(super().configure_train(round, arrays, config, grid))
            if way == "own messages":
                messages = [Message(messages[0].content, id, "train") for id in grid.get_node_ids()]
            return [one for one in messages if node_of[one.metadata.dst_node_id] in allowed(round)]

    if way == "configure_round":
        return Steering(**options)
    if way == "configure_train":
        return Filtering(**options)
    project = Filtering(fraction_evaluate=options.pop("fraction_evaluate", 1.0))
    return kind(strategy=project, **options)


def with_criterion(kind, allowed, rounds, calls, update, fraction_evaluate=0.0, **options):
    class Site(NumPyClient):
        def __init__(self, node):
            self.node = node

        def fit(self, parameters, config):
            calls.trained.append((self.node, config["round"]))
            return [update(parameters[0], self.node, config["round"])], 1, {}

    class Selecting(old.FedAvg, Criterion):
        def select(self, client):
            return node_ids.index(client.node_id) in allowed(self.round)

        def configure_fit(self, server_round, parameters, client_manager):
            self.round = server_round
            instruction = FitIns(parameters, {"round": server_round})
            return [(one, instruction) for one in client_manager.sample(4, criterion=self)]

    def client_fn(context):
        return Site(context.node_config["partition-id"]).to_client()

    project = Selecting(
        fraction_evaluate=fraction_evaluate, initial_parameters=ndarrays_to_parameters([X0])
    )
    strategy = kind(strategy=project, **options)
    server = Server(client_manager=SimpleClientManager(), strategy=strategy)
    with InProcessGrid(ClientApp(client_fn=client_fn, mods=[gossip_mod]), NODES) as grid:
        node_ids = list(grid.get_node_ids())
        start_grid(grid=grid, server=server, config=ServerConfig(rounds))
    return strategy.gossip_result


def run(way, allowed, rounds, kind=Gossip, update=local_update, nodes=NODES, grid=None, **options):
    calls = Calls()
    options = {"folder": "", "weighting": "equal", **options}
    if kind is Teleportation:
        options.setdefault("num_active", 4)
    if way == "criterion":
        return with_criterion(kind, allowed, rounds, calls, update, **options), calls
    with InProcessGrid(quadratic_app(calls, update=update), nodes, **grid or {}) as opened:
        node_of = {id: node for node, id in enumerate(opened.get_node_ids())}
        strategy = leaving_out(way, kind, allowed, node_of, **options)
        return strategy.start(opened, initial("float64"), rounds), calls


def model_of(result):
    return np.concatenate([array.ravel() for array in result.arrays.to_numpy_ndarrays()])


def held(plan, round):
    return np.array(plan.active(round)) >= 0


def only_at_first(z, node, round):
    """Move the models apart in two rounds, so that the later ones show how they mix."""
    return local_update(z, node, round) if round < 3 else z


def counting(z, node, round):
    return z + (np.arange(SIZE) == node)


def assert_is_fair(plan, rounds):
    for round in rounds:
        among = reference.weights(plan, round)[np.ix_(held(plan, round), held(plan, round))]
        np.testing.assert_allclose(among.sum(axis=0), 1)


@pytest.mark.parametrize(
    ("way", "kind", "seed"),
    [
        ("criterion", Gossip, 0),
        ("criterion", Teleportation, 0),
        pytest.param("configure_round", Gossip, 1, marks=slow),
        pytest.param("configure_round", Teleportation, 2, marks=slow),
        pytest.param("configure_train", Gossip, 2, marks=slow),
        pytest.param("configure_train", Teleportation, 0, marks=slow),
        pytest.param("filter", Gossip, 0, marks=slow),
        pytest.param("filter", Teleportation, 1, marks=slow),
        pytest.param("own messages", Gossip, 2, marks=slow),
        pytest.param("own messages", Teleportation, 1, marks=slow),
        pytest.param("criterion", Gossip, 1, marks=slow),
        pytest.param("criterion", Teleportation, 2, marks=slow),
    ],
)
def test_random_nodes_rest(way, kind, seed):
    allowed = at_random(seed)
    topology, rounds = [("one-peer-exponential", 14), ("base-graph:1", 30), ("ring", 40)][seed]
    options = {"topology": topology, "seed": seed, **(QUIET if seed else {})}
    result, calls = run(way, allowed, rounds, kind, only_at_first, **options)
    plan = Plan.from_json(result.plan.to_json())
    assert plan == result.plan
    assert plan.num_rounds == rounds
    is_refilled = kind is Gossip or way in ("own messages", "criterion")
    for round in range(1, rounds + 1):
        trained = {node for node, when in calls.trained if when == round}
        if is_refilled:
            assert trained <= allowed(round)
            assert len(trained) == min(plan.num_slots, len(allowed(round)))
        elif drawn := allowed(round).intersection(plan.schedule.active(round)):
            assert trained == drawn
        else:
            assert trained <= allowed(round)
    assert_is_fair(plan, range(1, rounds + 1))
    assert result.consensus_distance[rounds] < 1e-3
    if not result.missing_models:  # else nobody was allowed to train in some round
        z = reference.dense(plan, X0, only_at_first, rounds)
        np.testing.assert_allclose(model_of(result), z[held(plan, rounds)].mean(axis=0))
    assert not (is_refilled and result.missing_models)


@pytest.mark.parametrize(
    ("strategy", "server", "seed"),
    [
        (Gossip(folder="", **QUIET), None, 0),
        (Teleportation(4, folder="", **QUIET), None, 1),
        pytest.param(Gossip(folder=""), 1e12, 1, marks=slow),
        pytest.param(Teleportation(4, folder=""), 1e12, 0, marks=slow),
    ],
)
def test_random_devices_are_offline(strategy, server, seed):
    allowed, calls = at_random(seed), Calls()
    online = {
        n: [(100 * t, 100 * t + 100) for t in range(9) if n in allowed(t + 2)] for n in range(8)
    }
    network = Network(compute_s=9, availability=OnlineTrace(online), server_bytes_per_s=server)
    app = quadratic_app(calls, update=only_at_first)
    result = play(strategy, app, NODES, 25, initial("float64"), grid={"network": network})
    assert {round for _, round in calls.trained} == set(range(1, 26))
    assert {node for node, round in calls.trained if round < 10} <= allowed(2)
    assert result.plan.live_in(1) == tuple(sorted(allowed(2)))
    assert set(result.plan.live_in(19)) == allowed(3)
    assert_is_fair(result.plan, range(1, 26))
    assert result.consensus_distance[25] < 1e-3


@pytest.mark.parametrize(
    ("way", "options"),
    [
        *((way, QUIET) for way in WAYS),
        ("filter", {"average_every": 2}),
        ("filter", {"topology": "ring", **QUIET}),
        ("configure_train", {"topology": "complete"}),
        ("configure_round", {"topology": "base-graph:1", **QUIET}),
    ],
)
def test_the_nodes_that_train_have_equal_shares(way, options):
    result, _ = run(way, lambda round: {0, 1, 2, 3, 6}, 5, update=counting, **options)
    shares = (model_of(result) - X0)[:NODES]
    np.testing.assert_allclose(shares, [1, 1, 1, 1, 0, 0, 1, 0], atol=1e-9)


@pytest.mark.parametrize(
    ("way", "options"),
    [
        ("filter", {"evaluate_every": 1}),
        ("criterion", {"kind": Teleportation}),
        ("configure_train", {"topology": "ring", "weighting": "examples"}),
    ],
)
def test_an_average_without_a_training_takes_the_unchanged_models(way, options):
    result, _ = run(way, lambda t: range(t % 2 * 5), 4, update=counting, average_every=2, **options)
    np.testing.assert_allclose(
        (model_of(result) - X0)[:NODES] / 2, result.verdict.shares, atol=1e-9
    )
    # Two samples of five could miss the same three nodes, but Teleportation has drawn them.
    assert str(result.verdict) == ("Nodes 5 to 7 never trained." if way == "criterion" else "")


def test_rounds_without_models_are_not_taken_for_slow_transfers(caplog):
    caplog.set_level("INFO", "flwr")
    network = Network(compute_s=1, latency_s=0.1 * (1 - np.eye(3)))
    options = {"nodes": 3, "average_every": 3, "grid": {"network": network}}
    run("filter", lambda t: range(3 * (t != 2)), 4, **options)
    assert "a transfer takes" not in caplog.text
    assert "alphabetical order" not in caplog.text  # these nodes have no names


def test_an_average_in_which_all_trainings_fail_loses_no_model():
    def update(z, node, round):
        assert round == 1
        return z + node

    result, _ = run("filter", lambda _: range(4), 2, update=update, nodes=4, average_every=2)
    np.testing.assert_allclose(model_of(result), X0 + 1.5)


@pytest.mark.parametrize("way", ["configure_round", "filter"])
def test_groups_that_take_turns_have_equal_shares(way):
    result, _ = run(
        way, lambda t: set(range(4) if t % 2 else range(4, 8)), 4, update=counting, **QUIET
    )
    np.testing.assert_allclose((model_of(result) - X0)[:NODES], 0.5)
    assert result.verdict.uneven_nodes == ()


@pytest.mark.parametrize(
    ("way", "options", "warning"),
    [
        ("configure_round", {"topology": "ring"}, "resting nodes cut the topology ring"),
        ("configure_train", {"robust": 1}, "robust does not protect it"),
    ],
)
def test_the_costs_of_resting_are_warned_of_once(way, options, warning, caplog):
    run(way, lambda round: {1, 2, 5, 6}, 3, **options, **QUIET)
    assert caplog.text.count(warning) == 1


@pytest.mark.parametrize("way", ["filter", *(pytest.param(way, marks=slow) for way in WAYS[:2])])
def test_many_weighted_nodes_keep_all_sampled_updates(way):
    result, _ = run(way, lambda t: {t, 30 // t}, 2, nodes=33, weighting="examples", **QUIET)
    assert np.flatnonzero(result.verdict.shares).tolist() == [1, 2, 15, 30]


def test_a_ring_keeps_its_weights_until_it_stays_cut():
    result, _ = run("filter", lambda round: {1, 2, 3, 5, 6, 7}, 10, topology="ring", **QUIET)
    assert {one.slot: one.weight for one in result.plan.row(3, 9)} == pytest.approx(
        {2: 1 / 3, 3: 2 / 3}
    )
    assert [one.slot for one in result.plan.row(3, 10)] == [2, 3, 5]


def test_the_phase_counts_on_while_nodes_rest():
    options = {"topology": "one-peer-exponential", **QUIET}
    result, _ = run("configure_round", lambda round: set(range(8)) - {6 + round % 2}, 4, **options)
    smaller = Gossip("one-peer-exponential").plan(7, 4)
    for round in range(1, 5):
        among = np.ix_(held(result.plan, round), held(result.plan, round))
        expected = smaller.topology.matrix(round)
        np.testing.assert_allclose(reference.weights(result.plan, round)[among], expected)


def test_the_phase_counts_on_once_nodes_come_and_go_quickly():
    plan = Gossip("base-graph:1").plan(9, 40).with_live(2, range(8))
    assert plan.topology_in(2)[1] == 1
    for round in range(3, 41):
        plan = plan.with_live(round, {*range(7), 7 + round % 2})
    plan = Plan.from_json(plan.to_json())
    assert [plan.recent(round).topology_in(round)[1] for round in (2, 3, 40)] == [1, 3, 40]
    assert reference.consensus_distance(reference.dense(plan, X0, only_at_first, 40)) < 1e-9
    stored = dataclasses.replace(plan, in_phase_from=None)
    assert Plan.from_json(stored.to_json()).topology_in(40)[1] == 1


def test_written_weights_and_empty_slots_stay():
    class Own(Teleportation):
        def configure_round(self, round, planned, nodes):
            return Round([0, 1, 2], {slot: {slot: 0.3, (slot + 1) % 3: 0.7} for slot in range(3)})

        def configure_train(self, round, arrays, config, grid):
            messages = super().configure_train(round, arrays, config, grid)
            return [one for one in messages if one.metadata.dst_node_id != min(grid.get_node_ids())]

    plan = play(Own(4, "ring", folder=""), quadratic_app(), NODES, 2).plan
    assert plan.active(1) == (-1, 1, 2, -1)
    assert [(one.slot, one.weight) for one in plan.row(1, 1)] == [(1, 0.3), (2, 0.7)]


@pytest.mark.parametrize("way", ["configure_train", "filter"])
def test_a_resting_node_evaluates_and_gets_the_final_model(way):
    result, calls = run(way, lambda round: {0, 1, 2}, 3)
    assert calls.evaluated.keys() == {(node, t) for node in range(NODES) for t in (1, 2, 3)}
    np.testing.assert_array_equal(calls.evaluated[7, 3], model_of(result))


@slow
@pytest.mark.parametrize(
    ("way", "options"),
    [
        ("configure_train", {"momentum": 0.5}),
        ("configure_train", {"topology": "ring", "codec": "choco:bf16"}),
        ("configure_train", {"topology": "ring", "weighting": "examples"}),
        ("configure_train", {"kind": Teleportation, "num_active": 3}),
        ("configure_round", {}),
        ("filter", {"topology": "exponential", "average_every": 2, "momentum": 0.5}),
        (
            "own messages",
            {"kind": Teleportation, "num_active": 3, "topology": "exponential", "average_every": 2},
        ),
    ],
)
def test_real_peers_the_clock_and_a_resume_give_the_same_model(way, options, tmp_path):
    def model(rounds=4, **more):
        result, _ = run(way, at_random(3, 5), rounds, nodes=5, **options, **more)
        assert not result.missing_models
        assert not result.failures
        return model_of(result)

    expected = model()
    network = Network(compute_s=1, server_bytes_per_s=1e6)
    np.testing.assert_allclose(model(grid={"network": network}), expected)
    with peers(5) as hosts:
        np.testing.assert_allclose(model(grid=over_grpc(hosts)), expected)
    model(2, checkpoint=tmp_path)
    tolerance = 0.02 if "codec" in options else 0
    np.testing.assert_allclose(model(resume=tmp_path), expected, atol=tolerance)


@slow
@pytest.mark.parametrize("kind", [Gossip, Teleportation])
def test_real_peers_and_a_resume_average_during_a_pause(kind, tmp_path):
    def paused(rounds=4, **more):
        return run(
            "filter", lambda t: range(t % 2 * 5), rounds, kind, nodes=5, average_every=2, **more
        )[0]

    def update(z, node, round):
        return local_update(z, node, round) if round % 2 else z

    with peers(5) as hosts:
        result = paused(grid=over_grpc(hosts))
    np.testing.assert_allclose(model_of(result), reference.dense(result.plan, X0, update, 4)[0])
    paused(2, checkpoint=tmp_path)
    resumed = paused(resume=tmp_path)
    np.testing.assert_allclose(model_of(resumed), model_of(result))
    assert resumed.verdict.intended_shares == result.verdict.intended_shares


@slow
def test_sites_do_not_warn_of_the_models_of_a_pause(caplog):
    with peers(3) as hosts:
        run("filter", lambda t: range(3 * (t != 2)), 3, nodes=3, grid=over_grpc(hosts))
    assert "gossip: missing" not in caplog.text


@slow
def test_the_clock_charges_the_same_for_each_way():
    grid = {"network": Network(compute_s=[1] * 7 + [50], server_bytes_per_s=1e9)}
    first, second = (
        run(way, lambda t: set(range(7 + t % 2)), 4, grid=grid, topology="ring")[0]
        for way in WAYS[:2]
    )
    assert second.simulated_seconds == first.simulated_seconds == pytest.approx(102, abs=0.1)
    assert second.traffic == first.traffic


def test_a_node_can_join_after_others_have_rested():
    plan = run("filter", lambda round: {0, 1, 2}, 2, topology="one-peer-exponential")[0].plan
    larger = dataclasses.replace(plan, num_rounds=3).with_newcomers([3]).with_live(3, range(9))
    assert Plan.from_json(larger.to_json()).row(0, 2) == plan.row(0, 2)
    assert [one.node for one in larger.sources(8, 3)] == [2]


def test_a_strategy_that_draws_by_itself_is_pointed_to_configure_round():
    idle = set(range(NODES)).difference(Teleportation(4).plan(NODES, 1).active(1))
    with pytest.raises(PlanError, match=r"chooses idle nodes in round 1.*configure_round"):
        run("own messages", lambda round: idle, 2, Teleportation)
