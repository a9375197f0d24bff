"""Records the memory, disk space and processes of a deployment, and tells whether they grow."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

from .deployment import Deployment
from .units import Host

EVERY_S = 10.0
SLACK = {"memory, MB": 50.0, "disk, MB": 10.0, "processes": 1.0}
"""Growth that means nothing, besides 5 %. The run's history, for one, has to be somewhere."""
COLUMNS = [f"{place}: {name}" for place in ("coordinator", "sites") for name in SLACK]

Sample = tuple[float, list[float]]
"""Seconds since the start, and the values of ``COLUMNS``."""


@contextmanager
def recorded(deployment: Deployment) -> Iterator[list[Sample]]:
    """Add samples to a list while the block runs."""
    samples: list[Sample] = []
    ended = threading.Event()
    began = time.monotonic()

    def record() -> None:
        while not ended.wait(EVERY_S):
            values = [*_usage([deployment.coordinator]), *_usage(deployment.sites)]
            samples.append((time.monotonic() - began, values))

    thread = threading.Thread(target=record, daemon=True)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


def medians(samples: Sequence[Sample], parts: int) -> list[Sample]:
    """Return the end and the medians of equal periods. Restarts make single samples useless."""
    table = np.array([[when, *values] for when, values in samples])
    periods = np.array_split(table, min(parts, len(table)))
    return [(period[-1, 0], np.median(period[:, 1:], axis=0).tolist()) for period in periods]


def grown(samples: Sequence[Sample]) -> list[str]:
    """Return the columns that are higher in the last third of the time than in the second."""
    if len(samples) < 3:
        return []
    _, (_, middle), (_, last) = medians(samples, 3)
    rows = zip(COLUMNS, middle, last, [*SLACK.values()] * 2, strict=True)
    return [
        f"{name} has grown from {before:.0f} to {after:.0f}"
        for name, before, after, slack in rows
        if after > 1.05 * before + slack
    ]


def _usage(hosts: Sequence[Host]) -> list[float]:
    # Not nginx: its access log grows with the SuperNodes' polls, and logrotate cuts it.
    units = [unit for host in hosts for unit in host.units if unit.service.name != "nginx"]
    pids = [pid for unit in units for pid in unit.processes()]
    homes = {unit.service.home for unit in units}
    return [sum(map(_memory, pids)) / 1e6, sum(map(_disk, homes)) / 1e6, len(pids)]


def _memory(pid: int) -> int:
    with suppress(OSError):  # it has ended
        pages = Path(f"/proc/{pid}/statm").read_text().split()[1]
        return int(pages) * os.sysconf("SC_PAGE_SIZE")
    return 0


def _disk(home: Path) -> int:
    size = 0
    for folder, _, names in os.walk(home):
        for name in names:
            with suppress(OSError):  # it has been deleted
                size += os.lstat(os.path.join(folder, name)).st_blocks * 512
    return size
