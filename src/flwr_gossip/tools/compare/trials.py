"""Runs the trials of ``flwr-gossip compare`` in parallel, and caches their results on disk.

A trial simulates one strategy with one network seed. Later calls of the command reuse its result.
"""

from __future__ import annotations

import hashlib
import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path

import msgspec

from flwr_gossip.server_free.runs.reader import CONFIG
from flwr_gossip.server_free.support.logs import format_count, time_text
from flwr_gossip.tools.report.judge import Finish

from .runners import Runner
from .values import LOG, RESULT, UNFINISHED, Goal, Trial, TrialResult

_TICK_S = 0.5  # on Windows, Ctrl-C interrupts no wait
INTERRUPTED, OUT_OF_BUDGET = "The command was interrupted", "The budget has run out"


@dataclass(frozen=True)
class FinishedTrial:
    """A trial with its result, and the folder that has its files."""

    trial: Trial
    result: TrialResult
    folder: Path
    is_reused: bool = False

    @property
    def has_failed(self) -> bool:
        """True if it has ended with an error, other than that no round fits into its time."""
        return bool(self.result.error) and self.result.cause != "too slow"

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

    def time_text(self, goal: Goal) -> str:
        """Return the run's time to the goal for the table, or the limit at which it has ended."""
        if self.has_failed:
            return "failed"
        if point := self.result.arrival(goal):
            return time_text(point.seconds)
        if self._tried_s() == self.trial.max_seconds:
            return f"> {time_text(self._tried_s())}"
        return f"> {format_count(len(self.result.local_updates), 'round')}"

    def _tried_s(self) -> float:
        """Return the time up to which it is known that the run had no further model."""
        trial, result = self.trial, self.result
        if not (result.curve and result.strategy):
            return trial.max_seconds or inf
        # The curve may end earlier than the run, since an app need not evaluate every round.
        num_rounds = trial.num_rounds or result.strategy.num_rounds
        if trial.max_seconds and len(result.local_updates) < num_rounds:
            return trial.max_seconds  # the next round would not have fitted
        return result.curve[-1].seconds


class Trials:
    """The trials of one comparison, with their files in ``folder``.

    ``digest`` stands for all that a result depends on beside its :class:`.Trial`. After
    ``deadline``, a value of ``time.monotonic``, or after Ctrl-C, no trial runs any more.
    ``stopped_by`` then says which of the two it was.
    """

    def __init__(self, folder: Path, digest: str, runner: Runner, deadline: float = inf) -> None:
        self._folder = folder
        self._digest = digest
        self._runner = runner
        self._deadline = deadline
        self.stopped_by = ""
        for leftover in folder.glob(f"{UNFINISHED}*"):
            shutil.rmtree(leftover, ignore_errors=True)

    def run(
        self, trials: Sequence[Trial], on_result: Callable[[FinishedTrial], None] = lambda _: None
    ) -> list[FinishedTrial]:
        """Return the trials that have finished. ``on_result`` gets each as soon as it has."""
        if self.stopped_by:
            return []
        stored = [self._stored(trial) for trial in trials]
        done = [finished for finished in stored if finished]
        for finished in done:
            on_result(finished)
        pending = [trial for trial, finished in zip(trials, stored, strict=True) if not finished]
        with ThreadPoolExecutor(self._runner.width) as threads:
            try:
                running = {threads.submit(self._run, trial) for trial in pending}
                while running and time.monotonic() < self._deadline:
                    ended, running = wait(running, _TICK_S, FIRST_COMPLETED)
                    for future in ended:
                        done.append(future.result())
                        on_result(done[-1])
                if running:
                    self.stopped_by = OUT_OF_BUDGET
            except KeyboardInterrupt:
                self.stopped_by = INTERRUPTED
            finally:
                if len(done) < len(trials):
                    threads.shutdown(wait=False, cancel_futures=True)
                    self._runner.close()
        return done

    def _stored(self, trial: Trial) -> FinishedTrial | None:
        """Return the cached result, if any. Failures are retried, as they may have been fixed."""
        folder = self._folder_of(trial)
        with suppress(OSError, msgspec.MsgspecError):
            cached = FinishedTrial(trial, _read(folder), folder, is_reused=True)
            if cached.run_folder or cached.result.cause in ("too slow", "refused"):
                return cached
        return None

    def _run(self, trial: Trial) -> FinishedTrial:
        unfinished = Path(tempfile.mkdtemp(prefix=UNFINISHED, dir=self._folder))
        failure = self._runner.run(trial, unfinished)
        result = TrialResult(error=failure, cause="lost") if failure else _read(unfinished)
        folder = self._folder_of(trial)
        shutil.rmtree(folder, ignore_errors=True)
        unfinished.rename(folder)
        return FinishedTrial(trial, result, folder)

    def _folder_of(self, trial: Trial) -> Path:
        name = hashlib.sha256(self._digest.encode() + msgspec.json.encode(trial)).hexdigest()
        return self._folder / f"trial-{name[:16]}"


def _read(folder: Path) -> TrialResult:
    return msgspec.json.decode((folder / RESULT).read_bytes(), type=TrialResult)
