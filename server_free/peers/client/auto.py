"""Starts the peer of a SuperNode whose node-config has ``gossip-peer="auto"``.

Flower runs each message in a new process, so the peer is detached from the one that starts it. They
meet in the folder of their site; see :mod:`..site_folders`. The peer locks it while it runs, and
serves as long as the file ``READY`` exists. Clients and the peer change that file only under the
lock of the folder ``GATE``.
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
"""Has the peer's :func:`stamp` and its local address. Its time is that of the last use."""

START_S = 60.0
"""Time for a peer to start, and for its predecessor to end."""

_PEER_MODULE = __name__.replace("client.auto", "server.auto_process")


def stamp() -> str:
    """Return a word for the version and the proxy variables, which a peer keeps from its start."""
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
        folder, former = claim_folder(parent, site)
        for one in former:  # no SuperNode is left that would use their peers
            (one / READY).unlink(missing_ok=True)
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
    """Return the address of a peer that can be used, which then counts as used; else ""."""
    with suppress(FileNotFoundError):
        found, _, address = (folder / READY).read_text("utf-8", "replace").partition(" ")
        # Programs that clean the folder for temporary files may have deleted the socket.
        if found == stamp() and is_running(folder) and Path(address.removeprefix("unix:")).exists():
            os.utime(folder / READY)
            return address
    return ""


def _start(folder: Path) -> str:
    """End the peer in ``folder`` if there is one, start a new one and return its address."""
    deadline = time.monotonic() + START_S
    # Repeatedly, since a peer whose client was killed while starting it may write the file yet.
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
            said = (folder / LOG).read_text("utf-8", "replace").strip().rpartition("\n")[2]
            raise OSError(f"it ended with exit code {process.returncode}: {sanitize(said, 200)}")
        if time.monotonic() > deadline:
            process.kill()
            process.wait()
            raise OSError(f"it was not ready after {START_S:g} s")
        time.sleep(POLL_S)
    threading.Thread(target=process.wait, daemon=True).start()  # leaves no zombie if we outlive it
    return (folder / READY).read_text("utf-8").partition(" ")[2]
