"""Notices that a program of a deployment no longer works, and ends it so that it is restarted.

A false restart is worse than a late one. So all evidence comes from this machine, an app may take
any time, and time hardly counts while a process computes or waits for a processor or a disk.

- If Flower's SuperExec, which starts the apps, dies, its SuperLink or SuperNode is ended after 6 s.
- A frozen process, as after SIGSTOP, is ended after a minute, which counts as a crash.
- A program is ended after two minutes if it answers its own machine only with errors or not at all,
  if its SuperExec hangs, or if it waits for a dead ClientApp.

These times are up to ten times as long while the process is busy. A SuperNode whose main loop or
heartbeat ends is noticed at once; see :mod:`.supernode_main`. An app that hangs in a run which is
gone is ended from within its own process, by :mod:`flwr_gossip.clients.lease.run_watch`.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from flwr_gossip.server_free.support.process_tree import ProcessStatus, process_tree

from .programs import Program

CHECK_S = 3.0
FROZEN_S = 60.0
SILENT_S = 120.0
_PROBE_S = 15.0
_BUSY_SHARE = 0.1  # not 0, since an endless loop is busy too

_SUPEREXEC = "flower-superexe"  # Linux keeps 15 characters


@dataclass(frozen=True, slots=True)
class Symptom:
    """A reason to end the process ``pid`` once it has lasted for ``limit_s``.

    Any ``progress`` makes it another symptom, whose time begins anew.
    """

    pid: int
    text: str
    limit_s: float
    progress: int = 0
    is_busy: bool = field(default=False, compare=False)


def symptoms_of(pid: int, processes: Sequence[ProcessStatus], answers: int) -> list[Symptom]:
    """Return the symptoms of the program ``pid``, which has answered that many probes."""
    symptoms = [Symptom(pid, "it does not answer", SILENT_S, answers)]
    for process in processes:
        subject = f"its process {process.pid} ({process.name})"
        if process.state == "T":
            symptoms.append(Symptom(process.pid, f"{subject} is frozen", FROZEN_S, process.wakeups))
        elif process.state == "Z" and process.parent == pid:
            # Flower neither waits for its SuperExec nor replaces it, and no app starts without one.
            symptoms.append(Symptom(pid, f"{subject} has died", 2 * CHECK_S))
        elif process.name == _SUPEREXEC and process.wakeups:  # some sandboxes always report 0
            # It asks for work every second, even while an app runs.
            is_busy = process.state in "RD"
            symptoms.append(Symptom(pid, f"{subject} hangs", SILENT_S, process.wakeups, is_busy))
    return symptoms


def aged(
    ages: Mapping[Symptom, float], symptoms: Sequence[Symptom], step_s: float, is_busy: bool
) -> dict[Symptom, float]:
    """Return the age in seconds of each current symptom, ``step_s`` after ``ages``."""
    return {
        symptom: ages.get(symptom, 0.0)
        + step_s * (_BUSY_SHARE if is_busy or symptom.is_busy else 1)
        for symptom in symptoms
    }


def has_no_app(processes: Sequence[ProcessStatus]) -> bool:
    """Return whether a SuperNode's only descendant is an idle SuperExec."""
    alive = [(process.name, process.state) for process in processes[1:] if process.state != "Z"]
    return alive == [(_SUPEREXEC, "S")]


class Watchdog:
    """Watches a program until it ends. ``probe`` raises ``OSError`` unless the program answers."""

    def __init__(
        self, name: str, program: Program, probe: Callable[[], None], echo: Callable[[str], None]
    ) -> None:
        self._program = program
        self._answers = 0
        # The probe has its own thread, so that it can wait for a very late answer.
        threading.Thread(target=self._ask, args=[probe], daemon=True).start()
        threading.Thread(target=self._watch, args=[name, echo], daemon=True).start()

    def _ask(self, probe: Callable[[], None]) -> None:
        while not self._program.has_ended:
            with suppress(OSError):
                probe()
                self._answers += 1
            time.sleep(_PROBE_S)

    def _watch(self, name: str, echo: Callable[[str], None]) -> None:
        pid = self._program.pid
        ages: dict[Symptom, float] = {}
        while not self._program.has_ended:
            symptoms = symptoms_of(pid, process_tree(pid), self._answers)
            # Checks are counted, not the clock: the whole machine may have stood still.
            ages = aged(ages, symptoms, CHECK_S, _is_busy(pid))
            for symptom, age_s in ages.items():
                if age_s < symptom.limit_s:
                    continue
                echo(f"Fault in {name}: {symptom.text}. Ending process {symptom.pid}.")
                if symptom.pid == pid:
                    self._program.end()
                    return
                with suppress(OSError):  # its parent deals with that as with any crash
                    os.kill(symptom.pid, signal.SIGKILL)
            time.sleep(CHECK_S)


def _is_busy(pid: int) -> bool:
    """Return False only if no thread of a process needs a processor or a disk."""
    try:
        stats = [(task / "stat").read_bytes() for task in Path(f"/proc/{pid}/task").iterdir()]
    except OSError:
        return True
    return any(stat.rpartition(b") ")[2].startswith((b"R", b"D")) for stat in stats)
