"""The fork server of ``compare``: each trial gets a child process, as apps keep state in modules.

A trial is one simulated run of the app. This process reads one job per line from stdin, and answers
each with the exit code of its child. Forking saves the seconds in which Flower and torch are
imported. Without a safe ``fork``, the process runs one job and ends.
"""

from __future__ import annotations

import os
import select
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import NoReturn

import msgspec

from flwr_gossip.clients.mod import gossip_mod
from flwr_gossip.server_free.errors import GossipError, NoNodesLeft, NoRoundFits
from flwr_gossip.server_free.files import write_atomic
from flwr_gossip.server_free.support.garbage import frozen_imports
from flwr_gossip.server_free.support.platforms import allow_any_output
from flwr_gossip.server_free.support.tracebacks import with_location
from flwr_gossip.tools.cli.network_flags import NetworkFlags
from flwr_gossip.tools.cli.node_configs import node_configs

from . import overlays
from .values import LOG, RESULT, Trial, TrialResult

PROGRAM = """\
import sys
from flwr_gossip.tools.compare.worker import serve
from flwr_gossip.tools.compare.in_app.trial import run_trial
serve(run_trial, sys.argv[1:])
"""
"""A worker's program. It joins the command's side and ``in_app``, which never import each other."""

RunTrial = Callable[..., TrialResult]

_FORKS = hasattr(os, "fork") and sys.platform != "darwin"
"""On macOS, a forked child can abort in system libraries, or hang in MPS."""

_POLL_S = 0.05
_ALWAYS = (
    "flwr.server",
    "numpy.ma",
    "numpy.random",
    "flwr_gossip.addons.privacy.server.ledger",
    "flwr_gossip.addons.secure.client.open_mean",
    "flwr_gossip.server_free.peers.in_process_peer",
    "flwr_gossip.addons.bridge.old_api",
    "flwr_gossip.addons.simulated_time.run_clock",
    "flwr_gossip.addons.simulated_time.runtimes",
)
"""Modules that are imported lazily, which every trial would otherwise do again."""


class TrialJob(msgspec.Struct, frozen=True):
    """A trial, and the empty folder for its files.

    ``changes`` and ``project`` are for :func:`.overlays.enter`; the first is "" without overlays.
    """

    trial: Trial
    folder: str
    changes: str
    project: str


def serve(run_trial: RunTrial, libraries: list[str]) -> None:
    """Run jobs until the input ends. The ``libraries`` are imported first."""
    answers = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # a library may print when it is imported
    allow_any_output()
    if "torch" in libraries:
        libraries = [*libraries, "torch._dynamo"]  # the first optimizer imports it
    for name in (*_ALWAYS, *libraries):
        with suppress(Exception):  # if the app needs it, its own import reports the error
            import_module(name)
    with frozen_imports():  # or each child's first garbage collection would copy all their pages
        for line in sys.stdin.buffer:
            job = msgspec.json.decode(line, type=TrialJob)
            child = os.fork() if _FORKS else 0
            if not child:
                _work(run_trial, job)
            print(_exit_code(child), file=answers, flush=True)


def _exit_code(child: int) -> int:
    """Wait for a trial. If the command has died meanwhile, end the trial and this process."""
    while not (ended := os.waitpid(child, os.WNOHANG))[0]:
        if select.select([sys.stdin], [], [], _POLL_S)[0]:  # during a job, only its end can come
            os.killpg(0, signal.SIGKILL)
    return os.waitstatus_to_exitcode(ended[1])


def _work(run_trial: RunTrial, job: TrialJob) -> NoReturn:
    folder = Path(job.folder)
    code = 1
    # A run would end early with its model at SIGTERM, and pass for a complete trial.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(128 + signal.SIGTERM))
    try:
        with (folder / LOG).open("wb") as log, Path(os.devnull).open("rb") as nothing:
            os.dup2(nothing.fileno(), 0)
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        cpu_start = time.process_time()
        result = _result(run_trial, job)
        cpu_s = time.process_time() - cpu_start
        encoded = msgspec.json.encode(msgspec.structs.replace(result, cpu_s=cpu_s))
        write_atomic(folder / RESULT, [encoded], mode=0o666)
        code = 0
    finally:
        with suppress(Exception):
            sys.stdout.flush()
        os._exit(code)  # threads of the app may still be waiting


def _result(run_trial: RunTrial, job: TrialJob) -> TrialResult:
    trial, folder = job.trial, Path(job.folder)
    if job.changes:
        try:
            overlays.enter(Path(job.changes), folder, Path(job.project))
        except OSError as error:
            return TrialResult(error=f"your files could not be protected: {error}", cause="lost")
    setup = trial.setup
    sys.argv = sys.argv[:1]
    # Ahead of an installed version of the app, whose modules are in the project itself.
    sys.path[:0] = [str(Path.cwd()), *(str(src) for src in Path.cwd().glob("src"))]
    try:
        flags = msgspec.convert(
            setup.network | {"network_seed": trial.seed}, NetworkFlags, strict=False, dec_hook=_path
        )
        configs = node_configs(setup.node_config, setup.nodes) if setup.node_config else None
        return run_trial(trial, folder, flags.build(), configs and configs.__getitem__, gossip_mod)
    except NoRoundFits as error:
        return TrialResult(error=str(error), cause="too slow")
    except GossipError as error:
        traceback.print_exc()
        lacks_nodes = isinstance(error, NoNodesLeft)
        return TrialResult(error=str(error), cause="too few nodes" if lacks_nodes else "")
    except (Exception, SystemExit) as error:
        traceback.print_exc()
        return TrialResult(error=f"the app's code failed: {with_location(error)}")


def _path(kind: type, value: str) -> Path:
    return Path(value)
