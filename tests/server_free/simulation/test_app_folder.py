"""A Flower app folder in this process: both apps, its config, and what is wrong with a folder."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation.app_folder import run_flower_app
from support.simulated_apps import run_command

CLIENT = """
import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr_gossip.clients import gossip_mod
from .task import step

app = ClientApp(mods=[gossip_mod])

@app.train()
def train(msg, context):
    node = context.node_config["partition-id"]
    w = step(msg.content["arrays"]["w"].numpy(), node, context.run_config["rate"])
    content = {"arrays": ArrayRecord({"w": Array(w)}), "metrics": MetricRecord({"loss": 1.0})}
    return Message(RecordDict(content), reply_to=msg)
"""
SERVER = """
import json
from pathlib import Path
import numpy as np
from flwr.app import Array, ArrayRecord
from flwr.serverapp import ServerApp
from flwr_gossip.strategies import Gossip

app = ServerApp()

@app.main()
def main(grid, context):
    from .task import NAME  # at run time: the folder is still importable
    arrays = ArrayRecord({"w": Array(np.zeros(3))})
    result = Gossip("complete", fraction_evaluate=0.0).start(grid, arrays, num_rounds=2)
    told = {"name": NAME, "w": result.arrays["w"].numpy().tolist(), **context.run_config}
    Path(context.run_config["file"]).write_text(json.dumps(told))
"""
TASK = """
NAME = "tiny"

def step(w, node, rate):
    return w - rate * (w - node)
"""
CONFIG = """
[tool.flwr.app.components]
serverapp = "{name}.server_app:app"
clientapp = "{name}.client_app:app"

[tool.flwr.app.config]
rate = 0.5
file = ""
deep.er = 1
"""
_numbers = count()


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """Yield the folder of an app whose package has a name that no other test uses."""
    name = f"tiny_app_{next(_numbers)}"
    package = tmp_path / name
    package.mkdir()
    files = {"__init__": "", "client_app": CLIENT, "server_app": SERVER, "task": TASK}
    for module, source in files.items():
        (package / f"{module}.py").write_text(source)
    (tmp_path / "pyproject.toml").write_text(CONFIG.format(name=name))
    before = list(sys.path)
    yield tmp_path
    sys.path[:] = before


@pytest.mark.slow
def test_an_unchanged_app_runs_with_the_config_given(folder: Path) -> None:
    file = folder / "out.json"
    run_flower_app(folder, 5, [f'rate=0.25 file="{file}"', "deep.er=2"])
    w = 0.0
    for _ in range(2):
        w -= 0.25 * (w - 2.0)  # complete graph: the mean of 5 nodes pulls to their mean, 2
    told = json.loads(file.read_text())
    assert told["w"] == pytest.approx([w] * 3)
    assert (told["name"], told["rate"], told["deep.er"]) == ("tiny", 0.25, 2)


def test_overrides_can_come_from_a_file(folder: Path) -> None:
    file, overrides = folder / "out.json", folder / "config.toml"
    overrides.write_text(f'rate = 0.125\nfile = "{file}"\n', "utf-8-sig")
    run_flower_app(folder, 2, [str(overrides)])
    assert json.loads(file.read_text())["rate"] == 0.125
    overrides.write_text("")
    with pytest.raises(PlanError, match="has no pair"):
        run_flower_app(folder, 2, [str(overrides)])


@pytest.mark.parametrize(
    ("overrides", "says"),
    [
        (["rates=0.1"], r"has 'rates', which is not in .*Valid keys: deep\.er, file, rate"),
        (["rate=wide"], "--run-config 'rate=wide'"),
        (["deep.er=3 rate = 0.1"], "has no pair in 'rate = 0.1'"),
        (["deep.er=3", "rate:0.1"], "has no pair in 'rate:0.1'"),
        (["missing.toml"], r"--run-config 'missing\.toml'"),
    ],
)
def test_config_that_does_not_fit(folder: Path, overrides: list[str], says: str) -> None:
    with pytest.raises(PlanError, match=says):
        run_flower_app(folder, 1, overrides)


@pytest.mark.parametrize(
    ("content", "says"),
    [
        (None, "No such file or directory; give the folder of a Flower app"),
        (None, "with its server, then write `return strategy`"),
        ("[tool", "is not TOML"),
        ("[project]\nname = 'x'", r"has no \[tool\.flwr\.app\]"),
        (
            "[tool.flwr.app.components]\nserverapp = 'x'",
            "serverapp in .* must have the form .*, got 'x'",
        ),
        ("[tool.flwr.app.components]\nclientapp = 'a:b'", "serverapp in .* must .*, got None"),
        (
            "[tool.flwr.app.components]\nserverapp = 'no_such_module:app'",
            "cannot be imported: No module named 'no_such_module'",
        ),
        (
            "[tool.flwr.app.components]\nserverapp = 'json:nothing'",
            "cannot be imported: module 'json' has no attribute 'nothing'",
        ),
        (
            "[tool.flwr.app.components]\nserverapp = 'json:loads'",
            "must be a ServerApp, got function",
        ),
    ],
)
def test_folders_that_are_no_app(tmp_path: Path, content: str | None, says: str) -> None:
    if content is not None:
        (tmp_path / "pyproject.toml").write_text(content)
    before = list(sys.path)
    try:
        with pytest.raises(PlanError, match=says):
            run_flower_app(tmp_path, 1)
    finally:
        sys.path[:] = before


def test_a_src_layout_and_a_byte_order_mark(folder: Path) -> None:
    (package,) = folder.glob("tiny_app_*")
    (folder / "src").mkdir()
    package.rename(folder / "src" / package.name)
    project, file = folder / "pyproject.toml", folder / "out.json"
    project.write_text(project.read_text(), "utf-8-sig")
    run_command(["simulate", str(folder), "--nodes", "3", "--run-config", f'file="{file}"'])
    assert json.loads(file.read_text())["w"] == pytest.approx([0.75] * 3)
