"""The cases of ``race.py``, and runs of its app on the simulated clock."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from functools import cache, partial
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from flwr.clientapp import ClientApp

from common import device_tasks
from common.learning_data import equal_dirichlet, evenly, load
from common.race_app.race_app import apps, cnn
from common.race_app.race_app.task import BATCH, EVALUATIONS, Evaluator, Setting, Task, Trial
from flwr_gossip import gossip_mod
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid, Network

ALPHA = 0.1
STRAGGLER = 1
"""Not site 0, which has further duties such as sending global models to the server."""
RARE = (8, 9)
MODEL_BYTES = 1 << 19
"""The padded size in simulations: large enough to be cut into parts like a large model."""


def unequal_mbits(rng: np.random.Generator, sites: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw each site's uplink and downlink, in Mbit/s."""
    up = (100 * rng.lognormal(0, 0.8, sites)).clip(20, 500)
    return up, (up * 4 ** rng.random(sites)).clip(max=1000)


@dataclass(frozen=True)
class Case:
    """The conditions of a race. A relay has a link like the server's.

    With a deadline, each site takes the steps that fit into the time of a usual site's update.
    Only the straggler has examples of the rare classes.
    """

    sites: int = 32
    target: float = 0.95
    is_iid: bool = False
    model_mb: float = 100.0
    step_s: float = 1.0
    server_mbits: float = 100.0
    has_relay: bool = False
    has_phones: bool = False
    is_unequal: bool = False
    slowdown: float = 1.0
    has_deadline: bool = False
    has_rare_classes: bool = False

    def steps(self, setting: Setting, seed: int) -> cnn.Ints:
        """Return each site's local steps, which are in proportion to its examples."""
        sizes = task_of(self, seed).sizes
        steps = setting.steps * sizes / sizes.mean()
        if self.has_deadline:
            steps[STRAGGLER] /= self.slowdown
        return np.rint(steps).clip(1).astype(int)

    def network(self, seed: int) -> Network:
        """Return links on which ``MODEL_BYTES`` take as long as the case's model would."""
        mbit = 125_000 * MODEL_BYTES / (self.model_mb * 1e6)
        server = self.server_mbits * mbit
        up = down = 100.0
        step_s = np.full(self.sites, self.step_s)
        step_s[STRAGGLER] *= self.slowdown
        if self.is_unequal:
            rng = np.random.default_rng([seed, 7])
            up, down = unequal_mbits(rng, self.sites)
            step_s *= 2 ** rng.uniform(-1, 1, self.sites)
        if self.has_phones:
            links = device_tasks.network(
                "mobile", MODEL_BYTES, self.model_mb, self.server_mbits, seed
            )
        else:
            links = Network.sites(upload_bytes_per_s=up * mbit, download_bytes_per_s=down * mbit)
        return replace(
            links,
            compute_s=step_s / BATCH,
            compute_per="example",
            server_bytes_per_s=server,
            relay_bytes_per_s=server if self.has_relay else None,
        )


CASES = {
    "equal": Case(),
    "unequal": Case(is_unequal=True),
    "straggler": Case(slowdown=10),
    "deadline": Case(slowdown=10, has_deadline=True),
    "16-sites": Case(sites=16),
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
    through_server: float = math.nan
    total: float = math.nan

    @classmethod
    def missed(cls, curve: list[tuple[float, float]]) -> Outcome:
        """Return a run that never reaches the target: it has no rounds, and an infinite time."""
        return cls(0, [*curve, (math.inf, curve[-1][1])])

    @property
    def seconds(self) -> float:
        """The time at which the server has the final model."""
        return self.curve[-1][0]

    @property
    def accuracy(self) -> float:
        """The accuracy of the final model."""
        return self.curve[-1][1]


def _unequal_parts(y: cnn.Ints, sites: int, seed: int) -> list[cnn.Ints]:
    """Return each site's rows, with lognormal sizes and Dirichlet shares of the classes."""
    rng = np.random.default_rng(seed)
    sizes = rng.lognormal(0, 0.6, (sites, 1))
    shares = rng.dirichlet([ALPHA] * 10, sites) + 1e-9
    for _ in range(100):  # until the sites have their sizes, and each class is used up
        shares *= sizes / shares.sum(axis=1, keepdims=True)
        shares /= shares.sum(axis=0)
    owners = np.empty_like(y)
    for label, ends in enumerate(shares.cumsum(axis=0).T):
        count = np.sum(y == label)
        owners[y == label] = ends.searchsorted((rng.permutation(count) + 0.5) / count)
    return [np.flatnonzero(owners == site) for site in range(sites)]


@cache
def task_of(case: Case, seed: int) -> Task:
    """Return the data of a seed."""
    data = load("digits")
    x, y = data.train
    if case.is_unequal:
        parts = _unequal_parts(y, case.sites, seed)
    elif case.is_iid:
        parts = [part[: len(y) // case.sites] for part in evenly(y, case.sites, seed)]
    elif case.has_rare_classes:
        usual = np.flatnonzero(~np.isin(y, RARE))
        parts = [usual[part] for part in equal_dirichlet(y[usual], case.sites, ALPHA, seed)]
        rare = np.random.default_rng(seed).permutation(np.flatnonzero(np.isin(y, RARE)))
        parts[STRAGGLER] = rare[: len(parts[0])]
    else:
        parts = equal_dirichlet(y, case.sites, ALPHA, seed)
    sizes = np.array([len(part) for part in parts])
    rows = np.array([np.resize(part, sizes.max()) for part in parts])
    return Task(seed, cnn.patches(x)[rows], y[rows], sizes, cnn.patches(data.test[0]), data.test[1])


def simulate(
    case: Case,
    setting: Setting,
    seed: int,
    rounds: int,
    evaluations: int = EVALUATIONS,
    **options: Any,
) -> Outcome:
    """Run FedAvgM, or Gossip with further ``options``, on the simulated clock."""
    trial = Trial(task_of(case, seed), setting, rounds, MODEL_BYTES)
    app = ClientApp(mods=[gossip_mod])
    app.train()(partial(apps.reply, trial))
    steps = case.steps(setting, seed).tolist()
    grid = InProcessGrid(
        app,
        case.sites,
        node_config=lambda site: {"steps": steps[site]},
        network=case.network(seed),
        progress=False,
    )
    evaluator = Evaluator(trial, lambda: grid.simulated_seconds, evaluations)
    with grid, TemporaryDirectory() as folder:
        result = apps.start(trial, grid, evaluator, folder=f"{folder}/run", **options)
        if setting.sampled:
            models = 2 * setting.sampled * rounds
            return Outcome(rounds, evaluator.curve, models, models)
        # The grid has only the time of a server's loop.
        rows = read_run(f"{folder}/run").server_evaluations
    curve = [(row.simulated_seconds or 0.0, row.metrics["accuracy"]) for row in rows]
    server = result.traffic.bytes_through_server / MODEL_BYTES
    between = result.traffic.bytes_between_clients / MODEL_BYTES
    return Outcome(rounds, curve, server + between * case.has_relay, server + between)
