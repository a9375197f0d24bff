"""Runs the trials of ``flwr-gossip compare`` in other processes: locally, or on a Ray cluster.

A trial is one simulated run of the app. It leaves its result as files in a folder.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing, nullcontext, suppress
from importlib.util import find_spec
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Lock
from typing import Any, Protocol

import msgspec

from flwr_gossip.server_free.errors import PlanError

from . import overlays
from .values import RESULT, Trial
from .worker import PROGRAM, TrialJob

_THREADS = ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS")


class Runner(Protocol):
    """Runs up to ``width`` trials at once, each for a thread that calls :meth:`run`."""

    width: int

    def run(self, trial: Trial, folder: Path) -> str:
        """Have a trial write its files into a folder; return why it could not, or else ""."""

    def close(self) -> None:
        """End all trials at once."""


def num_cores() -> int:
    """Return the number of cores that this process may use."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


class LocalRunner:
    """Runs trials in worker processes, which start when they are first needed.

    ``app`` is the copy of ``project``. Each trial gets its own :mod:`.overlays`, if possible.
    """

    def __init__(self, app: Path, libraries: Sequence[str], width: int, project: Path) -> None:
        self._project = project
        self._has_overlays = not overlays.obstacle()
        self.width = width
        self._app = app
        self._libraries = libraries
        self._idle: SimpleQueue[subprocess.Popen[bytes]] = SimpleQueue()
        self._started: list[subprocess.Popen[bytes]] = []
        self._lock = Lock()
        self._is_closed = False

    def run(self, trial: Trial, folder: Path) -> str:
        """See :class:`Runner`."""
        try:
            worker: subprocess.Popen[bytes] | None = self._idle.get_nowait()
        except Empty:
            worker = self._start()
        if not (worker and worker.stdin and worker.stdout):
            return "it was interrupted."
        answer = b""
        with overlays.new_changes() if self._has_overlays else nullcontext("") as changes:
            job = TrialJob(trial, str(folder), changes, str(self._project))
            with suppress(OSError, ValueError):  # the worker has died, or was closed
                worker.stdin.write(msgspec.json.encode(job) + b"\n")
                worker.stdin.flush()
                answer = worker.stdout.readline()
            if answer:
                self._idle.put(worker)
            code = int(answer) if answer else worker.wait()
        if (folder / RESULT).exists():
            return ""
        advice = " If memory ran out, use fewer --workers." if code < 0 else ""
        return f"its process ended with exit code {code}.{advice}"

    def close(self) -> None:
        """See :class:`Runner`."""
        with self._lock:
            self._is_closed = True
            workers, self._started = self._started, []
        for worker in workers:
            if worker.returncode is None and hasattr(os, "killpg"):
                with suppress(ProcessLookupError, PermissionError):  # macOS, for zombies
                    os.killpg(worker.pid, signal.SIGKILL)  # with its trial
            worker.kill()
            worker.wait()
            for pipe in filter(None, (worker.stdin, worker.stdout)):
                with suppress(OSError):
                    pipe.close()

    def _start(self) -> subprocess.Popen[bytes] | None:
        # Each library prefers another of these variables, so adding one could override a user's.
        names = () if os.environ.keys() & _THREADS else _THREADS
        threads = dict.fromkeys(names, str(max(1, num_cores() // self.width)))
        # The trials have another working directory.
        entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        path = os.pathsep.join(os.path.abspath(entry) for entry in entries if entry)
        overrides = {"PYTHONPATH": path, "FLWR_TELEMETRY_ENABLED": "0"}
        # Otherwise Python on Windows would write to a trial's log as to a console, which fails.
        overrides["PYTHONLEGACYWINDOWSSTDIO"] = "1"
        with self._lock:
            if self._is_closed:
                return None
            worker = subprocess.Popen(
                [sys.executable, "-P", "-c", PROGRAM, *self._libraries],
                cwd=self._app,
                env=threads | dict(os.environ) | overrides,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,  # Ctrl-C would end a trial early, as if it were complete
                creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),  # for Windows
            )
            self._started.append(worker)
        return worker


class RayRunner:
    """Runs each trial as a task of Ray, on any machine of the cluster."""

    def __init__(self, app: Path, libraries: Sequence[str], project: Path) -> None:
        if find_spec("ray") is None:
            raise PlanError("--ray needs Ray: install flwr-gossip[simulation], or leave --ray out.")
        import ray

        from flwr_gossip.server_free.simulation.sharded import start_ray

        start_ray(app)
        self.width = max(1, int(ray.cluster_resources().get("CPU", 1)))
        self._ray: Any = ray
        self._task = self._ray.remote(num_cpus=1, max_retries=0)(_files_of_trial)
        self._libraries = list(libraries)
        self._project = project
        self._linked_app = None if overlays.obstacle() else app
        self._tasks: set[Any] = set()

    def run(self, trial: Trial, folder: Path) -> str:
        """See :class:`Runner`."""
        encoded = msgspec.json.encode(trial)
        task = self._task.remote(encoded, self._libraries, self._project, self._linked_app)
        self._tasks.add(task)
        try:
            failure, files = self._ray.get(task)
        except self._ray.exceptions.RayError as error:
            return f"Ray could not run it: {str(error).strip().splitlines()[-1]}"
        finally:
            self._tasks.discard(task)  # Ray may abort this process if an ended task is cancelled
        for name, content in files.items():
            file = (folder / name).resolve()
            if not file.is_relative_to(folder.resolve()):
                return f"Ray's task returned the file {name!r}, which is outside of its folder."
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
        return str(failure)

    def close(self) -> None:
        """See :class:`Runner`."""
        for task in self._tasks.copy():
            self._ray.cancel(task)


def _files_of_trial(
    encoded: bytes, libraries: list[str], project: Path, linked_app: Path | None
) -> tuple[str, dict[str, bytes]]:
    """Run a trial in Ray's copy of the app; return the failure, and the files by name."""
    with tempfile.TemporaryDirectory() as name:
        folder, app = Path(name), Path.cwd()
        # This copy links to real files. The copy that a cluster gets has no links.
        if app == linked_app and overlays.obstacle():
            return f"Ray's worker cannot protect your files, since {overlays.obstacle()}.", {}
        with closing(LocalRunner(app, libraries, num_cores(), project)) as runner:
            failure = runner.run(msgspec.json.decode(encoded, type=Trial), folder)
        files = (file for file in folder.rglob("*") if file.is_file())
        return failure, {file.relative_to(folder).as_posix(): file.read_bytes() for file in files}
