"""Scripts give the same result as an app as they do on their own."""

import io
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from flwr.app import Context, RecordDict

from flwr_gossip.clients import Scripts, gossip_mod
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.simulation import InProcessGrid, Network, OnlineTrace
from flwr_gossip.server_free.support import garbage
from flwr_gossip.strategies import Gossip, serverless
from flwr_gossip.tools.scripts import apps
from flwr_gossip.tools.scripts.folders import Folders
from flwr_gossip.tools.scripts.process import Process
from support.process_grid import ProcessGrid, machines
from support.script_projects import PAIR, SIMULATED, SIMULATION, by_hand, write

COMMANDS = {"server-command": "server.py", "client-command": "client.py --site {partition-id+1}"}
ALONE = {"server-command": "main.py"}


def run(folder, config, wrap=serverless, nodes=3, kind=InProcessGrid, **options):
    scripts = Scripts(str(folder / "app.py"))
    with kind(scripts.client_app([gossip_mod]), nodes, run_config=config, **options) as grid:
        scripts.server_app(wrap)(grid, Context(1, 1, {}, RecordDict(), config))
    return np.loadtxt(folder / "result.txt")


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("wrap", [serverless, lambda strategy: strategy])
def test_each_client_of_a_pair_keeps_its_own_state(tmp_path, wrap, workers):
    before = os.getcwd(), list(sys.argv), sys.modules["__main__"]
    found = run(write(tmp_path, PAIR), COMMANDS, wrap, max_workers=workers)
    np.testing.assert_allclose(found, by_hand(), rtol=1e-6)
    assert (tmp_path / "log2.txt").read_text().split() == ["fit", "fit", "fit", "done"]
    assert (os.getcwd(), sys.argv, sys.modules["__main__"]) == before


def client_app_of(folder):
    """Return the ClientApp of a node's own process, whose context lacks the run config."""

    def configured(message, context):
        context.run_config = COMMANDS
        return app(message, context)

    app = Scripts(f"{folder}/app.py").client_app([gossip_mod])
    return configured


@pytest.mark.slow
def test_each_client_keeps_its_process_on_real_peers(tmp_path, caplog):
    write(tmp_path, PAIR)
    wrap = partial(serverless, rounds_per_message=1, checkpoint=tmp_path / "saved")
    with machines(3) as (_, sites), ProcessGrid(sites, client_app_of, (str(tmp_path),)) as grid:
        grid.__class__ = type("ShardedGrid", (ProcessGrid,), {})  # its nodes are not local
        server_app = Scripts(str(tmp_path / "app.py")).server_app(wrap)
        server_app(grid, Context(1, 1, {}, RecordDict(), COMMANDS))
    np.testing.assert_allclose(np.loadtxt(tmp_path / "result.txt"), by_hand(), rtol=1e-6)
    assert "script has ended" not in caplog.text


@pytest.mark.slow
def test_scripts_run_on_a_simulated_network(tmp_path, caplog):
    caplog.set_level("INFO", "flwr")
    network = Network(availability=OnlineTrace({node: [(100 * node, 999)] for node in range(3)}))
    found = run(write(tmp_path, PAIR), COMMANDS, lambda strategy: strategy, network=network)
    np.testing.assert_allclose(found, by_hand(), rtol=1e-6)
    assert "Simulated time: 3 min 23 s" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("site", "command"),
    [
        ('int(os.environ["SITE"])', "SITE={partition-id+1} client.py"),
        ('int(input("Site?"))', "client.py <<< {partition-id+1}"),
        ("parser.parse_args().site", " ; ".join(f"client.py --site {i}" for i in (1, 2, 3))),
    ],
)
def test_other_ways_to_select_the_data(tmp_path, site, command):
    client = PAIR["client.py"].replace("parser.parse_args().site", site)
    write(tmp_path, PAIR | {"client.py": client})
    found = run(tmp_path, COMMANDS | {"client-command": command})
    np.testing.assert_allclose(found, by_hand(), rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 3])
def test_simulated_clients_get_copies_of_the_variables(tmp_path, workers):
    found = run(write(tmp_path, {"main.py": SIMULATION}), ALONE, max_workers=workers)
    np.testing.assert_allclose(found, SIMULATED, atol=1e-9)


@pytest.mark.slow
def test_nodes_in_other_processes_draw_the_same_split_as_the_server(tmp_path):
    script = SIMULATION.replace("losses = []", "print(np.random.rand(), file=open('drawn', 'a'))")
    elsewhere = type("ShardedGrid", (InProcessGrid,), {})
    found = run(write(tmp_path, {"main.py": script}), ALONE, kind=elsewhere)
    np.testing.assert_allclose(found, SIMULATED, atol=1e-9)
    on_server, at_node = (tmp_path / "drawn").read_text().split()
    assert on_server == at_node


@pytest.mark.parametrize(
    ("config", "nodes", "text"),
    [
        (ALONE, 4, "num_clients=3, but there are 4 nodes.*--nodes 3"),
        (COMMANDS, 2, "min_available_clients=3, but there are 2 nodes"),
        ({"server-command": "client.py"}, 3, "'client.py' exited with 2"),
        ({"server-command": "task.py"}, 3, "without starting a server"),
        ({"server-command": "absent.py"}, 3, "names no script"),
        ({"server-command": "server.py"}, 3, "client-command is missing"),
    ],
)
def test_mistakes_are_named(tmp_path, config, nodes, text):
    with pytest.raises(GossipError, match=text):
        run(write(tmp_path, PAIR | {"main.py": SIMULATION}), config, nodes=nodes)


def test_the_wait_for_supernodes_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(apps, "_CONNECTION_S", 0.0)
    grid = SimpleNamespace(get_node_ids=lambda: [7])
    server = Scripts(str(write(tmp_path, PAIR) / "app.py")).server_app(serverless)
    with pytest.raises(GossipError, match=r"clients=3, but there are 1 nodes.* or 3 SuperNodes"):
        server(grid, Context(1, 1, {}, RecordDict(), COMMANDS))


@pytest.mark.slow
def test_the_pair_on_its_own_gives_the_same(tmp_path):
    write(tmp_path, PAIR)
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    env = os.environ | {"ADDRESS": address, "FLWR_TELEMETRY_ENABLED": "0"}
    with ExitStack() as stack:

        def start(*arguments, **options):
            process = subprocess.Popen(
                [sys.executable, *arguments], cwd=tmp_path, env=env, **options
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        server = start("server.py", stderr=subprocess.PIPE, text=True)
        assert any("gRPC server running" in line for line in server.stderr)
        for site in "123":
            start("client.py", "--site", site)
        server.communicate(timeout=120)
    wanted = np.loadtxt(tmp_path / "result.txt")
    np.testing.assert_allclose(run(tmp_path, COMMANDS), wanted, rtol=1e-5)


@pytest.mark.slow  # needs Ray
def test_the_simulation_on_its_own_gives_the_same(tmp_path):
    # One client at a time: Flower's pool of actors can lose a result if several threads wait on it.
    server = """
    server = fl.server.Server(client_manager=fl.server.SimpleClientManager(), strategy=strategy)
    server.set_max_workers(1)
    history ="""
    script = SIMULATION.replace("strategy=strategy", "server=server")
    write(tmp_path, {"main.py": script.replace("\n    history =", server)})
    env = os.environ | {"FLWR_TELEMETRY_ENABLED": "0", "RAY_USAGE_STATS_ENABLED": "0"}
    subprocess.run([sys.executable, "main.py"], cwd=tmp_path, env=env, check=True, timeout=200)
    np.testing.assert_allclose(np.loadtxt(tmp_path / "result.txt"), SIMULATED, atol=1e-9)


def test_a_script_keeps_what_another_thread_sets_before_it_starts(tmp_path, monkeypatch):
    write(tmp_path, {"main.py": "import os; open(os.environ['LATE'], 'w').close()"})
    process = Process(
        Folders(tmp_path, tmp_path, tmp_path), "main.py", lambda _: tmp_path, print, {}
    )
    monkeypatch.setenv("LATE", "seen")
    with process.active():
        process.run()
    assert (tmp_path / "seen").exists()


def test_scripts_that_wrap_the_standard_output_do_not_close_it(tmp_path, monkeypatch):
    output = io.TextIOWrapper(io.BytesIO())
    monkeypatch.setattr(sys, "stdout", output)
    script = "import io, sys\nsys.stdout = io.TextIOWrapper(sys.stdout.buffer)\nprint('ran')"
    write(tmp_path, {"main.py": script})
    for _ in range(3):
        folders = Folders(tmp_path, tmp_path, tmp_path)
        process = Process(folders, "main.py", lambda _: tmp_path, print, {})
        with process.active():
            process.run()
    assert sys.stdout is output
    assert output.buffer.getvalue().split() == [b"ran"] * 3


RULES = """
import sys
from flwr_gossip import Mixer

IMPORTED_BY = sys.argv[-1]

class Noting(Mixer):
    def mix(self, own, others, context):
        with open("mixed.txt", "a") as file:
            print(context.node_config["partition-id"] + 1, sys.argv[-1], IMPORTED_BY, file=file)
        return own.arrays, {}
"""


@pytest.mark.slow
@pytest.mark.parametrize("module", ["rules", "__main__"])
def test_a_mixer_has_the_modules_of_its_node_or_a_warning(tmp_path, module, caplog):
    def wrap(strategy):
        return Gossip(strategy=strategy, mixer=import_module(module).Noting())

    write(tmp_path, PAIR | {"rules.py": RULES})
    (tmp_path / "server.py").write_text(RULES + (tmp_path / "server.py").read_text())
    run(tmp_path, COMMANDS, wrap, max_workers=3)
    seen = {tuple(line.split()) for line in (tmp_path / "mixed.txt").read_text().splitlines()}
    is_own = module == "rules"
    assert seen == {(site, site, site if is_own else str(tmp_path / "server.py")) for site in "123"}
    assert ("sees the server's variables" in caplog.text) != is_own


@pytest.mark.parametrize(
    ("script", "frozen", "freezes"), [("client.py", 0, 2), ("main.py", 0, 2), ("main.py", 5000, 0)]
)
def test_a_scripts_imports_join_our_freeze_once(tmp_path, monkeypatch, script, frozen, freezes):
    collector = Mock(get_freeze_count=lambda: frozen + 5000 * collector.freeze.call_count)
    monkeypatch.setattr(garbage, "gc", collector)
    monkeypatch.setattr(garbage, "sys", SimpleNamespace(modules=()))
    files = PAIR | {"main.py": SIMULATION}
    files[script] = f"import {garbage.__name__} as g\ng.sys.modules = range(999)\n{files[script]}"
    with garbage.frozen_imports():
        run(write(tmp_path, files), ALONE if script == "main.py" else COMMANDS, lambda own: own)
    assert collector.freeze.call_count == freezes
