"""A peer in a child process, for simulations whose clients run in several processes.

The ServerApp starts the peer, and all clients share it. The peer does not run inside the
ServerApp's process, because that process may fork, and the threads of a gRPC server do not survive
a fork. A *training* is a run together with the runs that resume it.
"""

from __future__ import annotations

import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import IO, Self, cast

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.types import INITIAL, RunContext
from flwr_gossip.server_free.support.child_imports import main_command

from .host import PeerHost
from .mailbox import DEFAULT_MAX_BYTES
from .store import Store

WAIT_S = 10.0

LIMIT_HINT = (
    "This peer stores the models of all nodes. Use fewer nodes or smaller models, or raise the "
    "limit with PeerProcess(max_bytes=...)"
)


def main() -> None:
    """Serve on loopback and print both addresses, until the parent closes stdin or ends."""
    # Ctrl-C reaches both processes. The parent still needs this peer while it shuts down.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    max_bytes = int(sys.argv[1]) if len(sys.argv) > 1 else DEFAULT_MAX_BYTES
    # If an earlier run was killed, its peer may need a moment to notice and to unlock the store.
    store = Store(sys.argv[2], wait_s=WAIT_S) if len(sys.argv) > 2 else None
    with PeerHost(max_bytes=max_bytes, store=store, limit_hint=LIMIT_HINT) as host:
        print(host.address, host.local_address, flush=True)
        # Returns at the end of the file. The operating system closes the pipe however the parent
        # ends, even if it is killed, so no peer is left behind.
        sys.stdin.read()


START_S = 30.0
STOP_S = 10.0


class PeerProcess:
    """A :class:`.host.PeerHost` on loopback in a child process, which ends with this process.

    Use it as a context manager. ``address`` and ``local_address`` are those of the host.

    Parameters
    ----------
    max_bytes : int (default: 4 GiB)
        Memory limit for all stored models together.
    store : str or Path, optional
        A folder in which the models are kept on disk too.
    """

    def __init__(self, max_bytes: int = DEFAULT_MAX_BYTES, store: str | Path | None = None) -> None:
        if max_bytes <= 0:
            raise ValueError(f"max_bytes must be above 0, got {max_bytes}")
        self._max_bytes, self._store = max_bytes, store
        self.address = ""
        self.local_address = ""
        self._process: subprocess.Popen[str] | None = None
        self._runs: dict[str, RunContext] = {}

    def open(self, training: str, key: bytes, resumed: int = 0, run_no: int = 0) -> None:
        """Register ``training`` with the 32-byte ``key`` of its run.

        ``resumed`` is the last round of an earlier run that this run continues from, and ``run_no``
        the number of earlier runs; both are 0 for a new training.
        """
        run = RunContext(training, key, 0, "", (self.address,), resumed=resumed, run_no=run_no)
        connect(self.local_address, run).close()
        self._runs[training] = run

    def put_initial(self, training: str, model: Model) -> None:
        """Store ``model`` as the initial arrays of a registered training."""
        if training not in self._runs:
            raise PeerError(f"training {training!r} is not registered with this peer")
        with connect(self.local_address, self._runs[training]) as peer_client:
            peer_client.publish(INITIAL, model, readers=[])

    def start(self) -> Self:
        """Start the process and wait until it serves.

        Raises
        ------
        PeerError
            If it does not start in time.
        """
        command = main_command(__name__, str(self._max_bytes))
        command += [] if self._store is None else [str(self._store)]
        process = self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        try:
            output = cast("IO[str]", process.stdout)
            readable, _, _ = select.select([output], [], [], START_S)
            line = output.readline() if readable else ""
            if not line:
                raise PeerError(
                    f"the peer process did not start within {START_S:g} s; to see why, run "
                    f"{sys.executable} -m {__package__}.peer_process"
                )
        except BaseException:
            self.stop()
            raise
        self.address, self.local_address = line.split()
        return self

    def stop(self) -> None:
        """End the process; does nothing if it is not running."""
        process, self._process = self._process, None
        if process is None:
            return
        try:
            process.communicate(timeout=STOP_S)  # closes stdin, which ends the process
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.stop()


if __name__ == "__main__":
    main()
