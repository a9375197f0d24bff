"""The main function of ``flwr-gossip compare``: copy the project, run the trials, and report.

A *trial* is a simulated run with one strategy, timed until a metric reaches the target. If no
metric gives a target, the command stops after the run of the project's own strategy. After Ctrl-C
or ``--budget-seconds``, it shows the trials that have finished.
"""

from __future__ import annotations

import hashlib
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path

import msgspec

from flwr_gossip.server_free.errors import PlanError, RunError
from flwr_gossip.server_free.files import flower_home
from flwr_gossip.server_free.runs.ignore_files import hide_output
from flwr_gossip.server_free.support.logs import format_list
from flwr_gossip.server_free.support.termination import interrupt, on_termination
from flwr_gossip.server_free.support.validation import check_int, check_number, check_size
from flwr_gossip.server_free.support.versions import untested_flower
from flwr_gossip.tools.cli.network_flags import NetworkFlags
from flwr_gossip.tools.cli.node_configs import node_configs
from flwr_gossip.tools.deploy.programs import locked
from flwr_gossip.tools.report import RunData, read_all, write_report
from flwr_gossip.tools.report.run_data import SERVED, plain

from . import overlays
from .answer import Answer, answer_of
from .leaderboard import Leaderboard
from .output import explanation, print_answer, print_progress
from .project import AppFlags, ProjectCopy, copy_project
from .race import Race
from .runners import LocalRunner, RayRunner, Runner, num_cores
from .trials import INTERRUPTED, Trials
from .values import REPORT, STAMPS, UNFINISHED, Goal

_EXIT_INCOMPLETE, _EXIT_INTERRUPTED = 1, 130


@dataclass(frozen=True)
class CompareFlags:
    """The arguments of the command."""

    project: Path
    app: AppFlags
    network: NetworkFlags
    target: str | None
    budget_s: float | None
    out: Path | None
    workers: int | None
    ray: bool

    def check(self) -> None:
        """Raise ``PlanError`` for an invalid flag."""
        check_size("--nodes", check_int("--nodes", self.app.nodes, minimum=2))
        if self.network.network is None:
            raise PlanError("--network is missing; give lan, sites, home, mobile or a file.")
        if self.budget_s is not None:
            check_number("--budget-seconds", self.budget_s, above=0.0)
        if self.workers is not None:
            check_int("--workers", self.workers)
            if self.ray:
                raise PlanError("--workers does not go with --ray, which uses all cores.")
        if self.app.node_config:
            node_configs(self.app.node_config, self.app.nodes)

    def folder(self) -> Path:
        """Return the folder for the results; the default is outside of the project."""
        if self.out:
            return self.out.expanduser().absolute()
        project = self.project.resolve()
        flags = repr((project, self.app, self.network, self.target))
        name = f"{project.name}-{hashlib.sha256(flags.encode()).hexdigest()[:8]}"
        return flower_home().absolute() / "gossip" / "compare" / name


def compare(request: CompareFlags, as_json: bool) -> int:
    """Run a comparison, print its answer, and return the exit code."""
    if note := untested_flower():
        print(note, file=sys.stderr)
    try:
        with on_termination(interrupt):  # so that the copy of the project is deleted
            answer, stopped_by = _answer_to(request)
    except KeyboardInterrupt:  # while no trial was running
        print("Interrupted. The same command goes on from the finished runs.", file=sys.stderr)
        return _EXIT_INTERRUPTED
    if as_json:
        print(msgspec.json.format(msgspec.json.encode(answer)).decode())
    else:
        print_answer(answer)
    if stopped_by == INTERRUPTED:
        return _EXIT_INTERRUPTED
    return _EXIT_INCOMPLETE if answer.verdict == "incomplete" else 0


def _answer_to(request: CompareFlags) -> tuple[Answer, str]:
    """Run a comparison and write its report; also return what has stopped it, if anything."""
    started_at = time.monotonic()
    request.check()
    network = request.network.build()
    network.check(request.app.nodes)
    folder = request.folder()
    with ExitStack() as stack:
        # Windows cannot delete a folder that a child of a trial still uses.
        scratch = stack.enter_context(
            tempfile.TemporaryDirectory(prefix="flwr-gossip-compare-", ignore_cleanup_errors=True)
        )
        copy = copy_project(request.project, Path(scratch), request.app, request.network, folder)
        for note in copy.notes:
            print_progress(note)
        stack.enter_context(_locked(folder))
        digest = _digest_of_runs(copy.stamps, folder)
        runner = stack.enter_context(closing(_runner(request, copy)))
        trials = Trials(folder, digest, runner, started_at + (request.budget_s or inf))
        max_seconds = request.network.max_seconds
        race = Race(
            trials, copy.setup, network, request.target, max_seconds, copy.has_added_wrapper
        )
        board = race.play()
        answer = answer_of(board, trials.stopped_by)
        assumptions = [request.network.assumptions(), *answer.assumptions]
        answer = msgspec.structs.replace(answer, assumptions=assumptions)
        if board:
            with suppress(KeyboardInterrupt):  # the charts take seconds, and the table needs none
                _write_report(board, answer, folder / REPORT)
                answer = msgspec.structs.replace(answer, report=str(folder / REPORT))
    return answer, trials.stopped_by


def _digest_of_runs(stamps: dict[str, str], folder: Path) -> str:
    """Store the stamps and return their digest; say whether the earlier runs have the same."""
    file = folder / STAMPS
    with suppress(FileNotFoundError, msgspec.MsgspecError):
        stored = msgspec.json.decode(file.read_bytes(), type=dict[str, str])
        names = sorted({name for name, _ in stored.items() ^ stamps.items()})
        if changed := format_list(names, 3):
            print_progress(f"Earlier runs cannot be reused, because of changes to {changed}.")
        else:
            print_progress(f"Reusing the finished runs in {folder}; delete it to start anew.")
    encoded = msgspec.json.encode(stamps, order="sorted")
    file.write_bytes(encoded)
    return hashlib.sha256(encoded).hexdigest()


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise RunError(f"{folder} cannot be created: {error.strerror}. Give --out.") from None
    hide_output(folder, ["trial-*/", f"{UNFINISHED}*/", REPORT, STAMPS])
    refusal = "{}. Wait for that comparison, or give another --out."
    with ExitStack() as stack:
        with suppress(OSError):  # this system has no locks
            stack.enter_context(locked(folder, 0.0, refusal))
        yield


def _runner(request: CompareFlags, copy: ProjectCopy) -> Runner:
    project = request.project.resolve()
    if obstacle := overlays.obstacle():
        print_progress(f"What the app writes by an absolute path is not discarded: {obstacle}.")
    if request.ray:
        return RayRunner(copy.folder, copy.libraries, project)
    width = request.workers or min(num_cores(), 4)
    return LocalRunner(copy.folder, copy.libraries, width, project)


def _write_report(board: Leaderboard, answer: Answer, file: Path) -> None:
    named = [
        (folder, row.label)
        for row in answer.rows
        for run in board.runs(row.settings)
        if (folder := run.run_folder)
    ]
    runs = read_all([folder for folder, _ in named])
    goal = board.goal
    runs = [_for_report(run, name, goal) for run, (_, name) in zip(runs, named, strict=True)]
    code = "\n".join(answer.code)
    lines = [answer.headline, explanation(answer), code and f"    {code}"]
    lines += [*answer.warnings, *answer.assumptions[1:]]
    target = repr(goal.value)
    write_report(runs, file, target, answer=[line for line in lines if line])


def _for_report(run_data: RunData, name: str, goal: Goal) -> RunData:
    """Return a run with its candidate's name, and with only the goal's metric."""
    metric = plain(goal.metric, 40) + SERVED
    evaluations = tuple(
        replace(evaluation, metrics={metric: evaluation.metrics[metric]})
        for evaluation in run_data.evaluations
        if metric in evaluation.metrics
    )
    return replace(run_data, name=name, evaluations=evaluations)
