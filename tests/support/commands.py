"""Deploy with ``flwr-gossip coordinator`` and ``join``, on loopback or on simulated machines."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path

from harness.local_processes import Program, processes_of, program_path, read, start
from support import firewalls
from support.machines import Machine
from support.sites import PEER_PORT

READY_S = 300.0
CALL_S = 900.0
READY, ONLINE = "The coordinator is ready", " is online"


@dataclass(frozen=True, slots=True)
class Operator:
    """The user of one machine, whose folder is the working directory and the Flower home.

    Parameters
    ----------
    program : sequence of str
        Replaces the command ``flwr-gossip``.
    user : int, optional
        Runs the commands, instead of root.
    """

    folder: Path
    machine: Machine | None = None
    variables: Mapping[str, str] = field(default_factory=dict)
    program: Sequence[str] = ()
    user: int | None = None

    def __post_init__(self) -> None:
        self.folder.mkdir(mode=0o700, exist_ok=True)
        self._give(self.folder)

    def start(self, *words: str) -> Program:
        """Start a command that keeps running; its log has the name of the command."""
        with self._inside():
            return start(words[0], self._command(words), self.folder, self._env(), self.folder)

    def call(self, *words: str, on_line: Callable[[str], None] = print) -> tuple[int, str]:
        """Run a command to its end, or for ``CALL_S``; return its exit code and its output."""
        lines: list[str] = []
        with self._inside():
            process = subprocess.Popen(
                self._command(words),
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env=self._env(),
                cwd=self.folder,
                text=True,
            )

        def reap() -> None:
            with suppress(subprocess.TimeoutExpired):
                process.wait(CALL_S)
                return
            lines.append(f"flwr-gossip {words[0]} was killed after {CALL_S:g} s.\n")
            process.kill()
            process.wait()

        # Flower's children end, and close the pipe, only once their parent was waited for.
        threading.Thread(target=reap, daemon=True).start()
        try:
            for line in process.stdout or ():
                lines.append(line)
                on_line(line.rstrip())
            return process.wait(), "".join(lines)
        finally:
            process.kill()
            process.communicate()

    def receive(self, name: str, sender: Operator) -> str:
        """Copy a site's invitation to this machine, and return the name of the file."""
        self._give(Path(shutil.copy(sender.folder / f"{name}.invite", self.folder)))
        return f"{name}.invite"

    def processes(self, word: str = "") -> list[int]:
        """Return the processes of this machine that have ``word`` as an argument, or all."""
        found = set(processes_of(self.folder))
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):  # nginx overwrites its environment
                if (process / "cwd").readlink().is_relative_to(self.folder / "gossip"):
                    found.add(int(process.name))
        return [pid for pid in sorted(found) if not word or word in _arguments(pid)]

    def crash(self) -> None:
        """Kill all processes of this machine at once."""
        pids = self.processes()
        for number in (signal.SIGSTOP, signal.SIGKILL):  # none must see that another has ended
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)

    def _command(self, words: Sequence[str]) -> list[str]:
        ids = [f"--reuid={self.user}", f"--regid={self.user}", "--clear-groups"]
        become = [] if self.user is None else ["setpriv", *ids]
        return [*become, *(self.program or [program_path("flwr-gossip")]), *words]

    def _env(self) -> dict[str, str]:
        names = ("PATH", "OMP_NUM_THREADS", "PYTHONPATH", "CPU_TIME_OF")  # see plugins/cpu_times.py
        kept = {name: os.environ[name] for name in names if name in os.environ}
        return {**kept, "HOME": str(self.folder), "FLWR_HOME": str(self.folder), **self.variables}

    def _give(self, path: Path) -> None:
        if self.user is not None:
            os.chown(path, self.user, self.user)

    def _inside(self) -> AbstractContextManager[None]:
        return self.machine.inside() if self.machine else nullcontext()


def _arguments(pid: int) -> list[str]:
    with suppress(OSError):
        return [Path(word).name for word in Path(f"/proc/{pid}/cmdline").read_text().split("\0")]
    return []


def wait_for(program: Program, text: str) -> Program:
    """Return a program once its log has ``text``."""
    program.wait_ready(lambda: text in read(program.log), READY_S)
    return program


def place_site(
    kind: str, router: Machine, folder: Path, stack: ExitStack
) -> tuple[Machine, dict[str, str], list[str]]:
    """Return the machine, the variables and the options of ``join`` for a kind of site.

    It is "open", behind a "nat", or behind a "proxy".
    """
    if kind == "open":
        return router, {}, [f"--advertise={router.address}:{PEER_PORT}"]
    proxy = folder / f"proxy-{router.name}" if kind == "proxy" else None
    machine = stack.enter_context(firewalls.behind(router, proxy))
    return machine, {"https_proxy": firewalls.PROXY} if proxy else {}, []
