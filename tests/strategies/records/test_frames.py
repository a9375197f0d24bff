"""Results and run folders give the same frame, with the result's own numbers."""

import pickle
import subprocess
import sys
from functools import partial
from xml.etree import ElementTree

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.client import ClientApp, NumPyClient
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerConfig
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg
from typer.testing import CliRunner

from flwr_gossip import Gossip, InProcessGrid, Network, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import start_grid
from flwr_gossip.server_free.runs import EvaluationRow, read_run
from flwr_gossip.server_free.runs.frames import RunTable
from flwr_gossip.server_free.simulation import plot_histories, plot_overview
from flwr_gossip.strategies import GossipResult, TeleportationSearch, save_result
from flwr_gossip.tools.cli.app import app as cli
from support.stored_data import client_app, recorded, unpack

pytestmark = pytest.mark.slow  # pandas is optional

NODES, ROUNDS = 4, 4
TRAFFIC = ["bytes_between_clients", "bytes_through_server"]
RING = partial(Gossip, "ring", evaluate_every=2)
TELEPORTATION = partial(Teleportation, 2, "ring", evaluate_every=2)


class Client(NumPyClient):
    def __init__(self, context):
        self.node = context.node_config["partition-id"]

    def fit(self, parameters, config):
        return [parameters[0] + self.node], 1, {}

    def evaluate(self, parameters, config):
        return float(parameters[0][0]), 1 + self.node, {"node": self.node}


def served(round, arrays):
    return MetricRecord({"first": float(arrays["0"].numpy()[0])})


def start(strategy, rounds=ROUNDS, app=None, evaluate_fn=served, **grid_options):
    more = {"evaluate_fn": evaluate_fn} if evaluate_fn else {}
    with InProcessGrid(app or client_app(""), NODES, **grid_options) as grid:
        return strategy.start(grid, ArrayRecord([np.zeros(6)]), rounds, **more)


def column(frame, name):
    return frame.set_index("round", drop=False)[name].dropna().to_dict()


def check_metrics(frame, **by_prefix):
    for prefix, by_round in by_prefix.items():
        for name in set().union(*by_round.values()):
            own = {t: one[name] for t, one in by_round.items() if name in one}
            assert column(frame, f"{prefix}_{name}".replace("-", "_")) == own


def check(frame, result):
    assert result.evaluate_metrics_clientapp
    assert [t for t in frame["round"] if t] == list(range(1, ROUNDS + 1))
    check_metrics(
        frame,
        train=result.train_metrics_clientapp,
        test=result.evaluate_metrics_clientapp,
        served=result.evaluate_metrics_serverapp,
    )
    if isinstance(result, GossipResult):
        assert column(frame, "consensus_distance") == result.consensus_distance
        assert column(frame, "seconds").get(ROUNDS) == result.simulated_seconds
        for name in TRAFFIC:
            assert column(frame, name)[ROUNDS] == getattr(result.traffic, name)
            assert frame[name].dropna().is_monotonic_increasing


def check_both(result, folder, active):
    from pandas.testing import assert_frame_equal

    frame, run = result.to_pandas(), read_run(folder)
    check(frame, result)
    assert column(frame, "updates") == {t: t * active for t in range(1, ROUNDS + 1)}
    assert_frame_equal(frame, run.to_pandas())
    assert_frame_equal(result.to_pandas(by_node=True), run.to_pandas(by_node=True))


@pytest.mark.parametrize(
    "options", [{}, {"network": Network.lan()}, {"evaluate_fn": None, "max_workers": NODES}]
)
@pytest.mark.parametrize(("make", "active"), [(RING, NODES), (TELEPORTATION, 2)])
def test_a_result_and_its_folder_have_the_results_numbers(make, active, options, tmp_path):
    result = start(make(folder=tmp_path / "run"), **options)
    check_both(result, tmp_path / "run", active)
    frame, nodes = result.to_pandas(), result.to_pandas(by_node=True)
    current = nodes[nodes["model_round"] == nodes["round"]]
    means = current.groupby("round")["test_loss"].mean().to_dict()
    assert means == pytest.approx(column(frame, "test_loss"))
    assert (nodes["model_round"] < nodes["round"]).any() == (active < NODES)
    counted = set(column(frame, "bytes_between_clients"))
    assert counted >= ({2, 4} if "max_workers" in options else {1, 2, 3, 4})


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(("wrap", "active"), [(RING, 4), (TELEPORTATION, 2), (serverless, 4)])
def test_a_projects_strategy_of_either_api_gives_the_frame(wrap, active, is_old, tmp_path):
    app = ClientApp(lambda context: Client(context).to_client(), mods=[gossip_mod])
    strategy = wrap(strategy=OldFedAvg() if is_old else FedAvg(), folder=tmp_path / "run")
    result = start(strategy, app=app, evaluate_fn=None) if is_old else start(strategy)
    check_both(result, tmp_path / "run", active)
    nodes = result.to_pandas(by_node=True)
    assert len(nodes) >= active
    assert not is_old or list(nodes["node"]) == list(nodes["test_node"])


@pytest.mark.parametrize(("wrap", "active"), [(RING, 4), (TELEPORTATION, 2), (serverless, 4)])
def test_the_folder_has_the_projects_own_aggregates(wrap, active, tmp_path):
    own = {"loss": -2.0, "node": -1.0, "f1_weighted": 0.5}
    project = FedAvg(evaluate_metrics_aggr_fn=lambda *_: MetricRecord(own))
    result = start(wrap(strategy=project, folder=tmp_path / "run"))
    check_both(result, tmp_path / "run", active)
    assert set(column(result.to_pandas(), "test_node").values()) == {-1.0}
    assert "test_f1" not in result.to_pandas()


def highest(replies):
    return {"node": max(metrics["node"] for _, metrics in replies), "text": "no number"}


def old_project():
    return OldFedAvg(
        fit_metrics_aggregation_fn=lambda replies: {"clients": len(replies)},
        evaluate_metrics_aggregation_fn=highest,
        min_available_clients=NODES,
        initial_parameters=ndarrays_to_parameters([np.zeros(6)]),
    )


def old_app():
    return ClientApp(lambda context: Client(context).to_client(), mods=[gossip_mod])


def run_old(strategy, rounds=ROUNDS, **options):
    with InProcessGrid(old_app(), NODES, **options) as grid:
        return start_grid(grid=grid, strategy=strategy, config=ServerConfig(rounds))


def check_history(frame, history):
    assert column(frame, "test_loss") == dict(history.losses_distributed) != {}
    assert column(frame, "test_node") == dict(history.metrics_distributed["node"])
    assert column(frame, "train_clients") == dict(history.metrics_distributed_fit["clients"])


@pytest.mark.parametrize("wrap", [RING, TELEPORTATION, serverless])
def test_the_frame_has_the_history_of_the_older_api_also_after_a_resume(wrap, tmp_path):
    run_old(wrap(strategy=old_project(), folder="", checkpoint=tmp_path / "saved"), 2)
    strategy = wrap(strategy=old_project(), folder=tmp_path / "run", resume=tmp_path / "saved")
    history = run_old(strategy)
    for run in (strategy.gossip_result, read_run(tmp_path / "run")):
        frame = run.to_pandas()
        check_history(frame, history)
        assert list(frame["updates"].dropna()) == list(frame["train_clients"].dropna().cumsum())
    assert "node-weighted" in strategy.gossip_result.evaluate_metrics_clientapp[ROUNDS]


def reporting(metrics=lambda node, round: {}, fails_in=()):
    app = ClientApp(mods=[gossip_mod])

    def reply(message, context, **records):
        node, round = context.node_config["partition-id"], message.content["config"]["server-round"]
        if records and (node, round) in fails_in:
            raise OSError("no data")
        own = MetricRecord({"num-examples": 1 + node, **metrics(node, round)})
        return Message(RecordDict({"metrics": own, **records}), reply_to=message)

    app.train()(lambda msg, context: reply(msg, context, arrays=msg.content["arrays"]))
    app.evaluate()(lambda msg, context: reply(msg, context))
    return app


class Pausing(FedAvg):
    def configure_train(self, server_round, *args):
        return [] if server_round == 2 else super().configure_train(server_round, *args)


@pytest.fixture
def fedavg_folder(tmp_path, monkeypatch):
    """Return a function that reads the folder of the one run with a server."""
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    return lambda: read_run(*tmp_path.glob("runs/*"))


def test_a_simulated_fedavg_of_the_older_api_has_its_history(fedavg_folder):
    history = run_old(old_project(), network=Network.lan())
    check_history(fedavg_folder().to_pandas(), history)


def test_a_fedavg_has_its_own_aggregates_and_counts_past_a_pause(fedavg_folder, tmp_path):
    own = MetricRecord({"f1": 0.25, "f1-weighted": 0.75})
    project = Pausing(train_metrics_aggr_fn=lambda *_: own, fraction_evaluate=0.0)
    with InProcessGrid(reporting(lambda *_: {"f1": 1}), NODES, network=Network.lan()) as grid:
        result = project.start(grid, ArrayRecord([np.zeros(1)]), 3)
        saved = read_run(save_result(result, tmp_path / "saved", strategy=project, grid=grid))
    for run in (fedavg_folder(), saved):
        check_metrics(run.to_pandas(), train={1: own, 3: own})
        assert column(run.to_pandas(), "updates") == {1: 4, 2: 4, 3: 8}


@pytest.mark.parametrize("options", [{}, {"max_workers": NODES}])
@pytest.mark.parametrize("wrap", [Gossip, partial(serverless, FedAvg())])
def test_updates_count_the_trainings_past_an_empty_round_and_a_resume(wrap, options, tmp_path):
    app = reporting(fails_in={(0, 4), *((node, 2) for node in range(NODES))})
    run = partial(start, app=app, evaluate_fn=None, **options)
    first = run(wrap(folder=tmp_path / "first", checkpoint=tmp_path / "saved"), 3)
    for one in (first, read_run(tmp_path / "first")):
        assert column(one.to_pandas(), "active") == {1: 4, 2: 0, 3: 4}
    result = run(wrap(folder=tmp_path / "run", resume=tmp_path / "saved"), 5)
    for one in (result, read_run(tmp_path / "run")):
        assert column(one.to_pandas(), "updates") == {1: 4, 2: 4, 3: 8, 4: 11, 5: 15}


@pytest.mark.parametrize("is_first", [False, True])
@pytest.mark.parametrize("joint", ["_", "-"])
def test_our_columns_overwrite_no_metric_of_the_user(joint, is_first, tmp_path):
    own = {f"f1{joint}{end}": 9.0 for end in ("weighted", "min", "max", "active")}
    own |= dict.fromkeys(["round", "updates", "active", "seconds", "num_examples"], 9.0)

    def metrics(node, round):
        return own | {"f1": node} if is_first else {"f1": node} | own

    result = start(TELEPORTATION(folder=tmp_path / "run"), app=reporting(metrics))
    for run in (result, read_run(tmp_path / "run")):
        frame, nodes = run.to_pandas(), run.to_pandas(by_node=True)
        for name in (name.replace("-", "_") for name in own):
            found = {*frame[f"train_{name}"].dropna(), *frame[f"test_{name}"].dropna()}
            assert found | {*nodes[f"test_{name}"]} == {9.0}
        assert column(frame, "updates") == {1: 2, 2: 4, 3: 6, 4: 8}
        if joint == "_":
            band = plot_histories({"run": run}, y="test_f1").axes[0].collections[0]
            assert band.get_paths()[0].vertices[:, 1].max() == frame["test_f1-max"].max() < NODES


def test_a_column_stays_the_users_in_rounds_without_that_metric(tmp_path):
    calls = iter(range(1, ROUNDS + 1))

    def aggregate(*_):
        return MetricRecord({"f1_weighted": 9.0} if next(calls) == 3 else {"other": 0.0})

    strategy = serverless(FedAvg(train_metrics_aggr_fn=aggregate), folder=tmp_path / "run")
    result = start(strategy, app=reporting(lambda *_: {"f1": 0.5}))
    for run in (result, read_run(tmp_path / "run")):
        assert column(run.to_pandas(), "train_f1_weighted") == {3: 9.0}
        assert column(run.to_pandas(), "train_f1-weighted") == dict.fromkeys([1, 2, 3, 4], 0.5)


def test_the_vectorized_simulation_overwrites_no_metric_either():
    from flwr_gossip.server_free.simulation.vectorized.evaluator import spread

    record = spread("test", {"f1_min": np.array([9.0]), "f1": np.array([0.0, 1.0])})
    assert (record["test_f1_min"], record["test_f1_max"]) == (9.0, 1.0)


def test_nodes_come_by_number_whichever_has_replied_first():
    table = RunTable()
    table.take([EvaluationRow(1, 0.0, {}, {2: {"loss": 0.2}, 0: {"loss": 0.5}})])
    assert table.to_pandas(by_node=True)[["node", "test_loss"]].to_numpy().tolist() == [
        [0, 0.5],
        [2, 0.2],
    ]


def test_a_result_needs_no_folder_and_keeps_its_frame_in_a_pickle():
    result = pickle.loads(pickle.dumps(start(RING(folder=""))))  # noqa: S301
    check(result.to_pandas(), result)
    assert len(result.to_pandas(by_node=True)) == 2 * NODES
    del result._gossip_recorded  # as in earlier releases
    frame = pickle.loads(pickle.dumps(result)).to_pandas()  # noqa: S301
    check_metrics(frame, train=result.train_metrics_clientapp)


def test_a_resumed_run_has_the_earlier_rounds(tmp_path):
    start(RING(folder="", checkpoint=tmp_path / "saved"), 2)
    result = start(RING(folder=tmp_path / "run", resume=tmp_path / "saved"))
    own, stored = result.to_pandas(), read_run(tmp_path / "run").to_pandas()
    check(own, result)
    check(stored, result)
    assert stored.tail(2).equals(own.tail(2))
    complete = start(RING(folder="", resume=tmp_path / "saved")).to_pandas()
    for frame in (own, stored, complete):
        assert column(frame, "updates") == {1: 4, 2: 8, 3: 12, 4: 16}


def test_a_search_has_the_metrics_of_the_best_candidate():
    result = start(TeleportationSearch(folder=""))
    check_metrics(result.to_pandas(), test=result.evaluate_metrics_clientapp)
    assert column(result.to_pandas(), "bytes_through_server")


@pytest.mark.parametrize("site_metrics", [False, True])
def test_secure_hides_the_nodes(site_metrics, tmp_path):
    result = start(Gossip(secure=True, site_metrics=site_metrics, folder=tmp_path / "run"))
    check_both(result, tmp_path / "run", NODES)
    assert result.to_pandas(by_node=True).empty != site_metrics
    assert ("test_loss_min" in result.to_pandas()) == site_metrics


def test_a_saved_fedavg_leaves_empty_what_it_has_not_measured(tmp_path):
    result = start(FedAvg())
    frame = read_run(save_result(result, tmp_path / "run")).to_pandas()
    check(frame, result)
    assert frame[[*TRAFFIC, "consensus_distance", "updates", "wall_seconds"]].isna().all(axis=None)
    with pytest.raises(PlanError, match="save_result"):
        plot_histories({"FedAvg": result})
    with pytest.raises(PlanError, match="wall_seconds"):
        plot_histories({"FedAvg": tmp_path / "run"}, "wall_seconds", "test_loss")


def test_a_simulated_fedavg_has_its_weighted_means_and_its_traffic(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(cli, ["new", "framed"]).exit_code == 0
    server = tmp_path / "framed/framed/server_app.py"
    server.write_text(server.read_text().replace("serverless(strategy)", "strategy"))
    command = ["simulate", "framed", "--nodes", "3", "--run-config", "num-server-rounds=2"]
    subprocess.run([sys.executable, "-m", "flwr_gossip.tools.cli", *command], check=True)
    run = read_run(*tmp_path.glob("runs/*"))
    last, nodes = run.to_pandas().iloc[-1], run.to_pandas(by_node=True).tail(3)
    mean = np.average(nodes["test_accuracy"], weights=nodes["test_num_examples"])
    assert last["test_accuracy"] == pytest.approx(mean)
    assert last["updates"] == 6
    assert last["bytes_through_server"] > last["bytes_between_clients"] == 0


@pytest.mark.parametrize("version", recorded())
def test_the_folders_of_all_releases_have_their_results_numbers(version, tmp_path):
    right = unpack(version, tmp_path, "runs")
    for name, about in right["runs"].items():
        run = read_run(tmp_path / "runs" / name)
        frame = run.to_pandas()
        if history := about["simulated"]:
            for key in history[-1]:
                assert column(frame, key) == {r["round"]: r[key] for r in history if key in r}
            continue
        assert list(frame["train_loss"].dropna()) == right["results"][name]["train"]
        assert list(frame["served_first"].dropna()) == right["results"][name]["server"]
        check_metrics(frame, test={t: metrics for t, metrics, _ in about["evaluations"]})
        distances = {int(t): d for *_, own in about["segments"] for t, d in own.items()}
        assert column(frame, "consensus_distance") == distances
        losses = [one["loss"] for *_, nodes in about["evaluations"] for one in nodes.values()]
        assert list(run.to_pandas(by_node=True).get("test_loss", ())) == losses


def test_results_and_folders_are_plotted_without_pandas(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "pandas", None)
    a, b = (start(TELEPORTATION(seed=s, folder=tmp_path / str(s))) for s in (0, 1))
    runs = {
        "results": [a, b],
        "paths": [str(tmp_path / "0"), tmp_path / "1/metrics.jsonl"],
        "mixed": [read_run(tmp_path / "0"), b],
    }
    loss = np.mean([one.evaluate_metrics_clientapp[ROUNDS]["loss"] for one in (a, b)])
    sent = sum(getattr(a.traffic + b.traffic, name) for name in TRAFFIC) / 2
    lines = plot_histories(runs, "bytes", "test_loss").axes[0].lines
    np.testing.assert_allclose([line.get_xydata()[-1] for line in lines], [[sent, loss]] * 3)
    assert list(plot_overview(runs, "served_first").axes[1].lines[0].get_xdata()) == [0, 4, 8]
    with pytest.raises(ImportError, match="pip install pandas"):
        a.to_pandas()


def test_any_label_is_shown(tmp_path):
    labels = [0.1, ("ring", 2), None, "_first", "$5 plan, 10% of $50", r"$\eta$ = 0.1"]
    history = [{"round": 1, "$ per 10% $": 0.5}]
    runs = dict.fromkeys(labels, history)
    figure = plot_histories(runs, y="$ per 10% $", title=labels[4], path=tmp_path / "a.svg")
    texts = figure.axes[0].get_legend().get_texts()
    assert [text.get_text() for text in texts] == list(map(str, labels))
    assert not any(text.get_parse_math() for text in texts)


def test_control_characters_leave_a_picture_valid(tmp_path):
    runs = {"red\x1b[31m": [{"round": 1, "a\0b": 0.5}]}
    figure = plot_histories(runs, y="a\0b", title="bell\a", path=tmp_path / "a.svg")
    assert figure.axes[0].get_legend().get_texts()[0].get_text() == "red [31m"
    ElementTree.parse(tmp_path / "a.svg")


def test_a_curve_with_an_empty_label_is_drawn_but_left_out_of_the_legend():
    runs = dict.fromkeys(["", "named"], ({"round": 1, "loss": 0.5},))
    (axes,) = plot_histories(runs, y="loss").axes
    assert len(axes.lines) == 2
    assert [text.get_text() for text in axes.get_legend().get_texts()] == ["named"]


def test_rounding_errors_do_not_flatten_the_other_distances():
    def plot(**curves):
        runs = {
            label: [{"round": t, "consensus_distance": d} for t, d in enumerate(values, 1)]
            for label, values in curves.items()
        }
        return plot_histories(runs, y="consensus_distance").axes[0]

    axes = plot(ring=[1.0, 0.1], complete=[1e-13, 0.0])
    assert axes.get_ylim() == pytest.approx((0.05, 2.0))
    assert [line.get_label() for line in axes.lines] == ["ring", "complete (below the axis)"]
    assert plot(converging=np.logspace(0, -14, 8)).get_ylim()[0] < 1e-14
