"""A short test of an installation, which uses each dependency.

``.ci/requirements`` runs it with the lowest and the newest versions. Its name keeps it out of the
main suite, which covers the same with the pinned versions.
"""

from __future__ import annotations

import gc
import json
import os
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from importlib.metadata import requires, version
from pathlib import Path

import numpy as np
import pytest
import trustme
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from packaging.requirements import Requirement
from packaging.version import Version
from typer.main import get_command
from typer.testing import CliRunner

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import TlsFiles
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.tools.cli.app import app
from support.apps import initial, local_update, over_grpc, play, quadratic_app, to_vector
from support.reference import dense
from support.simulated_apps import run_app_in_process, run_command

NODES, ROUNDS = 4, 6
PNG = b"\x89PNG"


@pytest.fixture(autouse=True)
def _runs_thrown_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))


def train(strategy: Decentralized, rounds: int = ROUNDS, **grid: object) -> GossipResult:
    return play(strategy, quadratic_app(), NODES, rounds, initial("float64"), grid=grid)


def check_reference(result: GossipResult) -> None:
    assert result.plan is not None
    assert not result.failures and not result.missing_models
    models = dense(result.plan, to_vector(initial("float64")), local_update, ROUNDS)
    np.testing.assert_allclose(to_vector(result.arrays), models.mean(axis=0), atol=1e-12)


@pytest.mark.skipif(os.environ.get("RESOLUTION") != "lowest-direct", reason="newest versions")
def test_the_lower_bounds_are_what_is_installed() -> None:
    """If another package forces a newer version, nothing tests the bound: raise it."""
    extras = [{"extra": "metrics"}, {"extra": "tensorboard"}]
    declared = {
        requirement.name: min(Version(bound.version) for bound in requirement.specifier)
        for requirement in map(Requirement, requires("flwr-gossip"))
        if not requirement.marker or any(map(requirement.marker.evaluate, extras))
    }
    assert {name: Version(version(name)) for name in declared} == declared


@pytest.mark.parametrize("command", ["", *get_command(app).commands])
def test_help(command: str) -> None:
    assert "Usage" in run_command([*command.split(), "--help"])


def test_a_missing_option_is_named() -> None:
    """Typer 0.16 with click 8.5 calls the command without it."""
    assert "Missing option" in CliRunner().invoke(app, ["simulate", "app"]).output


@pytest.mark.parametrize(
    "strategy", [Gossip("ring"), Teleportation(2, "ring")], ids=["ring", "teleport"]
)
def test_a_run_in_this_process(strategy: Decentralized) -> None:
    check_reference(train(strategy))


def test_the_grid_freezes_the_imported_modules() -> None:
    with InProcessGrid(quadratic_app(), 1):
        assert gc.get_freeze_count() > 10_000


def test_peers_with_mutual_tls_and_metrics(tmp_path: Path) -> None:
    tls = TlsFiles(*(str(tmp_path / name) for name in ("peer.pem", "peer.key", "ca.pem")))
    authority = trustme.CA()
    issued = authority.issue_cert("127.0.0.1")
    issued.cert_chain_pems[0].write_to_path(tls.certfile)
    issued.private_key_pem.write_to_path(tls.keyfile)
    authority.cert_pem.write_to_path(tls.ca_certfile)
    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(tls=tls, metrics="0")) for _ in range(NODES)]
        result = train(
            Gossip("ring", peer_timeout=60.0),
            max_workers=NODES,
            node_config=lambda node: {"gossip-peer": hosts[node].local_address},
        )
        with closing(HTTPConnection(hosts[0].metrics_address, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            assert b"gossip" in connection.getresponse().read()
    assert result.traffic.bytes_between_clients > 0
    check_reference(result)


@pytest.mark.parametrize(
    ("dtype", "codec", "tolerance"),
    [("float64", "none", 1e-12), ("float32", "none", 1e-6), ("float32", "update:int8", 0.05)],
)
def test_the_default_masks_give_the_mean_of_fedavg(
    dtype: str, codec: str, tolerance: float
) -> None:
    """The masks are integer arithmetic, for which numpy 1 and 2 promote dtypes differently."""
    rng = np.random.default_rng(0)
    first = rng.normal(size=20_000).astype(dtype)
    steps = rng.normal(size=(NODES, first.size)).astype(dtype)
    client = ClientApp(mods=[gossip_mod])

    @client.train()
    def step(message: Message, context: Context) -> Message:
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        node = int(context.node_config["partition-id"])
        metrics = MetricRecord({"num-examples": node + 1})
        content = {"arrays": ArrayRecord([weights + steps[node]]), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    def final(**grid: object) -> np.ndarray:
        strategy = serverless(FedAvg(fraction_evaluate=0.0), codec=codec, peer_timeout=60.0)
        with InProcessGrid(client, NODES, **grid) as opened:
            return strategy.start(opened, ArrayRecord([first]), 2).arrays["0"].numpy()

    with ExitStack() as stack:
        hosts = [stack.enter_context(PeerHost(own_key=True)) for _ in range(NODES)]
        on_peers = final(**over_grpc(hosts))
    expected = first + 2 * np.average(steps, axis=0, weights=range(1, NODES + 1))
    np.testing.assert_allclose(on_peers, expected, rtol=tolerance, atol=tolerance)
    np.testing.assert_array_equal(final(), on_peers)


def test_checkpoint_and_resume(tmp_path: Path) -> None:
    train(Gossip("ring", checkpoint=tmp_path / "checkpoint"), rounds=3)
    rounds = set()
    client = quadratic_app(before_train=lambda node, round: rounds.add(round))
    strategy = Gossip("ring", resume=tmp_path / "checkpoint")
    check_reference(play(strategy, client, NODES, ROUNDS, initial("float64")))
    assert rounds == {4, 5, 6}


def test_report_and_tensorboard(tmp_path: Path) -> None:
    folder = tmp_path / "run"
    train(Gossip("ring", folder=folder, evaluate_every=2, tensorboard=True))
    run_command(["report", str(folder), "--png", str(tmp_path / "charts")])
    assert "<svg" in (folder / "report.html").read_text("utf-8")
    assert {chart.read_bytes()[:4] for chart in (tmp_path / "charts").iterdir()} == {PNG}
    (events,) = (folder / "tensorboard").iterdir()
    assert b"train/loss" in events.read_bytes()


def test_the_spectral_gap_of_a_ring() -> None:
    facts = json.loads(run_command(["topology", "ring", "--nodes", "6", "--json"]))
    assert facts["spectral_gap"] == pytest.approx(1 / 3)


@pytest.mark.parametrize("spec", [["star"], []], ids=["one", "ranking"])
def test_topology_with_a_plot(spec: list[str], tmp_path: Path) -> None:
    run_command(["topology", *spec, "--nodes", "8", "--plot", str(tmp_path / "plot.png")])
    assert (tmp_path / "plot.png").read_bytes().startswith(PNG)


def test_the_command_simulate(tmp_path: Path) -> None:
    run_app_in_process(Path(__file__).with_name("app"), NODES, "rounds=3")
    (folder,) = (tmp_path / "runs").iterdir()
    assert read_run(folder).config.status == "finished"
    assert "Gossip" in run_command(["models", str(folder.parent)])


def test_the_function_simulate_with_numpy_data() -> None:
    torch = pytest.importorskip("torch")
    from flwr_gossip.server_free.simulation import simulate

    rng = np.random.default_rng(0)
    data = [(rng.normal(size=(5, 3)), rng.normal(size=(5, 1))) for _ in range(NODES)]
    model = torch.nn.Linear(3, 1, bias=False).double()
    torch.nn.init.zeros_(model.weight)
    plan = Gossip("ring").plan(NODES, ROUNDS)
    result = simulate(model, torch.nn.MSELoss(), data, plan, num_rounds=ROUNDS, learning_rate=0.1)

    def step(z: np.ndarray, node: int, round: int) -> np.ndarray:
        x, y = data[node]
        return z - 0.1 * 2 * x.T @ (x @ z - y[:, 0]) / len(x)

    np.testing.assert_allclose(result.models, dense(plan, np.zeros(3), step, ROUNDS), atol=1e-12)
