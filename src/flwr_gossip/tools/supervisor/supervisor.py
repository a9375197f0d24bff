"""The supervision loop of ``flwr-gossip run``: submits an app, and resubmits it if its run dies.

It streams each run's log, retries with exponential backoff, and forwards Ctrl-C. All these Flower
runs form one *training*, and resume from its checkpoints. The ``record`` is a file from which a
later command continues the training. ``look`` reads the status file and lock of a ServerApp on this
machine; elsewhere, only Flower's status and the log tell how a run ends.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from flwr_gossip.addons.resume.supervised.notes import (
    FIRST_ATTEMPT,
    PROGRESS,
    SITES_UNUSABLE,
    trainings_folder,
)
from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.flower_internals.bundles import app_files, build_bundle, files_in
from flwr_gossip.server_free.runs.reader import ABORT, STOP
from flwr_gossip.server_free.support.logs import time_text
from flwr_gossip.tools.deploy.installed_apps import remove_if_partial

from .attempts import RunEnd, Seen, ending_of, look
from .flwr_cli import FlowerRun, Flwr, FlwrError, LogStream, Unavailable
from .submission import SubmissionFile

MAX_DEATHS = 5
"""Runs in a row that may die without a new round in the checkpoint."""

_POLL_S = 0.25
_ASK_S = 60.0
"""Seconds between two queries to the SuperLink while the log flows; each starts a process."""
_RETRY_S = 3.0
_LAST_LINES_S = 10.0
_ABORT_S = 20.0
"""Seconds in which an aborted ServerApp ends, unless native code blocks all its threads."""
_REMINDER_S = 30.0
"""A wait is mentioned again after this time, and whenever that has doubled."""

AGAIN = "The same command continues the run."

_NEVER_ANSWERED = (
    "Flower says the same for a wrong address, host name or CA. If the SuperLink is running, press "
    "Ctrl-C, and check address and root-certificates in Flower's config.toml."
)
_NO_ABORT = (
    "If its ServerApp has begun, it ends after the rounds in progress, and this command cannot "
    "abort it. Should a site hang, run flwr-gossip stop twice on the ServerApp's machine, or the "
    "other sites stay busy until the round's timeout."
)
_LOST_FOLDER = (
    "The ServerApp has lost this run's folder, so the training begins again, and epsilon leaves "
    "out the earlier attempts. Keep its FLWR_HOME on a disk that survives a restart."
)


class GaveUp(Exception):
    """The training is unfinished, and nothing more is tried."""


@dataclass(frozen=True, slots=True)
class Submitted:
    """The copy of the app, the hash of its bundle, and options of flwr run."""

    app: Path
    bundle: str
    options: Sequence[str]
    note_results: Callable[[], None]
    """Called regularly while a run is at work."""


@dataclass(frozen=True, slots=True)
class Terminal:
    """The command's connection to its user."""

    show: Callable[[str], None]
    """Prints a line of a run's log."""
    echo: Callable[[str], None]
    """Prints a message of the command."""
    interrupts: Callable[[], int]
    """Returns how often Ctrl-C was pressed."""


class _Log:
    """Shows each log line of a run once, although each new stream restarts at the first line."""

    def __init__(self, flwr: Flwr, run_id: str, show: Callable[[str], None]) -> None:
        self.has_progress = False
        self._open = partial(flwr.log, run_id, self._add)
        self._show = show
        self._num_shown = 0
        self._num_read = 0
        self.is_muted = False
        self.stream: LogStream = self._open()

    def reopen(self) -> None:
        self.stream.close()
        self._num_read = 0
        self.stream = self._open()

    def close(self) -> None:
        self.stream.close()

    def _add(self, line: str) -> None:
        self._num_read += 1
        if self._num_read > self._num_shown:
            self._num_shown = self._num_read
            self.has_progress |= line.endswith(PROGRESS)
            self.is_muted |= line.endswith(SITES_UNUSABLE)
            if not self.is_muted:
                self._show(line)


def _plain_end(seen: Seen, stream: LogStream) -> RunEnd | None:
    """Return the end of a run whose ServerApp and then its log have ended cleanly.

    Only the other ends need a query to the SuperLink.
    """
    if seen.state not in ("completed", "stopped"):
        return None
    is_whole = not stream.has_ended() and stream.has_ended(_LAST_LINES_S)
    return ending_of(None, seen, has_progress=True) if is_whole else None


class Supervisor:
    """Supervises a training until it ends. ``is_up`` means that the SuperLink is known to run."""

    def __init__(
        self, flwr: Flwr, job: Submitted, record: SubmissionFile, terminal: Terminal, is_up: bool
    ) -> None:
        self._flwr = flwr
        self._job = job
        self._record = record
        self._terminal = terminal
        self._folder = trainings_folder() / record.content.training  # if it is on this machine
        # The list shows whether the SuperLink is there, and has an earlier run of this training.
        self._needs_list = not (is_up and record.is_new)
        self._has_answered = False
        self._has_begun = False
        self._has_waited = False  # in the latest call of _runs
        self._interrupts = 0  # those that were dealt with
        self.run_id = record.content.run_id

    def supervise(self) -> RunEnd:
        """Return how the training has ended; raises ``GaveUp`` and ``FlwrError``."""
        deaths = 0
        if self._record.content.is_stopping:  # the earlier command may not have got through
            self._stop()
        while True:
            if not self._record.content.run_id and not self._submit():
                return RunEnd("aborted")
            ending, has_progress = self._follow()
            self._job.note_results()
            # The file also shows a stop by `flwr-gossip stop`.
            is_stopping = self._record.content.is_stopping or (self._folder / STOP).exists()
            if ending.kind == "died" and is_stopping:
                self._stop_in_flower()  # the sites find out from there that the run is gone
                ending = RunEnd("aborted")
            self._close(ending)
            if ending.kind != "died":
                return ending
            deaths = 0 if has_progress else deaths + 1
            if deaths >= MAX_DEATHS:
                raise GaveUp(
                    f"{deaths} runs in a row have died without a new round in a checkpoint, the "
                    f"last because {ending.reason}. Look for the cause, such as too little memory, "
                    f"in the log of the SuperLink's machine. {AGAIN}"
                )
            self._terminal.echo(
                f"Run {self.run_id} has died: {ending.reason}. Submitting it again."
            )
            self._pause(_RETRY_S * (2**deaths - 1))

    def _submit(self) -> bool:
        """Submit a run unless one is alive; return False if Ctrl-C comes first."""
        deadline = time.monotonic() + outages.OUTAGE_S
        refusals = 0
        while True:
            runs = self._runs() if self._needs_list else []
            self._needs_list = True
            # The answer to an earlier submission may have been lost.
            live = [run for run in runs if run.fab_hash == self._job.bundle and run.is_live]
            if live:
                self.run_id = live[0].run_id
                break
            if self._terminal.interrupts():
                return False
            # An earlier attempt may have left the app half installed, if it ran on this machine.
            files = files_in(build_bundle(app_files(self._job.app)))
            remove_if_partial(self._job.bundle, files, self._terminal.echo)
            self._record.update()  # first, so that a later command finds the run by its bundle
            try:
                self.run_id = self._flwr.submit(self._job.app, self._job.options)
                break
            except Unavailable as error:
                if time.monotonic() >= deadline:
                    raise GaveUp(f"{error} {AGAIN}") from None
                self._terminal.echo(f"{error} Trying again.")
                self._pause(_RETRY_S)
            except FlwrError as error:
                if self._record.is_new and not self.run_id:
                    self._record.delete()
                refusals += 1
                if not self.run_id or refusals >= MAX_DEATHS:
                    raise
                # It has accepted this app before, so its database may only be busy.
                self._terminal.echo(f"{error} Trying again.")
                self._pause(_RETRY_S * 2**refusals)
        self._has_answered = True
        self._record.update(run_id=self.run_id)
        self._terminal.echo(f"Started run {self.run_id}.")
        return True

    def _follow(self) -> tuple[RunEnd, bool]:
        """Show the run's log; return how the run ended, and whether it checkpointed new rounds."""
        with closing(_Log(self._flwr, self.run_id, self._show)) as log:
            started_at = asked_at = time.monotonic()
            may_end_plainly = True
            while True:
                time.sleep(_POLL_S)
                self._job.note_results()
                self._pass_on_interrupts()
                seen = look(self._folder, self.run_id)
                if may_end_plainly and seen and not seen.is_alive:
                    may_end_plainly = False
                    if ending := _plain_end(seen, log.stream):
                        return ending, log.has_progress
                is_over = log.stream.has_ended() or (seen is not None and not seen.is_alive)
                if time.monotonic() - asked_at < (_RETRY_S if is_over else _ASK_S):
                    continue
                is_cut = log.stream.has_ended()
                run = next((r for r in self._runs() if r.run_id == self.run_id), None)
                asked_at = time.monotonic()
                ending = ending_of(run, look(self._folder, self.run_id), log.has_progress)
                if run and (self._has_waited or (is_cut and run.is_live)):
                    log.reopen()
                if ending:
                    if run and not (ending.kind == "died" and run.is_live):
                        log.stream.has_ended(_LAST_LINES_S)
                    if log.is_muted and ending.kind == "failed":
                        ending = RunEnd("failed", "it cannot go on with these sites.")
                    return ending, log.has_progress
                if not (run and run.is_live):
                    self._wait_for_server_app()
                elif run.status in ("pending", "starting") and asked_at - started_at >= _REMINDER_S:
                    self._terminal.echo(
                        f"Run {self.run_id} is still {run.status} at the SuperLink."
                    )

    def _show(self, line: str) -> None:
        self._terminal.show(line)
        if line.endswith(FIRST_ATTEMPT):
            if self._has_begun:
                self._terminal.echo(_LOST_FOLDER)
            self._has_begun = True

    def _wait_for_server_app(self) -> None:
        """Wait for a ServerApp on this machine, whose run is over for Flower."""
        self._terminal.echo(
            f"Flower has ended run {self.run_id} and its log. Waiting for its ServerApp, which may "
            "be saving the model, or wait for a site or for its own code. To abort, press Ctrl-C "
            "twice."
        )
        started_at, remind_after_s = time.monotonic(), _REMINDER_S
        while True:
            seen = look(self._folder, self.run_id)
            if seen is None or not seen.is_alive:
                return
            waited_s = time.monotonic() - started_at
            if waited_s >= outages.OUTAGE_S:
                raise GaveUp(
                    f"the ServerApp of run {self.run_id} is still there {time_text(waited_s)} "
                    f"after Flower has ended the run. End its process. {AGAIN}"
                )
            if waited_s >= remind_after_s:
                remind_after_s = 2 * waited_s
                self._terminal.echo(
                    f"Still waiting for the ServerApp after {time_text(waited_s)}, at most for "
                    f"{time_text(outages.OUTAGE_S)}."
                )
            self._pass_on_interrupts()
            time.sleep(_POLL_S)

    def _close(self, ending: RunEnd) -> None:
        """Record the end of a run. The command keeps or deletes the training."""
        if ending.kind == "died":
            # Flower takes a minute to notice, and would still deliver the run's messages. Until
            # this is written, "stopped" could only be the user's doing.
            self._record.update(run_id="")
            self._stop_in_flower()
        for name in (STOP, ABORT):
            (self._folder / name).unlink(missing_ok=True)
        self._record.update(run_id="", is_stopping=False)

    def _pass_on_interrupts(self) -> None:
        """Stop the run at the first Ctrl-C, and abort it at the second one."""
        count, earlier = self._terminal.interrupts(), self._interrupts
        if count == earlier:
            return
        self._interrupts = count
        self._record.update(is_stopping=True)
        if not earlier:
            self._stop()
        if count > 1:
            self._abort()

    def _has_server_app(self) -> bool:
        seen = look(self._folder, self.run_id)
        return seen is not None and seen.is_alive

    def _stop(self) -> None:
        if self._has_server_app():
            (self._folder / STOP).touch()  # unlike flwr stop, this lets the log go on
            self._terminal.echo(
                "Stopping after the rounds in progress; the model is kept. Press Ctrl-C again to "
                "abort."
            )
            return
        self._terminal.echo(f"Stopping run {self.run_id}. {_NO_ABORT}")
        try:
            self._flwr.stop(self.run_id)
        except FlwrError as error:
            self._terminal.echo(str(error))

    def _abort(self) -> None:
        """End a ServerApp on this machine; raise ``KeyboardInterrupt`` to leave any other."""
        if self._has_server_app():
            (self._folder / ABORT).touch()
            self._terminal.echo("Aborting; the last checkpoint stays.")
            self._pause(_ABORT_S, until=lambda: not self._has_server_app())
            if not self._has_server_app():
                return
            self._terminal.echo("The ServerApp has not ended yet. If it stays, end its process.")
        self._stop_in_flower()
        raise KeyboardInterrupt

    def _stop_in_flower(self) -> None:
        with suppress(FlwrError):  # the run may be over, or the SuperLink away
            self._flwr.stop(self.run_id)

    def _runs(self) -> list[FlowerRun]:
        """Return the SuperLink's runs, once it answers."""
        started_at = time.monotonic()
        interrupts = self._interrupts
        remind_after_s = 0.0
        self._has_waited = False
        while True:
            try:
                runs = self._flwr.runs()
                break
            except FlwrError as error:
                if not (self._has_answered or isinstance(error, Unavailable)):
                    raise  # a mistake in the connection's name or options
                waited_s = time.monotonic() - started_at
                if waited_s >= outages.OUTAGE_S:
                    text = f"the SuperLink has been away for {time_text(waited_s)}. Start it."
                    raise GaveUp(f"{text} {AGAIN}") from None
                if waited_s >= remind_after_s:
                    remind_after_s = max(_REMINDER_S, 2 * waited_s)
                    since = f" since {time_text(waited_s)}" if self._has_waited else ""
                    self._terminal.echo(f"Waiting for the SuperLink{since}: {error}")
                if not (self._has_answered or self._has_waited):
                    self._terminal.echo(_NEVER_ANSWERED)
                self._has_waited = True
            self._pause(min(10 * _RETRY_S, _RETRY_S + waited_s / 20))
            if self._terminal.interrupts() > interrupts:
                if self._record.content.run_id:
                    self._pass_on_interrupts()
                raise KeyboardInterrupt
        if self._has_waited:
            self._terminal.echo("The SuperLink answers.")
        self._has_answered = True
        return runs

    def _pause(self, seconds: float, until: Callable[[], bool] = lambda: False) -> None:
        end = time.monotonic() + seconds
        while time.monotonic() < end and self._terminal.interrupts() == self._interrupts:
            if until():
                return
            time.sleep(min(_POLL_S, seconds))
