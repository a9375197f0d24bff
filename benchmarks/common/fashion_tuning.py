"""The methods of ``real_race.py``, and the search that gives each the same number of trainings.

The search is successive halving: all settings of a method train with one seed, the best with more.
It ranks them by the mean time to the target, which it computes from their rounds.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from statistics import mean
from typing import NamedTuple

from common.fashion_app import CONVERTED, FEDAVG, INT4, STEP_S, WITH_SERVER, Recipe
from common.journal import work_through

STAGES = ((24, range(100, 101)), (4, range(100, 103)))
"""How many settings each stage compares, and on which seeds. The race has other seeds."""
MOST_STEPS = 3000
"""A training of the search ends once all sites together have taken so many local steps."""
MISS_FACTOR = 1.5
"""A training that misses the target counts as this many times its rounds."""
_SPARSE = '"one-peer-exponential", strategy=strategy, codec="block-int8:lossy"'


class Setting(NamedTuple):
    """The local steps and their rate, the momentum of the rounds, and the sites in a round.

    A sparse topology has an exact mean and an evaluation every ``period`` rounds.
    """

    steps: int
    rate: float
    momentum: float
    sampled: int = 0
    period: int = 1


@dataclass(frozen=True)
class Method:
    """``other_s`` is about the time of a round on real sockets, apart from its local steps."""

    label: str
    recipe: Callable[[Setting], Recipe]
    settings: Sequence[Setting]
    other_s: Callable[[Setting], float]


def fedavgm(setting: Setting) -> Recipe:
    """Return a server that samples sites, and compresses its transfers."""
    steps, rate, momentum, sampled, _ = setting
    options = f"min_train_nodes={sampled}, fraction_evaluate=0.0, server_momentum={momentum}"
    strategy = f"FedAvgM(fraction_train=1e-9, {options})"
    return Recipe(WITH_SERVER, strategy, rate, steps, sampled, momentum, compresses=True)


def masked(line: str, setting: Setting) -> Recipe:
    """Return a step of the README, with Flower's FedAvgM if there is a momentum."""
    strategy = f"FedAvgM(fraction_evaluate=0.0, server_momentum={setting.momentum})"
    return Recipe(line, strategy if setting.momentum else FEDAVG, setting.rate, setting.steps)


def sparse(setting: Setting) -> Recipe:
    """Return Gossip, or Teleportation if only some sites are in a round."""
    steps, rate, momentum, active, period = setting
    options = f"{_SPARSE}, average_every={period}, evaluate_every={period}, momentum={momentum}"
    line = f"Gossip({options})"
    if active:
        line = f'Teleportation({active}, {options}, seed=config["seed"])'
    return Recipe(line, rate=rate, steps=steps, sampled=active, period=period)


def _grid(*values: Sequence[float]) -> list[Setting]:
    return [Setting(*setting) for setting in product(*values)]


_WITH_ALL_SITES = _grid((8, 16, 24, 32), (0.04, 0.08, 0.15), (0.0, 0.4))
METHODS = (
    Method(
        "FedAvgM",
        fedavgm,
        _grid((12, 24, 48), (0.04, 0.08), (0.0, 0.3), (2, 3)),
        lambda setting: 2.0 + 2.2 * setting.sampled,
    ),
    Method("serverless", partial(masked, CONVERTED), _WITH_ALL_SITES, lambda _: 11.0),
    # Its error is below 1 % of a step here, so it shares the trainings of the exact mean.
    Method("update:int8", partial(masked, CONVERTED), _WITH_ALL_SITES, lambda _: 8.5),
    Method("update:int4", partial(masked, INT4), _WITH_ALL_SITES, lambda _: 5.0),
    Method(
        "Gossip",
        sparse,
        _grid((4, 8, 16), (0.08, 0.15), (0.3, 0.6), (0,), (2, 3)),
        lambda setting: 1.5 + 4.0 / setting.period,
    ),
    Method(
        "Teleportation",
        sparse,
        _grid((8, 16, 32), (0.08, 0.15), (0.3, 0.6), (3, 6), (3,)),
        lambda _: 4.0,
    ),
)

Rounds = Callable[[Recipe, int, int], tuple[int, bool]]
"""Trains a recipe with a seed and a limit on the steps; returns its rounds, and if it arrived."""


def tune(methods: Sequence[Method], rounds: Rounds) -> Mapping[str, dict[Setting, float]]:
    """Return each method's finalists with their mean seconds, the fastest first."""

    def seconds(method: Method, setting: Setting, seed: int) -> float:
        count, has_arrived = rounds(method.recipe(setting), seed, MOST_STEPS)
        round_s = setting.steps * STEP_S + method.other_s(setting)
        return count * round_s * (1 if has_arrived else MISS_FACTOR)

    ranking = {method.label: dict.fromkeys(method.settings, 0.0) for method in methods}
    for count, seeds in STAGES:
        best = {label: list(settings)[:count] for label, settings in ranking.items()}
        work_through(
            [
                partial(seconds, method, setting, seed)
                for seed in seeds
                for method in methods
                for setting in best[method.label]
            ]
        )
        for method in methods:
            means = {
                setting: mean(seconds(method, setting, seed) for seed in seeds)
                for setting in best[method.label]
            }
            ranking[method.label] = dict(sorted(means.items(), key=lambda item: item[1]))
    return ranking
