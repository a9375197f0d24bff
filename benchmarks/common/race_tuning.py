"""Tune all sides of ``race.py`` by the same bounded search, on their computed times."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import combinations
from statistics import fmean

from common.race_app.race_app.task import Setting
from common.race_cases import Case
from common.race_computed import TUNING_SEEDS, compute

TRIALS = 20
GRID = {
    "rate": (0.025, 0.035, 0.05, 0.07, 0.1, 0.14, 0.2, 0.28, 0.4, 0.56, 0.8, 1.1, 1.6),
    "steps": (1, 2, 3, 5, 8, 12, 18, 27, 40, 60, 90, 135, 200, 300),
    "momentum": (0.0, 0.3, 0.5, 0.6, 0.7, 0.8, 0.9, 0.95),
    "sampled": (1, 2, 3, 4, 6, 8, 10, 14, 20, 26, 32),
    "server_rate": (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0, 2.8, 4.0, 5.6),
    "smoothing": (0.0, 0.3, 0.5, 0.7, 0.8, 0.9, 0.95),
    "buffer": (1, 2, 3, 4, 6, 8),
}


def times(case: Case, setting: Setting, best: list[float]) -> list[float]:
    """Return each seed's time, or infinities once the sum is half a run behind ``best``."""
    found: list[float] = []
    for done, seed in enumerate(TUNING_SEEDS, 1):
        limit = sum(best[:done]) + fmean(best) / 2 - sum(found)
        found.append(compute(case, setting, seed, limit).seconds)
        if found[-1] == math.inf:
            return [math.inf] * len(best)
    return found


def moved(setting: Setting, move: dict[str, int]) -> Setting:
    """Return a setting whose values have moved by some places, as far as the grid goes."""
    for name, places in move.items():
        place = GRID[name].index(getattr(setting, name)) + places
        if 0 <= place < len(GRID[name]):
            setting = replace(setting, **{name: GRID[name][place]})
    return setting


def edges(setting: Setting) -> list[str]:
    """Return the values at an end of the grid beyond which there are valid ones."""
    ends = [(name, GRID[name][-1]) for name in GRID if name != "sampled"]
    ends += [(name, GRID[name][0]) for name in ("rate", "server_rate")]
    return [name for name, value in ends if getattr(setting, name) == value]


def tune(case: Case, best: Setting) -> Setting:
    """Move each value in turn, and pairs of the first three; keep what lowers the mean time."""
    names = list(GRID)[: 7 if best.buffer else 6 if best.sampled else 3]
    moves = [{name: by} for name in names for by in (1, -1)]
    moves += [{a: by, b: -by} for a, b in combinations(names[:3], 2) for by in (1, -1)]
    tried = {best: times(case, best, [math.inf] * len(TUNING_SEEDS))}
    for move in moves * TRIALS:
        setting = moved(best, move)
        if setting not in tried and setting.sampled <= case.sites and len(tried) < TRIALS:
            tried[setting] = times(case, setting, tried[best])
            if sum(tried[setting]) < sum(tried[best]):
                best = setting
    print(f"  best of {len(tried)}: {fmean(tried[best]):.0f} s with {best}", flush=True)
    if edges(best):
        raise ValueError(f"{best} is at the grid's edge in {edges(best)}; extend GRID.")
    return best
