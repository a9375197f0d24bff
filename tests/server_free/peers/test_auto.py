"""``gossip-peer="auto"``: one detached peer for each SuperNode, which is replaced when needed."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

import flwr_gossip
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.files import LOCK_FILE, FolderLock
from flwr_gossip.server_free.peers.client import auto
from flwr_gossip.server_free.peers.client.auto import GATE, LOG, READY, ensure_peer, is_running
from flwr_gossip.server_free.peers.client.connect import connect, describe
from flwr_gossip.server_free.peers.server.auto_process import IDLE_IN_RUN_S, IDLE_S, end_if_idle
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.site_folders import SiteClaim
from flwr_gossip.server_free.peers.types import INITIAL, FetchTimeouts, Membership, RunContext

KEY = b"k" * 32
MODEL = {"w": np.arange(300_000.0)}
ENSURE = f"import sys; sys.path[:0] = sys.argv[1:]; import {auto.__name__} as a; "
ENSURE += "print(a.ensure_peer(a.SiteClaim(1)), a.__file__)"


@pytest.fixture
def peers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the parent of the peers' folders, and end the peers afterwards."""
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    yield (parent := tmp_path / "gossip" / "peers")
    for folder in parent.glob("*"):
        (folder / READY).unlink(missing_ok=True)
        FolderLock(folder, 60.0).release()


def pid_of(folder: Path) -> int:
    assert is_running(folder)
    return int((folder / LOCK_FILE).read_text())


def context_of(local: str) -> RunContext:
    info = describe(local)
    return RunContext("t", KEY, 0, "", (info.address,), members=Membership(1, (info.certificate,)))


def holds_model(local: str, context: RunContext) -> bool:
    with connect(local, context) as link:
        (model,) = link.fetch_each([INITIAL], FetchTimeouts())
        return np.array_equal(model["w"], MODEL["w"])


@pytest.mark.slow
def test_racing_processes_get_one_peer_that_outlives_them_and_their_packages(
    peers: Path, tmp_path: Path
) -> None:
    packages = tmp_path / "packages"
    shutil.copytree(Path(flwr_gossip.__file__).parent, packages / "flwr_gossip")
    command = [sys.executable, "-c", ENSURE, str(packages)]
    racing = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(3)]
    (said,) = {one.communicate(timeout=120)[0] for one in racing}
    local, source = said.split()
    assert source.startswith(str(packages))
    shutil.rmtree(packages)
    assert ensure_peer(SiteClaim(1)) == local
    context = context_of(local)
    with connect(local, context) as link:
        link.publish(INITIAL, MODEL, ())
    assert holds_model(local, context)
    one, other = describe(local), describe(ensure_peer(SiteClaim(2)))
    assert one.closed
    assert one.address.startswith("127.0.0.1:")
    assert one.certificate != other.certificate


@pytest.mark.slow
def test_a_successor_has_the_key_the_port_and_the_models(
    peers: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, abandoned = peers / "1", peers / "9"
    abandoned.mkdir(parents=True, mode=0o700)
    (rebooted := peers / "8").mkdir(mode=0o700)
    (rebooted / READY).touch()  # its peer was started long ago, and used until the power failed
    os.utime(abandoned, (0, 0))
    os.utime(rebooted, (0, 0))
    context = context_of(local := ensure_peer(SiteClaim(1)))
    assert not abandoned.exists()
    assert rebooted.exists()
    with connect(local, context) as link:
        link.publish(INITIAL, MODEL, ())

    def kill() -> None:
        os.kill(pid_of(folder), signal.SIGKILL)
        FolderLock(folder, 60.0).release()

    for change in (
        kill,
        lambda: (folder / READY).write_text(f"0.0.1/1/0 {ensure_peer(SiteClaim(1))}"),
        lambda: monkeypatch.setenv("no_proxy", "changed.invalid"),
    ):
        before = pid_of(folder)
        change()
        local = ensure_peer(SiteClaim(1))
        assert pid_of(folder) != before
        assert context_of(local) == context
        assert holds_model(local, context)
    with suppress(FileNotFoundError):  # only Linux shows it
        assert b"no_proxy=changed.invalid" in Path(f"/proc/{pid_of(folder)}/environ").read_bytes()


@pytest.mark.slow
def test_a_site_with_a_new_node_id_keeps_its_peer_and_only_that(peers: Path) -> None:
    spare = ensure_peer(SiteClaim(1))
    local = ensure_peer(SiteClaim(2, "site"))
    context = context_of(local)
    with connect(local, context) as link:
        link.publish(INITIAL, MODEL, ())
    # Now the site has two folders, and ends one peer.
    assert ensure_peer(SiteClaim(1, "site")) == spare
    FolderLock(peers / "2", 60.0).release()
    shutil.rmtree(peers / "1")  # which ends the other one, as a reboot does
    local = ensure_peer(SiteClaim(3, "site"))
    assert context_of(local) == context
    assert holds_model(local, context)
    assert ensure_peer(SiteClaim(4, "site")) == local
    assert [folder.name for folder in peers.iterdir()] == ["2"]


def test_a_failure_to_start_names_the_log(peers: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failing = [sys.executable, "-c", "raise SystemExit('no room')"]
    monkeypatch.setattr(auto, "main_command", lambda module: failing)
    with pytest.raises(PeerError, match=f"its log is {peers / '1' / LOG}.*exit code 1: no room"):
        ensure_peer(SiteClaim(1))


@pytest.mark.parametrize(
    ("final", "attached", "idle_s", "asked_s", "stays"),
    [
        (True, False, 2 * IDLE_S, 2 * IDLE_S, False),
        (True, False, IDLE_S / 2, 2 * IDLE_S, True),
        (True, False, 2 * IDLE_S, IDLE_S / 2, True),
        (False, False, 2 * IDLE_S, 2 * IDLE_S, True),
        (False, False, 2 * IDLE_IN_RUN_S, 2 * IDLE_S, False),
        (False, True, 2 * IDLE_IN_RUN_S, 2 * IDLE_S, True),
        (False, False, 0.0, 2 * IDLE_IN_RUN_S, False),
        (False, True, 0.0, 2 * IDLE_IN_RUN_S, True),
    ],
)
def test_it_ends_only_when_no_run_needs_it(
    tmp_path: Path, final: bool, attached: bool, idle_s: float, asked_s: float, stays: bool
) -> None:
    (tmp_path / GATE).mkdir()
    (tmp_path / READY).touch()
    os.utime(tmp_path / READY, (0, time.time() - asked_s))
    mailbox = Mailbox()
    mailbox.open("t", KEY, final=final)
    if attached:
        mailbox.attach("t", 0, "s", 1, 2)
    mailbox.trainings.states["t"].used_at -= idle_s
    end_if_idle(tmp_path, mailbox.trainings)
    assert (tmp_path / READY).exists() == stays
