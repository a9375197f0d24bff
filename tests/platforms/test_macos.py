"""The limits of macOS, imitated."""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from flwr_gossip.server_free.peers.server import host, limits
from harness import demo_commands, demo_peers, local_processes


@pytest.mark.parametrize(("allowed", "connections"), [(10_240, 4096), (1024, 512), (256, 128)])
def test_a_peer_opens_as_many_files_as_the_system_really_allows(
    allowed: int, connections: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    current = [256, resource.RLIM_INFINITY]

    def setrlimit(kind: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > allowed:
            raise ValueError("current limit exceeds maximum limit")
        current[:] = wanted

    monkeypatch.setattr(resource, "getrlimit", lambda kind: tuple(current))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    limits.allow_more_files()
    assert limits.max_connections() == connections


@pytest.mark.slow
def test_the_peers_of_the_demo_end_without_proc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_processes, "processes_of", lambda home: [])
    monkeypatch.setattr(demo_commands, "START_METHOD", "spawn")
    with demo_peers.peers(1) as running:
        assert demo_peers.fetches_served(running) == 0
    with pytest.raises(ConnectionError):
        demo_peers.fetches_served(running)


TOO_LONG = """
import importlib, sys
from flwr_gossip.server_free.peers import addresses
sys.platform = "darwin"
importlib.reload(addresses).check_unix_path("unix:/" + "x" * 103, "local")
"""


def test_a_socket_path_that_only_linux_allows_is_refused() -> None:
    command = [sys.executable, "-c", TOO_LONG]
    done = subprocess.run(command, capture_output=True, text=True, timeout=250)
    assert "its path has 104 bytes, a unix socket's path may have 103" in done.stderr


@pytest.mark.parametrize(("length", "fits"), [(68, True), (69, False)])
def test_the_default_socket_avoids_a_long_temporary_folder(
    length: int, fits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(host, "MAX_UNIX_PATH_BYTES", 103)
    with tempfile.TemporaryDirectory(dir="/tmp") as base:
        folder = Path(f"{base}/".ljust(length, "x"))
        folder.mkdir()
        monkeypatch.setattr(tempfile, "tempdir", str(folder))
        with host.PeerHost() as peer:
            path = peer.local_address.removeprefix("unix:")
        assert len(path) <= 103
        assert Path(path).is_relative_to(folder) == fits
        assert not list(folder.iterdir())
