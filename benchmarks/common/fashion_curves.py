"""The rules of ``real_race.py``, and the rounds that a recipe needs in the simulation."""

from __future__ import annotations

import argparse
import ctypes
import logging
import os
import platform
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from common.fashion_app import CONVERTED, WITH_SERVER, Config, ConvertedApp, Recipe
from common.journal import Journal
from harness.local_processes import private_folder

DATA = Path("/usr/share/datasets/fashion-mnist")


@dataclass(frozen=True)
class Rules:
    """The conditions that all methods share."""

    sites: int = 12
    target: float = 0.75
    most_rounds: int = 30
    test_images: int = 2000

    def config(self, seed: int) -> Config:
        """Return their part of the run config."""
        rounds, images = self.most_rounds, self.test_images
        return {"seed": seed, "num-server-rounds": rounds, "test-images": images}


class Curves:
    """Trains each recipe once for a seed, and keeps its accuracies in ``folder``."""

    def __init__(self, app: ConvertedApp, rules: Rules, folder: Path) -> None:
        self._app = app
        self._rules = rules
        self._journal = Journal(folder / "curves.jsonl")

    def rounds(self, recipe: Recipe, seed: int, most_steps: int = 0) -> tuple[int, bool]:
        """Return the last evaluated round, and whether it has reached the target.

        ``most_steps`` limits the local steps of all sites together.
        """
        rules = self._rules
        if recipe.line == CONVERTED:  # it computes the same models as a server
            recipe = replace(recipe, line=WITH_SERVER)
        if most_steps:
            affordable = most_steps // (recipe.steps * (recipe.sampled or rules.sites))
            rules = replace(rules, most_rounds=min(rules.most_rounds, affordable))

        def train() -> list[tuple[int, float]]:
            curve = self._app.curve(recipe, rules.sites, rules.config(seed), rules.target)
            print(f"Seed {seed}, {recipe}: {curve[-1][1]:.1%} in round {curve[-1][0]}")
            return curve

        job = {**asdict(recipe), **asdict(rules), "seed": seed}
        round, accuracy = self._journal.once(job, train)[-1]
        return round, accuracy >= rules.target


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for the data and the results."""
    parser.add_argument("--data", type=Path, default=DATA, help="the folder of Fashion-MNIST")
    parser.add_argument("--folder", type=Path, default=Path("runs/real-race"), help="for results")


@contextmanager
def converted_app(
    parser: argparse.ArgumentParser, options: argparse.Namespace
) -> Iterator[ConvertedApp]:
    """Prepare this process for trainings, and yield the app."""
    if not options.data.is_dir():
        parser.error(f"--data {options.data} is no folder; install dataset-fashion-mnist")
    os.environ["OMP_NUM_THREADS"] = "1"  # torch's sums depend on the number of threads
    logging.getLogger("flwr").setLevel(logging.ERROR)
    sys.stdout.reconfigure(line_buffering=True)
    _keep_freed_memory()
    with private_folder() as folder:
        yield ConvertedApp(folder, options.data)


def _keep_freed_memory() -> None:
    """Let glibc reuse large blocks. Getting them from the kernel takes a third of the time."""
    trim_threshold, mmap_max = -1, -4  # as in malloc.h
    if platform.libc_ver()[0] == "glibc":
        libc = ctypes.CDLL(None)
        libc.mallopt(mmap_max, 0)
        libc.mallopt(trim_threshold, 2**31 - 1)
