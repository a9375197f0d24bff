"""The commands ``flwr-gossip peer`` and ``flwr-gossip supernode``, which run until a signal.

``peer`` runs a node's peer, the gRPC server from which other nodes fetch its models. ``supernode``
also starts and supervises a ``flower-supernode`` that uses this peer. Other commands share the
helpers for signals and child processes.
"""

from __future__ import annotations

import logging
import math
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
import tomllib
from argparse import ArgumentParser
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Annotated, Any

import typer

from flwr_gossip.clients.startup import startup_variables
from flwr_gossip.server_free.files import TemporaryFolder
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.limits import allow_more_files
from flwr_gossip.server_free.support.logs import LOGGER
from flwr_gossip.server_free.support.platforms import own_path, share_one_heap
from flwr_gossip.server_free.support.repeats import without_repeats
from flwr_gossip.server_free.support.validation import CONFIG_PAIR

from .flags import PeerOptions

OPTION = "--node-config"
FIELD = "gossip-peer"

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)

HEALTH_CHECK_S = 1.0
"""Interval at which the launcher checks that its peer still serves."""

GRACE_S = 20.0
"""Time for flower-supernode to end after a signal, before it is killed."""

PEER_DIED = 3
"""Exit code if the peer stopped before flower-supernode."""

# Starts flower-supernode so that it ends with the launcher, even if that is killed with SIGKILL
# (Linux only). The script replaces itself by flower-supernode. A preexec_fn could deadlock: it runs
# Python between fork and exec, while locks may be held by threads that the child does not have.
_END_WITH_PARENT = """
import os, sys
if sys.platform == "linux":
    import ctypes, signal
    ctypes.CDLL(None).prctl(1, signal.SIGTERM)
    if os.getppid() != int(sys.argv[1]):
        sys.exit(1)
os.execv(sys.argv[2], sys.argv[2:])
"""


def add_to_node_config(options: Sequence[str], address: str, folder: Path) -> list[str]:
    """Return the options of flower-supernode with the peer's address added to the node-config.

    If the node-config is a TOML file, a merged copy is written to ``folder``. Raises ``OSError`` if
    that file cannot be read, and ``ValueError`` if the node-config names a peer already or the
    address has characters that cannot be quoted.
    """
    if re.search(r'["\\\x00-\x1f]', address):
        raise ValueError(f"{FIELD} must not contain quotes or backslashes, got {address!r}")
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument(OPTION, default="", dest="config")
    parsed, other_options = parser.parse_known_args(options)
    merged = f'{parsed.config} {FIELD}="{address}"'.strip()
    keys = [key for key, _ in CONFIG_PAIR.findall(parsed.config)]
    if parsed.config.endswith(".toml"):
        text = Path(parsed.config).expanduser().read_text("utf-8-sig")
        keys, merged = [*tomllib.loads(text)], str(folder / "node-config.toml")
        Path(merged).write_text(f'{FIELD}="{address}"\n{text}', "utf-8")
    if FIELD in keys:
        raise ValueError(
            f"the node-config has {FIELD} already, but flwr-gossip supernode starts its own peer. "
            f"Remove {FIELD}, or run flower-supernode and flwr-gossip peer separately"
        )
    return [*other_options, OPTION, merged]


def run_peer(options: PeerOptions) -> None:
    """Serve the models of this machine's ClientApps to the peers of other machines.

    Prints one line when it is ready, and runs until SIGTERM or SIGINT. ClientApps find the peer
    through the field gossip-peer of their node-config: start the SuperNode with
    `--node-config 'gossip-peer="unix:PATH"'`.
    """
    host = _prepare(options)
    stop = threading.Event()
    with on_stop_signal(lambda number: stop.set()), without_repeats(), host:
        _print_ready(host)
        # Wait with a timeout: a signal that the system delivers to another thread does not wake the
        # main thread, which alone runs the handler.
        while not stop.wait(HEALTH_CHECK_S):
            pass


def run_supernode(
    options: PeerOptions,
    flower_options: Annotated[
        list[str] | None,
        typer.Argument(metavar="-- [FLOWER-SUPERNODE OPTIONS]"),
    ] = None,
) -> int:
    r"""Run a peer and a flower-supernode together; when one ends, the other is stopped.

    The options after `--` go to flower-supernode, with gossip-peer added to its node-config:

    ```sh
    flwr-gossip supernode --listen 127.0.0.1:9400 -- \
      --insecure --superlink 127.0.0.1:8000 \
      --node-config "partition-id=0 num-partitions=4"
    ```
    """
    host = _prepare(options, flower_options or [])
    program = find_program("flower-supernode")
    events: SimpleQueue[int | None] = SimpleQueue()  # numbers of signals; None: the child ended
    with on_stop_signal(events.put), without_repeats(), host, closing(TemporaryFolder()) as folder:
        arguments = add_to_node_config(flower_options or [], host.local_address, folder.path)
        _print_ready(host)
        child = subprocess.Popen(
            ending_with_parent([program, *arguments]),
            stdin=subprocess.DEVNULL,
            # In a process group of its own, it gets a Ctrl-C once, from us, and not from the
            # terminal too. A second signal would interrupt Flower's shutdown.
            process_group=0,
            env={**os.environ, "PATH": own_path(), **startup_variables()},
        )
        try:
            return _supervise(child, host, events)
        finally:
            end_process(child, GRACE_S)
            with suppress(ProcessLookupError, PermissionError):  # macOS, for zombies
                os.killpg(child.pid, signal.SIGTERM)  # the ClientApps that it has left behind


def find_program(name: str) -> str:
    """Return the path of a program, looking first in the folder of this Python's executable."""
    sibling = Path(sys.executable).parent / name
    path = str(sibling) if sibling.exists() else shutil.which(name)
    if path is None:
        raise FileNotFoundError(f"{sibling} does not exist; install Flower: pip install flwr")
    return path


def _print_ready(host: PeerHost) -> None:
    metrics = f" metrics=http://{host.metrics_address}/metrics" if host.metrics_address else ""
    print(
        f"peer ready: listen={host.listen_address} advertise={host.address} "
        f"local={host.local_address}{metrics}",
        flush=True,
    )


def _prepare(options: PeerOptions, flower_options: Sequence[str] = ()) -> PeerHost:
    """Return the peer, not started yet, and set up this process for it."""
    share_one_heap()
    host = options.host(flower_options)
    allow_more_files()
    log_to_stderr()
    return host


def log_to_stderr() -> None:
    """Give Flower's logger a handler, which it lacks as long as Flower is not imported."""
    logger = logging.getLogger(LOGGER)
    if not logger.handlers:
        handler = logging.StreamHandler()
        handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s: %(message)s"))
        logger.addHandler(handler)
        logger.setLevel(logging.INFO)


@contextmanager
def on_stop_signal(
    handle: Callable[[int], None], numbers: Sequence[int] = STOP_SIGNALS
) -> Iterator[None]:
    """Call ``handle`` with the signal's number on SIGTERM and SIGINT, instead of exiting."""
    old_handlers = {n: signal.signal(n, lambda number, _frame: handle(number)) for n in numbers}
    try:
        yield
    finally:
        for number, handler in old_handlers.items():
            signal.signal(number, handler)


def hangup() -> list[int]:
    """Return the signal of a closed terminal, or none under nohup."""
    return [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]


def end_process(process: subprocess.Popen[Any], grace_s: float) -> None:
    """End a process, by force after ``grace_s``."""
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(grace_s)
    process.kill()
    process.wait()


def ending_with_parent(command: Sequence[str]) -> list[str]:
    """Return a command that gets SIGTERM when the thread that starts it ends (Linux only)."""
    return [sys.executable, "-P", "-c", _END_WITH_PARENT, str(os.getpid()), *command]


def _supervise(
    child: subprocess.Popen[bytes], host: PeerHost, events: SimpleQueue[int | None]
) -> int:
    """Forward signals to the child until it or the peer ends.

    Returns the exit code of the child, 128 + n if signal n ended it, or ``PEER_DIED``.
    """

    def wait_for_child() -> None:
        child.wait()
        events.put(None)

    threading.Thread(target=wait_for_child, daemon=True).start()
    kill_at = math.inf
    while True:
        try:
            event = events.get(timeout=HEALTH_CHECK_S)
        except Empty:
            pass  # no event: only check the deadline and the peer
        else:
            if event is None:
                return child.returncode if child.returncode >= 0 else 128 - child.returncode
            child.send_signal(event)
            # The first signal sets the deadline; further ones do not extend it.
            kill_at = min(kill_at, time.monotonic() + GRACE_S)
        if time.monotonic() > kill_at:
            child.kill()
        if not host.is_serving:
            print("flwr-gossip supernode: error: the peer has died", file=sys.stderr)
            return PEER_DIED
