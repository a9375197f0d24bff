"""A run takes other shapes, wider floats and -inf in any round as FedAvg does, or stops."""

from collections import Counter
from contextlib import contextmanager

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM
from safetensors.numpy import load_file

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays.models import signature
from flwr_gossip.server_free.errors import ModelError, NoNodesLeft
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import Crash, CrashingApp, over_grpc, peers
from support.secure_stage import own_peers

from ...addons.bridge.test_reply_forms import NODES, QUIET, app_of, final

pytestmark = pytest.mark.usefixtures("early_parts", "patient_probes")

SLOW = pytest.mark.slow
ROUNDS = 5
SINGLE = {"body": np.linspace(1, 2, 3_000, dtype="f4"), "head": np.ones(1, "f4")}
HALF = {name: array.astype("f2") for name, array in SINGLE.items()}


class Own(FedAvg):
    """Has code of its own, so that the run is server-directed."""

    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


@contextmanager
def grid_on(carrier, app):
    """Yield a grid with a shared peer, real "peers", or real peers with TLS, as "masks" need."""
    if carrier == "simulation":
        with InProcessGrid(app, NODES) as grid:
            yield grid
        return
    start = own_peers if carrier == "masks" else peers
    with start(NODES) as hosts, InProcessGrid(app, NODES, **over_grpc(hosts)) as grid:
        yield grid


def count_of(state):
    """Count a call in the context, so that a second one, or a lost one, changes the model."""
    calls = state.setdefault("calls", ConfigRecord({"count": 0}))
    calls["count"] += 1
    return calls["count"]


def growing(first):
    def update(given, node, round, state):
        head = np.resize(given["head"], 3) if round >= first else given["head"]
        step = np.float32(0.01 * (1 + node) * count_of(state))
        return {"body": given["body"] + step, "head": head * 0.5 + step}

    return update


def widening(first, nodes=range(NODES)):
    def update(given, node, round, state):
        step = 2e-5 * (1 + node) * count_of(state)  # which float16 cannot hold
        if round < first or node not in nodes:
            return given
        return {name: array.astype("f4") + np.float32(step) for name, array in given.items()}

    return update


def logarithms(rounds, nodes=range(NODES)):
    def update(given, node, round, state):
        body = np.log(np.exp(given["body"]) + np.float32(1 + node))
        if round in rounds and node in nodes:
            body[node::7] = -np.inf
        return given | {"body": body}

    return update


def assert_like_flower(make, update, initial, carrier, atol, **options):
    calls = Counter()

    def counted(given, node, round, state):
        calls[node, round] += 1
        return update(given, node, round, state)

    with grid_on(carrier, app_of(counted)) as grid:
        result = serverless(make(), **options).start(grid, to_record(initial), ROUNDS)
    found, right = from_record(result.arrays), final(make(), update, initial, ROUNDS)
    assert signature(found) == signature(right)
    for name in right:
        np.testing.assert_allclose(found[name], right[name], atol=atol, rtol=0)
    assert list(calls.values()) == [1] * NODES * ROUNDS
    assert (result.failures, result.missing_models) == ({}, [])
    assert list(result.train_metrics_clientapp) == list(range(1, ROUNDS + 1))


def momentum():
    return FedAvgM(server_momentum=0.5, server_learning_rate=0.9, **QUIET)


LINES = {
    "planned": (lambda: FedAvg(**QUIET), {"rounds_per_message": ROUNDS}, 3e-6),
    "directed": (lambda: Own(**QUIET), {}, 3e-6),
    "codec": (lambda: FedAvg(**QUIET), {"codec": "update:int8"}, 4e-3),
    "optimizer": (momentum, {}, 1e-5),
}


@SLOW
@pytest.mark.parametrize("carrier", ["simulation", "peers", "masks"])
@pytest.mark.parametrize("line", LINES)
def test_a_model_grows_in_a_later_round(line, carrier):
    make, options, atol = LINES[line]
    assert_like_flower(make, growing(4), SINGLE, carrier, atol, **options)


@pytest.mark.parametrize("line", ["codec", "optimizer"])
def test_a_codec_or_an_optimizer_begins_with_a_placeholder(line):
    make, options, atol = LINES[line]
    assert_like_flower(make, growing(1), SINGLE, "simulation", atol, **options)


@SLOW
@pytest.mark.parametrize(
    ("line", "carrier", "first"),
    [
        ("planned", "simulation", 3),
        ("planned", "peers", 3),
        ("planned", "peers", ROUNDS),
        ("planned", "masks", 3),
        ("directed", "masks", 2),
        ("optimizer", "masks", 4),
    ],
)
def test_a_model_takes_wider_floats_in_a_later_round(line, carrier, first):
    make, options, atol = LINES[line]
    whole = {name: np.ones_like(array) for name, array in HALF.items()}  # so that means are exact
    if line == "planned":  # Flower would round its products of float16 and the weights
        with grid_on(carrier, app_of(widening(first))) as grid:
            found = serverless(make(), **options).start(grid, to_record(whole), ROUNDS).arrays
        wide = {name: array.astype("f4") for name, array in whole.items()}
        right = final(make(), widening(first), wide, ROUNDS)
        np.testing.assert_allclose(from_record(found)["body"], right["body"], atol=atol, rtol=0)
        return

    def update(given, node, round, state):
        trained = growing(ROUNDS + 1)(given, node, round, state)
        return {n: a.astype("f8") for n, a in trained.items()} if round >= first else trained

    assert_like_flower(make, update, SINGLE, carrier, atol, **options)


@SLOW
def test_a_dead_site_does_not_keep_a_masked_model_from_taking_wider_floats():
    def update(given, node, round, state):
        if round == 1:
            return given
        if node == 3:
            raise Crash("killed")
        return {"w": given["w"].astype("f4") + np.float32(2e-4)}

    with grid_on("masks", app_of(update, kind=CrashingApp)) as grid:
        strategy = serverless(FedAvg(**QUIET), rounds_per_message=3)
        result = strategy.start(grid, to_record({"w": np.ones(3_000, "f2")}), 3)
    np.testing.assert_allclose(from_record(result.arrays)["w"], 1.0004, atol=3e-6)
    assert list(result.failures) == [3]


def test_wider_floats_may_be_too_large_for_the_former_dtype():
    def update(given, node, round, state):
        return given | {"head": np.float32([1e5 + node])} if round > 1 else given

    found = final(serverless(FedAvg(**QUIET)), update, HALF, 2)
    assert found["head"] == pytest.approx(final(FedAvg(**QUIET), update, HALF, 2)["head"])


@pytest.mark.parametrize(
    "carrier", ["simulation", pytest.param("peers", marks=SLOW), pytest.param("masks", marks=SLOW)]
)
@pytest.mark.parametrize("initial", [SINGLE, HALF], ids=["float32", "float16"])
def test_wider_floats_of_some_nodes_count(initial, carrier):
    def update(given, node, round, state):
        trained = {name: array + array.dtype.type(node / 8) for name, array in given.items()}
        return {n: a.astype("f8") for n, a in trained.items()} if node % 2 else trained

    with grid_on(carrier, app_of(update)) as grid:
        strategy = serverless(FedAvg(**QUIET), rounds_per_message=3)
        result = strategy.start(grid, to_record(initial), 3)
    right = final(FedAvg(**QUIET), update, initial, 3)
    precision = 8 * np.finfo(initial["body"].dtype).eps
    np.testing.assert_allclose(from_record(result.arrays)["body"], right["body"], rtol=precision)
    assert (result.failures, result.missing_models) == ({}, [])


@SLOW
def test_wider_floats_of_a_whole_neighbourhood_cost_no_round_on_peers():
    def update(given, node, round, state):
        trained = growing(ROUNDS + 1)(given, node, round, state)
        return {n: a.astype("f8") for n, a in trained.items()} if node < 3 else trained

    def run(carrier):
        with grid_on(carrier, app_of(update)) as grid:
            strategy = serverless(FedAvg(**QUIET), topology="ring", rounds_per_message=3)
            result = strategy.start(grid, to_record(SINGLE), 3)
        assert (result.failures, result.missing_models) == ({}, [])
        return from_record(result.arrays)["body"]

    np.testing.assert_allclose(run("peers"), run("simulation"), atol=3e-6)


@SLOW
@pytest.mark.parametrize(
    ("line", "carrier", "rounds", "nodes"),
    [
        ("planned", "simulation", range(1, 6), [2]),
        ("planned", "peers", [3, 5], [0, 1, 2, 3]),
        ("planned", "masks", [2, 5], [1]),
        ("directed", "masks", [3, 4, 5], [1, 3]),
        ("codec", "peers", [2, 5], [1]),
        ("codec", "masks", [2, 5], [1]),
    ],
)
def test_the_logarithm_of_zero_is_averaged(line, carrier, rounds, nodes):
    make, options, atol = LINES[line]
    assert_like_flower(make, logarithms(rounds, nodes), SINGLE, carrier, 4 * atol, **options)


@pytest.mark.parametrize("value", [np.inf, np.nan])
def test_other_numbers_that_are_not_finite_stay_failures(value):
    def update(given, node, round, state):
        return given | {"body": np.resize(np.float32([-np.inf, value if node else 1]), 3_000)}

    with grid_on("simulation", app_of(update)) as grid:
        result = serverless(FedAvg(**QUIET)).start(grid, to_record(SINGLE), 1)
    assert sorted(result.failures) == [1, 2, 3]


@SLOW
def test_sampled_nodes_pass_the_news_of_other_shapes_on():
    def run(carrier):
        strategy = Teleportation(2, strategy=FedAvg(**QUIET), seed=1, rounds_per_message=6)
        with grid_on(carrier, app_of(growing(3))) as grid:
            result = strategy.start(grid, to_record(SINGLE), 6)
        assert result.failures == {}
        return from_record(result.arrays)["head"]

    found = run("peers")
    assert found.shape == (3,) and found == pytest.approx(run("simulation"))


def test_a_simulated_network_takes_the_new_shapes():
    network = Network(compute_s=1, upload_bytes_per_s=1e6)
    right = final(FedAvg(**QUIET), growing(2), SINGLE, 3)
    for strategy in (FedAvg(**QUIET), Own(**QUIET)):
        with InProcessGrid(app_of(growing(2)), NODES, network=network) as grid:
            result = serverless(strategy).start(grid, to_record(SINGLE), 3)
        assert from_record(result.arrays)["head"] == pytest.approx(right["head"])
        assert result.simulated_seconds == pytest.approx(3, abs=0.5)


def test_a_node_that_fails_in_the_round_of_the_change_is_called_once():
    def update(given, node, round, state):
        trained = growing(3)(given, node, round, state)
        if (node, round) == (1, 3):
            raise ValueError("no data today")
        return trained

    with grid_on("simulation", app_of(update)) as grid:
        result = serverless(momentum()).start(grid, to_record(SINGLE), ROUNDS)
    right = final(momentum(), update, SINGLE, ROUNDS)
    assert from_record(result.arrays)["head"] == pytest.approx(right["head"], abs=1e-5)
    assert [len(reasons) for reasons in result.failures.values()] == [1]


@pytest.mark.parametrize("carrier", ["simulation", pytest.param("masks", marks=SLOW)])
def test_the_strategy_may_change_the_shapes_itself(carrier):
    class Adding(FedAvg):
        def configure_train(self, server_round, arrays, *rest):
            model = from_record(arrays)
            model["head"] = np.append(model["head"], np.float32(server_round))
            return super().configure_train(server_round, to_record(model), *rest)

    assert_like_flower(lambda: Adding(**QUIET), growing(ROUNDS + 1), SINGLE, carrier, 3e-6)


@SLOW
@pytest.mark.parametrize("carrier", ["simulation", "masks"])
@pytest.mark.parametrize("line", ["planned", "optimizer"])
def test_a_run_is_resumed_before_and_after_the_change(line, carrier, tmp_path):
    make, _, atol = LINES[line]
    with grid_on(carrier, app_of(growing(3))) as grid:
        serverless(make(), checkpoint=tmp_path).start(grid, to_record(SINGLE), 1)
        for rounds in (3, 5):
            result = serverless(make(), resume=tmp_path).start(grid, to_record(SINGLE), rounds)
    right = final(make(), growing(3), SINGLE, 5)
    assert from_record(result.arrays)["head"] == pytest.approx(right["head"], abs=atol)


@SLOW
@pytest.mark.parametrize("carrier", ["simulation", "masks"])
@pytest.mark.parametrize("round", [3, 4], ids=["within", "after"])
def test_a_run_that_dies_at_the_change_is_resumed(round, carrier, tmp_path):
    deaths = [round]

    class Mortal(FedAvg):
        def aggregate_train(self, server_round, replies):
            if server_round in deaths:
                deaths.clear()
                raise KeyboardInterrupt
            return super().aggregate_train(server_round, replies)

    with grid_on(carrier, app_of(growing(3))) as grid:
        with pytest.raises(KeyboardInterrupt):
            serverless(Mortal(**QUIET), checkpoint=tmp_path).start(grid, to_record(SINGLE), 5)
        result = serverless(Mortal(**QUIET), resume=tmp_path).start(grid, to_record(SINGLE), 5)
    right = final(FedAvg(**QUIET), growing(3), SINGLE, 5)
    for name, array in from_record(result.arrays).items():
        np.testing.assert_allclose(array, right[name], atol=3e-6)


def test_a_repeated_round_costs_privacy_once():
    def epsilons(first):
        def narrowing(msg, context, call_next):
            reply = call_next(msg, context)
            dtype = "f8" if msg.content["config"]["server-round"] >= first else "f4"
            noisy = from_record(reply.content["arrays"])
            reply.content["arrays"] = to_record({"w": noisy["w"].astype(dtype)})
            return reply

        app = ClientApp(mods=[gossip_mod, LocalDpMod(1.0, 1.0, 5.0, 1e-5), narrowing])

        @app.train()
        def train(msg, context):
            records = {"arrays": msg.content["arrays"], "m": MetricRecord({"num-examples": 1})}
            return Message(RecordDict(records), reply_to=msg)

        with grid_on("simulation", app) as grid:
            result = serverless(FedAvg(**QUIET)).start(grid, to_record({"w": np.ones(3, "f4")}), 3)
        return [result.privacy[node].epsilon["LocalDpMod"] for node in range(NODES)]

    spent = epsilons(2)
    assert np.isfinite(spent).all() and spent == epsilons(9)


# ----- runs that cannot go on


def disagreeing(given, node, round, state):
    trained = growing(ROUNDS + 1)(given, node, round, state)
    return trained | {"head": np.ones(2 + node, "f4")} if round >= 3 else trained


STOPS = {
    "sparse": (
        lambda **k: serverless(FedAvg(**QUIET), topology="ring", **k),
        growing(3),
        "only in round 1",
    ),
    "no strategy": (lambda **k: Gossip("complete", **QUIET, **k), growing(3), "only in round 1"),
    "planned": (lambda **k: serverless(FedAvg(**QUIET), **k), disagreeing, "different arrays"),
    "directed": (lambda **k: serverless(Own(**QUIET), **k), disagreeing, "different arrays"),
}


@SLOW
@pytest.mark.parametrize(
    ("name", "carrier"),
    [
        *((name, "simulation") for name in STOPS),
        ("sparse", "peers"),
        ("planned", "masks"),
        ("directed", "masks"),
    ],
)
def test_if_no_reply_fits_the_run_saves_its_last_good_model_and_stops(name, carrier, tmp_path):
    make, update, cause = STOPS[name]
    options = {"rounds_per_message": 4} if name != "directed" else {}
    is_mended = False

    def mendable(*arguments):
        return (growing(ROUNDS + 1) if is_mended else update)(*arguments)

    def unbroken(rounds):
        return final(make(**options), growing(ROUNDS + 1), SINGLE, rounds)

    checkpoint = tmp_path / "checkpoint"
    with grid_on(carrier, app_of(mendable)) as grid:
        with pytest.raises(ModelError, match=f"no node's reply of round 3 fits .*{cause}"):
            strategy = make(folder=tmp_path / "run", checkpoint=checkpoint, **options)
            strategy.start(grid, to_record(SINGLE), 4)
        is_mended = True
        result = make(resume=checkpoint, **options).start(grid, to_record(SINGLE), 4)
    ((path, saved),) = list_models(tmp_path / "run").items()
    assert saved.round == 2
    np.testing.assert_allclose(load_file(path)["body"], unbroken(2)["body"], atol=3e-6)
    np.testing.assert_allclose(from_record(result.arrays)["body"], unbroken(4)["body"], atol=3e-6)


@pytest.mark.parametrize("line", ["planned", "directed"])
@pytest.mark.parametrize(
    "invalid",
    [{"head": np.full(2, np.nan, "f4")}, {"head": np.ones(1), "body": SINGLE["body"] * np.nan}],
    ids=["shapes", "floats"],
)
def test_an_invalid_reply_of_another_form_is_an_ordinary_failure(invalid, line):
    def update(given, node, round, state):
        if round == 2 and node:
            raise ValueError("no data today")
        return given | (invalid if round == 2 else {"head": given["head"] + 1})

    found = final(serverless(LINES[line][0]()), update, SINGLE, 3)
    assert signature(found) == signature(SINGLE) and found["head"] == pytest.approx(3)


def wrong_at(is_wrong):
    def update(given, node, round, state):
        return given | {"head": np.ones(2, "f4") if is_wrong(node, round) else given["head"] + 1}

    return update


@pytest.mark.parametrize("carrier", ["simulation", pytest.param("peers", marks=SLOW)])
def test_a_faulty_node_that_trains_alone_only_fails(carrier):
    with grid_on(carrier, app_of(wrong_at(lambda node, round: node == 2 and round > 1))) as grid:
        strategy = Teleportation(1, seed=1, rounds_per_message=12, **QUIET)
        result = strategy.start(grid, to_record(SINGLE), 12)
    assert list(result.failures) == [2]
    assert from_record(result.arrays)["head"] == pytest.approx(1 + 12 - len(result.failures[2]))


def test_a_faulty_node_only_fails_if_the_others_fail_in_the_last_round():
    def update(given, node, round, state):
        if round == 2 and node != 2:
            raise ValueError("no data today")
        return wrong_at(lambda node, round: round == 2)(given, node, round, state)

    assert final(Gossip("complete", **QUIET), update, SINGLE, 2)["head"] == pytest.approx(2)


@pytest.mark.parametrize(
    ("carrier", "rounds"),
    [("simulation", 4), ("simulation", 30), pytest.param("peers", 4, marks=SLOW)],
)
def test_single_replies_that_go_on_not_fitting_stop_the_run(carrier, rounds, tmp_path):
    asked = []

    def is_wrong(node, round):
        asked.append(round)
        return round >= 3

    with grid_on(carrier, app_of(wrong_at(is_wrong))) as grid:
        strategy = Teleportation(1, seed=1, folder=tmp_path, **QUIET)
        with pytest.raises(ModelError, match="no node's reply of round 3 fits"):
            strategy.start(grid, to_record(SINGLE), rounds)
    ((path, saved),) = list_models(tmp_path).items()
    assert (saved.round, load_file(path)["head"], max(asked)) == (2, 3, min(rounds, 7))


@pytest.mark.parametrize(
    ("line", "carrier", "rounds"),
    [
        ("planned", "simulation", 3),
        ("directed", "simulation", 30),
        pytest.param("planned", "masks", 4, marks=SLOW),
    ],
)
def test_a_stray_logarithm_of_zero_that_ruins_the_training_is_named(line, carrier, rounds):
    def update(given, node, round, state):
        is_stray = (node, round) == (2, 2)
        head = np.where(np.isinf(given["head"]), np.nan, -np.inf if is_stray else given["head"])
        return given | {"head": head}

    make, options, _ = LINES[line]
    cause = "only invalid models after round 2. In round 2, node 2 returned -inf in 'head'"
    with grid_on(carrier, app_of(update)) as grid, pytest.raises(ModelError, match=cause):
        serverless(make(), **options).start(grid, to_record(SINGLE), rounds)


def test_an_optimizer_needs_shapes_that_flower_could_subtract():
    def update(given, node, round, state):
        return given | {"body": np.ones(5, "f4")}

    with pytest.raises(ModelError, match=r"'body' with the shape \(5,\), but the server optimizer"):
        final(serverless(FedAdam(**QUIET)), update, SINGLE)


def test_a_run_in_which_no_round_succeeds_raises_the_cause():
    def update(given, node, round, state):
        raise ValueError("no data at all")

    with InProcessGrid(app_of(update), 20) as grid:
        strategy = serverless(FedAvg(fraction_train=0.1, **QUIET))
        with pytest.raises(NoNodesLeft, match=r"(?s)^no round has succeeded:.*no data at all"):
            strategy.start(grid, to_record(SINGLE), 2)


def test_the_rounds_before_a_resume_count_as_successes(tmp_path):
    def update(given, node, round, state):
        if round == 3:
            raise ValueError("no data today")
        return given | {"head": given["head"] + 1}

    def run(rounds, **options):
        with InProcessGrid(app_of(update), 10) as grid:
            strategy = serverless(FedAvg(fraction_train=0.2, **QUIET), **options)
            return strategy.start(grid, to_record(SINGLE), rounds)

    run(2, checkpoint=tmp_path)
    result = run(3, resume=tmp_path)
    assert from_record(result.arrays)["head"] == pytest.approx(3) and len(result.failures) == 2
