"""The background process of a peer for ``gossip-peer="auto"``; :mod:`..client.auto` starts it.

The peer keeps its key, port and models in its folder, so a new process can replace it during a run.
Final models are saved in a separate folder that outlives the peer.

The peer listens on loopback only, and inherits the SuperNode's proxy variables. It exits after an
idle hour, or an idle day if one of its runs is unfinished. To stop it sooner, delete the file
``ready`` in its folder. The node's next message replaces a peer that has exited, or that has
another version or other proxy variables.
"""

from __future__ import annotations

import logging
import math
import pkgutil
import signal
import threading
import time
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from flwr_gossip.server_free import peers
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.files import FolderLock, delete_folder, write_atomic
from flwr_gossip.server_free.peers.addresses import HostPort, check_can_listen
from flwr_gossip.server_free.peers.client.auto import GATE, READY, is_running, stamp
from flwr_gossip.server_free.runs.saved_models import default_models_folder
from flwr_gossip.server_free.support.repeats import without_repeats

from .host import PeerHost
from .limits import allow_more_files
from .store import Store
from .trainings import MAX_AGE_S, Trainings

IDLE_S = 3600.0
"""Idle time after which the peer exits. Until then, absent nodes can fetch a final model."""

IDLE_IN_RUN_S = 24 * 3600.0
"""The idle time if the peer has a run whose end it has not seen.

A node that Teleportation leaves idle gets no messages, so to its peer the run looks aborted.
"""

CHECK_S = 0.5
PORT = "port"

log = logging.getLogger("flwr")


def main() -> None:
    """Serve from the current folder until the peer is idle, replaced, or gets SIGTERM."""
    logging.basicConfig(format="%(asctime)s %(levelname)s: %(message)s", level=logging.INFO)
    # Flower deletes the packages of a run after each message, so nothing can be imported later.
    # Packages such as numpy, which import parts of themselves late, are safe: as in the ClientApp,
    # they come from Flower's installation.
    for module in pkgutil.walk_packages(peers.__path__, f"{peers.__name__}."):
        import_module(module.name)
    import_module("safetensors.numpy")
    folder, stop = Path.cwd(), threading.Event()
    FolderLock(folder)  # held until this process exits
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    allow_more_files()
    _delete_abandoned(folder.parent)
    store, models_folder = Store(folder / "store"), default_models_folder(folder.name)
    host = PeerHost(_listen_address(folder), store=store, save_models=models_folder, own_key=True)
    with without_repeats(), host:
        write_atomic(folder / PORT, [host.address.rpartition(":")[2].encode()])
        write_atomic(folder / READY, [f"{stamp()} {host.local_address}".encode()])
        log.info("peer ready: listen=%s local=%s", host.address, host.local_address)
        while not stop.wait(CHECK_S) and host.is_serving and (folder / READY).exists():
            end_if_idle(folder, host.mailbox.trainings)
        (folder / READY).unlink(missing_ok=True)
    log.info("peer ended")


def end_if_idle(folder: Path, trainings: Trainings) -> None:
    """Delete the file ``READY``, which stops the peer, if no run or client has used it recently.

    Clients update the file's modification time whenever they look up the peer. They hold the lock
    of the folder ``GATE`` meanwhile, so the time is checked again under that lock.
    """
    with trainings.lock:
        idle_deadlines = [
            trainings.last_used(name) + (IDLE_S if state.finished else IDLE_IN_RUN_S)
            for name, state in trainings.states.items()
        ]
    if math.inf in idle_deadlines:  # a client is at work
        return
    # The peer itself touches an aborted run whenever it asks for the run's final model. So idle
    # time is measured on the file, and the deadlines only select the limit.
    max_idle_s = IDLE_S if all(t < time.monotonic() for t in idle_deadlines) else IDLE_IN_RUN_S
    with suppress(OSError):  # a client holds the lock, or the folder was deleted
        if _unused_s(folder / READY) <= max_idle_s:
            return
        gate = FolderLock(folder / GATE)
        try:
            if _unused_s(folder / READY) > max_idle_s:
                (folder / READY).unlink()
        finally:
            gate.release()


def _unused_s(path: Path) -> float:
    return time.time() - path.stat().st_mtime


def _listen_address(folder: Path) -> str:
    """Return the previous peer's address, which a run may know, or port 0 if it is unusable."""
    with suppress(OSError, ValueError, OverflowError, PeerError):
        address = HostPort("127.0.0.1", int((folder / PORT).read_text("utf-8")))
        check_can_listen(address, "listen")
        return str(address)
    return "127.0.0.1:0"


def _delete_abandoned(parent: Path) -> None:
    """Delete the folders of peers that exited more than a week ago."""
    for folder in parent.iterdir():
        with suppress(OSError):
            # Check READY too: after a power failure, the folder's own time is the peer's start.
            unused_s = min(map(_unused_s, [folder, *folder.glob(READY)]))
            if unused_s > MAX_AGE_S and not is_running(folder):
                delete_folder(folder)
