"""The commands ``flwr-gossip watch``, ``remove``, ``report`` and ``models``.

They work on run folders and saved models. ``remove`` reaches a running ServerApp through a file
that it writes into its run folder.

The public functions with Typer's annotations are the commands; see :mod:`.app`.
"""

from __future__ import annotations

import json
import os
import sys
import time
import webbrowser
from contextlib import nullcontext
from datetime import datetime
from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.server_free.arrays.models import short
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.display import Show, line_printer, run_display
from flwr_gossip.server_free.runs.pending import read_pending
from flwr_gossip.server_free.runs.reader import (
    ALONE,
    CONFIG,
    METRICS,
    REMOVED,
    RunConfig,
    Tail,
    read_config,
)
from flwr_gossip.server_free.runs.rows import EndRow
from flwr_gossip.server_free.runs.saved_models import list_models, sites_folder
from flwr_gossip.server_free.runs.writer import RUNS_VARIABLE, is_held
from flwr_gossip.server_free.support.logs import format_list, printable, sanitize, time_text
from flwr_gossip.server_free.support.names import identity_of, name_in
from flwr_gossip.server_free.support.platforms import is_windows
from flwr_gossip.tools.deploy.commands import revoke_site
from flwr_gossip.tools.deploy.sites import has_coordinator

POLL_S = 0.5

NOTE_S = 30.0
"""The interval between two lines of estimated progress, if the output is not a terminal."""
SILENCE_S = 300.0
"""The user is told when a run has written nothing for this long."""

_KILLED = (
    "The run stopped unexpectedly: its process was killed, or its machine went down. The folder "
    "has the results up to then."
)


def watch_run(
    run: Annotated[Path | None, typer.Argument(metavar="[RUN]")] = None,
    web: Annotated[
        bool, typer.Option("--web", help="Show the report as a web page that follows the run.")
    ] = False,
) -> int:
    """Follow the progress of a run until it ends.

    RUN is the folder that a run prints when it starts. By default it is the newest run in ./runs,
    or in $FLWR_GOSSIP_RUNS if that is set. If that run has ended, the command waits for the next.

    Shows rounds, active nodes, losses and accuracies, consensus distance, bytes, missing nodes and
    the remaining time. If the output is not a terminal, prints a line for each change. Ctrl-C stops
    watching; the run continues.
    """
    if web:
        from .web import watch_in_browser

        if run is not None:
            read_config(run)  # raises an error if it is no run
        watch_in_browser(_newest_run if run is None else lambda: run)
        return 0
    folder = (_await_run() if run is None else run.expanduser()).absolute()
    config = read_config(folder)
    echo(f"{folder}, started {_age(config.started)}")
    is_live = sys.stdout.isatty()
    live = run_display(config, True, sys.stdout, lambda: _in_progress(folder))
    try:
        with live if is_live else nullcontext(line_printer(config)) as show:
            end = _follow(folder, show, prints_progress=not is_live)
    except KeyboardInterrupt:
        print("Stopped watching; the run continues.")
        return 0
    if end.status == "finished":
        print("Finished.")
        return 0
    echo(_KILLED if end.status == "running" else f"Failed: {end.error}")
    return 1


def echo(line: str) -> None:
    """Print a line that quotes a run or a saved model, which may contain anything a site sent."""
    print(printable(line), flush=True)


def _newest_run() -> Path:
    """Return the most recently written run in ``$FLWR_GOSSIP_RUNS``, or else in ``./runs``."""
    parent = _runs_folder()
    newest = _newest(parent)
    if newest is None:
        raise RunError(
            f"there is no run under {parent}. Give the folder that a run prints when it starts, or "
            f"set {RUNS_VARIABLE} to the folder that contains your runs."
        )
    return newest


def _runs_folder() -> Path:
    return Path(os.environ.get(RUNS_VARIABLE) or "runs").expanduser().absolute()


def _newest(parent: Path) -> Path | None:
    newest = max(parent.glob(f"*/{CONFIG}"), key=_modified_at, default=None)
    return newest.parent if newest else None


def _await_run() -> Path:
    """Return the newest run if it is active; otherwise print its age and wait for the next run."""
    parent = _runs_folder()
    last = _newest(parent)
    if last and is_held(last) is not False and read_config(last).status == "running":
        return last
    if last:
        echo(f"The last run started {_age(read_config(last).started)} and has ended: {last}")
    print(f"Waiting for a new run in {parent}", flush=True)
    while (newest := _newest(parent)) is None or newest == last:
        time.sleep(POLL_S)
    return newest


def _age(start: str) -> str:
    """Return the time since ``start``, which is in ISO 8601, such as "5 min 3 s ago"."""
    try:
        seconds = time.time() - datetime.fromisoformat(start).timestamp()
    except (ValueError, OverflowError, OSError):  # save_result does not know the start
        return "at an unknown time"
    return f"{time_text(max(0, round(seconds)))} ago"


def _modified_at(config: Path) -> float:
    metrics = config.with_name(METRICS)
    return max(path.stat().st_mtime for path in (config, metrics) if path.exists())


def _in_progress(folder: Path) -> str:
    """Return the estimated progress within a long segment, or ""."""
    pending = read_pending(folder)
    return pending.describe(time.time()) if pending else ""


def _follow(folder: Path, show: Show, prints_progress: bool) -> EndRow | RunConfig:
    """Pass new rows to ``show`` until the run ends; return its last row or else its config."""
    tail = Tail(folder / METRICS)
    last_change, has_warned = time.monotonic(), False
    next_print_at = 0.0
    while True:
        # Check the lock before reading: once it is free, all rows have been written. The other way
        # round, rows written between the two steps would be missed.
        is_locked = is_held(folder)
        rows = tail.read()
        if rows:
            last_change, has_warned = time.monotonic(), False
            show(rows)
        for row in rows:
            if isinstance(row, EndRow):
                return row
        if is_locked is False:  # None: the file system cannot tell, so keep watching
            return read_config(folder)
        if progress := _in_progress(folder):
            last_change = time.monotonic()
            if prints_progress and last_change >= next_print_at:
                next_print_at = last_change + NOTE_S
                echo(progress)
        if not has_warned and time.monotonic() - last_change > SILENCE_S:
            has_warned = True
            print(f"Nothing new for {time_text(SILENCE_S)}; still watching.", flush=True)
        time.sleep(POLL_S)


def remove_node(
    site: Annotated[str, typer.Argument(metavar="SITE")],
    run: Annotated[Path | None, typer.Argument(metavar="[RUN]")] = None,
    revoke: Annotated[
        bool,
        typer.Option("--revoke", help="Revoke its invitation, and remove it from all runs."),
    ] = False,
) -> None:
    """Remove a site from a run for good, or from the deployment.

    SITE is its name or, if the sites have none, its partition-id. RUN is as for the command stop.

    The site finishes the rounds that it is working on. After these it trains no more, the other
    peers refuse it, and it does not get the final model.
    """
    if revoke:
        if run is not None:
            raise RunError("--revoke removes the site from all runs. Leave RUN out.")
        revoke_site(site)
        return
    try:
        folder, config = active_run(run)
    except RunError as error:
        advice = " To remove the site from the deployment, add --revoke." * has_coordinator()
        raise RunError(f"{error}{advice}") from None
    if not config.plan_json or not config.nodes:
        raise RunError(f"the run in {folder} has no peers, so no site can be removed from it.")
    named = {identity_of(site), f"partition-id {site}"}.intersection(config.nodes)
    if not named:
        sites = format_list([name_in(identity) or identity for identity in config.nodes])
        raise RunError(f"SITE is {site!r}, but the run in {folder} has {sites}.")
    with (folder / REMOVED).open("a", encoding="utf-8") as file:
        file.write(f"{min(named)}\n")
    who = name_in(min(named)) or f"The site with {min(named)}"
    echo(
        f"{who} leaves the run in {folder} after the rounds in progress. The run's log confirms it."
    )


def active_run(run: Path | None) -> tuple[Path, RunConfig]:
    """Return the folder and the config of a run; raise ``RunError`` if it has ended."""
    folder = (only_active_run() if run is None else run.expanduser()).absolute()
    config = read_config(folder)
    if config.status != "running" or is_held(folder) is False:
        raise RunError(f"the run in {folder} has ended already.")
    return folder, config


def active_folders() -> list[Path]:
    """Return the folders of the active runs. A run that waits for its nodes has an empty one."""
    parent = _runs_folder()
    return sorted(filter(is_held, [*parent.glob("*/"), *parent.glob(f"*/{ALONE}/")]))


def only_active_run() -> Path:
    """Return the folder of the active run; raise ``RunError`` unless there is exactly one."""
    if is_windows():  # no lock shows which run is active
        raise RunError("on Windows, give the folder that the run printed when it started.")
    parent = _runs_folder()
    active = [str(folder.relative_to(parent)) for folder in active_folders()]
    if len(active) != 1:
        which = (
            f"{len(active)} runs are active, {format_list(active)}"
            if active
            else "no run is active"
        )
        raise RunError(f"in {parent}, {which}. Give the folder of the run.")
    return parent / active[0]


def make_report(
    runs: Annotated[list[Path] | None, typer.Argument(metavar="[RUN ...]")] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.html",
            help="File to write. By default report.html in the run's folder, or in the current "
            "folder for several runs.",
        ),
    ] = None,
    png: Annotated[
        Path | None,
        typer.Option(metavar="DIR", help="Also save each chart as a PNG file in DIR."),
    ] = None,
    browser: Annotated[
        bool, typer.Option("--open", help="Show the report in the web browser.")
    ] = False,
    target: Annotated[
        str | None,
        typer.Option(
            metavar="[METRIC=]VALUE",
            help="For runs on a simulated network: the value to reach, such as 90% or loss=0.3. "
            "By default close to the best of the run with a server.",
        ),
    ] = None,
) -> None:
    """Create an HTML report about a run, or compare several runs.

    RUN is the folder of a run, by default the newest one in ./runs, or in $FLWR_GOSSIP_RUNS if that
    is set.

    The report shows the result, failures, nodes with problems and what the run cost. It is a
    single file that works offline. For runs on a simulated network, it first says which one is
    faster.
    """
    from flwr_gossip.tools.report import read_all, write_pngs, write_report
    from flwr_gossip.tools.report.race import race_of
    from flwr_gossip.tools.report.verdicts import notes

    runs = [run.expanduser() for run in runs or [_newest_run()]]
    is_single_run = len(runs) == 1 and runs[0].is_dir()
    page = (out or (runs[0] if is_single_run else Path()) / "report.html").expanduser()
    early = [run for run in runs if _ended_early(run)]
    if 0 < len(early) < len(runs):
        names = format_list([printable(run.name) for run in early])
        print(f"skipped, since no round was finished there: {names}", file=sys.stderr)
        runs = [run for run in runs if run not in early]
    run_data = read_all(runs)
    write_report(run_data, page, target)
    if race := race_of(run_data, target):
        for line in (race.answer, *race.warnings, *race.remarks):
            echo(line)
    for line in notes(run_data):
        echo(line)
    echo(f"report: {page.resolve()}")
    if png is not None:
        written = write_pngs(run_data, png.expanduser(), target)
        print(f"{len(written)} pictures: {png.expanduser().resolve()}")
    if browser and not webbrowser.open(page.resolve().as_uri()):
        print("No browser was found: open the file yourself.", file=sys.stderr)


def show_models(folder: Annotated[Path, typer.Argument(metavar="[DIR]")] = Path()) -> None:
    """List the saved final models: their run, round, date, digest and metrics.

    DIR is the folder of `--save-models`, or one that contains run folders. By default, this lists
    the models that the sites on this machine have saved, and those in the current folder and in
    ./runs. Sites whose models have the same digest have the same model.
    """
    folders = [folder.expanduser().absolute()]
    if folder == Path():
        folders += [_runs_folder(), sites_folder()]
        folders = [f for f in folders if os.access(f, os.R_OK | os.X_OK)] or folders[-1:]
    models = {path: info for f in folders for path, info in list_models(f).items()}
    if not models:
        searched = " or ".join(dict.fromkeys(map(str, folders)))
        raise RunError(
            f"there is no saved model in {searched}. Give the folder of --save-models, or one that "
            "contains run folders."
        )
    for path, info in sorted(models.items(), key=lambda pair: pair[1].saved):
        metrics = ", ".join(
            f"{name} {value:.4g}"
            for name, value in info.metrics.items()
            if isinstance(value, int | float) and name != "num-examples"
        )
        when = f"{info.saved.astimezone():%Y-%m-%d %H:%M}"
        run = f"{info.strategy}, run {info.run}" if info.run else info.strategy
        echo(f"{when}  digest {short(info.digest)}  {sanitize(run)}, round {info.round}")
        echo(f"    {path}{metrics and f': {metrics}'}")


def _ended_early(folder: Path) -> bool:
    """Return whether a run ended before it wrote the metrics of a round."""
    if not folder.is_dir() or any(folder.glob(f"*/{CONFIG}")):
        return False  # no run, or a folder of runs: reading it gives a clear error
    try:
        with (folder / METRICS).open("rb") as file:
            first = file.readline()
            return not first.endswith(b"\n") or json.loads(first)["kind"] == "end"
    except OSError:
        return True
    except (ValueError, LookupError, TypeError, RecursionError):
        return False  # reading it gives a clear error
