"""The model and the training of all systems, and the notes that the benchmark reads."""

from __future__ import annotations

import json
import socket
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

SITES = 4
NUM_ARRAYS = 24
TRAIN_S = 0.2
POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class Trial:
    """One run of one system. Programs without SuperNodes listen on ``ports``.

    They find the files for TLS beside the ``notes``.
    """

    system: str
    evaluates: bool
    parameters: int
    rounds: int
    notes: str
    ports: list[int]

    def pem(self, name: str) -> bytes:
        """Return "ca", or "server-key", which has both the key and its certificate."""
        return Path(self.notes).with_name(f"{name}.pem").read_bytes()

    def to_json(self) -> str:
        """Return the trial as an argument for another program."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> Trial:
        """Return the trial that :meth:`to_json` wrote."""
        return cls(**json.loads(text))


class Note(NamedTuple):
    """One training: its times since the epoch, its CPU time, and one weight that it was given."""

    site: int
    begins: float
    ends: float
    cpu_s: float
    weight: float


def initial(trial: Trial) -> list[np.ndarray]:
    """Return the first model. Its arrays differ, since Flower sends equal ones only once."""
    shape = (NUM_ARRAYS, trial.parameters // NUM_ARRAYS)
    return list(np.random.default_rng(0).random(shape, np.float32))


def train(trial: Trial, site: int, arrays: list[np.ndarray]) -> list[np.ndarray]:
    """Add ``site + 1`` to all weights, and sleep."""
    begins = time.time()
    cpu_before = time.thread_time()
    trained = [array + np.float32(site + 1) for array in arrays]
    cpu_s = time.thread_time() - cpu_before
    # The note precedes the sleep, so that the benchmark reads the CPU times while little runs.
    note = Note(site, begins, time.time() + TRAIN_S, cpu_s, loss(arrays))
    with Path(trial.notes).open("a") as file:
        file.write(json.dumps(note) + "\n")
    time.sleep(max(0.0, note.ends - time.time()))
    return trained


def loss(arrays: list[np.ndarray]) -> float:
    """Return one weight."""
    return float(arrays[0][0])


def wait_for_port(port: int) -> str:
    """Wait until a program listens on a port of loopback, and return its address."""
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return f"127.0.0.1:{port}"
        time.sleep(POLL_S)
