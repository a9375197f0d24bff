"""Results and run folders give the same frame, with the result's own numbers."""

import pickle
import subprocess
import sys
from functools import partial

import numpy as np
import pytest
from flwr.app import ArrayRecord, MetricRecord
from flwr.client import ClientApp, NumPyClient
from flwr.server.strategy import FedAvg as OldFedAvg
from flwr.serverapp.strategy import FedAvg
from typer.testing import CliRunner

from flwr_gossip import Gossip, InProcessGrid, Network, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.errors import PlanError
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
TELEPORTATION = partial(Teleportation, 2, evaluate_every=2)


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
    means = nodes.groupby("round")["test_loss"].mean().to_dict()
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
    assert not column(own, "updates")  # a count from the resume on would be too low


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
