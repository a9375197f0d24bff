"""A trial reads real files, but cannot change them."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.tools.compare import copying, overlays

TRIAL = """
from contextlib import suppress
from pathlib import Path

print(*(Path(name).read_text() for name in ("../data/train", "../note", "large", "linked/train")))
Path("../models/latest").write_text("trial")
print(Path("../models/latest").read_text())
for name in ("large", "linked/train", "../note", "../models/best", "../data/../app/small",
             "../../work/models/latest", "../data/new", "../new", "../../new"):
    with suppress(OSError):
        Path(name).write_text("trial")
Path("../data/train").unlink()
"""

ENTER = """
import runpy, sys
from pathlib import Path

file, changes, own, project, kind = sys.argv[1:]
enter = runpy.run_path(file)["enter"]
call = enter.__globals__["_call"]

def without_rights(*arguments):
    if arguments == ("unshare", enter.__globals__["_CLONE_NEWNS"]):
        raise PermissionError
    call(*arguments)

if kind == "user":
    enter.__globals__["_call"] = without_rights
enter(Path(changes), Path(own), Path(project))
"""


@pytest.fixture
def project(tmp_path):
    work = tmp_path.resolve() / "work"
    files = {"app/small": "s", "app/large": "l" * 20, "data/train": "t", "models/latest": "m"}
    for name, text in (files | {"note": "n"}).items():
        (work / name).parent.mkdir(parents=True, exist_ok=True)
        (work / name).write_text(text)
    (work / "app/linked").symlink_to(work / "data")
    (work / "models/best").symlink_to(work / "models/latest")
    return work / "app"


def copy(project):
    scratch = project.parents[1] / "scratch"
    scratch.mkdir()
    files = list(copying.files_of(project, []))
    copying.copy_with_surroundings(project, files, scratch, project.parent / "out")
    return copying.place_of(project, scratch)


def skip_without_overlays():
    if obstacle := overlays.obstacle():
        pytest.skip(obstacle)


def run_covered(code, project, own, directory, kind="own rights"):
    """Run code as a trial with overlays, and return the words that it prints."""
    with overlays.new_changes() as changes:
        arguments = [overlays.__file__, changes, own, project, kind]
        command = [sys.executable, "-S", "-c", ENTER + code, *arguments]
        done = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
    if kind == "user" and "unshare: " in done.stderr:
        pytest.skip("this machine has no user namespaces")
    assert not done.returncode, done.stderr
    return done.stdout.split()


def contents(folder):
    return {file: file.read_text() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize("has_overlays", [True, False])
def test_a_trial_reads_beside_the_project_and_changes_nothing(project, has_overlays, monkeypatch):
    if has_overlays:
        skip_without_overlays()
        monkeypatch.setattr(copying, "_MAX_COPIED", 10)
    else:
        monkeypatch.setattr(overlays, "obstacle", lambda: "that needs Linux")
    before, out = contents(project.parent), project.parent / "data/out"
    app = copy(project)
    out.mkdir()
    code = f"{TRIAL}Path({str(out / 'result')!r}).write_text('r')"

    if has_overlays:
        printed = run_covered(code, project, out, app)
    else:
        printed = subprocess.check_output([sys.executable, "-c", code], cwd=app, text=True).split()

    assert printed == ["t", "n", "l" * 20, "t", "trial"]
    assert contents(project.parent) == before | {out / "result": "r"}
    assert not (project.parents[1] / "new").exists()
    assert (app.parent / "data").is_symlink() == has_overlays


@pytest.mark.parametrize("kind", ["own rights", "user"])
@pytest.mark.parametrize("place", [None, "/var/tmp", "/dev/shm"])
def test_what_a_trial_writes_by_an_absolute_path_is_discarded(project, place, kind):
    skip_without_overlays()
    code = """
import os, subprocess
model, old = Path("model").resolve(), Path("old").resolve()
print(model.read_text())
model.with_name("new").write_text("trial")
os.replace(model.with_name("new"), model)
subprocess.run(f"rm {old}; echo child > {old}.txt", shell=True, check=True)
print(model.read_text(), *sorted(os.listdir()))
"""
    with TemporaryDirectory(dir=place) as name:
        files = {Path(name, "model"): "trained", Path(name, "old"): "kept"}
        for file, text in files.items():
            file.write_text(text)

        printed = run_covered(code, project, project, name, kind)

        assert printed == ["trained", "trial", "model", "old.txt"]
        assert contents(Path(name)) == files


def test_a_trial_of_root_may_rename_a_folder(project):
    skip_without_overlays()
    if os.geteuid() or Path("/proc/self/uid_map").read_text().split()[2] != str(2**32 - 1):
        pytest.skip("this needs the machine's own root")
    code = "import os; os.rename('models', 'old'); print(Path('old/latest').read_text())"

    assert run_covered(code, project, project, project.parent) == ["m"]
    assert (project.parent / "models/latest").exists()


def test_a_trial_reaches_the_socket_of_its_database(project):
    skip_without_overlays()
    with TemporaryDirectory() as name, socket.socket(socket.AF_UNIX) as database:
        database.bind(f"{name}/db")
        database.listen()
        code = "import socket; s = socket.socket(socket.AF_UNIX); s.connect('db'); s.send(b'query')"

        run_covered(code, project, project, name)

        with database.accept()[0] as connection:
            assert connection.recv(5) == b"query"


def test_large_data_that_cannot_be_protected_stop_the_comparison(project, monkeypatch):
    monkeypatch.setattr(overlays, "obstacle", lambda: "that needs Linux")
    monkeypatch.setattr(copying, "_MAX_COPIED", 100)
    (project.parent / "models/old").write_text("x" * 200)
    with pytest.raises(PlanError, match=r"could change .*models\. .* since that needs Linux"):
        copy(project)
