"""A run takes its shapes from the first training, with FedAvg's numbers and calls."""

import sys
from collections import Counter
from contextlib import ExitStack

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.privacy.client import budget as privacy
from flwr_gossip.addons.privacy.client import noise
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays.layouts import check_shapes
from flwr_gossip.server_free.arrays.models import TensorSpec
from flwr_gossip.server_free.errors import ModelError, NoNodesLeft
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import KEPT_CALL_RECORD, OPACUS
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.runs.saved_models import list_models
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import over_grpc

from ...addons.bridge.test_reply_forms import (
    NODES,
    QUIET,
    RUNTIMES,
    app_of,
    assert_same,
    final,
    grid_of,
    warnings_of,
)

pytestmark = pytest.mark.usefixtures("early_parts")

TRAINED = {"coef": np.zeros((1, 3)), "intercept": np.zeros(1)}
INITIALS = {
    "other shapes": {"coef": np.ones((2, 3)), "intercept": np.ones(2)},
    "fewer arrays": {"coef": np.ones((1, 3))},
    "empty": {},
}


def fitting(given, node, round, state, size=3):
    """Depend on the given arrays and on the number of calls, so that a second one would show."""
    calls = state.setdefault("calls", ConfigRecord({"count": 0}))
    calls["count"] += 1
    start = sum(array.mean() for array in given.values()) / 4 + sum(map(len, given.values()))
    return {
        "coef": np.full((1, size), start + node * calls["count"]),
        "intercept": np.array([start - node]),
        "classes": np.arange(2),
    }


@pytest.mark.slow
@pytest.mark.parametrize("initial", INITIALS.values(), ids=INITIALS)
def test_serverless_has_the_numbers_of_fedavg(initial, caplog):
    strategy = serverless(FedAvg(**QUIET), rounds_per_message=3)
    with grid_of(app_of(fitting)) as grid:
        result = strategy.start(grid, to_record(initial), 4)
    assert_same(from_record(result.arrays), final(FedAvg(**QUIET), fitting, initial))
    assert (result.failures, result.missing_models, warnings_of(caplog)) == ({}, [], [])
    assert list(result.train_metrics_clientapp) == [1, 2, 3, 4]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "deployed"),
    [(lambda **k: Gossip("ring", **k), False), (lambda **k: Teleportation(2, **k), True)],
)
def test_other_strategies_train_as_if_the_shapes_had_been_given(make, deployed):
    calls = Counter()

    def update(given, node, round, state):
        calls[node, round] += 1
        return fitting(TRAINED if round == 1 else given, node, round, state)

    def run(initial):
        strategy = make(rounds_per_message=4, weighting="equal", **QUIET)
        return final(strategy, update, initial, 4, deployed)

    found = run({})
    assert set(calls.values()) == {1}
    assert_same(found, run(TRAINED | {"classes": np.arange(2)}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "deployed"), [("other shapes", False), ("fewer arrays", False), ("empty", True)]
)
def test_the_initial_arrays_are_trained_again_after_a_discarded_round(name, deployed):
    class Discarding(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            return (arrays if server_round > 2 else None), metrics

    def run(strategy, deployed):
        app = app_of(fitting)

        @app.evaluate()
        def evaluate(msg, context):
            total = sum(one.sum() for one in msg.content["arrays"].to_numpy_ndarrays())
            metrics = MetricRecord({"total": float(total), "num-examples": 1})
            return Message(RecordDict({"metrics": metrics}), reply_to=msg)

        with grid_of(app, deployed) as grid:
            result = strategy.start(grid, to_record(INITIALS[name]), 4)
        return result.arrays, [one["total"] for one in result.evaluate_metrics_clientapp.values()]

    found, totals = run(serverless(Discarding()), deployed)
    wanted, their_totals = run(Discarding(), False)
    assert_same(from_record(found), from_record(wanted))
    assert totals == pytest.approx(their_totals) and len(totals) == 4


@pytest.mark.slow
def test_large_models_are_averaged_in_parts_afterwards():
    def update(*arguments):
        return fitting(*arguments, size=30_000)

    found = final(serverless(FedAvg(**QUIET)), update, {}, 3, deployed=True)
    assert_same(found, final(FedAvg(**QUIET), update, {}, 3))


def test_a_node_whose_first_training_fails_goes_on_with_the_mean():
    def update(given, node, round, state):
        if (node, round) == (1, 1):
            raise ValueError("no data yet")
        return fitting(given, node, round, state)

    initial = INITIALS["other shapes"]
    with grid_of(app_of(update)) as grid:
        result = serverless(FedAvg(**QUIET)).start(grid, to_record(initial), 3)
    assert_same(from_record(result.arrays), final(FedAvg(**QUIET), update, initial, 3))
    ((node, (reason,)),) = result.failures.items()
    assert node == 1 and "no data yet" in reason


def troubled_app(troubles, calls, more_metrics=()):
    """Return an app whose nodes have these ``troubles`` in their first call, and count calls."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg, context):
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        assert not any(key.startswith(KEPT_CALL_RECORD) for key in context.state)
        calls[node, round] += 1
        trouble = troubles.get(node) if round == calls[node, round] == 1 else None
        given = from_record(msg.content["arrays"])
        trained = fitting(given, node, round, context.state)
        if trouble == "exception":
            raise ValueError("no data yet")
        if trouble == "error reply":
            return Message(Error(0, "no data yet"), reply_to=msg)
        if trouble == "no arrays":
            trained = {}
        if trouble == "NaN":
            trained["coef"] *= np.nan
        if trouble == "NaN in the given shapes":
            trained = {name: array * np.nan for name, array in given.items()}
        if trouble == "untrained":
            trained = given
        examples = 0 if trouble in ("no examples", "untrained") else 1 + node
        metrics = MetricRecord({"num-examples": examples, "count": context.state["calls"]["count"]})
        metrics.update(more_metrics)
        return Message(RecordDict({"arrays": to_record(trained), "metrics": metrics}), reply_to=msg)

    return app


ODD = {"coef": np.linspace(0.1, 7, 60).reshape(20, 3), "intercept": np.ones(2)}


@pytest.mark.parametrize(
    ("troubles", "like", "says", "deployed"),
    [
        ({0: "no examples"}, "no examples", None, False),
        ({0: "untrained"}, "no examples", None, True),
        # Their mean is rounded.
        (dict.fromkeys(range(3), "no examples"), "no examples", None, False),
        ({0: "exception"}, "exception", "no data yet", True),
        ({0: "error reply"}, "exception", "no data yet", False),
        ({0: "no arrays"}, "exception", "without arrays", False),
        ({0: "NaN"}, "exception", "NaN", False),
        ({0: "NaN in the given shapes"}, "exception", "NaN", False),
    ],
)
@pytest.mark.slow
def test_a_first_call_is_never_repeated_and_counts_as_with_fedavg(troubles, like, says, deployed):
    calls = Counter()
    with grid_of(troubled_app(troubles, calls), deployed) as grid:
        result = serverless(FedAvg(**QUIET), rounds_per_message=3).start(grid, to_record(ODD), 4)
    with grid_of(troubled_app(dict.fromkeys(troubles, like), Counter())) as grid:
        right = FedAvg(**QUIET).start(grid, to_record(ODD), 4)
    assert list(calls.values()) == [1] * NODES * 4
    assert_same(from_record(result.arrays), from_record(right.arrays))
    for round, metrics in right.train_metrics_clientapp.items():
        assert result.train_metrics_clientapp[round]["count"] == pytest.approx(metrics["count"])
    if says is None:
        assert result.failures == {}
    else:
        ((node, (reason,)),) = result.failures.items()
        assert node == 0 and reason.startswith("round 1: ") and says in reason


@pytest.mark.slow
@pytest.mark.parametrize(
    ("topology", "trouble"),
    [("complete", "exception"), ("ring", "no examples"), ("alone", "exception")],
)
def test_no_later_round_of_the_first_segment_is_trained_twice(topology, trouble):
    def run(rounds_per_message):
        calls = Counter()
        app = troubled_app(dict.fromkeys(range(5), trouble), calls)
        options = {"weighting": "examples", "rounds_per_message": rounds_per_message}
        with InProcessGrid(app, 6, max_workers=6) as grid:
            result = Gossip(topology, **options, **QUIET).start(grid, to_record(ODD), 4)
        assert set(calls.values()) == {1}
        return result.failures

    assert run(4) == run(1)


@pytest.mark.parametrize("trouble", ["exception", "no examples"])
def test_the_users_code_never_sees_a_kept_call(trouble):
    initial = to_record(TRAINED | {"classes": np.arange(2)})
    with grid_of(troubled_app({0: trouble}, Counter())) as grid:
        result = serverless(FedAvg(**QUIET), rounds_per_message=1).start(grid, initial, 2)
    assert sum(map(len, result.failures.values())) == (trouble == "exception")


def test_the_zeros_that_stand_in_are_never_trained():
    def update(given, node, round, state):
        assert node != 1 or round > 1
        assert "classes" not in given or given["coef"].any()
        return fitting(given, node, round, state)

    with grid_of(app_of(update)) as grid:
        result = Gossip("alone", **QUIET).start(grid, to_record(INITIALS["other shapes"]), 2)
    assert list(result.failures) == [1]
    assert "no model has arrived" in result.failures[1][-1]


def test_nodes_without_examples_do_not_pass_the_zeros_on_for_training():
    given_to_one = []

    def update(given, node, round, state):
        if node == 1 and round > 1:
            given_to_one.append(given["coef"])
        return fitting(given, node, round, state)

    app = app_of(update, lambda node, round: {"num-examples": int(node == 3 or round > 1)})
    with grid_of(app) as grid:
        strategy = Gossip("ring", weighting="examples", **QUIET)
        result = strategy.start(grid, to_record(INITIALS["other shapes"]), 3)
    assert [one.any() for one in given_to_one] == [True]
    assert "round 2: no model has arrived" in result.failures[1][0]


def test_a_kept_reply_is_counted_once_also_in_a_process_without_torch(monkeypatch):
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    monkeypatch.setattr(noise, "_seeds", lambda *_: (True, False))
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    metrics = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.5, "dp-steps": 2}
    with grid_of(app_of(fitting, lambda *_: metrics)) as grid:
        result = Gossip(**QUIET).start(grid, ArrayRecord(), 2)
    assert result.failures == {}
    assert [one.epsilon for one in result.privacy.values()] == [{OPACUS: 2.0}] * NODES


@pytest.mark.parametrize("trouble", ["exception", "no examples"])
def test_a_first_call_without_a_model_costs_no_privacy(trouble, monkeypatch):
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    metrics = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.5, "dp-steps": 2}
    with grid_of(troubled_app({0: trouble}, Counter(), metrics)) as grid:
        result = serverless(FedAvg(**QUIET), rounds_per_message=3).start(grid, ArrayRecord(), 3)
    assert [result.privacy[node].epsilon[OPACUS] for node in range(NODES)] == [2, 3, 3, 3]


def test_a_client_of_the_old_api_may_begin_without_parameters():
    class Unfitted(NumPyClient):
        def __init__(self, context):
            self.node, self.state = context.node_config["partition-id"], context.state

        def get_parameters(self, config):
            return []

        def fit(self, parameters, config):
            trained = fitting(dict(enumerate(parameters)), self.node, 0, self.state)
            return [trained["coef"], trained["intercept"]], 1 + self.node, {}

    def means(wrap):
        seen = []
        strategy = old.FedAvg(
            min_available_clients=NODES, evaluate_fn=lambda t, a, c: seen.append(a), **QUIET
        )
        parts = ServerAppComponents(strategy=wrap(strategy), config=ServerConfig(num_rounds=3))
        app = ClientApp(lambda context: Unfitted(context).to_client(), mods=[gossip_mod])
        with grid_of(app) as grid:
            ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))
        return seen

    for found, right in zip(means(serverless), means(lambda s: s), strict=True):
        assert_same(dict(enumerate(found)), dict(enumerate(right)))


@pytest.mark.slow
@RUNTIMES
def test_a_resumed_run_keeps_the_shapes(tmp_path, deployed):
    def update(given, node, round, state):
        return fitting(given, node, round, RecordDict())

    with grid_of(app_of(update), deployed) as grid:
        serverless(FedAvg(**QUIET), checkpoint=tmp_path).start(grid, ArrayRecord(), 2)
        for rounds in (3, 4, 4):
            result = serverless(FedAvg(**QUIET), resume=tmp_path).start(grid, ArrayRecord(), rounds)
    assert_same(from_record(result.arrays), final(FedAvg(**QUIET), update, {}))


@pytest.mark.slow
def test_the_folder_and_the_log_describe_the_trained_model(tmp_path, caplog):
    caplog.set_level("INFO", "flwr")
    store = tmp_path / "checkpoint"
    with grid_of(app_of(fitting)) as grid:
        first = serverless(FedAvg(**QUIET), checkpoint=store, folder=tmp_path / "first")
        first.start(grid, ArrayRecord(), 1)
        assert "3 arrays of 48 B from now on" in caplog.text
        caplog.clear()
        resumed = serverless(FedAvg(**QUIET), resume=store, folder=tmp_path / "resumed")
        resumed.start(grid, ArrayRecord(), 2)
    configs = [read_run(tmp_path / name).config for name in ("first", "resumed")]
    assert [(one.parameters, one.model_bytes) for one in configs] == [(6, 48)] * 2
    assert configs[0].training == configs[1].training
    assert "a model of 48 B" in caplog.text
    assert "Roles of the arrays: 3 arrays of weights" in caplog.text


@pytest.mark.slow
def test_no_peer_awaits_a_final_model_of_the_discarded_training(tmp_path):
    with ExitStack() as stack:
        folders = [tmp_path / str(node) for node in range(NODES)]
        hosts = [stack.enter_context(PeerHost(save_models=str(one))) for one in folders]
        grid = stack.enter_context(InProcessGrid(app_of(fitting), NODES, **over_grpc(hosts)))
        Gossip(**QUIET).start(grid, ArrayRecord(), 2)
    assert [len(list_models(one)) for one in folders] == [1] * NODES
    assert list(tmp_path.rglob("*.awaited")) == []


@pytest.mark.slow
def test_the_simulated_clock_moves_the_trained_model():
    def run(initial):
        network = Network(compute_s=1, upload_bytes_per_s=1e4)
        app = app_of(lambda given, node, round, state: {"w": np.full(30_000, node + round + 0.5)})
        with InProcessGrid(app, NODES, network=network) as grid:
            result = Gossip("complete", weighting="equal", **QUIET).start(grid, initial, 3)
        return result.simulated_seconds

    assert run(ArrayRecord()) == run(to_record({"w": np.zeros(30_000)}))


def test_nodes_that_disagree_are_named():
    def update(given, node, round, state):
        return {"coef": np.ones((3 if node == 2 else 1, 3)), "bias": np.ones(2)}

    says = r"nodes 0, 1 and 3: 'coef' \(1, 3\) float64; node 2: 'coef' \(3, 3\) float64"
    with pytest.raises(ModelError, match=says):
        final(serverless(FedAvg(**QUIET)), update, {})


def test_one_node_cannot_change_the_shapes_for_the_others():
    def update(given, node, round, state):
        return {"w": np.ones(5) if (node, round) == (2, 1) else given["w"] + 1}

    with grid_of(app_of(update)) as grid:
        strategy = Gossip("ring", rounds_per_message=3, weighting="equal", **QUIET)
        result = strategy.start(grid, to_record({"w": np.zeros(2)}), 3)
    assert from_record(result.arrays)["w"] == pytest.approx([3, 3])
    ((node, (reason,)),) = result.failures.items()
    assert node == 2 and "'w' of shape (5,)" in reason


@pytest.mark.slow
@pytest.mark.parametrize("initial", ["other shapes", "empty"])
@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: Gossip(momentum=0.5, **QUIET), "the option momentum"),
        (lambda: Gossip(overlap=True, **QUIET), "the option overlap"),
        (lambda: Gossip("ring", algorithm="exact-diffusion", **QUIET), "the option algorithm"),
        (lambda: Gossip("complete", robust=1, **QUIET), "the option robust"),
        (lambda: Gossip(private=["intercept"], **QUIET), "the option private"),
        (lambda: Gossip(unreturned="keep", **QUIET), "unreturned='keep'"),
        (
            lambda: Gossip(unreturned="keep", overlap=True, **QUIET),
            "the option overlap and unreturned='keep'",
        ),
    ],
)
def test_options_that_need_the_shapes_say_so(make, named, initial):
    says = f"a run with {named} needs (the|their) shapes from the start"
    with pytest.raises(ModelError if initial == "empty" else NoNodesLeft, match=says) as raised:
        final(make(), fitting, INITIALS[initial])
    assert str(raised.value).count(named) == 1


def test_a_serialized_model_is_refused():
    with pytest.raises(ModelError, match="returns only bytes"):
        final(serverless(FedAvg(**QUIET)), lambda *_: {"0": np.ones(9, "u1")}, {})


@pytest.mark.parametrize(
    "specs",
    [
        [("w", (-1,), "float32")],
        [("w", (0, 2**62), "float32")],
        [("w", (1,) * 99, "float32")],
        [("w", (200,), "float64")],
        [("w", (1,), "object")],
        [("w\x1fx", (1,), "float32")],
        [("w", (1,), "float32"), ("w", (2,), "float32")],
    ],
)
def test_impossible_shapes_are_refused(specs):
    check_shapes((TensorSpec("w", (100,), "float64"),), 1000)
    with pytest.raises(ValueError, match=r"'w|bytes"):
        check_shapes(tuple(TensorSpec(*spec) for spec in specs), 1000)
