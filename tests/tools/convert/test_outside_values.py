"""``convert`` names the node config and the environment that a project's code expects."""

import shlex
import sys

import pytest
from typer.testing import CliRunner

from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.cli.node_configs import node_configs
from flwr_gossip.tools.convert.planning import plan_conversion
from support.script_projects import write

pytestmark = pytest.mark.usefixtures("small_copy")

PROJECT = """
[project]
name = "sites"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
components = { serverapp = "NAME:server", clientapp = "NAME:client" }
"""
APP = """
import os
import flwr as fl
import numpy as np

class Client(fl.client.NumPyClient):
    def __init__(self, value):
        self.value = value
    def fit(self, parameters, config):
        return [np.array([float(self.value)])], 1, {}

def client_fn(context):
    return Client(READ).to_client()

strategy = fl.server.strategy.FedAvg(
    initial_parameters=fl.common.ndarrays_to_parameters([np.zeros(1)]),
    fraction_evaluate=0.0,
    evaluate_fn=lambda round, arrays, config: print("mean", arrays[0][0]),
)
server = fl.server.ServerApp(strategy=strategy)
client = fl.client.ClientApp(client_fn)
"""
SITES = "flower-supernode --node-config 'client_id=3'\nflower-supernode --node-config=client_id=8"


def make(folder, read, files, name="sites"):
    own = {"pyproject.toml": PROJECT.replace("NAME", name), f"{name}.py": APP.replace("READ", read)}
    return write(folder, own | files)


def test_the_printed_command_gives_the_nodes_their_config(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))  # so that the path is restored
    make(tmp_path, 'context.node_config["client_id"]', {"README.md": SITES}, "numbered")
    output = CliRunner().invoke(app, ["convert", str(tmp_path), "--apply"]).output
    assert "reads client_id from the node config" in output
    assert "flwr run " + str(tmp_path) not in output
    command = output.partition("To run the app: flwr-gossip ")[2].splitlines()[0]
    assert "mean 1.5" in CliRunner().invoke(app, shlex.split(command.replace(" N ", " 4 "))).output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("read", "flags", "says"),
    [
        ('context.node_config["partition-id"]', [], ""),
        ('context.node_config["data"]', ['data="VALUE"'], "fill in any VALUE"),
        ('context.node_config.get("site", 0)', [], "the code's defaults"),
        ('context.node_config["a"] if "a" in context.node_config else 0', [], "defaults"),
        ('os.environ["SITE"]', [], "needs the environment variable SITE"),
        ('os.getenv("DATA", "a")', [], "run.sh sets DATA"),
        ('os.getenv("OTHER", "a")', [], ""),
    ],
)
def test_values_from_outside_get_a_note(tmp_path, read, flags, says):
    conversion = plan_conversion(make(tmp_path, read, {"run.sh": "export DATA=b\n# OTHER=1"}))
    notes = [text for text, places in conversion.warnings.items() if places == ["sites.py:13"]]
    assert [says in text for text in notes] == [True] * bool(says)
    assert conversion.node_configs == flags


@pytest.mark.parametrize(("client", "has_note"), [("python c.py", True), ("DATA=b c.py", False)])
def test_a_given_command_that_lacks_a_variable_gets_a_note(tmp_path, client, has_note):
    files = {
        "s.py": "import flwr\nflwr.server.start_server()",
        "c.py": "import flwr, os\nflwr.client.start_client(client=os.getenv('DATA'))",
        "run.sh": "export DATA=b\npython c.py &",
    }
    notes = plan_conversion(write(tmp_path, files), None, [client]).warnings
    assert any("run.sh sets DATA" in text for text in notes) == has_note


def test_a_node_config_for_all_nodes_is_numbered():
    text = 'file="{partition-id+1}.csv" n={num-partitions}'
    assert node_configs([text], 2) == [{"file": "1.csv", "n": 2}, {"file": "2.csv", "n": 2}]


@pytest.mark.parametrize("texts", [["a=1", "a=2"], ["a = 1"], ["a=text"], [""]])
def test_a_wrong_node_config_is_refused(texts):
    with pytest.raises(ValueError, match="--node-config is"):
        node_configs(texts, 3)


@pytest.mark.parametrize("text", ["{partition_id}", "{partition-id:02d}", "{ node }"])
def test_an_unknown_placeholder_is_named_once(text, caplog):
    node_configs(['file="{partition-id}"'], 3)
    assert node_configs([f'file="{text}"'], 3) == 3 * [{"file": text}]
    (warning,) = caplog.messages
    assert warning.startswith(f"--node-config has {text}")


def test_too_many_nodes_are_refused_before_their_configs_are_made():
    with pytest.raises(ValueError, match="--nodes is 10,000,001, above the limit"):
        node_configs(["no pair"], 10_000_001)
