"""Run folders, checkpoints and invitations stay out of Git and of the bundle of ``flwr run``."""

import subprocess
from pathlib import Path

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip import Gossip, InProcessGrid, gossip_mod
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals.bundles import app_files, bundled_names
from flwr_gossip.server_free.runs.ignore_files import hide_folder
from flwr_gossip.server_free.runs.writer import RunFolder
from flwr_gossip.tools.cli.flags import PeerOptions
from flwr_gossip.tools.deploy.invitations import hide_invitations
from support.script_projects import write

PROJECT = """\
project = { name = "mine", version = "1.0.0" }
[tool.flwr.app]
publisher = "me"
components = { serverapp = "app:server", clientapp = "app:client" }
"""
OWN = {"app.py": "", "conf/config.json": "{}", "conf/net.py": "", "private.yaml": ""}
PATTERNS = ["", 'fab-exclude = ["private.yaml"]', 'fab-include = ["**/*.py", "config.json"]']


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(write(tmp_path, OWN | {"pyproject.toml": PROJECT}))
    monkeypatch.delenv("FLWR_GOSSIP_RUNS", raising=False)
    subprocess.run(["git", "init", "-q"], check=True)
    return tmp_path


def taken():
    """Return the files of Flower's bundle, and those that ``git add -A`` takes."""
    command = ["git", "ls-files", "-z", "--others", "--exclude-standard"]
    in_git = subprocess.check_output(command, text=True).split("\0")
    return bundled_names(app_files(Path())), [n for n in in_git if not n.endswith(".gitignore")]


def train(**options):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def reply(message, context):
        content = RecordDict({**message.content, "metrics": MetricRecord({"num-examples": 1})})
        del content["config"]
        return Message(content, reply_to=message)

    with InProcessGrid(app, 2) as grid:
        Gossip(fraction_evaluate=0.0, **options).start(grid, ArrayRecord([np.zeros(2)]), 1)


@pytest.mark.parametrize(
    ("patterns", "options"),
    [
        *[(patterns, {"checkpoint": True}) for patterns in PATTERNS],
        (PATTERNS[0], {"folder": "out [1]/a", "checkpoint": "saved"}),
        (PATTERNS[0], {"checkpoint": "conf"}),
        (PATTERNS[1], {"checkpoint": "."}),
    ],
)
def test_a_run_adds_nothing_to_git_or_the_bundle(project, patterns, options):
    Path("pyproject.toml").write_text(PROJECT + patterns)
    before = taken()
    train(**options)
    assert list(project.rglob("metrics.jsonl")) and list(project.rglob("run.jsonl"))
    assert taken() == before


@pytest.mark.parametrize("rules", ["*.pt", "*.pt\r\n", "\ufeff*.pt\n", "runs/\n!*.json\n"])
def test_one_line_is_added_for_all_runs(project, rules):
    Path(".gitignore").write_bytes(rules.encode())
    before = taken()
    write(project, {"runs/2027-01-01-000000-older/config.json": ""})
    for name in ("2027-01-02-000000-gossip", "2027-01-03-000000-fedavg"):
        RunFolder(project / "runs" / name).release()
    assert taken()[0] == before[0]
    content = Path(".gitignore").read_bytes()
    assert content.startswith(rules.encode()) and content.count(b"/runs/") == 1
    assert len(list(Path("runs").iterdir())) == 1


@pytest.mark.parametrize("patterns", ['fab-include = ["**/*.py"]', 'fab-exclude = ["runs/"]'])
def test_a_project_that_sends_no_results_is_not_changed(project, patterns):
    Path("pyproject.toml").write_text(PROJECT + patterns)
    RunFolder(project / "runs/a").release()
    assert not Path(".gitignore").exists()


def test_a_gitignore_that_flower_cannot_read_stops_the_run_and_stays(project):
    Path(".gitignore").write_text("runs/\n", "utf-16")
    with pytest.raises(PlanError, match=r"cannot be hidden .* Save it in UTF-8"):
        train()
    assert Path(".gitignore").read_text("utf-16") == "runs/\n"
    assert not list(Path("runs").iterdir())


def test_a_linked_gitignore_stops_the_run(project):
    Path(".gitignore").symlink_to(write(project, {"rules": "runs/"}) / "rules")
    with pytest.raises(PlanError, match="is a link"):
        train(folder="out")
    assert not Path("out").exists()


@pytest.mark.parametrize("suffix", ["py", "json", "jsonl", "yaml", "yml", "toml", "md", "html"])
def test_a_line_is_added_for_the_suffixes_that_flower_bundles(project, suffix):
    name = f"out/notes.{suffix}"
    is_bundled = name in bundled_names(app_files(write(project, {name: ""})))
    hide_folder(project / "out", [f"notes.{suffix}"])
    assert Path(".gitignore").exists() == is_bundled
    assert name not in taken()[0]


def test_an_indented_line_does_not_hide_an_invitation(project):
    hide_invitations(write(project, {"paris.invite": "a key", ".gitignore": "  *.invite\n"}))
    assert "paris.invite" not in taken()[1]


@pytest.mark.parametrize("patterns", PATTERNS)
def test_git_takes_no_invitation(project, patterns):
    Path("pyproject.toml").write_text(PROJECT + patterns)
    before = taken()
    hide_invitations(write(project, {"paris.invite": "a key"}))
    assert taken() == before


def test_a_store_in_the_project_is_hidden(project):
    before = taken()
    with PeerOptions(listen="127.0.0.1:0", store="store").host() as host:
        host.mailbox.open("training", b"k" * 32)
    assert Path("store/own-key.pem").exists() and taken() == before
