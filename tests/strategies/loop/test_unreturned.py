"""``serverless`` drops the arrays that clients do not return, unless all of them need these."""

from collections import Counter
from contextlib import contextmanager
from functools import cache

import numpy as np
import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as old
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import serverless
from support.apps import over_grpc, peers
from support.subclasses import OwnConfigs

pytestmark = pytest.mark.usefixtures("early_parts")

NODES = 3
ROUNDS = 3
INITIAL = {"left": np.ones(3), "shared": np.zeros(30_000)}
NEEDED = "The nodes need the arrays that they do not return"
RUNTIMES = pytest.mark.parametrize("deployed", [False, True], ids=["simulated", "peers"])


def count_call(state):
    calls = state.setdefault("calls", MetricRecord({"count": 0}))
    calls["count"] += 1
    return calls["count"]


def backbone(given, state, turn):
    return given["left"]


def own_head(fails=lambda turn: False):
    """Return code that loads whatever arrives over its own head, and trains that."""

    def read(given, state, turn):
        head = (given if "left" in given else from_record(state["own"]))["left"]
        state["own"] = to_record({"left": head + turn[1]})
        if fails(turn):
            raise RuntimeError("out of coffee")
        return head

    return read


def app_of(read, **metrics):
    """Return an app whose numbers depend on the unreturned array, and on the number of calls."""
    app = ClientApp(mods=[gossip_mod])

    def work(msg, context):
        kind, node = msg.metadata.message_type, context.node_config["partition-id"]
        given, calls = from_record(msg.content["arrays"]), count_call(context.state)
        left = read(given, context.state, (kind, node, msg.content["config"]["server-round"]))
        shared = given["shared"] / 2 + left.sum() * calls + node
        own = MetricRecord({"num-examples": 1 + node, "loss": float(shared[0]), **metrics})
        arrays = {"arrays": to_record({"shared": shared})} if kind == "train" else {}
        return Message(RecordDict({**arrays, "metrics": own}), reply_to=msg)

    app.train()(work)
    app.evaluate()(work)
    return app


@contextmanager
def sites(deployed):
    with peers(NODES if deployed else 0) as hosts:
        yield over_grpc(hosts) if deployed else {}


def run(strategy, app, where, rounds=ROUNDS):
    with InProcessGrid(app, NODES, **where) as grid:
        return strategy.start(grid, to_record(INITIAL), rounds)


def numbers(result):
    found = {name: array.mean() for name, array in from_record(result.arrays).items()}
    found |= {("train", t): one["loss"] for t, one in result.train_metrics_clientapp.items()}
    return found | {t: one["loss"] for t, one in result.evaluate_metrics_clientapp.items()}


CASES = {
    "planned": lambda **k: serverless(FedAvg(), **k),
    "unevaluated": lambda **k: serverless(FedAvg(fraction_evaluate=0.0), **k),
    "ordered": lambda **k: serverless(OwnConfigs(), **k),
    "ordered, unevaluated": lambda **k: serverless(OwnConfigs(fraction_evaluate=0.0), **k),
    "one segment": lambda **k: serverless(FedAvg(), rounds_per_message=ROUNDS, **k),
    "round by round": lambda **k: serverless(FedAvg(), rounds_per_message=1, **k),
    "sampled": lambda **k: serverless(FedAvg(0.5, fraction_evaluate=0.0), seed=1, **k),
    "ring": lambda **k: serverless(OwnConfigs(), topology="ring", **k),
    "optimizer": lambda **k: serverless(FedAvgM(server_momentum=0.5), **k),
    "secure": lambda **k: serverless(FedAvg(), secure=True, **k),
}


@cache
def numbers_if_kept(case, rounds):
    return numbers(run(CASES[case](unreturned="keep"), app_of(backbone), {}, rounds))


def on_peers(*values):
    return *values, True


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "deployed"),
    [
        *((case, False) for case in CASES),
        *map(on_peers, ["sampled", "ordered, unevaluated"]),
    ],
)
def test_clients_that_need_the_arrays_get_them(case, deployed, caplog):
    with sites(deployed) as where:
        found = run(CASES[case](), app_of(backbone), where)
    assert numbers(found) == pytest.approx(numbers_if_kept(case, ROUNDS))
    assert not (found.failures or found.missing_models or str(found.verdict))
    assert caplog.text.count(NEEDED) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "rounds", "deployed"), [("planned", 1, False), on_peers("ordered", 2)]
)
def test_so_they_do_in_the_last_round_and_after_a_resume(case, rounds, deployed, tmp_path, caplog):
    app = app_of(backbone)
    with sites(deployed) as where:
        begun = run(CASES[case](checkpoint=tmp_path), app, where, rounds)
        found = run(CASES[case](resume=tmp_path), app, where)
    for result, last in ((begun, rounds), (found, ROUNDS)):
        assert numbers(result) == pytest.approx(numbers_if_kept(case, last))
        assert not str(result.verdict)
    assert caplog.text.count(NEEDED) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "deployed"), [("ordered, unevaluated", False), on_peers("unevaluated")]
)
def test_a_resumed_run_may_be_the_one_that_finds_it_out(case, deployed, tmp_path):
    app = app_of(backbone)
    with sites(deployed) as where:
        run(CASES[case](checkpoint=tmp_path), app, where, 1)
        found = run(CASES[case](resume=tmp_path), app, where)
    assert numbers(found) == pytest.approx(numbers_if_kept(case, ROUNDS))


@pytest.mark.slow
@pytest.mark.parametrize("case", ["planned", "ordered, unevaluated"])
def test_on_a_simulated_network(case):
    where = {"network": Network.lan(compute_s=1.0)}
    right = run(CASES[case](unreturned="keep"), app_of(backbone), where)
    assert numbers(run(CASES[case](), app_of(backbone), where)) == pytest.approx(numbers(right))


def test_nodes_that_train_alone_get_them_too():
    assert not run(serverless(FedAvg(), compare="alone"), app_of(backbone), {}).alone.failures


@pytest.mark.parametrize("options", [{}, {"on_fit_config_fn": lambda round: {}}])
def test_the_old_api(options):
    seen = Counter()

    class Client(NumPyClient):
        def fit(self, parameters, config):
            left, shared = parameters
            seen[round(shared[0])] += 1
            return [shared + left.sum()], 1, {}

    def server_fn(context):
        initial = ndarrays_to_parameters(list(INITIAL.values()))
        strategy = serverless(old.FedAvg(initial_parameters=initial, **options))
        return ServerAppComponents(strategy=strategy, config=ServerConfig(ROUNDS))

    app = ClientApp(client_fn=lambda context: Client().to_client(), mods=[gossip_mod])
    with InProcessGrid(app, NODES) as grid:
        ServerApp(server_fn=server_fn)(grid, Context(1, 0, {}, RecordDict(), {}))
    assert [seen[3], seen[6]] == [NODES] * 2


ERRORS = {
    "all but one": lambda turn: turn[0] == "train" and turn[1] > 0 and turn[2] == 2,
    "all": lambda turn: turn[0] == "train" and turn[2] == 2,
    "all, later": lambda turn: turn[2] == 3,
    "evaluations": lambda turn: turn[0] == "evaluate",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("error", "case", "deployed"),
    [
        *((error, "ordered", False) for error in ERRORS),
        ("all but one", "planned", False),
        ("evaluations", "planned", False),
        ("all", "planned", True),
    ],
)
def test_an_error_leaves_personal_heads_as_with_fedavg(error, case, deployed, caplog):
    app = app_of(own_head(ERRORS[error]))
    with sites(deployed) as where:
        found = run(CASES[case](), app, where)
    right = run(CASES[case](unreturned="drop"), app, {})
    assert numbers(found) == pytest.approx(numbers(right))
    assert found.failures.keys() == right.failures.keys()
    assert NEEDED not in caplog.text


@pytest.mark.slow
@RUNTIMES
def test_a_passing_error_of_one_node_repeats_no_call(deployed):
    calls = Counter()

    def fails_once(turn):
        calls[turn] += 1
        return turn == ("train", 1, 2) and calls[turn] == 1

    with sites(deployed) as where:
        found = run(serverless(FedAvg()), app_of(own_head(fails_once)), where)
    assert set(calls.values()) == {1}
    assert list(found.arrays) == ["shared"]


def test_the_option_rules_out_a_second_attempt():
    found = run(serverless(FedAvg(), unreturned="drop"), app_of(backbone), {})
    assert list(found.train_metrics_clientapp) == [1]


@pytest.mark.slow
def test_a_round_that_is_trained_twice_counts_twice_for_epsilon():
    app = app_of(backbone, **{"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.5, "dp-steps": 2})
    with sites(deployed=True) as where:
        found = run(CASES["one segment"](), app, where)
    assert [one.rounds for one in found.privacy.values()] == [ROUNDS + 1] * NODES


@pytest.mark.parametrize("read", [own_head(), backbone], ids=["head", "backbone"])
@pytest.mark.slow
def test_a_subclass_of_fedavgm_with_a_checkpoint_may_get_only_some_arrays(read, tmp_path):
    class Logging(FedAvgM):
        def aggregate_evaluate(self, server_round, replies):
            return super().aggregate_evaluate(server_round, replies)

    found = run(serverless(Logging(server_momentum=0.5), checkpoint=tmp_path), app_of(read), {})
    assert numbers(found) == pytest.approx(numbers(run(CASES["optimizer"](), app_of(read), {})))
