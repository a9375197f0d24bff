"""Warns if a user's algorithm lets one node's result depend on another node's update.

The vectorized simulation gives the algorithm one matrix with a row for each active node, so it can
read rows that a real node cannot see. That is usually a mistake, but a central baseline or an
attacker does it on purpose. :func:`simulate` runs this check before the first round.

The algorithm is tried in a forked process, because a further call in this one would advance its
generators and counters, wherever it keeps them, and so change the run. Only on Linux is it safe to
fork with torch loaded. An algorithm passes if the trial cannot tell: if it fails or takes too long,
or if the same input gives different results.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from logging import WARNING

import numpy as np
import torch

from flwr_gossip.server_free.algorithms import Algorithm
from flwr_gossip.server_free.support.logs import log

_MIXES = 42  # the trial's exit code if rows depend on each other
_CRASHED = (-signal.SIGSEGV, -signal.SIGABRT)


def check_rows(algorithm: Algorithm, model: torch.Tensor) -> None:
    """Warn if the algorithm leaks data between rows; ``model`` has the shape (width,)."""
    if sys.platform != "linux" or algorithm.__module__.startswith("flwr_gossip."):
        return
    with suppress(OSError):  # a run must not depend on room for another process
        # A fork of a process with threads, such as gRPC's, crashes now and then.
        codes = (_forked_trial(algorithm, model) for _ in range(3))
        if next((code for code in codes if code not in _CRASHED), 0) == _MIXES:
            text = (
                "Algorithm %s mixes up the nodes: what one publishes depends on another's update, "
                "which real nodes cannot see. Here it gets one torch matrix with a row for each "
                "active node. Unless you intend that, rank and reduce within each row, as in "
                "x.topk(k, dim=1) or x.norm(dim=1, keepdim=True), and do not flatten it."
            )
            log(WARNING, text, type(algorithm).__name__)


def _forked_trial(algorithm: Algorithm, model: torch.Tensor) -> int:
    """Return the exit code of a child process that tries the algorithm."""
    import resource

    if not (child := os.fork()):
        try:
            # The trial must reach none of the program's files, connections and output.
            sys.stdout = None
            _close_files()
            resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(30)
            torch.set_num_threads(1)  # the other threads do not survive a fork
            os._exit(_MIXES * _mixes(algorithm, model))
        finally:
            os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def _close_files() -> None:
    """Close all descriptors except epoll and event descriptors, which stay inside the process.

    gRPC restarts its threads after a fork, and they abort the process if they lose theirs.
    """
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor of the listing itself is gone
            if not os.readlink(f"/proc/self/fd/{name}").startswith("anon_inode:[event"):
                os.close(int(name))


def _mixes(algorithm: Algorithm, model: torch.Tensor) -> bool:
    """Return whether the first row's result follows the size of the second row's update."""
    noise = torch.tensor(np.random.default_rng(0).normal(size=(2, len(model))), dtype=model.dtype)
    results: dict[str, torch.Tensor] = {}
    # The sequence of sizes is so long and irregular that no random draw or counter matches it.
    for size in "19911191999119111199919199111919":
        updates = noise.clone()
        updates[1] *= int(size) ** 2 / 9
        start, saved_state = algorithm.before_training(algorithm.init(noise.clone()))
        state = algorithm.after_training(start + updates, saved_state)
        start, _ = algorithm.before_training(state)
        result = torch.hstack([start, state.model, *state.mixed.values()])[0]
        results.setdefault(size, result)
        if [key for key in results if result.allclose(results[key], atol=1e-4)] != [size]:
            return False
    return True
