"""What ``convert`` tells the user to do next works, and it says "Done" only if that is true."""

import re
import tomllib

import pytest
from typer.testing import CliRunner

from flwr_gossip.tools.cli.app import app
from support.script_projects import write

pytestmark = pytest.mark.usefixtures("small_copy")

SERVER = "import flwr as fl\nfl.server.start_server()\n"
CLIENT = "import flwr as fl\nfl.client.start_client(client=None)\n"
BOTH_SERVER = """\
import flwr as fl
strategy = fl.server.strategy.FedAvg()
app = fl.server.ServerApp(strategy=strategy)
if __name__ == "__main__":
    fl.server.start_server(strategy=strategy)
"""
BOTH_CLIENT = """\
import flwr as fl
app = fl.client.ClientApp(client_fn=make)
if __name__ == "__main__":
    fl.client.start_client(client_fn=make)
"""


def convert(*words):
    return CliRunner().invoke(app, ["convert", *map(str, words)])


def commands_in(folder):
    config = tomllib.loads((folder / "pyproject.toml").read_text())["tool"]["flwr"]["app"]["config"]
    return config["server-command"], config["client-command"]


def test_scripts_that_also_define_unused_apps_are_converted_as_scripts(tmp_path):
    write(tmp_path, {"server.py": BOTH_SERVER, "client.py": BOTH_CLIENT})
    assert convert(tmp_path, "--apply").exit_code == 0
    assert commands_in(tmp_path) == ("server.py", "client.py")
    assert (tmp_path / "server.py").read_text() == BOTH_SERVER


def test_a_script_that_keeps_its_server_beside_a_converted_app_is_named(tmp_path):
    simulation = (
        "import flwr, server, client\nflwr.simulation.run_simulation(server.app, client.app)"
    )
    write(tmp_path, {"server.py": BOTH_SERVER, "client.py": BOTH_CLIENT, "sim.py": simulation})
    done = convert(tmp_path, "--server", "sim.py", "--apply")
    assert "serverless(strategy)" in (tmp_path / "server.py").read_text()
    assert re.search(r"Warning: server.py\n.* still sends all models to a server", done.output)


@pytest.mark.parametrize(
    ("line", "fails"),
    [
        ("from flwr.common import Reconnect; Reconnect()", True),
        ("fl.server.strategy.FedAvg(eval_fn=None)", False),
        ("fl.server.start_server(config={'num_rounds': 1})", False),
    ],
)
def test_code_that_fails_with_the_installed_flower_is_not_done(tmp_path, line, fails):
    write(tmp_path, {"server.py": f"{SERVER}{line}\n", "client.py": CLIENT})
    output = convert(tmp_path, "--apply").output
    assert ("but server.py:3 will fail with this Flower" in output) == fails
    assert ("Done." in output) != fails


def test_a_notebook_is_named(tmp_path):
    write(tmp_path, {"study.ipynb": '{"cells": [{"source": ["import flwr"]}]}'})
    done = convert(tmp_path)
    assert (done.exit_code, "study.ipynb is a notebook" in done.stderr) == (2, True)
