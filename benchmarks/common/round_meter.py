"""Measures the wall time and the CPU time of real rounds, between evaluations at the server."""

from __future__ import annotations

import os
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from operator import sub
from pathlib import Path

from harness.local_processes import processes_of, read

POLL_S = 0.05
_BRIEF_S = 0.5  # a process with less CPU time does no work of a round


@dataclass(frozen=True)
class RoundTimes:
    """The seconds of a round, the CPU seconds of all sites together, and those of the server.

    ``busy`` is the share of the time in which the machine's cores have worked, for any program.
    """

    wall_s: float
    sites_cpu_s: float
    server_cpu_s: float
    busy: float


class RoundMeter:
    """Watches the programs whose home is in ``folder``; call :meth:`poll` every ``POLL_S``.

    The server appends the round and the time of each evaluation to ``log``.
    """

    def __init__(self, folder: Path, log: Path) -> None:
        self._folder = folder
        self._log = log
        self._cpu_s: dict[int, Counter[tuple[str, int]]] = {}  # by round
        self._ticks: dict[int, tuple[int, int]] = {}

    def poll(self) -> None:
        """Read the CPU clocks if the server has evaluated another round."""
        evaluations = self._evaluations()
        if evaluations and (round := evaluations[-1][0]) not in self._cpu_s:
            self._ticks[round] = _machine_ticks()
            self._cpu_s[round] = _cpu_seconds(self._folder)

    def times(self) -> RoundTimes:
        """Return the means from the first evaluated round on, which leaves out the start."""
        (first, began), *_, (last, ended) = self._evaluations()
        # At the last evaluation, programs may have ended before their clocks were read.
        rounds = sorted(self._cpu_s.keys() - {last})
        before, after = self._cpu_s[rounds[0]], self._cpu_s[rounds[-1]]
        if lost := [key for key in before.keys() - after.keys() if before[key] > _BRIEF_S]:
            raise RuntimeError(f"Processes have ended during the measured rounds: {lost}")
        spent: Counter[str] = Counter()
        for (role, _), seconds in (after - before).items():
            spent[role] += seconds
        num_rounds = rounds[-1] - rounds[0]
        wall_s = (ended - began) / (last - first)
        idle, total = map(sub, self._ticks[rounds[-1]], self._ticks[rounds[0]])
        return RoundTimes(
            wall_s, spent["sites"] / num_rounds, spent["server"] / num_rounds, 1 - idle / total
        )

    def _evaluations(self) -> list[tuple[int, float]]:
        *lines, _ = read(self._log).split("\n")  # the last one may be incomplete
        rows = (line.split() for line in lines)
        return [(int(round), float(at)) for round, at in rows if round != "0"]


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
