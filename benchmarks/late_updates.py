"""Test whether the newest update of a slow site can stand in for it, in a dense simulation.

Eight sites train a perceptron on digits. A training is ten steps with batches of 16. It takes one
unit of time, and 5 or 20 at a slow site; transfers take none. Classes are spread by Dirichlet(0.3).
In the rows "own class", the slow site instead has all images of one class, and no others. In the
rows "large", it has three quarters of the images, and is slow because it takes more steps.

    no slow site    FedAvg, or its server optimizer, if all sites are fast
    wait            the same rounds, each as long as the slowest training
    drop            a round ends with the fast sites, and late models are thrown away
    reuse           a round ends with the fast sites, and its mean is ``late_mean`` of
                    ``common/reference.py``. A site that is done begins again from the newest model

Two variants change one thing in that rule:

    reuse statistics    BatchNorm's running statistics are treated like weights
    age from start      an update's 20 rounds count from the start of its training, not its arrival

All slow sites begin together, so their updates change in the same round. Local Adam keeps its
moments between rounds. A server optimizer takes its step toward the mean, as in Flower. A cell has
these figures, from the test accuracy after each unit of time and as means of the seeds:

    time        until the accuracy is at most one point below the final one without a slow site, as
                a multiple of the time that this takes without a slow site; "-" if it never is
    accuracy    in the last fifth of the run
    fall        the most points that a run has lost against its own earlier best: its instability
    recall      of the slow site's own class, in the last fifth

The rule is stable with SGD, local Adam, local momentum and BatchNorm, also with the large site. It
is not with server optimizers: FedAvgM diverges, and the others lose accuracy in some rows.

It takes about ten minutes on one core.

    python benchmarks/late_updates.py [--setups SGD,FedAdam] [--seeds 5] [--rounds 200] [--quick]
"""

from __future__ import annotations

import argparse
import sys
from dataclasses import dataclass, replace
from functools import cache

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.table import Table

from common.learning_data import IntArray, equal_dirichlet, load
from common.site_perceptrons import IS_STATISTIC, LocalTraining, Sites, initial_model, predictions
from flwr_gossip.server_free.algorithms.server_optimizers import (
    FedAdam,
    FedAvgM,
    FedYogi,
    ServerOptimizer,
)
from support.reference import late_mean

SITES, ALPHA, OWN_CLASS = 8, 0.3, 0
MOST_LOSS = 1.0  # points of accuracy

NO_SLOW_SITE, WAIT, DROP, REUSE = "no slow site", "wait", "drop", "reuse"
REUSE_STATISTICS, AGE_FROM_START = "reuse statistics", "age from start"

Curves = NDArray[np.float64]
"""The accuracy and the recall of ``OWN_CLASS`` in percent, (seeds, times, 2)."""


@dataclass(frozen=True, slots=True)
class Setup:
    """The way of training, and the variants of the rule that are tried with it."""

    training: LocalTraining
    server: ServerOptimizer | None = None
    variants: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Slow:
    """The first ``count`` sites take ``factor`` times as long as the others."""

    count: int
    factor: int
    own_class: bool = False
    is_large: bool = False

    def __str__(self) -> str:
        kind = ", own class" * self.own_class + ", large" * self.is_large
        return f"{self.count} x {self.factor}{kind}"


@dataclass(frozen=True, slots=True)
class Figures:
    """The figures of a cell, as the module's docstring defines them."""

    time: float | None
    accuracy: float
    fall: float
    recall: float


SGD = LocalTraining(0.05)
ADAPTIVE = {"eta": 0.01, "tau": 1e-3, "beta_1": 0.9, "beta_2": 0.99}  # Flower's for FedYogi
SETUPS = {
    "SGD": Setup(SGD, variants=(AGE_FROM_START,)),
    "high rate": Setup(LocalTraining(0.4)),
    "BatchNorm": Setup(LocalTraining(0.05, batch_norm=True), variants=(REUSE_STATISTICS,)),
    "local Adam": Setup(LocalTraining(0.003, adam=True)),
    "local momentum": Setup(LocalTraining(0.02, momentum=0.9)),
    "FedAvgM": Setup(SGD, FedAvgM(server_learning_rate=1.0, server_momentum=0.9)),
    "FedAdam": Setup(SGD, FedAdam(**ADAPTIVE)),
    "FedYogi": Setup(SGD, FedYogi(**ADAPTIVE)),
}
SLOW = (
    Slow(1, 5),
    Slow(3, 5),
    Slow(1, 20),
    Slow(2, 20),
    Slow(3, 20),
    Slow(1, 5, own_class=True),
    Slow(1, 20, own_class=True),
    Slow(1, 10, is_large=True),
)


@cache
def split(own_class: bool, seed: int, is_large: bool = False) -> list[IntArray]:
    """Return the rows of the training data for each site."""
    _, targets = load("digits").train
    if is_large:
        parts = equal_dirichlet(targets, 4 * (SITES - 1), ALPHA, seed)
        return [np.concatenate(parts[SITES - 1 :]), *parts[: SITES - 1]]
    if not own_class:
        return equal_dirichlet(targets, SITES, ALPHA, seed)
    others = np.flatnonzero(targets != OWN_CLASS)
    parts = equal_dirichlet(targets[others], SITES - 1, ALPHA, seed)
    return [np.flatnonzero(targets == OWN_CLASS), *(others[part] for part in parts)]


@cache
def train(setup: Setup, slow: Slow, rule: str, rounds: int, seed: int) -> NDArray[np.float64]:
    """Return the accuracy and the recall after each round, (rounds, 2), if no round waits."""
    data = load("digits")
    x, y = data.test
    sites = Sites(data, split(slow.own_class, seed, slow.is_large), setup.training, seed)
    durations = np.where(np.arange(SITES) < slow.count, slow.factor, 1)
    takes_part = (np.arange(SITES) >= slow.count) | (rule != DROP)
    is_statistic = IS_STATISTIC & (rule != REUSE_STATISTICS)
    z = initial_model(seed).astype(np.float64)
    moments = [np.zeros_like(z) for _ in setup.server.own[1:]] if setup.server else []
    training_from, began_from, trained = np.tile(z, (3, SITES, 1))
    ages = np.full(SITES, np.inf)
    scores = []
    for round in range(1, rounds + 1):
        training_from[(round - 1) % durations == 0] = z
        done = np.flatnonzero((round % durations == 0) & takes_part)
        began_from[done] = training_from[done]
        trained[done] = sites.train(done, began_from[done])
        if slow.is_large and 0 in done:
            for _ in range(slow.factor - 1):
                trained[:1] = sites.train(done[:1], trained[:1])
        ages += 1
        ages[done] = durations[done] - 1 if rule == AGE_FROM_START else 0
        mean = late_mean(
            z, trained, began_from, ages, sites.sizes, is_statistic, durations=durations
        )
        if setup.server:
            z, *moments = setup.server.step(round, mean, z, *moments)
        else:
            z = mean
        with np.errstate(invalid="ignore"):  # a reused update can make a variance negative
            is_right = predictions(z.astype(np.float32), x, setup.training.batch_norm) == y
        scores.append((is_right.mean(), is_right[y == OWN_CLASS].mean()))
    return 100 * np.array(scores)


def curves(setup: Setup, slow: Slow, rule: str, rounds: int, seeds: int) -> Curves:
    """Return the scores after each unit of time. With ``WAIT``, they go on beyond ``rounds``."""
    if rule == WAIT:
        all_fast = curves(setup, slow, NO_SLOW_SITE, rounds, seeds)
        delayed = np.repeat(all_fast, slow.factor, axis=1)
        return np.pad(delayed, ((0, 0), (slow.factor - 1, 0), (0, 0)))
    # Runs that do not depend on the slow sites' speed are computed once.
    if rule == NO_SLOW_SITE:
        slow = replace(slow, count=0, factor=slow.factor if slow.is_large else 1)
    elif rule == DROP:
        slow = replace(slow, factor=1)
    return np.stack([train(setup, slow, rule, rounds, seed) for seed in range(seeds)])


def figures(found: Curves, all_fast: Curves) -> Figures:
    """Return the figures of a rule; ``all_fast`` are the curves without a slow site."""
    rounds = all_fast.shape[1]
    last_fifth = slice(4 * rounds // 5, rounds)
    aim = all_fast[:, last_fifth, 0].mean() - MOST_LOSS
    own, fastest = (np.flatnonzero(one[..., 0].mean(axis=0) >= aim) for one in (found, all_fast))
    time = (own[0] + 1) / (fastest[0] + 1) if own.size else None
    accuracies = found[:, :rounds, 0]
    falls = np.maximum.accumulate(accuracies, axis=1) - accuracies
    accuracy, recall = found[:, last_fifth].mean(axis=(0, 1))
    return Figures(time, accuracy, falls.max(axis=1).mean(), recall)


def compare(setup: Setup, slow: Slow, rounds: int, seeds: int) -> dict[str, Figures]:
    """Return the figures of each rule."""
    rules = (NO_SLOW_SITE, WAIT, DROP, REUSE, *setup.variants)
    found = {rule: curves(setup, slow, rule, rounds, seeds) for rule in rules}
    return {rule: figures(found[rule], found[NO_SLOW_SITE]) for rule in rules}


def cell(one: Figures, with_recall: bool) -> str:
    """Return the figures as text."""
    time = "-" if one.time is None else f"{one.time:.2f}"
    recall = f" / {one.recall:.0f}" if with_recall else ""
    return f"{time} / {one.accuracy:.1f} / {one.fall:.0f}{recall}"


def main() -> None:
    """Print a table for each setup."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--setups", default=",".join(SETUPS), help="default: %(default)s")
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=200, help="units of time")
    parser.add_argument("--quick", action="store_true", help="one seed, and 50 rounds")
    options = parser.parse_args()
    names = options.setups.split(",")
    if not SETUPS.keys() >= set(names):
        parser.error(f"--setups is {options.setups!r}, allowed are {', '.join(SETUPS)}.")
    rounds, seeds = (50, 1) if options.quick else (options.rounds, options.seeds)
    console = Console(width=None if sys.stdout.isatty() else 160)
    for name in names:
        rows = {slow: compare(SETUPS[name], slow, rounds, seeds) for slow in SLOW}
        title = f"{name}: time / accuracy / fall / recall"
        table = Table("slow sites x factor", *rows[SLOW[0]], title=title)
        for slow, by_rule in rows.items():
            table.add_row(str(slow), *(cell(one, slow.own_class) for one in by_rule.values()))
        console.print(table)


if __name__ == "__main__":
    main()
