"""Results that are computed once, even if a script is restarted or runs in several processes."""

from __future__ import annotations

import fcntl
import hashlib
import json
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

RETRY_S = 5.0


class Busy(Exception):
    """Another process is computing this result."""


class Journal:
    """A file with a line of JSON for each job, its result and its CPU seconds."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._locks = file.with_suffix(".locks")
        self._locks.mkdir(parents=True, exist_ok=True)
        file.touch()

    def records(self) -> list[dict[str, Any]]:
        """Return the lines that are complete."""
        *lines, _ = self._file.read_text().split("\n")
        return [json.loads(line) for line in lines]

    def once(self, job: Mapping[str, Any], compute: Callable[[], Any]) -> Any:
        """Return the result of a job, and compute it if it is missing; may raise ``Busy``."""
        name = hashlib.sha256(json.dumps(job, sort_keys=True).encode()).hexdigest()[:16]
        if found := self._find(name):
            return found["result"]
        # The lock ends with its process, so a killed one leaves no job claimed.
        with (self._locks / name).open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise Busy(name) from None
            if found := self._find(name):  # another process has just finished it
                return found["result"]
            began = time.process_time()
            result = compute()
            cpu_s = round(time.process_time() - began, 1)
            line = json.dumps({"name": name, "job": job, "result": result, "cpu_s": cpu_s})
            with self._file.open("a") as lines:
                lines.write(line + "\n")
        return json.loads(line)["result"]

    def _find(self, name: str) -> dict[str, Any] | None:
        return next((record for record in self.records() if record["name"] == name), None)


def work_through(tasks: Sequence[Callable[[], object]]) -> None:
    """Call each task until it has returned. Those that raise ``Busy`` are put off.

    The wait needs no deadline: a job is free again as soon as its process ends.
    """
    num_awaited = 0
    while tasks:
        put_off = []
        for task in tasks:
            try:
                task()
            except Busy:
                put_off.append(task)
        if len(put_off) == len(tasks):
            if num_awaited != len(tasks):
                num_awaited = len(tasks)
                print(f"Waiting for other processes, on whose jobs {num_awaited} results depend.")
            time.sleep(RETRY_S)
        tasks = put_off
