"""A trial reads the files in and beside its project, but cannot change them."""

from __future__ import annotations

import subprocess
import sys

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
    return scratch, copying.copy_with_surroundings(project, files, scratch, project.parent / "out")


def contents(folder):
    return {file: file.read_text() for file in folder.rglob("*") if file.is_file()}


@pytest.mark.parametrize("has_overlays", [True, False])
def test_a_trial_reads_beside_the_project_and_changes_nothing(project, has_overlays, monkeypatch):
    if has_overlays:
        monkeypatch.setattr(copying, "_MAX_COPIED", 10)
        overlays.note_targets(project.parents[1], [])
        if obstacle := copying._why_no_overlays(project.parents[1]):
            pytest.skip(obstacle)
    else:
        monkeypatch.setattr(copying, "_why_no_overlays", lambda _: "that needs Linux")
    before, out = contents(project.parent), project.parent / "data/out"
    scratch, has_links = copy(project)
    out.mkdir()
    prefix = overlays.command(scratch, [out]) if has_links else []
    code = f"{TRIAL}Path({str(out / 'result')!r}).write_text('r')"

    printed = subprocess.check_output(
        [*prefix, sys.executable, "-c", code], cwd=copying.place_of(project, scratch), text=True
    )

    assert printed.split() == ["t", "n", "l" * 20, "t", "trial"]
    assert contents(project.parent) == before | {out / "result": "r"}
    assert not (project.parents[1] / "new").exists()
    assert (copying.place_of(project, scratch).parent / "data").is_symlink() == has_overlays


def test_large_data_that_cannot_be_protected_stop_the_comparison(project, monkeypatch):
    monkeypatch.setattr(copying, "_why_no_overlays", lambda _: "that needs Linux")
    monkeypatch.setattr(copying, "_MAX_COPIED", 100)
    (project.parent / "models/old").write_text("x" * 200)
    with pytest.raises(PlanError, match=r"could change .*models\. .* since that needs Linux"):
        copy(project)
