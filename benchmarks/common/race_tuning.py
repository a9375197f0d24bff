"""Tune both sides of ``race.py`` by one search, on a fast copy of their rounds in numpy."""

from __future__ import annotations

import math
from collections.abc import Iterator
from copy import copy
from dataclasses import replace
from functools import cache
from itertools import combinations, count, islice, tee

import numpy as np

from common.race_app.race_app import cnn
from common.race_app.race_app.task import EVALUATIONS, Setting, Task, smooth
from common.race_cases import Case, simulate
from flwr_gossip.server_free import topologies

SEEDS = range(100, 108)
MOST_ROUNDS = 400
GRID = {
    "rate": (0.025, 0.035, 0.05, 0.07, 0.1, 0.14, 0.2, 0.28, 0.4, 0.56, 0.8, 1.1, 1.6),
    "steps": (1, 2, 3, 5, 8, 12, 18, 27, 40, 60, 90, 135, 200, 300),
    "momentum": (0.0, 0.3, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95),
    "sampled": (1, 2, 3, 4, 6, 8, 10, 14, 20, 26, 32),
    "server_rate": (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0, 5.6),
    "smoothing": (0.0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95),
}


def server_models(task: Task, setting: Setting) -> Iterator[cnn.Floats]:
    """Yield FedAvgM's smoothed result of 1, 2, ... rounds."""
    model = mean = cnn.initial(task.seed)
    velocity = np.zeros(cnn.SIZE)
    for round in count(1):
        trained = task.train(model, task.sample(round, setting.sampled), round, setting)
        velocity = setting.momentum * velocity + trained.mean(axis=0) - model
        model = model + setting.server_rate * velocity
        mean = smooth(mean, model, round, setting.smoothing)
        yield mean


def gossip_models(task: Task, setting: Setting) -> Iterator[cnn.Floats]:
    """Yield Gossip's result of 1, 2, ... rounds; each longer period of averages starts anew."""
    sites = range(len(task.y))
    topology = topologies.from_spec("one-peer-exponential", len(sites))
    for period in count(1):
        models = cnn.initial(task.seed)
        velocity = np.zeros(cnn.SIZE)
        for round in range(1, EVALUATIONS * period + 1):
            sent = task.train(models, sites, round, setting) + setting.momentum * velocity
            if round > EVALUATIONS * (period - 1):
                yield sent.mean(axis=0)
            mixed = topology.matrix(round) @ sent if round % period else sent.mean(axis=0)
            velocity = setting.momentum * velocity + (1 - setting.momentum) * (mixed - models)
            models = mixed


@cache
def accuracies(task: Task, setting: Setting) -> Iterator[float]:
    """Return the accuracy by rounds. Read a ``copy``: all copies share what is computed."""
    models = server_models if setting.sampled else gossip_models
    return tee(map(task.accuracy, models(task, setting)), 1)[0]


def needed_rounds(case: Case, setting: Setting, seed: int, most: int = MOST_ROUNDS) -> int | None:
    """Return the length of the shortest run that ends at the target, if there is one."""
    curve = copy(accuracies(case.task(seed), setting))
    with np.errstate(all="ignore"):  # some settings diverge
        for rounds, accuracy in enumerate(islice(curve, most), 1):
            if accuracy >= case.target:
                return rounds
    return None


@cache
def transfer_costs(case: Case, sampled: int) -> tuple[float, float, float]:
    """Return the clock's seconds for the start, a round, and what an evaluation adds to it."""
    idle = Setting(0.01, 1, 0.0, sampled)
    seeds = SEEDS[:3] if case.has_phones else SEEDS[:1]

    def seconds(rounds: int) -> float:
        return float(np.mean([simulate(case, idle, seed, rounds).seconds for seed in seeds]))

    one, ten = seconds(1), seconds(10)
    if sampled:
        return 0.0, ten / 10, 0.0
    averaged = (ten - one) / 9
    sparse = (seconds(20) - ten) / 10
    return one - averaged, sparse, averaged - sparse


def time_parts(case: Case, setting: Setting, rounds: int) -> dict[str, float]:
    """Return an estimate of a run's seconds, by their cause."""
    links = replace(case, step_s=0.0, target=0.0, is_iid=True)
    start, exchange, evaluation = transfer_costs(links, setting.sampled)
    return {
        "start": start,
        "training": rounds * setting.steps * case.step_s,
        "exchanges": rounds * exchange,
        "evaluations": math.ceil(rounds / math.ceil(rounds / EVALUATIONS)) * evaluation,
    }


def times(case: Case, setting: Setting, best: list[float]) -> list[float]:
    """Return each seed's time, or infinities once the sum is half a run behind ``best``."""
    by_rounds = {
        rounds: sum(time_parts(case, setting, rounds).values())
        for rounds in range(1, MOST_ROUNDS + 1)
    }
    found: list[float] = []
    for done, seed in enumerate(SEEDS, 1):
        limit = sum(best[:done]) + np.mean(best) / 2 - sum(found)
        most = max((rounds for rounds in by_rounds if by_rounds[rounds] <= limit), default=0)
        rounds = needed_rounds(case, setting, seed, most)
        if rounds is None:
            return [math.inf] * len(SEEDS)
        found.append(by_rounds[rounds])
    return found


def neighbours(setting: Setting, sites: int) -> list[Setting]:
    """Return the settings in which one or two values have moved by one place on the grid."""
    moves = []
    for name in GRID if setting.sampled else ("rate", "steps", "momentum"):
        place = GRID[name].index(getattr(setting, name))
        moves += [{name: value} for at, value in enumerate(GRID[name]) if abs(at - place) == 1]
    moves += [a | b for a, b in combinations(moves, 2) if a.keys() != b.keys()]
    return [replace(setting, **move) for move in moves if move.get("sampled", 0) <= sites]


def edges(setting: Setting) -> list[str]:
    """Return the values at an end of the grid beyond which there are valid ones."""
    ends = [(name, GRID[name][-1]) for name in GRID if name != "sampled"]
    ends += [(name, GRID[name][0]) for name in ("rate", "server_rate")]
    return [name for name, value in ends if getattr(setting, name) == value]


def tune(case: Case, best: Setting) -> Setting:
    """Move to a neighbour with a lower mean time, until there is none."""
    tried = {best: times(case, best, [math.inf] * len(SEEDS))}
    while untried := [near for near in neighbours(best, case.sites) if near not in tried]:
        setting = untried[0]
        tried[setting] = times(case, setting, tried[best])
        if sum(tried[setting]) < sum(tried[best]):
            best = setting
            print(f"  {np.mean(tried[best]):.0f} s with {best}", flush=True)
    print(f"  best of {len(tried)}: {np.mean(tried[best]):.0f} s with {best}", flush=True)
    if edges(best):
        raise ValueError(f"{best} is at the grid's edge in {edges(best)}; extend GRID.")
    return best
