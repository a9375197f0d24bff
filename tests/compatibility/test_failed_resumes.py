"""A resume that is refused, fails, is killed or fills the disk loses nothing."""

import errno
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from flwr_gossip.server_free import files
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft
from flwr_gossip.server_free.peers.server import store
from flwr_gossip.server_free.support import repeats
from support.stored_data import SAVED, Death, about_result, recorded, train, unpack

pytestmark = pytest.mark.usefixtures("patient_probes")

VERSIONS = list(recorded())


def resume(folder, name="default", **options):
    return train(name, folder / name, resume=folder / name / "checkpoint", **options)


def check_resumes(folder, expected, name="default"):
    found, right = about_result(resume(folder, name)), expected["results"][name]
    for field in ("model", "train"):
        np.testing.assert_allclose(found[field], right[field], rtol=1e-12, err_msg=str(folder))
    assert not found["missing"]


def content(folder, pattern="[!.]*.*"):
    return {path: path.read_bytes() for path in folder.rglob(pattern)}


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.slow
def test_a_refused_resume_changes_no_byte(version, tmp_path):
    unpack(version, tmp_path, "default")
    before = content(tmp_path)
    with pytest.raises(CheckpointError, match="seed is 9"):
        resume(tmp_path, seed=9)
    assert content(tmp_path) == before


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.slow
def test_resumes_that_fail_again_and_again_keep_the_models(version, tmp_path):
    expected = unpack(version, tmp_path, "default")
    before = content(tmp_path, f"r{SAVED:08}-*")
    for _ in range(2):
        with pytest.raises(NoNodesLeft):
            resume(tmp_path, arrayrecord_key="unknown to the app")
        with pytest.raises(Death):
            resume(tmp_path, dies=True)
    assert content(tmp_path, f"r{SAVED:08}-*") == before != {}
    check_resumes(tmp_path, expected)


@pytest.mark.parametrize("segments", [0, 1])
@pytest.mark.slow
def test_an_outdated_copy_does_not_destroy_the_newest_checkpoint(segments, tmp_path):
    name = "deployed-ring"
    newest, copy = tmp_path / "newest", tmp_path / "copy"
    train(name, tmp_path, 6, checkpoint=newest)
    shutil.copytree(newest, copy)
    lines = (copy / "run.jsonl").read_bytes().splitlines(keepends=True)
    (copy / "run.jsonl").write_bytes(b"".join(lines[: 1 + segments]))
    (copy / "mean-6.model").rename(copy / "mean-2.model")
    with pytest.raises(CheckpointError, match="Resume from the newest copy"):
        train(name, tmp_path, resume=copy)
    assert not train(name, tmp_path, resume=newest).missing_models


def test_a_simulation_without_its_models_says_what_to_restore(tmp_path):
    unpack(VERSIONS[-1], tmp_path, "default")
    shutil.rmtree(tmp_path / "default/checkpoint/peer")
    with pytest.raises(CheckpointError, match="Restore the folder 'peer'"):
        resume(tmp_path)


def test_a_deployment_is_not_resumed_without_its_peers(tmp_path):
    unpack(VERSIONS[-1], tmp_path, "deployed-ring")
    before = content(tmp_path)
    with pytest.raises(CheckpointError, match="is from a deployment"):
        train("default", tmp_path, resume=tmp_path / "deployed-ring/checkpoint")
    assert content(tmp_path) == before


@pytest.mark.slow
def test_files_of_the_user_stay_in_a_checkpoint_folder(tmp_path):
    (tmp_path / "run.jsonl").write_text('{"my": "notes"}\n')
    with pytest.raises(CheckpointError, match="damaged at line 1"):
        train("default", tmp_path, checkpoint=tmp_path)
    own = (tmp_path / "run.jsonl").rename(tmp_path / "mean-best.model")
    train("default", tmp_path, checkpoint=tmp_path)
    assert own.read_text() == '{"my": "notes"}\n'


@pytest.mark.parametrize("no_room_for", ["models", "journal"])
@pytest.mark.slow
def test_the_checkpoint_stays_at_its_round_while_a_part_cannot_be_written(
    no_room_for, tmp_path, monkeypatch, caplog
):
    monkeypatch.setattr(repeats, "SHOWN", 99)  # the warning about the last segment is a repeat
    append = files.Journal.append

    def fail(*arguments, **options):
        raise OSError(errno.ENOSPC, "No space left on device")

    expected = unpack(VERSIONS[0], tmp_path, "default")
    with monkeypatch.context() as patch:
        if no_room_for == "models":
            patch.setattr(store, "write_whole", fail)
        else:
            patch.setattr(
                files.Journal, "append", lambda j, r: (fail if "last" in r else append)(j, r)
            )
        resume(tmp_path, rounds=20)
    assert f"after round 20, so it stays at round {SAVED}" in caplog.text
    check_resumes(tmp_path, expected)


INTERRUPTED = """
import gc, itertools, logging, os, resource, signal, sys, tempfile
from pathlib import Path
from flwr_gossip.server_free.errors import CheckpointError
from support.stored_data import SAVED, train, unpack

version, fault, parent = sys.argv[1:]
logging.disable(logging.CRITICAL)
with tempfile.TemporaryDirectory() as first:  # imports all modules, for all children
    unpack(version, Path(first), "default")
    train("default", first, SAVED + 2, resume=Path(first, "default/checkpoint"))
gc.freeze()  # or each child would search them

def child(folder, last):
    writes = itertools.count()

    def before(event, arguments):
        opens = event == "open" and not isinstance(arguments[0], int)
        changes = event in ("os.rename", "os.remove", "os.truncate", "fsync")
        if (changes or opens and arguments[2] & (os.O_WRONLY | os.O_RDWR)) and next(writes) == last:
            if fault == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            resource.setrlimit(resource.RLIMIT_FSIZE, (3, 3))  # writes break off after three bytes

    sys.addaudithook(before)
    os.fsync = lambda file: sys.audit("fsync")
    try:
        train("default", folder, SAVED + 2, resume=folder / "default/checkpoint")
    except CheckpointError as error:
        assert "cannot be written" in str(error)
    os._exit(0 if next(writes) <= last else 7)

for last in range(1000):
    folder = Path(parent, str(last))
    unpack(version, folder, "default")
    code = os.waitstatus_to_exitcode(os.waitpid(os.fork() or child(folder, last), 0)[1])
    if code != (-signal.SIGKILL if fault == "killed" else 7):
        sys.exit(code)
sys.exit("the writes do not end")
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fault", ["killed", "disk is full"])
def test_an_upgrade_that_is_interrupted_at_each_of_its_writes(fault, tmp_path):
    """The oldest version needs all steps. A simulation's checkpoint includes a peer's store."""
    command = [sys.executable, "-c", INTERRUPTED, VERSIONS[0], fault, tmp_path]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    folders = list(tmp_path.iterdir())
    print(f"{fault}: at each of {len(folders) - 1} writes")
    assert len(folders) > 40
    expected = unpack(VERSIONS[0], tmp_path, "expected.json")
    for folder in folders:
        check_resumes(folder, expected)
        assert not list(folder.rglob("*.part"))
