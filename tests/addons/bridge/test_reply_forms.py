"""``serverless`` has Flower's numbers whatever the arrays are; other runs say what they guess."""

from contextlib import contextmanager

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.exception import InconsistentMessageReplies
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM
from safetensors.numpy import load_file

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange.metadata import NAMES
from flwr_gossip.clients.exchange.validator import ModelValidator
from flwr_gossip.server_free.arrays.models import content_digest, signature, with_metadata
from flwr_gossip.server_free.errors import NoNodesLeft, PlanError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import ModelId
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import over_grpc, peers

pytestmark = pytest.mark.usefixtures("early_parts")

NODES = 4
QUIET = {"fraction_evaluate": 0.0}
LAYERS = {"head.w": np.zeros(3), "body.w": np.ones(3), "body.b": np.full(2, -1.0)}
RUNTIMES = pytest.mark.parametrize("deployed", [False, True], ids=["simulated", "peers"])


def app_of(update, more=lambda node, round: {}, kind=ClientApp):
    """Return an app that trains with ``update(model, node, round, state)``; ``more`` metrics."""
    app = kind(mods=[gossip_mod])

    @app.train()
    def train(msg, context):
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        trained = update(from_record(msg.content["arrays"]), node, round, context.state)
        metrics = MetricRecord({"num-examples": 1 + node} | more(node, round))
        return Message(RecordDict({"arrays": to_record(trained), "metrics": metrics}), reply_to=msg)

    return app


@contextmanager
def grid_of(app, deployed=False):
    with (
        peers(NODES if deployed else 0) as hosts,
        InProcessGrid(app, NODES, **over_grpc(hosts) if deployed else {}) as grid,
    ):
        yield grid


def final(strategy, update, initial, rounds=4, deployed=False):
    with grid_of(app_of(update), deployed) as grid:
        return from_record(strategy.start(grid, to_record(initial), rounds).arrays)


def assert_same(found, right):
    assert list(found) == list(right)
    for name in right:
        np.testing.assert_allclose(found[name], right[name], rtol=1e-6, atol=1e-9, err_msg=name)


def warnings_of(caplog):
    """Return the warnings, except for those that are about the tests' options."""
    texts = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
    return [text for text in texts if not text.startswith(("fraction_eval", "rounds_per_message"))]


def own_head(given, node, round, state):
    """Keep the head at the node, and load whatever arrives over the own layers."""
    model = (from_record(state["own"]) if "own" in state else {}) | given
    error = model["body.w"] + model["head.w"] - node
    state["own"] = to_record({"head.w": model["head.w"] - 0.4 * error})
    return {"body.w": model["body.w"] - 0.1 * error, "body.b": model["body.b"] + node}


def prefixed(given, node, round, state):
    return {"_module." + n.removeprefix("_module."): a / 2 + node for n, a in given.items()}


def as_list(given, node, round, state):
    return {str(place): a / 2 + node for place, a in enumerate(given.values())}


def reordered(given, node, round, state):
    return {name: given[name] / 2 + node + len(given[name]) for name in sorted(given)}


def short_list(given, node, round, state):
    """Return one array, whose shape two initial ones have."""
    return {"0": given["body.w" if round == 1 else "0"] / 2 + node}


def unfreezing(given, node, round, state):
    names = ["head.w"] if round < 3 else list(LAYERS)
    return {name: (LAYERS | given)[name] / 2 + node + len(given) for name in names}


# ----- the form of the replies


@pytest.mark.slow
@pytest.mark.parametrize(
    ("update", "deployed"),
    [
        *(
            (update, False)
            for update in (own_head, prefixed, as_list, reordered, short_list, unfreezing)
        ),
        (unfreezing, True),
    ],
)
def test_the_replies_are_handed_out_as_by_fedavg(update, deployed, caplog):
    right = final(FedAvg(**QUIET), update, LAYERS, 5)
    strategy = serverless(FedAvg(**QUIET), rounds_per_message=5)
    assert_same(final(strategy, update, LAYERS, 5, deployed), right)
    assert warnings_of(caplog) == []


def test_an_adaptive_optimizer_keeps_the_initial_order_as_flowers_does():
    found = final(serverless(FedAdam(**QUIET)), reordered, LAYERS)
    assert_same(found, final(FedAdam(**QUIET), reordered, LAYERS))


@pytest.mark.slow
@pytest.mark.parametrize("update", [prefixed, as_list])
def test_gossip_takes_other_names(update):
    strategy = Gossip("complete", weighting="examples", **QUIET)
    assert_same(final(strategy, update, LAYERS), final(FedAvg(**QUIET), update, LAYERS))


@pytest.mark.parametrize("size", [3, 30_000], ids=["whole", "in parts"])
@pytest.mark.slow
def test_a_node_that_has_not_trained_yet_learns_the_form_from_the_others(size):
    handed = []

    def update(given, node, round, state):
        handed.append((round, list(given)))
        return {"body": given["body"] + 1}

    strategy = serverless(FedAvg(fraction_train=0.75, **QUIET), rounds_per_message=6)
    final(strategy, update, {"head": np.zeros(2), "body": np.zeros(size)}, 6, deployed=True)
    assert len(handed) == 18
    assert all(names == ["body"] for round, names in handed if round > 1)


@pytest.mark.slow
def test_a_resumed_run_goes_on_in_that_form(tmp_path):
    def update(given, node, round, state):
        return {"body.w": given["body.w"] / 2 + len(given)}

    final(serverless(FedAvg(**QUIET), checkpoint=tmp_path), update, LAYERS, 2)
    found = final(serverless(FedAvg(**QUIET), resume=tmp_path), update, LAYERS, 4)
    assert_same(found, final(FedAvg(**QUIET), update, LAYERS, 4))


def test_each_site_saves_the_result(tmp_path):
    def update(given, node, round, state):
        return {"m.counts": [*given.values()][-1] + node}

    initial = {"head": np.zeros(2), "counts": np.zeros(5, "i8")}
    with PeerHost(save_models=tmp_path) as a, PeerHost(save_models=tmp_path) as b:
        with (
            PeerHost(save_models=tmp_path) as c,
            PeerHost(save_models=tmp_path) as d,
            InProcessGrid(app_of(update), NODES, **over_grpc([a, b, c, d])) as grid,
        ):
            result = serverless(FedAvg(**QUIET)).start(grid, to_record(initial), 2)
        saved = [load_file(path) for path in tmp_path.rglob("*.safetensors")]
    assert result.digest == content_digest(from_record(result.arrays))
    assert [content_digest(model) for model in saved] == [result.digest] * NODES


@pytest.mark.parametrize(
    "make",
    [
        lambda: Gossip("ring", **QUIET),
        lambda: Teleportation(2, "ring", **QUIET),
        lambda: serverless(FedAdam(**QUIET)),  # Flower's stops too
    ],
)
@pytest.mark.parametrize("omitting", [range(NODES), [0, 1]], ids=["all", "some"])
def test_a_run_stops_if_nothing_says_what_becomes_of_unreturned_arrays(make, omitting):
    rounds = set()

    def update(given, node, round, state):
        rounds.add(round)
        return {n: a + 1 for n, a in given.items() if n != "head.w" or node not in omitting}

    with pytest.raises(PlanError, match=r"arrays: head.w\. .*unreturned='drop'.*unreturned='keep'"):
        final(make(), update, LAYERS, 30)
    assert max(rounds) <= 2


def test_a_single_node_that_omits_arrays_cannot_stop_a_robust_run():
    def update(given, node, round, state):
        return {n: a + 1 for n, a in given.items() if n != "head.w" or node}

    found = final(Gossip("complete", robust=1, **QUIET), update, LAYERS, 2)
    assert found["body.w"] == pytest.approx(3, abs=0.5)


@pytest.mark.slow
def test_gossip_keeps_or_drops_unreturned_arrays_as_it_is_told(caplog):
    def strategy(**options):
        return Gossip("complete", weighting="examples", **QUIET, **options)

    kept = final(strategy(unreturned="keep"), own_head, LAYERS)
    assert list(kept) == list(LAYERS)
    assert_same(final(serverless(FedAvg(**QUIET), unreturned="keep"), own_head, LAYERS), kept)
    right = final(FedAvg(**QUIET), own_head, LAYERS)
    assert_same(final(strategy(unreturned="drop"), own_head, LAYERS), right)
    assert warnings_of(caplog) == []


@pytest.mark.parametrize("options", [{}, {"unreturned": "drop"}])
def test_the_log_lists_unreturned_only_if_it_was_given(options, caplog):
    final(Gossip(strategy=FedAvg(**QUIET), **options), reordered, LAYERS, rounds=1)
    assert ("; unreturned='drop'" in caplog.text) == bool(options)


def test_an_algorithm_refuses_arrays_whose_place_is_a_guess():
    with pytest.raises(NoNodesLeft, match="do not tell which of the 3 initial ones"):
        final(serverless(FedAvg(**QUIET), momentum=0.5), short_list, LAYERS)


def test_an_unknown_array_does_not_replace_one_that_was_left_out():
    def update(given, node, round, state):
        return {"head.w": given["head.w"], "gradient": np.ones(2)}

    with pytest.raises(NoNodesLeft, match="do not tell which of the 3 initial ones"):
        final(Gossip(**QUIET), update, LAYERS)


def test_other_names_are_averaged_by_name_in_any_order():
    def update(given, node, round, state):
        arrays = {"x": np.ones(3), "y": np.full(3, 5.0)}
        return dict(sorted(arrays.items(), reverse=bool(node % 2)))

    found = final(serverless(FedAvg(**QUIET)), update, {"a": np.zeros(3), "b": np.zeros(3)})
    assert (found["x"][0], found["y"][0]) == pytest.approx((1, 5))


def test_a_node_with_other_arrays_is_named(caplog):
    def update(given, node, round, state):
        return {"head.w" if node == 2 else "body.w": np.full(3, 2.0)}

    assert list(final(Gossip("complete", unreturned="drop"), update, LAYERS)) == ["body.w"]
    assert caplog.text.count("node 2 returns other arrays") == 1
    for strategy in (FedAvg(**QUIET), serverless(FedAvg(**QUIET))):
        with pytest.raises(InconsistentMessageReplies):
            final(strategy, update, LAYERS)


@pytest.mark.parametrize("note", ["[", '[["a", "no"]]', '[["a", "head.w"], ["a", "body.w"]]'])
def test_a_model_with_invalid_names_is_missing(note):
    model = with_metadata(LAYERS, **{NAMES: note})
    answer = ModelValidator(signature(LAYERS)).accept(ModelId(1, 0, 0), model)
    assert answer.kind == "damaged" and "note of names" in answer.reason


# ----- integers


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "deployed"), [((), False), ((40_000,), False), ((40_000,), True)]
)
def test_serverless_averages_integers_and_bools_whatever_their_names(shape, deployed, caplog):
    def update(given, node, round, state):
        counted = {name: np.asarray(given[name] + node**2) for name in ("counts", "step", "seed")}
        return counted | {"seen": np.full(shape, node == 0), "ids": given["ids"]}

    initial = dict.fromkeys(("counts", "step", "seed"), np.zeros(shape, "i8"))
    initial |= {"seen": np.zeros(shape, bool), "ids": np.arange(5)}
    found = final(serverless(FedAvg(**QUIET)), update, initial, 2, deployed)
    assert_same(found, final(FedAvg(**QUIET), update, initial, 2))
    assert found["ids"].dtype == np.int64  # whole numbers stay usable as indices
    assert warnings_of(caplog) == []


def test_changed_integers_are_handed_out_as_floats_and_do_not_overflow():
    def update(given, node, round, state):
        return {"counts": given["counts"] + np.int16(20_000)}

    found = final(serverless(FedAvg(**QUIET)), update, {"counts": np.zeros(2, "i2")})
    assert found["counts"] == pytest.approx([80_000, 80_000])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["counts", "labels", "state", "steps"])
def test_gossip_averages_a_table_of_integers_whatever_its_name(name, caplog):
    def update(given, node, round, state):
        return given | {name: given[name] + 2 * node, "w": given["w"] + 1}

    initial = {name: np.zeros(3, "i8"), "position_ids": np.arange(3), "w": np.zeros(20_000)}
    found = final(Gossip("complete", weighting="equal", **QUIET), update, initial, 3)
    assert found[name] == pytest.approx([9, 9, 9])
    assert found["position_ids"].dtype == np.int64
    assert warnings_of(caplog) == []


@pytest.mark.parametrize(
    ("make", "deployed"),
    [
        (lambda: serverless(FedAvg(**QUIET), codec="update:int8"), False),
        (lambda: serverless(FedAvg(**QUIET), codec="bf16"), False),
        (lambda: Gossip("complete", weighting="examples", momentum=0.9, **QUIET), False),
        (lambda: Gossip("complete", strategy=FedAvg(**QUIET), weighting="examples"), False),
        (lambda: Teleportation(NODES, "complete", weighting="examples", **QUIET), False),
        *(
            pytest.param(make, True, marks=pytest.mark.slow)
            for make in (
                lambda: serverless(FedAvg(**QUIET), codec="update:int8"),
                lambda: Gossip("complete", weighting="examples", codec="fp16", **QUIET),
            )
        ),
    ],
)
def test_small_changes_of_integers_are_not_rounded_away(make, deployed):
    def update(given, node, round, state):
        return {"w": given["w"] + 0.1, "seen": given["seen"] + (np.arange(200) % NODES == node)}

    initial = {"w": np.zeros(20_000), "seen": 1001 + np.arange(200, dtype="i4")}
    right = final(FedAvg(**QUIET), update, initial, 3)["seen"]
    assert final(make(), update, initial, 3, deployed)["seen"] == pytest.approx(right, abs=1e-9)


def test_step_counters_are_averaged_only_in_place_of_a_strategy():
    def update(given, node, round, state):
        return given | {"step": np.asarray(given["step"] + 1 + node % 2)}

    initial = {"step": np.array(0), "w": np.zeros(2)}
    found = final(serverless(FedAvg(**QUIET), codec="update:int8"), update, initial)
    assert_same(found, final(FedAvg(**QUIET), update, initial))
    own = final(Gossip("ring", **QUIET), update, initial)["step"]
    assert (own, own.dtype) == (4, np.int64)


# ----- variances and statistics


def shrinking(given, node, round, state):
    return {name: 0.2 * array + 0.001 * node for name, array in given.items()}


NORMS = {
    "a list": {"0": np.ones((2, 8)), "1": np.linspace(-1, 1, 8), "2": np.ones(8)},
    "names": {"bn.running_mean": np.zeros(8), "bn.running_var": np.ones(8)},
}


@pytest.mark.parametrize("initial", NORMS.values(), ids=NORMS)
@pytest.mark.parametrize(
    "make", [lambda: FedAdam(eta=0.5, **QUIET), lambda: FedAvgM(server_momentum=0.9, **QUIET)]
)
@pytest.mark.slow
def test_a_server_optimizer_steps_all_arrays_and_tells_of_negative_variances(make, initial, caplog):
    assert_same(final(serverless(make()), shrinking, initial), final(make(), shrinking, initial))
    (warning,) = warnings_of(caplog)
    assert f"negative, as it does with a server: {[*initial][-1]}." in warning


@pytest.mark.slow
def test_a_step_that_is_left_out_to_keep_numbers_positive_is_told(caplog):
    def run(update, **options):
        strategy = Gossip("complete", momentum=0.9, weighting="equal", **QUIET, **options)
        return final(strategy, update, {"gain": np.ones(4)}, 8)["gain"]

    run(lambda given, *others: {"gain": given["gain"] + 1})
    unprotected = run(shrinking, roles={"gain": "weights"})
    assert warnings_of(caplog) == []
    assert not np.allclose(run(shrinking), unprotected)
    (warning,) = warnings_of(caplog)
    assert "begin like variances: gain." in warning


@pytest.mark.parametrize(("pruning", "count"), [({0, 1, 2, 3}, 0), ({2}, 1)])
def test_overlap_tells_of_weights_that_only_some_nodes_prune(pruning, count, caplog):
    def update(given, node, round, state):
        return {"w": (given["w"] + 1) * [1, node not in pruning]}

    strategy = Gossip("complete", overlap=True, weighting="equal", **QUIET)
    final(strategy, update, {"w": np.array([-3.0, 2.0])})
    assert len(warnings_of(caplog)) == caplog.text.count("arrays to zero: w.") == count


# ----- around the arrays


@pytest.mark.slow
@RUNTIMES
def test_a_client_of_the_old_api_gets_flowers_lists_and_group_ids(deployed):
    def calls(wrap, deployed):
        seen = []

        class Body(NumPyClient):
            def fit(self, parameters, config):
                return [parameters[-1] + 1], 1, {}

            def evaluate(self, parameters, config):
                return 0.0, 1, {}

        def watch(msg, context, call_next):
            (arrays,) = msg.content.array_records.values()
            numbers = [round(float(one[0]), 6) for one in arrays.to_numpy_ndarrays()]
            seen.append((msg.metadata.group_id, msg.metadata.message_type, numbers))
            return call_next(msg, context)

        initial = ndarrays_to_parameters([np.zeros(2), np.ones(2)])
        strategy = wrap(old.FedAvg(initial_parameters=initial, min_available_clients=NODES))
        parts = ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=3))
        app = ClientApp(lambda context: Body().to_client(), mods=[gossip_mod, watch])
        with grid_of(app, deployed) as grid:
            ServerApp(server_fn=lambda _: parts)(grid, Context(1, 1, {}, RecordDict(), {}))
        return sorted(seen)

    assert calls(serverless, deployed) == calls(lambda strategy: strategy, False)


@pytest.mark.slow
@pytest.mark.parametrize("wrap", [lambda **k: serverless(FedAvg(**QUIET), **k), Gossip])
def test_evaluate_fn_may_return_more_than_numbers(wrap, tmp_path):
    def evaluate(round, arrays):
        return {"loss": np.float32(0.5), "confusion": np.eye(2), "note": "ok", "f1": np.ones(2)}

    def run(rounds, **options):
        with grid_of(app_of(shrinking)) as grid:
            return wrap(**options).start(grid, to_record(LAYERS), rounds, evaluate_fn=evaluate)

    result = run(2, folder=tmp_path / "run", checkpoint=tmp_path / "saved")
    assert result.evaluate_metrics_serverapp[2]["confusion"].tolist() == [[1, 0], [0, 1]]
    assert read_run(tmp_path / "run").end.status == "finished"
    earlier = run(3, resume=tmp_path / "saved").evaluate_metrics_serverapp[2]
    assert dict(earlier) == {"loss": 0.5, "f1": [1.0, 1.0]}


def test_the_start_of_a_subclass_may_have_other_names():
    class Renamed(FedAvg):
        def start(self, network, model, rounds):
            return super().start(network, model, rounds)

    right = final(FedAvg(**QUIET), shrinking, LAYERS, 5)
    assert_same(final(serverless(Renamed(**QUIET)), shrinking, LAYERS, 5), right)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_model", "in_metrics", "num_warnings"), [(3, 5000, 1), (3, 100, 0), (20_000, 5000, 0)]
)
def test_metrics_that_could_hold_the_model_cause_one_warning(
    in_model, in_metrics, num_warnings, caplog
):
    app = app_of(lambda model, *_: model, lambda node, round: {"shares": [0.5] * in_metrics})
    with grid_of(app) as grid:
        serverless(FedAvg(**QUIET)).start(grid, to_record({"w": np.ones(in_model)}), 2)
    assert caplog.text.count("of metrics and other records") == num_warnings
