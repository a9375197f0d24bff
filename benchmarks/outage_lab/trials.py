"""Starts a run on a deployment, lets events happen to it, and waits until it has ended."""

from __future__ import annotations

import math
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from harness.local_processes import wait_until

from .app.stateful_sites import HURRY
from .checks import Incident, Judgement, judge, share_in_training
from .deployment import Deployment
from .events import Event
from .ledger import SITES, Ledger, read_result
from .units import Unit
from .usage import Sample, grown, recorded

CALM_ROUNDS = 10
"""The rounds in a row that all sites train before an event, and after it."""
STUCK_S = 420.0
"""A run has failed if it takes longer for these rounds, or for any round at its end."""


@dataclass(frozen=True, slots=True)
class Step:
    """An event of a run, after ``calm_s`` seconds without one. It may hit ``site``."""

    event: Event
    seconds: float
    site: int
    calm_s: float = 0.0


@dataclass(frozen=True, slots=True)
class Trial:
    """A run and its events. After these, trainings no longer sleep."""

    name: str
    strategy: str
    num_rounds: int
    train_s: float
    steps: Sequence[Step] = ()
    is_soak: bool = False


@dataclass(frozen=True, slots=True)
class Report:
    """The end of a trial. Only a run that has finished has a judgement."""

    trial: Trial
    misses: list[str]
    judgement: Judgement | None = None
    share_in_training: float = math.nan
    problems: list[str] = field(default_factory=list)
    """What the product's result says."""
    samples: Sequence[Sample] = ()


class _Failed(Exception):
    """The run has not come to a proper end."""


def carry_out(deployment: Deployment, trial: Trial, logs: Path | None) -> Report:
    """Run a trial, and copy its ledger and its logs into the new folder ``logs``."""
    folder = deployment.services.folder / f"trial-{time.monotonic_ns()}"
    folder.mkdir()
    config = {
        "strategy": trial.strategy,
        "num-rounds": trial.num_rounds,
        "train-seconds": trial.train_s,
        "folder": str(folder),
    }
    try:
        with deployment.running(config) as run:
            return _Progress(deployment, trial, run, folder).follow()
    except _Failed as error:
        return Report(trial, [str(error)])
    finally:
        if logs is not None:
            _keep_logs(deployment, folder, logs)


def _keep_logs(deployment: Deployment, folder: Path, logs: Path) -> None:
    deployment.journal.move(folder / "journal.log")
    shutil.copytree(folder, logs)
    for run in sorted(deployment.superlink.service.home.glob("runs/*")):
        shutil.move(run, logs / f"run-{run.name}")


class _Progress:
    """Follows a run by its ledger."""

    def __init__(self, deployment: Deployment, trial: Trial, run: Unit, folder: Path) -> None:
        self._deployment = deployment
        self._trial = trial
        self._run = run
        self._folder = folder
        self._ledger = Ledger(folder)

    def follow(self) -> Report:
        """Return the report; raises ``_Failed``."""
        trial = self._trial
        self._settle("the start")
        with recorded(self._deployment) as samples:
            incidents = self._take_steps()
        hurried = math.inf
        if trial.steps:
            hurried = time.time()
            (self._folder / HURRY).touch()
        self._wait_for_end()

        result = read_result(self._folder)
        if result is None:
            raise _Failed(f"the command has ended with code {self._run.exit_code}, and no result")
        trainings = self._ledger.read()
        judgement = judge(trial.strategy, trial.num_rounds, result, trainings, incidents)
        misses = list(judgement.misses)
        if self._run.exit_code != 0:
            misses.append(f"the command has ended with code {self._run.exit_code}")
        if len(incidents) < len(trial.steps):
            misses.append(f"the run has ended after {len(incidents)} of {len(trial.steps)} events")
        if trial.is_soak:
            misses += grown(samples)
        share = share_in_training(trainings, incidents, min(hurried, trainings[-1].ended))
        return Report(trial, misses, judgement, share, result.problems, samples)

    def _take_steps(self) -> list[Incident]:
        incidents = []
        for step in self._trial.steps:
            if wait_until(self._has_ended, step.calm_s):
                break
            incidents.append(self._let_happen(step))
        return incidents

    def _let_happen(self, step: Step) -> Incident:
        event, journal = step.event, self._deployment.journal
        journal.write("event", f"*** {event.name} begins; site {step.site}, if it hits one")
        run_id = self._ledger.read()[-1].run
        began = time.time()
        event.happen(self._deployment, step.seconds, step.site)
        ended = time.time()
        journal.write("event", f"*** {event.name} is over")
        self._settle(event.name, ended, run_id if event.ends_run else None)
        return Incident(
            name=event.name,
            began=began,
            ended=ended,
            able=ended + event.able_after_s,
            settled=time.time(),
            may_lose=event.may_lose(step.site),
        )

    def _settle(self, what: str, since: float = 0.0, dead_run: int | None = None) -> None:
        """Wait until all sites train together for a ServerApp that lives, or the run has ended."""

        def is_settled() -> bool:
            new = [one for one in self._ledger.read() if one.began > since and one.run != dead_run]
            rounds = [{one.round for one in new if one.site == site} for site in SITES]
            return len(set.intersection(*rounds)) >= CALM_ROUNDS or self._has_ended()

        self._wait(is_settled, STUCK_S, f"the sites do not train together after {what}")

    def _wait_for_end(self) -> None:
        while not self._has_ended():
            count = len(self._ledger.read())

            def has_progress(count: int = count) -> bool:
                return self._has_ended() or len(self._ledger.read()) > count

            self._wait(has_progress, STUCK_S, "the run does not end")
            time.sleep(1.0)

    def _has_ended(self) -> bool:
        return self._run.exit_code is not None

    def _wait(self, is_done: Callable[[], bool], limit_s: float, failure: str) -> None:
        if not wait_until(is_done, limit_s):
            last = dict(sorted({one.site: one.round for one in self._ledger.read()}.items()))
            raise _Failed(f"{failure} within {limit_s:g} s; their last rounds: {last}")
