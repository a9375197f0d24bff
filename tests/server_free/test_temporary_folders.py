"""Peers and local deployments leave no temporary folders behind, even if they are killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from flwr_gossip.server_free.files import TemporaryFolder
from flwr_gossip.server_free.peers import shared_memory
from flwr_gossip.server_free.peers.client.connect import describe
from flwr_gossip.server_free.peers.server.host import PeerHost
from harness import local_processes

SUPERNODE = """
import sys, tempfile
from flwr_gossip.tools.cli import flags, peer
from flwr_gossip.server_free.peers import shared_memory
shared_memory.MEMORY = tempfile.gettempdir()
peer.find_program = lambda name: sys.executable
options = flags.PeerOptions("127.0.0.1:0", insecure=True)
peer.run_supernode(options, ["-c", "import time; time.sleep(1000)"])
"""
# Where a shell runs the tests in the background, their processes ignore Ctrl-C at first.
DEPLOYMENT = """
import signal, time
from harness.local_processes import private_folder, start
signal.signal(signal.SIGINT, signal.default_int_handler)
with private_folder() as home:
    server = start("superlink", ["sleep", "1000"], home / "superlink", {})
    print(server.process.pid, flush=True)
    time.sleep(1000)
"""
ENDS_S = 100.0
OTHER_PIDS = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")


@pytest.fixture
def folder(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder for temporary files and shared memory, with a path that is short enough."""
    folder = tmp_path_factory.mktemp("t")
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.setattr(shared_memory, "MEMORY", str(folder))
    return folder


Start = Callable[..., tuple["subprocess.Popen[str]", str]]


@pytest.fixture
def start(folder: Path) -> Iterator[Start]:
    """Run a script that creates folders in ``folder``; return the process and its first line."""
    environment = {
        **os.environ,
        "TMPDIR": str(folder),
        "PYTHONPATH": str(Path(local_processes.__file__).parents[1]),
    }
    with ExitStack() as stack:

        def start_one(script: str, *within: str) -> tuple[subprocess.Popen[str], str]:
            command = [*within, sys.executable, "-c", script]
            process = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
            stack.enter_context(process)
            stack.callback(process.kill)
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line
            return process, line

        yield start_one


def run_the_next() -> None:
    """Start and stop a peer and a local deployment."""
    with PeerHost(), local_processes.private_folder():
        pass


def names(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


@pytest.mark.slow
def test_the_next_process_removes_what_killed_ones_left(folder: Path, start: Start) -> None:
    supernode, _ = start(SUPERNODE)
    deployment, server = start(DEPLOYMENT)
    assert len(names(folder)) == 4  # socket, shared memory, node-config; Flower's home
    for process in (supernode, deployment):
        process.kill()
        process.wait(ENDS_S)
    assert len(names(folder)) == 4
    run_the_next()
    assert names(folder) == set()
    with suppress(OSError):  # it has ended
        assert Path(f"/proc/{int(server)}/cmdline").read_bytes() == b""  # or is a zombie


@pytest.mark.slow
@pytest.mark.parametrize("within", [(), OTHER_PIDS], ids=["", "in another PID namespace"])
def test_live_processes_keep_their_folders(
    folder: Path, start: Start, within: tuple[str, ...]
) -> None:
    if within:
        try:
            subprocess.run([*within, "true"], check=True, capture_output=True)
        except (OSError, subprocess.CalledProcessError) as error:
            pytest.skip(f"no PID namespace can be created here: {error}")
    for script in (SUPERNODE, DEPLOYMENT):
        start(script, *within)
    before = names(folder)
    assert len(before) == 4
    run_the_next()
    assert names(folder) == before


@pytest.mark.slow
def test_ctrl_c_leaves_nothing(folder: Path, start: Start) -> None:
    for process, _ in (start(SUPERNODE), start(DEPLOYMENT)):
        process.send_signal(signal.SIGINT)
        process.wait(ENDS_S)
    assert names(folder) == set()


@pytest.mark.slow
def test_folders_that_are_created_at_once_do_not_remove_each_other(folder: Path) -> None:
    def use_folder(number: int) -> None:
        temporary = TemporaryFolder()
        (temporary.path / "file").write_text("")
        temporary.close()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(use_folder, range(400)))
    assert names(folder) == set()


def test_only_own_temporary_folders_are_removed(folder: Path) -> None:
    for name in ("flwr-gossip-store", "flwr-gossip-unlocked.tmp"):
        (folder / name).mkdir()
    (folder / "flwr-gossip-store" / ".lock").touch()  # as in a store or the folder of a run
    (folder / "flwr-gossip-link.tmp").symlink_to(folder / "flwr-gossip-store")
    before = names(folder)
    TemporaryFolder().close()
    assert names(folder) == before
    assert names(folder / "flwr-gossip-store") == {".lock"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fix%2Fa", "100%", "a?b=c", "a#b", "a b", "ä"])
def test_a_socket_in_a_folder_whose_name_has_a_meaning_in_a_uri(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tempfile.TemporaryDirectory(suffix=name, dir="/tmp") as parent:
        monkeypatch.setattr(tempfile, "tempdir", parent)
        for local in (None, f"unix:{parent}/own.sock"):
            with PeerHost(local=local) as host:
                path = Path(host.local_address.removeprefix("unix:"))
                assert path.is_socket() and path.is_relative_to(parent)
                assert describe(host.local_address, timeout_s=60.0).address == host.address
