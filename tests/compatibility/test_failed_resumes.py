"""A resume that is refused, fails, is killed or fills the disk loses nothing."""

import errno
import os
import shutil
import signal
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

TESTS = Path(__file__).parents[1]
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


@pytest.mark.slow
def test_an_outdated_copy_does_not_destroy_the_newest_checkpoint(tmp_path):
    name, newest = "deployed-ring", tmp_path / "newest"
    train(name, tmp_path, 6, checkpoint=newest)
    lines = (newest / "run.jsonl").read_bytes().splitlines(keepends=True)
    for segments in (0, 1):
        copy = shutil.copytree(newest, tmp_path / f"copy-{segments}")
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
    monkeypatch.setattr(
        repeats, "MAX_REPEATS", 99
    )  # the warning about the last segment is a repeat
    append = files.Journal.append

    def fail(*arguments, **options):
        raise OSError(errno.ENOSPC, "No space left on device")

    expected = unpack(VERSIONS[0], tmp_path, "default")
    with monkeypatch.context() as patch:
        if no_room_for == "models":
            patch.setattr(store, "write_atomic", fail)
        else:
            patch.setattr(
                files.Journal, "append", lambda j, r: (fail if "last" in r else append)(j, r)
            )
        resume(tmp_path, rounds=20)
    assert f"after round 20, so it stays at round {SAVED}" in caplog.text
    check_resumes(tmp_path, expected)


STOPPING = """
import os, signal, sys, threading
from pathlib import Path
from support.stored_data import SAVED, train

folder, one_at_a_time = Path(sys.argv[1]), threading.RLock()

def before(event, arguments):
    opens = event == "open" and not isinstance(arguments[0], int)
    changes = event in ("os.rename", "os.remove", "os.truncate", "fsync")
    if changes or opens and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        with one_at_a_time:
            signal.raise_signal(signal.SIGSTOP)

sys.addaudithook(before)
os.fsync = lambda file: sys.audit("fsync")
train("default", folder, SAVED + 2, resume=folder / "default/checkpoint")
os._exit(0)
"""

FILLING_THE_DISK = """
import gc, itertools, logging, os, resource, sys, tempfile
from pathlib import Path
from flwr_gossip.server_free.errors import CheckpointError, PlanError
from support.stored_data import SAVED, train, unpack

version, parent = sys.argv[1:]
logging.disable(logging.CRITICAL)
with tempfile.TemporaryDirectory() as first:  # imports all modules, for all children
    unpack(version, Path(first), "default")
    train("default", first, SAVED + 2, resume=Path(first, "default/checkpoint"))
gc.freeze()  # or each child would search them

def child(folder, last):
    writes = itertools.count()

    def before(event, arguments):
        opens = event == "open" and not isinstance(arguments[0], int)
        if opens and arguments[2] & (os.O_WRONLY | os.O_RDWR) and next(writes) >= last:
            file = Path(arguments[0])
            end = file.stat().st_size if file.name == "run.jsonl" else 0
            # Writes break off after three bytes, also those that append to the journal.
            resource.setrlimit(resource.RLIMIT_FSIZE, (end + 3, resource.RLIM_INFINITY))

    sys.addaudithook(before)
    os.fsync = lambda file: None
    try:
        train("default", folder, SAVED + 2, resume=folder / "default/checkpoint")
    except CheckpointError as error:
        assert "cannot be written" in str(error)
    except PlanError as error:
        assert "cannot be hidden from Git" in str(error) and "File too large" in str(error)
    os._exit(0 if next(writes) <= last else 7)

for last in range(1000):
    folder = Path(parent, str(last))
    unpack(version, folder, "default")
    code = os.waitstatus_to_exitcode(os.waitpid(os.fork() or child(folder, last), 0)[1])
    if code != 7:
        sys.exit(code)
sys.exit("the writes do not end")
"""


def check_all_resume(parent):
    """Resume each folder in ``parent``."""
    expected = unpack(VERSIONS[0], parent, "expected.json")
    for folder in parent.iterdir():
        check_resumes(folder, expected)
        assert not list(folder.rglob("*.part"))


@pytest.mark.slow
def test_an_upgrade_that_is_killed_at_each_of_its_writes(tmp_path):
    """The files of a stopped process are those that it would leave if it were killed.

    The oldest version needs all steps. A simulation's checkpoint includes a peer's store.
    """
    folder, left, states = tmp_path / "run", tmp_path / "left", []
    unpack(VERSIONS[0], folder, "default")
    with subprocess.Popen([sys.executable, "-c", STOPPING, folder], cwd=TESTS) as upgrade:
        try:
            while True:
                _, status = os.waitpid(upgrade.pid, os.WUNTRACED)
                state = content(folder, "*.*")
                if state not in states:
                    shutil.copytree(folder, left / str(len(states)))
                states.append(state)
                if not os.WIFSTOPPED(status):
                    break
                upgrade.send_signal(signal.SIGCONT)
        finally:
            upgrade.kill()
    assert status == 0
    assert len(states) > 40
    check_all_resume(left)


@pytest.mark.slow
def test_an_upgrade_that_fills_the_disk_with_each_of_its_files(tmp_path):
    command = [sys.executable, "-c", FILLING_THE_DISK, VERSIONS[0], tmp_path]
    done = subprocess.run(command, cwd=TESTS, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert len(list(tmp_path.iterdir())) > 20
    check_all_resume(tmp_path)
