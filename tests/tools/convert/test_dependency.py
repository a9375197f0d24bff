"""The dependency on this package that ``convert`` and ``new`` write into an app."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
import tomllib
import zipfile
from importlib.metadata import version
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import tomlkit
from flwr.cli.build import build_fab_from_files

from flwr_gossip.tools.convert.packaging import dependency
from flwr_gossip.tools.convert.packaging.dependency import VENDORED, with_dependency

PROJECT = '[project]  # mine\nname = "a"\nversion = "1.0.0"\ndependencies = ["flwr"]  # more\n'
HATCH = '[build-system]\nbuild-backend = "hatchling.build"\n'
POETRY = '[tool.poetry.dependencies]\npython = "^3.9"\nflwr = { version = "1.12.0" }\n'
APP = """\
[tool.flwr.app]
publisher = "me"
components = { serverapp = "a:server", clientapp = "a:client" }
"""
GIT = {"url": "https://example.org/g.git", "vcs_info": {"vcs": "git", "commit_id": "abc"}}
ARCHIVE = {"url": "https://example.org/g.whl", "archive_info": {"hashes": {"sha256": "12"}}}
LOCAL = {"url": "file:///home/me/g", "dir_info": {}}
PINNED = "flwr-gossip==1.2+vendored"


def changed(text: str, origin: Any = LOCAL) -> tuple[dict[str, Any], bool]:
    """Return the new pyproject.toml, and whether the app gets a copy of the package."""
    installed = SimpleNamespace(version="1.2", read_text=lambda _: origin and json.dumps(origin))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dependency, "distribution", lambda _: installed)
        patch.setattr(
            "flwr_gossip.tools.convert.packaging.origin.distribution", lambda _: installed
        )
        patch.setattr(dependency, "_setup_script", lambda: "copy")
        files = with_dependency(text)
        assert with_dependency(files["pyproject.toml"]) == files
    assert files["pyproject.toml"].count("#") >= text.count("#")
    return tomllib.loads(files["pyproject.toml"]), f"{VENDORED}/setup.py" in files


@pytest.mark.parametrize(
    ("origin", "more", "line"),
    [
        (GIT, "", "flwr-gossip @ git+https://example.org/g.git@abc"),
        (ARCHIVE, HATCH, "flwr-gossip @ https://example.org/g.whl#sha256=12"),
        (LOCAL, HATCH, "flwr-gossip @ {root:uri}/vendored-flwr-gossip"),
        (LOCAL, "", PINNED),
        (None, "", PINNED),
        ({**GIT, "url": "file:///home/me/g"}, "", PINNED),
    ],
)
def test_the_requirement_is_never_the_bare_name(origin: Any, more: str, line: str) -> None:
    project, has_copy = changed(PROJECT + more, origin)
    assert project["project"]["dependencies"] == [line, "flwr"]
    assert has_copy == ("vendored" in line)
    assert not more or project["tool"]["hatch"]["metadata"]["allow-direct-references"]


@pytest.mark.parametrize(
    "table",
    [
        "[tool.uv.sources]  # mine",
        "[tool.uv]\nsources = {}",
        "[tool]\nuv = { package = false }",
        "[tool]\nuv.package = false",
        '[tool.uv.sources.torch]\nindex = "cpu"',
        "[tool.uv]\npackage = false\n[other]\n[tool.ruff]",
    ],
)
def test_the_source_is_added_to_any_form_of_table(table: str) -> None:
    project, _ = changed(f"{PROJECT}{table}\n")
    assert project["tool"]["uv"]["sources"]["flwr-gossip"] == {"path": VENDORED}


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ('["flwr"]', '[OURS, "flwr"]'),
        ("['flwr', 'torch']", "[OURS, 'flwr', 'torch']"),
        ('[\n  "flwr",  # why\n]', '[\n  OURS,\n  "flwr",  # why\n]'),
    ],
)
def test_the_list_keeps_its_layout(before: str, after: str) -> None:
    text = with_dependency(PROJECT.replace('["flwr"]', before))["pyproject.toml"]
    ours = tomllib.loads(text)["project"]["dependencies"][0]
    assert after.replace("OURS", f'"{ours}"') in text


def test_a_source_of_the_app_is_kept_and_a_bare_name_is_not() -> None:
    text = PROJECT.replace('"flwr"', '"flwr_gossip[torch]"')
    assert changed(text)[0]["project"]["dependencies"] == ["flwr-gossip[torch]==1.2+vendored"]
    text += '[tool.uv.sources]\nflwr-gossip = { path = "/home/me/g" }\n'
    assert changed(text) == (tomllib.loads(text), False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("flwr[simulation]==1.12.0", "flwr[simulation]>=1.38"),
        ("flwr>=1.0,<1.20", "flwr>=1.38"),
        ("flwr~=1.20.0", "flwr>=1.38"),
        *((line, line) for line in ("flwr>=1.12", "flwr==1.40.*", "flwr>1.40", "flwr~=1.20")),
    ],
)
def test_a_limit_on_flower_is_raised_if_needed(old: str, new: str) -> None:
    project, _ = changed(PROJECT.replace('"flwr"', f'"{old}"'))
    assert project["project"]["dependencies"][1] == new


@pytest.mark.parametrize(
    ("old", "new"),
    [(">=3.9,<3.13", ">=3.11,<3.13"), ("==3.10.*", ">=3.11"), (">=3.12", ">=3.12")],
)
def test_the_oldest_python_is_raised_if_needed(old: str, new: str) -> None:
    project, _ = changed(f'{PROJECT}requires-python = "{old}"\n')
    assert project["project"]["requires-python"] == new


@pytest.mark.parametrize(
    ("origin", "source"), [(LOCAL, {"path": VENDORED}), (GIT, {"git": GIT["url"], "rev": "abc"})]
)
def test_poetry_keeps_its_own_table(origin: Any, source: dict[str, str]) -> None:
    project, _ = changed(f'[project]\nname = "a"\n{POETRY}', origin)
    assert "dependencies" not in project["project"]
    assert project["tool"]["poetry"]["dependencies"] == {
        "python": ">=3.11,<4",
        "flwr": {"version": ">=1.38"},
        "flwr-gossip": source,
    }


@pytest.mark.parametrize("backend", ["", HATCH])
def test_a_git_url_takes_the_place_of_the_copy(backend: str) -> None:
    before, _ = changed(f'{PROJECT}readme = "README.md"\n{backend}{APP}fab-include = ["a.py"]\n')
    line = f"flwr-gossip @ git+{GIT['url']}"
    project, has_copy = changed(tomlkit.dumps(before).replace(PINNED, line))
    assert (project["project"]["dependencies"][0], has_copy) == (line, False)
    assert VENDORED not in str(project)
    assert not backend or project["tool"]["hatch"]["metadata"]["allow-direct-references"]


def test_dynamic_dependencies_get_a_group() -> None:
    project, _ = changed('[project]\nname = "a"\ndynamic = ["dependencies"]\n')
    assert project["dependency-groups"] == {"dev": [PINNED]}


@pytest.mark.slow
def test_the_copy_travels_with_the_app_and_builds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dependency, "_public_url", lambda: "")
    files = with_dependency(f'{PROJECT}{APP}fab-include = ["a.py"]\n')
    files |= {"a.py": "", ".gitignore": "runs/\n*.json\n"}
    fab, _ = build_fab_from_files({name: text.encode() for name, text in files.items()})
    zipfile.ZipFile(io.BytesIO(fab)).extractall(tmp_path)
    build = f"from setuptools.build_meta import build_wheel; build_wheel({str(tmp_path)!r})"
    subprocess.run([sys.executable, "-c", build], cwd=tmp_path / VENDORED, check=True)
    (wheel,) = tmp_path.glob(f"flwr_gossip-{version('flwr-gossip')}+vendored-*.whl")
    names = zipfile.ZipFile(wheel).namelist()
    for name in ("server_free/runs/reader.py", "tools/report/page.html"):
        assert f"flwr_gossip/{name}" in names


@pytest.mark.slow
def test_the_commands_in_the_header_unpack_and_check_the_copy(tmp_path: Path) -> None:
    text = dependency._setup_script()
    (tmp_path / "setup.py").write_text(text)
    commands = re.findall(r"(?m)^    (.+)", text.split('"""')[1])
    changed = ['echo >> "$COPY/flwr_gossip/clients/mod.py"', f"! {commands[-1]}"]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = os.environ | {"PATH": path, "TMPDIR": str(tmp_path)}
    script = "\n".join(commands + changed)
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, env=environment, check=True)
