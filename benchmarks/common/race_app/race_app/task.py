"""The data, the settings, the training and the evaluation that both sides share."""

from __future__ import annotations

import json
import math
import random
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np
from numpy.typing import ArrayLike

from . import cnn
from .cnn import Floats, Ints

BATCH = 16
EVALUATIONS = 10


@dataclass(frozen=True)
class Setting:
    """The hyperparameters of one side. Gossip samples 0 sites, and only FedBuff has a buffer."""

    rate: float
    steps: int
    momentum: float
    sampled: int = 0
    server_rate: float = 1.0
    smoothing: float = 0.0
    buffer: int = 0


@dataclass(frozen=True, eq=False)
class Task:
    """The examples of one seed: the first ``sizes`` in each site's row, and the server's."""

    seed: int
    x: Floats
    y: Ints
    sizes: Ints
    test_x: Floats
    test_y: Ints

    def sample(self, round: int, count: int) -> list[int]:
        """Return the sites that FedAvgM trains in a round."""
        return random.Random(f"{self.seed} {round}").sample(range(len(self.y)), count)

    def train(
        self, models: Floats, sites: Sequence[int], round: int, rate: float, steps: Ints
    ) -> Floats:
        """Return each site's model after its ``steps``, from one model or from one for each."""
        trained = np.broadcast_to(models, (len(sites), cnn.SIZE)).copy()
        order = np.random.default_rng([self.seed, round]).permutation(self.y.shape[1])
        shape = max(steps), BATCH
        rows = np.array([np.resize(order[order < self.sizes[site]], shape) for site in sites])
        column = np.array(sites)[:, None]
        for step in range(max(steps)):
            busy = steps > step
            some, batch = trained[busy], (column[busy], rows[busy, step])
            cnn.step(some, self.x[batch], self.y[batch], rate)
            trained[busy] = some
        return trained

    def accuracy(self, model: Floats, among: ArrayLike = True) -> float:
        """Return the share of the server's examples, or of a mask, that a model gets right."""
        scores, _ = cnn.forward(model[None], self.test_x)
        return float(np.mean(scores[0].argmax(axis=1) == self.test_y, where=among))


@dataclass(frozen=True)
class Trial:
    """One run. Its model is padded to ``model_bytes``, and each step sleeps for ``sleep_s``."""

    task: Task
    setting: Setting
    rounds: int
    model_bytes: int
    sleep_s: float = 0.0

    def save(self, file: Path) -> None:
        """Write an .npz file for other processes."""
        fields = asdict(self)
        arrays = fields.pop("task")
        np.savez(file, fields=json.dumps(fields), **arrays)

    @classmethod
    def load(cls, file: str) -> Trial:
        """Read the file of ``save``."""
        with np.load(file) as stored:
            arrays = dict(stored)
        fields = json.loads(arrays.pop("fields").item())
        task = Task(int(arrays.pop("seed")), **arrays)
        return cls(task, Setting(**fields.pop("setting")), **fields)

    def initial(self) -> list[Floats]:
        """Return the CNN's weights and the padding."""
        padding = np.random.default_rng(0).normal(size=self.model_bytes // 8 - cnn.SIZE)
        return [cnn.initial(self.task.seed), padding]

    def train(self, arrays: list[Floats], site: int, round: int, steps: int) -> list[Floats]:
        """Train at one site. The padding changes too, since peers do not send frozen arrays."""
        model, padding = arrays
        time.sleep(self.sleep_s * steps)
        (trained,) = self.task.train(model, [site], round, self.setting.rate, np.array([steps]))
        return [trained, padding + 1e-3 * math.sin(site + round)]


def smooth(mean: Floats, model: Floats, round: int, smoothing: float) -> Floats:
    """Return the next moving average, corrected so that the initial model does not count."""
    return mean + (model - mean) * (1 - smoothing) / (1 - smoothing**round)


class Evaluator:
    """Collects the time and the accuracy in the rounds of ``average_every="auto"``, and round 0."""

    def __init__(self, trial: Trial, clock: Callable[[], float], count: int = EVALUATIONS) -> None:
        self.trial = trial
        self.clock = clock
        self.period = math.ceil(trial.rounds / count)
        self.mean = cnn.initial(trial.task.seed)
        self.curve: list[tuple[float, float]] = []

    def see(self, round: int, arrays: list[Floats]) -> None:
        """Take the global model of a round."""
        if round:
            self.mean = smooth(self.mean, arrays[0], round, self.trial.setting.smoothing)
        if round % self.period == 0 or round == self.trial.rounds:
            self.curve.append((self.clock(), self.trial.task.accuracy(self.mean)))
