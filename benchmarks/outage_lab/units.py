"""Runs services as systemd would, on machines that can lose power."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from flwr_gossip.server_free.files import delete_folder
from harness.local_processes import COLOUR, HOME_VARIABLE, processes_of, wait_until
from support.machines import Machine, configure
from support.services import settings

_UNIT_VARIABLE = "OUTAGES_UNIT"
"""All processes of a service inherit it, so it takes the place of its control group."""
_STOP_S = 90.0  # systemd's default

_SILENCE = """table ip power {
    chain input { type filter hook input priority raw; iifname "eth0" drop; }
    chain output { type filter hook output priority raw; oifname "eth0" drop; }
}"""


class Journal:
    """One log for all services, with the time of each line."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._lock = threading.Lock()

    def write(self, name: str, line: str) -> None:
        """Append a line."""
        now = time.time()
        stamp = f"{time.strftime('%H:%M:%S', time.localtime(now))}.{int(now % 1 * 10)}"
        with self._lock, self.file.open("a") as stream:
            stream.write(f"{stamp} {name}: {line}\n")

    def move(self, target: Path) -> None:
        """Move the lines so far into another file."""
        with self._lock:
            self.file.touch()
            self.file.replace(target)


@dataclass(frozen=True, slots=True)
class Restart:
    """A unit's rule for restarts."""

    when: str = "no"
    after_s: float = 0.1

    @staticmethod
    def of(unit: str) -> Restart:
        """Return the rule of a file in ``examples/multi_machine/systemd``."""
        (when,), (after_s,) = settings(unit, "Restart"), settings(unit, "RestartSec")
        return Restart(when, float(after_s))

    def follows(self, code: int) -> bool:
        """Return whether a service is restarted after an exit code; a signal is negative."""
        rules = {"no": False, "always": True, "on-failure": code != 0, "on-abnormal": code < 0}
        return rules[self.when]


@dataclass(frozen=True, slots=True)
class Service:
    """A program on a machine; it is ready once it has printed ``ready_text``."""

    name: str
    machine: Machine
    home: Path
    command: Sequence[str]
    env: Mapping[str, str]
    restart: Restart
    ready_text: str = ""


class Unit:
    """Keeps a service running. When its main process ends, so do all others that it has started.

    Attributes
    ----------
    exit_code : int, optional
        That of the main process, if it has ended by itself and is not restarted.
    launches : int
        How often the main process has been started.
    """

    def __init__(self, service: Service, journal: Journal) -> None:
        self.service = service
        self.exit_code: int | None = None
        self.launches = 0
        self._journal = journal
        self._group = service.home / service.name
        self._lock = threading.Lock()  # no process is started while the unit is being stopped
        self._stopped = threading.Event()
        self._ready = threading.Event()
        self._main: subprocess.Popen[str] | None = None
        self._thread: threading.Thread | None = None

    @property
    def is_ready(self) -> bool:
        """True while a main process runs that has said so."""
        return self._ready.is_set() and self._main is not None and self._main.poll() is None

    def start(self) -> None:
        """Start the service, without waiting for it."""
        self._stopped.clear()
        self._thread = threading.Thread(target=self._keep_running, daemon=True)
        self._thread.start()

    def kill(self) -> None:
        """Kill all processes at once, and start none until :meth:`start`."""
        with self._lock:
            self._stopped.set()
        self._signal_all(signal.SIGKILL)

    def stop(self) -> None:
        """Like :meth:`kill`, but wait until all processes have ended."""
        self.kill()
        if self._thread is not None:
            self._thread.join()

    def crash(self) -> None:
        """Kill the main process only."""
        if self._main is not None:
            self._main.kill()
            self._main.wait()

    def processes(self) -> list[int]:
        """Return the ids of the service's processes."""
        return processes_of(self._group, _UNIT_VARIABLE)

    def _keep_running(self) -> None:
        service = self.service
        while True:
            with self._lock:
                if self._stopped.is_set():
                    return
                main = self._launch()
            code = main.wait()
            self._journal.write(service.name, f"*** ended with code {code}")
            self._signal_all(signal.SIGTERM)
            wait_until(lambda: not self.processes() or self._stopped.is_set(), _STOP_S)
            while self.processes():
                self._signal_all(signal.SIGKILL)
            if self._stopped.is_set():
                return
            if not service.restart.follows(code):
                self.exit_code = code
                return
            self._stopped.wait(service.restart.after_s)

    def _launch(self) -> subprocess.Popen[str]:
        service = self.service
        temporary = service.home / f"tmp-{service.name}"  # PrivateTmp
        delete_folder(temporary)
        temporary.mkdir(mode=0o700, parents=True)
        own = {HOME_VARIABLE: service.home, _UNIT_VARIABLE: self._group, "TMPDIR": temporary}
        self._ready = threading.Event()
        self.launches += 1
        self._journal.write(service.name, "*** starts")
        with service.machine.inside():
            self._main = subprocess.Popen(
                service.command,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                env={**service.env, **{name: str(path) for name, path in own.items()}},
                cwd=service.home,
                start_new_session=True,
                errors="replace",
            )
        output = (self._main.stdout, self._ready)
        threading.Thread(target=self._record, args=output, daemon=True).start()
        return self._main

    def _record(self, output: IO[str], ready: threading.Event) -> None:
        with output, suppress(FileNotFoundError):  # the deployment has been deleted
            for line in output:
                self._journal.write(self.service.name, COLOUR.sub("", line.rstrip()))
                if self.service.ready_text in line:
                    ready.set()

    def _signal_all(self, number: signal.Signals) -> None:
        pids = self.processes()
        main = self._main
        if main is not None and main.poll() is None:  # nginx overwrites its environment
            with suppress(ProcessLookupError):
                os.killpg(main.pid, number)
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)


@dataclass(frozen=True, slots=True)
class Host:
    """A machine with its enabled units."""

    machine: Machine
    units: list[Unit] = field(default_factory=list)

    def power_off(self) -> None:
        """End all programs, without a word to the other machines."""
        with self.machine.inside():
            configure("nft", _SILENCE)
            # The kernel lives on, and would close the connections properly after the boot.
            Path("/proc/sys/net/ipv4/tcp_orphan_retries").write_text("1")  # of this namespace only
        for unit in self.units:
            unit.kill()
        for unit in self.units:
            unit.stop()

    def boot(self) -> None:
        """Connect the machine again, and start its units all at once."""
        with self.machine.inside():
            configure("nft", "delete table ip power")
        for unit in self.units:
            unit.start()
