"""The output of ``flwr-gossip compare``: the progress on stderr, and the answer on stdout.

The progress counts *trials* (simulated runs). The answer is a table of strategies, and advice.
"""

from __future__ import annotations

import sys
import textwrap
import time
from math import isfinite
from statistics import fmean, median

from rich.console import Console
from rich.table import Table
from rich.text import Text

from flwr_gossip.server_free.support.logs import format_count, printable, size_text, time_text
from flwr_gossip.tools.report.judge import range_text
from flwr_gossip.tools.report.targets import target_text

from .answer import Answer, CandidateRow
from .trials import FinishedTrial

_LINE_EVERY_S = 10.0
_WIDTH = 100


class ProgressLine:
    """Shows the trials and the time left. Outside a terminal, it prints at most every 10 s."""

    def __init__(self, num_workers: int, budget_s: float | None) -> None:
        self._console = Console(stderr=True, highlight=False)
        self._num_workers = num_workers
        self._budget_s = budget_s
        self._started_at = self._printed = self._last_end = time.monotonic()
        self._finished: list[FinishedTrial] = []
        self._num_later = 0
        self._status = self._console.status("") if self._console.is_terminal else None

    def __enter__(self) -> ProgressLine:
        """Show the line."""
        if self._status:
            self._status.start()
        return self

    def __exit__(self, *_: object) -> None:
        """Remove the line, and say if earlier results were used."""
        if self._status:
            self._status.stop()
        if count := sum(run.is_reused for run in self._finished):
            folder = self._finished[0].folder.parent
            text = f"Reused {format_count(count, 'run')} from {folder}; delete it to start anew."
            print(printable(text), file=sys.stderr)

    def begin_stage(self, num_later: int) -> None:
        """Record how many trials are expected after this stage."""
        self._num_later = num_later

    def add(self, finished: FinishedTrial) -> None:
        """Record a finished trial."""
        self._finished.append(finished)
        self._last_end = time.monotonic()

    def show(self, num_open: int) -> None:
        """Update the line."""
        now = time.monotonic()
        total = len(self._finished) + num_open + self._num_later
        text = f"{len(self._finished)} of about {total} runs in {time_text(now - self._started_at)}"
        if self._finished:
            text += f", about {time_text(self._left_s(num_open, now))} left"
        if self._status:
            self._status.update(Text(printable(text)[: self._console.width - 3]))
        elif now - self._printed > _LINE_EVERY_S:
            self._printed = now
            print(printable(text), file=sys.stderr, flush=True)

    def _left_s(self, num_open: int, now: float) -> float:
        trial_s = fmean(run.result.wall_s for run in self._finished)
        # No stage has more than four trials, and each waits for its slowest.
        num_batches = (num_open + self._num_later) / min(self._num_workers, 4) * 1.2
        left_s = max(1.0, num_batches * trial_s - min(trial_s, now - self._last_end))
        return round(min(left_s, self._started_at + (self._budget_s or 1e18) - now))


def print_answer(answer: Answer) -> None:
    """Print the assumptions and warnings, the table, and last the answer."""
    console = Console(highlight=False)
    console.width = min(console.width, _WIDTH) if console.is_terminal else _WIDTH

    def echo(text: str, style: str = "") -> None:
        lines = textwrap.wrap(printable(text), console.width, break_on_hyphens=False)
        console.print(Text("\n".join(lines), style), soft_wrap=True)

    echo(" ".join(answer.assumptions), "dim")
    for warning in answer.warnings:
        echo(warning, "yellow")
    if answer.report:
        console.print(Text(printable(f"report: {answer.report}")), soft_wrap=True)
    console.print()
    echo(f"Simulated time to {target_text(answer.target.metric, answer.target.value)}", "bold")
    console.print(_table(answer))
    console.print()
    echo(answer.headline, "bold")
    echo(explanation(answer))
    for line in answer.code:
        console.print(Text(printable(f"    {line}"), "cyan"), soft_wrap=True)


def explanation(answer: Answer) -> str:
    """Return the paragraph between the headline and the code."""
    sentences = [answer.reason, answer.turning, *answer.cautions]
    if answer.code:
        rounds = format_count(answer.num_rounds or 0, "round")
        sentences.append(f"Give it about {rounds}. Paste this {answer.where}:")
    return " ".join(filter(None, sentences))


def _table(answer: Answer) -> Table:
    table = Table(box=None, pad_edge=False, header_style="underline")
    table.add_column("strategy", overflow="fold")
    for name in ("median", "of 3 seeds", "rounds", "via server"):
        table.add_column(name, justify="right", no_wrap=True)
    for row in answer.rows:
        style = "bold" if row.name == answer.winner else "" if row.status == "finished" else "dim"
        table.add_row(*(Text(printable(cell)) for cell in _cells(row, answer)), style=style)
    return table


def _cells(row: CandidateRow, answer: Answer) -> list[str]:
    if row.status == "failed":
        return [row.name, "-", "failed", "", ""]
    if row.predicted_seconds is not None:
        return [row.name, f"~ {time_text(row.predicted_seconds)}", "only predicted", "", ""]
    spread = range_text(row.seconds)
    if not row.counts:
        spread = "does not count"
    elif row.status == "dropped":
        count = len(row.seconds)
        spread = f"{count} so far" if answer.verdict == "incomplete" else f"behind after {count}"
    if not isfinite(row.median_seconds):
        return [row.name, f"> {time_text(row.limit_seconds)}", spread, "", ""]
    rounds = f"{median(filter(None, row.rounds)):.0f}"
    return [row.name, time_text(row.median_seconds), spread, rounds, size_text(row.through_server)]
