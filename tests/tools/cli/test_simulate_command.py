"""``flwr-gossip simulate``: its output, and one-line errors for mistakes of the user."""

from __future__ import annotations

import json
import pickle
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.tools.cli import simulate as simulate_command
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.cli.network_flags import NetworkFlags
from support.simulated_apps import run_command

ROOT = Path(__file__).parents[3]
QUICKSTART = str(ROOT / "examples" / "quickstart")
NEEDS_TORCH = pytest.mark.slow  # for errors that come after the import of the quickstart
ON_A_LAN = [QUICKSTART, "--nodes", "4", "--network", "lan"]

# A shell lets programs in the background ignore Ctrl-C, and the tests may be one.
PROGRAM = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
from flwr_gossip.tools.cli.app import app
app()
"""


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["nowhere", "--nodes", "4"], "nowhere/pyproject.toml: No such file or directory"),
        ([str(ROOT), "--nodes", "4"], "has no [tool.flwr.app]; give the folder of a Flower app"),
        pytest.param(
            [QUICKSTART, "--nodes", "0"],
            "num_nodes must be an integer of at least 1, got 0",
            marks=NEEDS_TORCH,
        ),
        pytest.param(
            [QUICKSTART, "--nodes", "4", "--workers", "0"],
            "max_workers must be an integer of at least 1, got 0",
            marks=NEEDS_TORCH,
        ),
        ([QUICKSTART, "--nodes", "4", "--run-config", "round=3"], "has 'round', which is not in"),
        ([QUICKSTART, "--nodes", "4", "--run-config", "seed 2"], "'seed 2' has no pair"),
        ([QUICKSTART, "--nodes", "4", "--max-seconds", "9"], "--max-seconds needs --network"),
        (
            [QUICKSTART, "--nodes", "4", "--network", "moon"],
            "must be one of lan, sites, home, mobile",
        ),
        ([*ON_A_LAN, "--slowdown", "2", "--train-seconds", "1"], "each set the training time"),
        (
            [*ON_A_LAN, "--network-seed", "-1"],
            "--network-seed must be an integer of at least 0, got -1",
        ),
        ([*ON_A_LAN, "--relay-mbits", "0"], "--relay-mbits must be a number above 0, got 0.0"),
        ([*ON_A_LAN, "--latency-unit", "rtt-s"], "--latency-unit needs --latencies"),
        ([*ON_A_LAN, "--server-mbits", "0"], "--server-mbits must be a number above 0, got 0.0"),
        pytest.param(
            [QUICKSTART, "--nodes", "4"],
            "4 of the grid's 4 node(s) are ready and no more can come",
            marks=NEEDS_TORCH,
        ),
    ],
)
def test_errors_are_one_line(arguments: list[str], says: str) -> None:
    done = CliRunner().invoke(app, ["simulate", *arguments, "--quiet"])
    assert done.exit_code == 2
    assert done.stderr.startswith("flwr-gossip simulate: error: ")
    assert says in done.stderr
    assert done.stderr.count("\n") == 1


@pytest.mark.slow  # needs torch
def test_the_quickstart_trains_on_the_nodes_asked_for(tmp_path: Path) -> None:
    file = tmp_path / "result.json"
    config = f'num-nodes=6 local-updates=48 evaluations=1 result-file="{file}"'
    done = CliRunner().invoke(
        app, ["simulate", QUICKSTART, "--nodes", "6", "--run-config", config, "--quiet"]
    )
    assert done.exit_code == 0, done.output
    assert file.exists()


@pytest.mark.parametrize("way", ["Ctrl-C", "flwr-gossip stop"])
@pytest.mark.slow  # needs torch
def test_a_training_that_is_stopped_leaves_its_model(
    way: str,
    tmp_path: Path,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    project, config = QUICKSTART, "num-nodes=4 num-active=2 local-updates=10000000"
    if way != "Ctrl-C":  # an app that needs no torch
        monkeypatch.chdir(tmp_path_factory.mktemp("project"))
        project, config = "mine", "num-server-rounds=5000000"
        run_command(["new", project, "--strategy", "teleportation"])
        with Path("mine/mine/server_app.py").open("a") as file:
            file.write("    print(result.evaluate_metrics_clientapp)\n")
    command = [sys.executable, "-c", PROGRAM, "simulate", project, "--nodes", "4", "--quiet"]
    with subprocess.Popen(
        [*command, "--run-config", config],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        while not any(file.stat().st_size for file in tmp_path.glob("*/metrics.jsonl")):
            assert process.poll() is None
            time.sleep(0.05)
        if way == "Ctrl-C":
            process.send_signal(signal.SIGINT)
        else:
            done = CliRunner().invoke(app, ["stop"])
            assert done.exit_code == 0, done.output
        output, log = process.communicate(timeout=250)
    assert process.returncode == 0, log
    assert ("Press Ctrl-C again" in log) == (way == "Ctrl-C")
    assert "accuracy" in output  # the app has got its result
    (folder,) = tmp_path.iterdir()
    run = read_run(folder)
    assert run.config.status == "finished" and run.config.num_rounds == run.last_round < 5000000
    assert run.model is not None and run.evaluations[-1].round == run.last_round


FOLDER = {"url": "file:///home/me/my%20code", "dir_info": {}}


@pytest.mark.parametrize(
    ("origin", "source"),
    [
        (FOLDER, 'path = "/home/me/my code"'),
        ({"url": "file:///a/b.whl", "archive_info": {}}, 'path = "/a/b.whl"'),
        ({"url": "https://a/b.whl", "archive_info": {}}, 'url = "https://a/b.whl"'),
        (
            {"url": "https://a/b.git", "vcs_info": {"vcs": "git", "commit_id": "3f"}},
            'git = "https://a/b.git", rev = "3f"',
        ),
        (
            {"url": "https://a/b.whl", "archive_info": {"hashes": {"sha256": "12"}}},
            'url = "https://a/b.whl"',
        ),
        (
            {"url": "file:///a/b.whl", "archive_info": {"hashes": {"sha256": "12"}}},
            'path = "/a/b.whl"',
        ),
        (None, None),
    ],
)
def test_the_source_is_where_this_package_came_from(
    origin: object, source: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    came_from(origin, monkeypatch)
    file = tmp_path / "pyproject.toml"
    file.write_text('[project]\ndependencies = ["flwr>=1.38", "flwr-gossip>=0.1"]')
    said = simulate_command.missing_source(file)
    if source is None:
        assert said == ""
    else:
        assert said.endswith(f"\n\n[tool.uv.sources]\nflwr-gossip = {{ {source} }}")


def test_a_table_of_sources_gets_one_line_more(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    came_from(FOLDER, monkeypatch)
    file = tmp_path / "pyproject.toml"
    project = (
        '[project]\ndependencies = ["Flwr_Gossip"]\n[tool.uv.sources]\ntorch = {index = "cpu"}'
    )
    file.write_text(project)
    said = simulate_command.missing_source(file)
    assert f"Add this to [tool.uv.sources] in {file}:" in said
    assert said.endswith('\n\nflwr-gossip = { path = "/home/me/my code" }')


@pytest.mark.parametrize(
    "project",
    [
        "",
        '[project]\ndependencies = ["flwr", "flwr-gossip-tools"]',
        '[project]\ndependencies = ["flwr-gossip @ file:///home/me/code"]',
        '[project]\ndependencies = ["flwr-gossip"]\n[tool.uv.sources]\nflwr-gossip = {path = "/a"}',
    ],
)
def test_apps_that_need_no_source(
    project: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    came_from(FOLDER, monkeypatch)
    file = tmp_path / "pyproject.toml"
    file.write_text(project)
    assert simulate_command.missing_source(file) == ""


def came_from(origin: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that this package was installed from ``origin``, None for a package index."""
    monkeypatch.delenv("FLWR_DISABLE_RUNTIME_DEPENDENCY_INSTALLATION", raising=False)
    text = None if origin is None else json.dumps(origin)
    installed = SimpleNamespace(read_text=lambda name: text if name == "direct_url.json" else None)
    monkeypatch.setattr(
        "flwr_gossip.tools.convert.packaging.origin.distribution", lambda name: installed
    )


def test_the_flags_describe_the_network(tmp_path: Path) -> None:
    devices, online = tmp_path / "devices.csv", tmp_path / "online.csv"
    header = "node,compute_s,latency_s,upload_bytes_per_s,download_bytes_per_s"
    devices.write_text(f"{header}\n0,1,0,8,8\n1,3,0,8,8\n")
    online.write_text("node,from_s,to_s\n0,0,5\n1,0,inf\n")
    flags = NetworkFlags(str(devices), online, 60.0, example_seconds=0.5, message_seconds=2.0)
    options = flags.grid_options()
    network = options["network"]
    assert (network.compute_s.tolist(), network.compute_per) == ([0.5, 1.5], "example")
    assert (network.message_s, network.server_bytes_per_s, options["max_seconds"]) == (2, 125e6, 60)
    assert network.availability.nodes == (0, 1)


def test_the_seed_draws_other_devices_also_in_another_process() -> None:
    flags = NetworkFlags("mobile", network_seed=3)
    network = pickle.loads(pickle.dumps(flags.build()))  # noqa: S301
    nodes = np.arange(4)
    assert network.rates(nodes)[0].tolist() == Network.mobile(seed=3).rates(nodes)[0].tolist()
    assert network.rates(nodes)[0].tolist() != Network.mobile().rates(nodes)[0].tolist()
    assert "offline at random times and reach each other directly" in flags.assumptions()


def test_the_flags_for_a_relay_and_for_latencies(tmp_path: Path) -> None:
    file = tmp_path / "rtt.txt"
    file.write_text("0 20\n40 0\n")
    flags = NetworkFlags("home", relay_mbits=8.0, latencies=file, latency_unit="rtt-ms")
    network = flags.build()
    assert network.relay_bytes_per_s == 1e6
    assert np.array_equal(network.latency_s, [[0, 0.01], [0.02, 0]])
    assert f"through a relay of 8 Mbit/s, with the latencies of {file}." in flags.assumptions()
