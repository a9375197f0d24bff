"""The sides of ``race.py`` computed in numpy, which is much cheaper than a run of the app."""

from __future__ import annotations

import math
import random
from collections.abc import Iterator
from dataclasses import replace
from functools import cache
from itertools import count, islice

import numpy as np

from common.race_app.race_app import cnn
from common.race_app.race_app.task import BATCH, EVALUATIONS, Setting, smooth
from common.race_cases import MODEL_BYTES, Case, Outcome, simulate, task_of
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays.mean_steps import SERVER, Move
from flwr_gossip.server_free.simulation.network.transfer_clock import TransferClock

TUNING_SEEDS = range(100, 106)
MOST_SERVER_ROUNDS = 1000
MOST_GOSSIP_ROUNDS = 100
IDLE = Setting(0.01, 1, 0.0)
"""For runs of which only the time matters."""


def server_results(case: Case, setting: Setting, seed: int) -> Iterator[tuple[float, cnn.Floats]]:
    """Yield a server's seconds and smoothed model after 1, 2, ... rounds without outages.

    FedBuff (arXiv:2106.06639) keeps up to ``sampled`` sites busy, and a round ends as soon as
    ``buffer`` updates have arrived. It calls the next site only when its own uplink has room,
    so that models do not grow stale in a queue.
    """
    task, steps, rng = task_of(case, seed), case.steps(setting, seed), random.Random(seed)
    network = replace(case.network(seed), availability=None)
    _, downlinks = network.rates(np.arange(case.sites))
    clock = TransferClock(network, case.sites, lambda _: None)
    model = mean = cnn.initial(seed)
    velocity = np.zeros(cnn.SIZE)
    idle, loading, arrived = list(range(case.sites)), [], []

    def call(site: int) -> None:
        (update,) = task.train(model, [site], round, setting.rate, steps[[site]]) - model

        def train(*_: object) -> None:
            loading.remove(site)
            clock.work(site, steps[site] * BATCH * network.compute_s[site], upload)

        def upload(_: bool) -> None:
            clock.move([Move(site, SERVER, MODEL_BYTES)], round, receive)

        def receive(*_: object) -> None:
            idle.append(site)
            arrived.append((update, steps[site]))

        idle.remove(site)
        loading.append(site)
        clock.move([Move(SERVER, site, MODEL_BYTES)], round, train)

    def has_room() -> bool:
        has_bandwidth = downlinks[loading].sum() < network.server_bytes_per_s
        return setting.buffer > 0 and has_bandwidth and case.sites - len(idle) < setting.sampled

    def is_complete() -> bool:
        return len(arrived) >= (setting.buffer or setting.sampled)

    for round in range(1, MOST_SERVER_ROUNDS + 1):
        if not setting.buffer:
            for site in task.sample(round, setting.sampled):
                call(site)
        while not is_complete():
            while has_room():
                call(rng.choice(idle))
            clock.run_until(math.inf, lambda: has_room() or is_complete())
        updates, weights = zip(*arrived, strict=True)
        arrived.clear()
        velocity = setting.momentum * velocity + np.average(updates, 0, weights)
        model = model + setting.server_rate * velocity
        mean = smooth(mean, model, round, setting.smoothing)
        yield clock.now, mean


def gossip_means(
    case: Case, setting: Setting, seed: int, period: int, weighting: str = "equal"
) -> Iterator[cnn.Floats]:
    """Yield Gossip's result of 1, 2, ... rounds with ``average_every=period``."""
    task, steps = task_of(case, seed), case.steps(setting, seed)
    topology = topologies.from_spec("one-peer-exponential", case.sites)
    is_equal = weighting == "equal"  # or else the graph is complete
    models = cnn.initial(seed)
    velocity = np.zeros(cnn.SIZE)
    for round in count(1):
        sent = task.train(models, range(case.sites), round, setting.rate, steps)
        sent += setting.momentum * velocity
        mean = np.average(sent, 0, None if is_equal else steps)
        yield mean
        mixed = topology.matrix(round) @ sent if is_equal and round % period else mean
        velocity = setting.momentum * velocity + (1 - setting.momentum) * (mixed - models)
        models = mixed


def gossip_results(case: Case, setting: Setting, seed: int) -> Iterator[tuple[float, cnn.Floats]]:
    """Yield Gossip's seconds, which are rough on unequal links, and result of 1, 2, ... rounds."""
    links = replace(case, step_s=0.0, target=0.0, is_iid=True, slowdown=1, has_deadline=False)
    start_s, exchange_s, average_s = transfer_costs(links)
    network = case.network(seed)
    upload_s = MODEL_BYTES / network.rates(np.arange(case.sites))[0]
    training_s = case.steps(setting, seed) * BATCH * network.compute_s
    round_s = exchange_s + max(training_s + upload_s) - max(upload_s)
    for period in range(1, MOST_GOSSIP_ROUNDS // EVALUATIONS + 1):
        means = enumerate(gossip_means(case, setting, seed, period), 1)
        for rounds, mean in islice(means, EVALUATIONS * (period - 1), EVALUATIONS * period):
            yield start_s + rounds * round_s + math.ceil(rounds / period) * average_s, mean


@cache
def transfer_costs(case: Case) -> tuple[float, float, float]:
    """Return the clock's seconds for Gossip's start, a round, and what an average adds to it."""
    seeds = TUNING_SEEDS[: 3 if case.has_phones or case.is_unequal else 1]
    one, averaged, sparse = (
        np.mean(
            [simulate(case, IDLE, seed, rounds, average_every=period).seconds for seed in seeds]
        )
        for rounds, period in ((1, 1), (3, 1), (3, 3))
    )
    return one - (averaged - one) / 2, (sparse - one) / 2, (averaged - sparse) / 2


def compute(case: Case, setting: Setting, seed: int, most_s: float = math.inf) -> Outcome:
    """Return the shortest run that ends at the target. If there is none, its time is infinite."""
    task = task_of(case, seed)
    results = server_results if setting.sampled else gossip_results
    curve = [(0.0, task.accuracy(cnn.initial(seed)))]
    with np.errstate(all="ignore"):  # some settings diverge
        for rounds, (seconds, model) in enumerate(results(case, setting, seed), 1):
            if seconds > most_s:
                break
            curve.append((seconds, task.accuracy(model)))
            if curve[-1][1] >= case.target:
                return Outcome(rounds, curve)
    return Outcome.missed(curve)
