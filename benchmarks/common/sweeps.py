"""Run many independent trainings in parallel, one process per core."""

from __future__ import annotations

import json
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, replace
from itertools import islice
from pathlib import Path
from typing import TypeVar

from rich.progress import track

__all__ = ["sweep", "train_once", "tuned", "warn_at_edge"]

Job = TypeVar("Job")
Outcome = TypeVar("Outcome")


def sweep(
    work: Callable[[Job], Outcome],
    jobs: Sequence[Job],
    title: str = "training",
    workers: int | None = None,
) -> list[Outcome]:
    """Return ``work(job)`` for each job, in order; ``work`` is a function of a module.

    Uses ``workers`` processes, by default one per core. They are started anew and not forked,
    because torch's threads do not survive a fork. With one worker, everything runs in this process.
    """
    if workers == 1:
        return [work(job) for job in track(jobs, title, transient=True)]
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(workers or os.cpu_count(), mp_context=context) as pool:
        return list(track(pool.map(work, jobs), title, total=len(jobs), transient=True))


def warn_at_edge(name: str, best: float, rates: Sequence[float]) -> None:
    """Warn if the best learning rate is the lowest or the highest that was tried."""
    if best in (min(rates), max(rates)):
        side = "lower" if best == min(rates) else "higher"
        text = f"{name}: the best learning rate, {best:g}, is at the edge of the grid"
        print(f"Warning: {text}. A {side} one may be better.", file=sys.stderr)


def train_once(
    train: Callable[[Job], Outcome], kind: type[Outcome], file: Path, training: Job
) -> Outcome:
    """Return the outcome that the file has for this training; if it has none, train and add it.

    Trainings and outcomes, which are of the class ``kind``, are dataclasses.
    """
    if file.exists():
        for record in map(json.loads, file.read_text().splitlines()):
            if record["training"] == asdict(training):
                return kind(**record["outcome"])
    outcome = train(training)
    with file.open("a") as lines:
        lines.write(json.dumps({"training": asdict(training), "outcome": asdict(outcome)}) + "\n")
    return outcome


def tuned(
    work: Callable[[Job], Outcome],
    groups: Sequence[Sequence[Job]],
    score: Callable[[Outcome], float],
    num_seeds: int,
    workers: int | None = None,
) -> list[tuple[Job, list[Outcome]]]:
    """Return the best job of each group, and its outcomes on the test set.

    Jobs are frozen dataclasses, and run on validation data. The one with the highest score runs
    again with two more seeds, since a high learning rate may diverge with some seeds only. If one
    of its scores is at most half of another, the next best job is tried. The chosen job then runs
    with ``on_test=True`` and each of ``num_seeds`` seeds.
    """

    def scores(jobs: Iterable[Job]) -> dict[Job, float]:
        different = list(dict.fromkeys(jobs))
        found = sweep(work, different, "tuning", workers)
        return dict(zip(different, map(score, found), strict=True))

    def repeats(job: Job) -> list[Job]:
        return [replace(job, seed=job.seed + more) for more in (1, 2)]

    def diverges(job: Job) -> bool:
        own = [known[one] for one in (job, *repeats(job))]
        return min(own) <= max(own) / 2

    known = scores(job for group in groups for job in group)
    undecided = rankings = [sorted(group, key=lambda job: -known[job]) for group in groups]
    while undecided:
        known |= scores(job for ranked in undecided for job in repeats(ranked[0]))
        undecided = [ranked for ranked in undecided if len(ranked) > 1 and diverges(ranked[0])]
        for ranked in undecided:
            del ranked[0]
    best = [ranked[0] for ranked in rankings]
    final = [replace(job, seed=seed, on_test=True) for job in best for seed in range(num_seeds)]
    outcomes = iter(sweep(work, final, "testing", workers))
    return [(job, list(islice(outcomes, num_seeds))) for job in best]
