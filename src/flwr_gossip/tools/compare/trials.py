"""Runs the trials of ``flwr-gossip compare`` in parallel, and caches their results on disk.

A trial simulates one strategy with one network seed. Later calls of the command reuse its result.
"""

from __future__ import annotations

import hashlib
import shutil
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Protocol

import msgspec

from flwr_gossip.server_free.runs.reader import CONFIG
from flwr_gossip.tools.report.judge import Finish

from .runners import Runner
from .values import LOG, RESULT, Goal, Trial, TrialResult

_TICK_S = 0.5
UNFINISHED = "unfinished-trial-"


@dataclass(frozen=True)
class FinishedTrial:
    """A trial with its result, and the folder that has its files."""

    trial: Trial
    result: TrialResult
    folder: Path
    is_reused: bool = False

    @property
    def run_folder(self) -> Path | None:
        """The folder for the report; None if the trial has failed."""
        config = None if self.result.error else next(self.folder.glob(f"*/{CONFIG}"), None)
        return config and config.parent

    @property
    def log(self) -> Path:
        """The file with all that the app has printed."""
        return self.folder / LOG

    def values(self, metric: str) -> list[float]:
        """Return a metric in the evaluations that have it."""
        return [point.metrics[metric] for point in self.result.curve if metric in point.metrics]

    def finish(self, goal: Goal) -> Finish:
        """Return the run's time to the goal, for ranking. A failed run counts as slow."""
        values = self.values(goal.metric)
        gain = max((-value if goal.is_loss else value for value in values), default=-inf)
        if point := self.result.arrival(goal):
            return Finish(point.seconds, point.not_before or point.seconds, gain)
        return Finish(inf, self._tried_s(), gain)

    def _tried_s(self) -> float:
        """Return the time up to which it is known that the run had no further model."""
        trial, result = self.trial, self.result
        if not (result.curve and result.strategy):
            return trial.max_seconds or inf
        last = result.curve[-1]
        has_rounds_left = last.round < (trial.num_rounds or result.strategy.num_rounds)
        if trial.max_seconds and has_rounds_left and not result.was_cut:
            return trial.max_seconds  # the next round would not have fitted
        return last.seconds


class Progress(Protocol):
    """Receives progress updates about the trials."""

    def add(self, finished: FinishedTrial) -> None:
        """Record a finished trial."""

    def show(self, num_open: int) -> None:
        """Show the state, in which ``num_open`` trials of the current stage have no result."""


class Trials:
    """The trials of one comparison, with their files in ``folder``.

    ``digest`` stands for all that a result depends on beside its :class:`.Trial`. After
    ``deadline``, a value of ``time.monotonic``, no trial runs any more.
    """

    def __init__(
        self, folder: Path, digest: str, runner: Runner, progress: Progress, deadline: float = inf
    ) -> None:
        self._folder = folder
        self._digest = digest
        self._runner = runner
        self._progress = progress
        self._deadline = deadline
        for leftover in folder.glob(f"{UNFINISHED}*"):
            shutil.rmtree(leftover, ignore_errors=True)

    @property
    def width(self) -> int:
        """The number of trials that run at once."""
        return self._runner.width

    def seconds_left(self) -> float:
        """Return the remaining time budget."""
        return self._deadline - time.monotonic()

    def run(self, trials: Sequence[Trial]) -> list[FinishedTrial]:
        """Return the results in order, omitting trials that the time budget has cut off."""
        done = {i: finished for i, trial in enumerate(trials) if (finished := self.stored(trial))}
        for finished in done.values():
            self._progress.add(finished)
        pending = [i for i in range(len(trials)) if i not in done and self.seconds_left() > 0]
        with ThreadPoolExecutor(self.width) as threads:
            running = {threads.submit(self._run, trials[i]): i for i in pending}
            try:
                while running and self.seconds_left() > 0:
                    self._progress.show(len(running))
                    for future in wait(running, _TICK_S, FIRST_COMPLETED).done:
                        done[running.pop(future)] = future.result()
                        self._progress.add(future.result())
            finally:
                if running:  # by the budget, or by Ctrl-C
                    threads.shutdown(wait=False, cancel_futures=True)
                    self._runner.close()
        return [done[i] for i in sorted(done)]

    def stored(self, trial: Trial) -> FinishedTrial | None:
        """Return the cached result, if any. Failures are retried, as they may have been fixed."""
        for was_cut in (False, True):
            folder = self._folder_of(trial, was_cut)
            with suppress(OSError, msgspec.MsgspecError):
                result = _read(folder)
                cached = FinishedTrial(trial, result, folder, is_reused=True)
                if cached.run_folder or result.cause == "too slow":
                    return cached
        return None

    def _run(self, trial: Trial) -> FinishedTrial:
        unfinished = Path(tempfile.mkdtemp(prefix=UNFINISHED, dir=self._folder))
        failure = self._runner.run(trial, unfinished)
        result = TrialResult(error=failure, cause="lost") if failure else _read(unfinished)
        folder = self._folder_of(trial, result.was_cut)
        shutil.rmtree(folder, ignore_errors=True)
        unfinished.rename(folder)
        return FinishedTrial(trial, result, folder)

    def _folder_of(self, trial: Trial, was_cut: bool) -> Path:
        """Return a trial's folder. The budget matters only if it has ended the run."""
        described = trial if was_cut else msgspec.structs.replace(trial, budget_s=None)
        name = hashlib.sha256(self._digest.encode() + msgspec.json.encode(described)).hexdigest()
        return self._folder / f"trial-{name[:16]}"


def _read(folder: Path) -> TrialResult:
    return msgspec.json.decode((folder / RESULT).read_bytes(), type=TrialResult)
