"""Starts a SuperNode's peer as a daemon on demand, if its node-config has ``gossip-peer="auto"``.

The ClientApp calls :func:`ensure_peer` before it connects. Flower runs each message in a new
process, so the peer must outlive the process that starts it. Clients find the peer through their
site's folder (:mod:`..site_folders`). The peer locks that folder while it runs, and serves as long
as the file ``READY`` exists. Clients and the peer change that file only while they hold the lock of
the subfolder ``GATE``.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path
from urllib.request import getproxies_environment

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.files import (
    POLL_S,
    FolderInUse,
    FolderLock,
    flower_home,
    private_folder,
)
from flwr_gossip.server_free.peers.site_folders import SiteClaim, claim_folder
from flwr_gossip.server_free.peers.types import WIRE_VERSION
from flwr_gossip.server_free.support.child_imports import main_command
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.platforms import check_peers_can_run
from flwr_gossip.server_free.support.versions import plugin_version

AUTO = "auto"
NO_PEER = (
    f'has no gossip-peer in its node-config; add gossip-peer="{AUTO}" to the --node-config of its '
    "SuperNode. Or start that with 'flwr-gossip supernode ... -- <flower-supernode options>', or "
    "start 'flwr-gossip peer' and give gossip-peer=\"unix:PATH\"."
)
GATE, LOG = "gate", "peer.log"
READY = "ready"
"""The file with the peer's :func:`stamp` and local address. Its mtime is the time of last use."""

START_S = 60.0
"""Time for a peer to start, and for its predecessor to end."""

_PEER_MODULE = __name__.replace("client.auto", "server.auto_process")


def stamp() -> str:
    """Return a fingerprint of the versions and proxy variables, fixed when a peer starts."""
    proxies = repr(sorted(getproxies_environment().items()))
    return f"{plugin_version()}/{WIRE_VERSION}/{hashlib.sha256(proxies.encode()).hexdigest()[:8]}"


def is_running(folder: Path) -> bool:
    """Return whether a peer runs in ``folder``."""
    try:
        FolderLock(folder).release()
    except FolderInUse:
        return True
    return False


def ensure_peer(site: SiteClaim) -> str:
    """Return the local address of the site's peer.

    Starts the peer if none runs, and replaces one with another :func:`stamp`. Raises ``PeerError``,
    which names the peer's log, if that fails.
    """
    check_peers_can_run(f'gossip-peer="{AUTO}"')
    parent = flower_home().absolute() / "gossip" / "peers"
    folder = parent / str(site.node_id)
    try:
        folder, former_folders = claim_folder(parent, site)
        for former_folder in former_folders:  # no SuperNode is left that would use their peers
            (former_folder / READY).unlink(missing_ok=True)
        gate = FolderLock(private_folder(folder / GATE, "its folder"), 2 * START_S)
        try:
            return _running_address(folder) or _start(folder)
        finally:
            gate.release()
    except (OSError, ValueError) as error:
        raise PeerError(
            f'gossip-peer is "{AUTO}", but the peer did not start; its log is {folder / LOG}. '
            f"Reason: {error}"
        ) from None


def _running_address(folder: Path) -> str:
    """Return the address of a usable peer and mark the peer as used, or return "" if none runs."""
    with suppress(FileNotFoundError):
        peer_stamp, _, address = (folder / READY).read_text("utf-8", "replace").partition(" ")
        # Programs that clean the folder for temporary files may have deleted the socket.
        if (
            peer_stamp == stamp()
            and is_running(folder)
            and Path(address.removeprefix("unix:")).exists()
        ):
            os.utime(folder / READY)
            return address
    return ""


def _start(folder: Path) -> str:
    """End the peer in ``folder`` if there is one, start a new one and return its address."""
    deadline = time.monotonic() + START_S
    # Delete READY repeatedly: a peer whose client was killed while starting it may still write it.
    while is_running(folder):
        if time.monotonic() > deadline:
            FolderLock(folder).release()  # raises an error with the id of the process that hangs
        (folder / READY).unlink(missing_ok=True)
        time.sleep(POLL_S)
    (folder / READY).unlink(missing_ok=True)
    with suppress(FileNotFoundError):
        (folder / LOG).replace(folder / f"{LOG}.1")
    with (folder / LOG).open("wb") as log:
        process = subprocess.Popen(
            main_command(_PEER_MODULE),
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    deadline = time.monotonic() + START_S
    while not (folder / READY).exists():
        if process.poll() is not None:
            last_line = (folder / LOG).read_text("utf-8", "replace").strip().rpartition("\n")[2]
            raise OSError(
                f"it ended with exit code {process.returncode}: {sanitize(last_line, 200)}"
            )
        if time.monotonic() > deadline:
            process.kill()
            process.wait()
            raise OSError(f"it was not ready after {START_S:g} s")
        time.sleep(POLL_S)
    threading.Thread(target=process.wait, daemon=True).start()  # leaves no zombie if we outlive it
    return (folder / READY).read_text("utf-8").partition(" ")[2]
