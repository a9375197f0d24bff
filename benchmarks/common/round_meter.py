"""Measures the wall time and the CPU time of a real run, from its start to each evaluation."""

from __future__ import annotations

import os
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from operator import sub
from pathlib import Path
from typing import NamedTuple

from harness.local_processes import processes_of, read

POLL_S = 0.05
_BRIEF_S = 0.5  # a process with less CPU time does no work of a round


@dataclass(frozen=True)
class Times:
    """The seconds of a period, the CPU seconds of all sites together, and those of the server.

    ``busy`` is the share of the time in which the machine's cores have worked, for any program.
    """

    wall_s: float
    sites_cpu_s: float
    server_cpu_s: float
    busy: float

    def unslowed_s(self, slowdown: float) -> float:
        """Return the seconds with a core for each site. The server's work was not slowed."""
        return self.server_cpu_s + (self.wall_s - self.server_cpu_s) / slowdown


class _Reading(NamedTuple):
    at: float
    ticks: tuple[int, int]
    cpu_s: Counter[tuple[str, int]]


class RoundMeter:
    """Watches the programs whose home is in ``folder``; call :meth:`poll` every ``POLL_S``.

    The app appends its trainings and evaluations to ``log``. The start, which counts as round 0,
    ends when the last of ``num_trainers`` sites begins to train.
    """

    def __init__(self, folder: Path, log: Path, num_trainers: int) -> None:
        self._folder = folder
        self._log = log
        self._num_trainers = num_trainers
        self._began_at = time.time()
        self._readings: dict[int, _Reading] = {}

    @property
    def rounds(self) -> list[int]:
        """The rounds that the server has evaluated so far."""
        return [round for round in list(self._readings) if round]

    @property
    def start_s(self) -> float:
        """The wall time of the start."""
        return self._readings[0].at - self._began_at

    def poll(self) -> None:
        """Read the clocks if the start has ended, or the server has evaluated another round."""
        *lines, _ = read(self._log).split("\n")  # the last one may be incomplete
        trainers = set()
        for kind, number, at in map(str.split, lines):
            if kind == "site":
                trainers.add(number)
            is_due = int(number) > 0 if kind == "round" else len(trainers) == self._num_trainers
            round = int(number) if kind == "round" else 0
            if is_due and round not in self._readings:
                reading = _Reading(float(at), _machine_ticks(), _cpu_seconds(self._folder))
                self._readings[round] = reading

    def until(self, round: int) -> Times:
        """Return the times from the end of the start to the evaluation of a round."""
        before, after = self._readings[0], self._readings[round]
        ended = before.cpu_s.keys() - after.cpu_s.keys()
        if lost := [key for key in ended if before.cpu_s[key] > _BRIEF_S]:
            raise RuntimeError(f"Processes have ended during the measured rounds: {lost}")
        spent: Counter[str] = Counter()
        for (role, _), seconds in (after.cpu_s - before.cpu_s).items():
            spent[role] += seconds
        idle, total = map(sub, after.ticks, before.ticks)
        return Times(after.at - before.at, spent["sites"], spent["server"], 1 - idle / total)


def _machine_ticks() -> tuple[int, int]:
    """Return the clock ticks in which the cores were idle so far, and all their ticks."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return ticks[3] + ticks[4], sum(ticks)


def _cpu_seconds(folder: Path) -> Counter[tuple[str, int]]:
    """Return the CPU time of each program so far, by its role and its process id.

    Flower's own long-lived programs are left out. After the start, no model passes through them.
    """
    seconds: Counter[tuple[str, int]] = Counter()
    for pid in processes_of(folder, "HOME"):
        with suppress(OSError):  # it has ended
            name = Path(f"/proc/{pid}/comm").read_text().strip()
            is_script = Path(f"/proc/{pid}/cmdline").read_bytes().endswith(b"\0server\0")
            if not name.startswith("flower-"):
                user, system = (
                    Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
                )
                role = "server" if is_script or name == "flwr-serverapp" else "sites"
                seconds[role, pid] = (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")
    return seconds
