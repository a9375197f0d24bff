"""The code of an installed script comes from the bundle, and its files from project-dir."""

import shutil

import pytest
from flwr.app import Context, RecordDict
from flwr.cli.build import build_fab_from_disk
from flwr.cli.install import install_from_fab

from flwr_gossip.server_free.errors import PlanError
from support.script_projects import restarted, write

PROJECT = """
[project]
name = "study"
version = "{version}"

[tool.flwr.app]
publisher = "local"
fab-include = {included}
components = {{ serverapp = "client:a", clientapp = "client:b" }}
config = {{ project-dir = '{folder}' }}
"""
CLIENT = """
import sys
from sys import path as import_path
from pathlib import Path
import flwr as fl
import_path.append(str(Path(__file__).parent / "tools"))
import loader
from pieces.inner import reader

class Client(fl.client.NumPyClient):
    def fit(self, parameters, config):
        return parameters, 1, {"read": Path(%s).read_text()}

fl.client.start_client(server_address="", client=Client().to_client())
"""
BESIDE = "Path(__file__).with_name('a.csv')"


def installed(tmp_path, path, version="1.0.0", written="", included=("*.py",)):
    project = PROJECT.format(version=version, included=list(included), folder=written)
    files = {
        "pyproject.toml": project,
        "client.py": CLIENT % path,
        "tools/loader.py": "from pathlib import Path; FILE = Path(__file__).parents[1] / 'a.csv'",
        "pieces/inner/__init__.py": "",
        "pieces/inner/reader.py": "FILE = __file__.replace('pieces/inner/reader.py', 'a.csv')",
        "a.csv": "owner",
        "b.yaml": "sent",
    }
    fab = build_fab_from_disk(write(tmp_path / "project", files))
    return install_from_fab(fab, tmp_path / "home", skip_prompt=True)


def read(app, of_run="", of_node=None):
    node_config = {"project-dir": str(of_node)} if of_node else {}
    run_config = {"client-command": "client.py", "project-dir": str(of_run)}
    return restarted(app, Context(1, 2, node_config, RecordDict(), run_config)).metrics["read"]


@pytest.mark.parametrize(
    "path",
    ["'a.csv'", BESIDE, "loader.FILE", "reader.FILE", "sys.argv[0], '..', 'a.csv').resolve("],
)
@pytest.mark.slow
def test_files_are_found_in_project_dir(tmp_path, path):
    app = installed(tmp_path, path)
    (tmp_path / "project/tools/loader.py").write_text("raise SystemExit('not of this run')")
    assert read(app, tmp_path / "project") == "owner"
    site = write(tmp_path / "site", {"a.csv": "site"})  # it has no code
    assert read(app, tmp_path / "project", site) == "site"


@pytest.mark.slow
@pytest.mark.parametrize("version", ["1.0.0", "0.1.0.dev0", "1.0rc1"])
def test_the_path_of_an_earlier_conversion_counts_only_in_a_bundle(tmp_path, version):
    project = tmp_path / "project"
    assert read(installed(tmp_path, "'a.csv'", version, project), project) == "owner"
    copy = write(shutil.copytree(project, tmp_path / "copy"), {"a.csv": "copy"})
    assert read(copy, project) == "copy"
    assert read(copy) == "copy"


def test_a_file_that_only_the_bundle_has_is_still_found(tmp_path, caplog):
    app = installed(tmp_path, "Path(__file__).with_name('b.yaml')", included=["*.py", "*.yaml"])
    assert read(app, of_node=write(tmp_path / "site", {"b.yaml": "stale"})) == "sent"
    assert "the bundle has b.yaml" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["", ".", "/absent"])
def test_a_missing_file_names_the_remedy(tmp_path, folder, caplog):
    with pytest.raises(PlanError, match=r"a.csv' \(client.py, line 12\).*--node-config.*--run-c"):
        read(installed(tmp_path, BESIDE), folder)
    assert "see only the files of the bundle" in caplog.text


def test_a_wrong_folder_is_named(tmp_path):
    app = installed(tmp_path, BESIDE)
    with pytest.raises(PlanError, match="absent is no directory"):
        read(app, of_node=tmp_path / "absent")
    with pytest.raises(PlanError, match=r"project-dir is .*home. Put the file there"):
        read(app, of_node=tmp_path / "home")
