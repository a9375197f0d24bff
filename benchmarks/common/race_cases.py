"""The cases of ``race.py``, and runs of its app on the simulated clock."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cache, partial
from tempfile import TemporaryDirectory

import numpy as np
from flwr.clientapp import ClientApp

from common import device_tasks
from common.learning_data import equal_dirichlet, evenly, load
from common.race_app.race_app import apps, cnn
from common.race_app.race_app.task import EVALUATIONS, Evaluator, Setting, Task, Trial
from flwr_gossip import gossip_mod
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network

ALPHA = 0.1
MODEL_BYTES = 1 << 19
"""The padded size in simulations: large enough to be cut into parts like a large model."""


@dataclass(frozen=True)
class Case:
    """The conditions of a race. A relay has a link like the server's."""

    sites: int = 32
    target: float = 0.95
    is_iid: bool = False
    model_mb: float = 100.0
    step_s: float = 1.0
    server_mbits: float = 100.0
    has_relay: bool = False
    has_phones: bool = False

    def task(self, seed: int) -> Task:
        """Return the data of a seed."""
        return _task(self.sites, self.is_iid, seed)

    def network(self, steps: int, seed: int) -> Network:
        """Return links on which ``MODEL_BYTES`` take as long as the case's model would."""
        mbit = 125_000 * MODEL_BYTES / (self.model_mb * 1e6)
        server = self.server_mbits * mbit
        if self.has_phones:
            links = device_tasks.network(
                "mobile", MODEL_BYTES, self.model_mb, self.server_mbits, seed
            )
        else:
            links = Network.sites(upload_bytes_per_s=100 * mbit, download_bytes_per_s=100 * mbit)
        return replace(
            links,
            compute_s=steps * self.step_s,
            server_bytes_per_s=server,
            relay_bytes_per_s=server if self.has_relay else None,
        )


CASES = {
    "equal": Case(),
    "8-sites": Case(sites=8),
    "low-target": Case(target=0.9),
    "iid": Case(is_iid=True),
    "fast-server": Case(server_mbits=1000),
    "relay": Case(has_relay=True),
    "phones": Case(model_mb=10, server_mbits=1000, has_relay=True, has_phones=True),
}


@dataclass(frozen=True)
class Outcome:
    """A run's rounds, its (seconds, accuracy) from round 0 on, and its traffic in models."""

    rounds: int
    curve: list[tuple[float, float]]
    through_server: float
    total: float

    @property
    def seconds(self) -> float:
        """The time at which the server has the final model."""
        return self.curve[-1][0]

    @property
    def accuracy(self) -> float:
        """The accuracy of the final model."""
        return self.curve[-1][1]


@cache
def _task(sites: int, is_iid: bool, seed: int) -> Task:
    data = load("digits")
    x, y = data.train
    parts = evenly(y, sites, seed) if is_iid else equal_dirichlet(y, sites, ALPHA, seed)
    rows = np.array([part[: len(y) // sites] for part in parts])
    return Task(seed, cnn.patches(x)[rows], y[rows], cnn.patches(data.test[0]), data.test[1])


def simulate(
    case: Case, setting: Setting, seed: int, rounds: int, evaluations: int = EVALUATIONS
) -> Outcome:
    """Run one side on the simulated clock."""
    trial = Trial(case.task(seed), setting, rounds, MODEL_BYTES)
    app = ClientApp(mods=[gossip_mod])
    app.train()(partial(apps.reply, trial))
    network = case.network(setting.steps, seed)
    grid = InProcessGrid(app, case.sites, network=network, progress=False)
    evaluator = Evaluator(trial, lambda: grid.simulated_seconds, evaluations)
    with grid, TemporaryDirectory() as folder:
        result = apps.start(trial, grid, evaluator, f"{folder}/run")
        if setting.sampled:
            models = 2 * setting.sampled * rounds
            return Outcome(rounds, evaluator.curve, models, models)
        # The grid has only the time of a server's loop.
        rows = read_run(f"{folder}/run").server_evaluations
    curve = [(row.simulated_seconds or 0.0, row.metrics["accuracy"]) for row in rows]
    server = result.traffic.bytes_through_server / MODEL_BYTES
    between = result.traffic.bytes_between_clients / MODEL_BYTES
    return Outcome(rounds, curve, server + between * case.has_relay, server + between)
