"""``flwr-gossip simulate`` saves its model elsewhere if the run folder fails, or fails itself."""

import errno
import sys
import tempfile
from unittest.mock import Mock

import pytest
from safetensors.numpy import load_file
from typer.testing import CliRunner

from flwr_gossip.server_free.runs import unsaved, writer
from flwr_gossip.tools.cli.app import app
from support.script_projects import write

PROJECT = """
[project]
name = "trial"
version = "1.0.0"
[tool.flwr.app]
publisher = "me"
components = {{ serverapp = "{module}:server", clientapp = "{module}:client" }}
"""
APP = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr_gossip import gossip_mod, serverless

client, server = ClientApp(mods=[gossip_mod]), ServerApp()

@client.train()
def train(message, context):
    arrays = ArrayRecord([message.content["arrays"]["0"].numpy() + 1])
    content = dict(arrays=arrays, metrics=MetricRecord({"num-examples": 1}))
    return Message(RecordDict(content), reply_to=message)

@server.main()
def main(grid, context):
    WRAPPER(FedAvg(fraction_evaluate=0.0)).start(grid, ArrayRecord([np.zeros(1)]), 2)
    print("The app goes on.")
"""
FULL = Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))


@pytest.mark.parametrize("wrapper", ["serverless", ""])
@pytest.mark.parametrize("fault", ["full disk", "no folder", "all disks full", "no runs wanted"])
def test_a_model_is_never_lost_with_exit_code_0(wrapper, fault, tmp_path, monkeypatch):
    module = tmp_path.name  # since it stays imported
    files = {"pyproject.toml": PROJECT.format(module=module)}
    write(tmp_path / "app", files | {f"{module}.py": APP.replace("WRAPPER", wrapper)})
    (tmp_path / "file").touch()
    folders = {"no folder": str(tmp_path / "file/runs"), "no runs wanted": ""}
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", folders.get(fault, str(tmp_path / "runs")))
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(writer, "write_model", FULL)
    if fault == "all disks full":
        monkeypatch.setattr(unsaved, "write_model", FULL)
    done = CliRunner().invoke(app, ["simulate", str(tmp_path / "app"), "--nodes", "2"])
    assert "The app goes on." in done.output
    assert bool(done.exit_code) == ("nor in a temporary" in done.output) == ("all" in fault)
    saved = [load_file(file)["0"].tolist() for file in tmp_path.glob("flwr-gossip-model-*/*")]
    assert saved == ([[2.0]] if fault in ("full disk", "no folder") else [])
