"""The output of ``flwr-gossip compare``: the progress on stderr, and the answer on stdout.

The progress has a line for each *trial* (simulated run) as soon as it ends. The answer is a table
of strategies, and advice.
"""

from __future__ import annotations

import sys
import textwrap

from rich.console import Console
from rich.table import Table
from rich.text import Text

from flwr_gossip.server_free.support.logs import format_count, printable, size_text
from flwr_gossip.tools.report.targets import target_text

from .answer import Answer, CandidateRow
from .leaderboard import Leaderboard
from .trials import FinishedTrial

_WIDTH = 100


def print_progress(text: str) -> None:
    """Print a line of the progress."""
    print(printable(text), file=sys.stderr, flush=True)


def print_trial(board: Leaderboard, run: FinishedTrial) -> None:
    """Print the time that a trial has needed to the target."""
    time = "left out" if run.result.cause == "refused" else run.time_text(board.goal)
    reused = " (reused)" if run.is_reused else ""
    print_progress(f"  {board.label(run.trial.entrant)}, seed {run.trial.seed}: {time}{reused}")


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
    goal = target_text(answer.target.metric, answer.target.value) if answer.target else "the target"
    echo(f"Simulated time to {goal}", "bold")
    console.print(_table(answer))
    console.print()
    echo(answer.headline, "bold")
    echo(explanation(answer))
    for line in answer.code:
        console.print(Text(printable(f"    {line}"), "cyan"), soft_wrap=True)


def explanation(answer: Answer) -> str:
    """Return the paragraph between the headline and the code."""
    sentences = [answer.reason, *answer.cautions]
    if answer.code:
        rounds = format_count(answer.num_rounds or 0, "round")
        sentences.append(f"Give it about {rounds}. Paste this {answer.where}:")
    return " ".join(sentences)


def _table(answer: Answer) -> Table:
    table = Table(box=None, pad_edge=False, header_style="underline")
    table.add_column("strategy", overflow="fold")
    for name in ("time", "rounds", "via server", "fresh seeds"):
        table.add_column(name, justify="right", no_wrap=True)
    for row in answer.rows:
        style = "bold" if row.name == answer.winner else "" if row.status == "finished" else "dim"
        table.add_row(*(Text(printable(cell)) for cell in _cells(row)), style=style)
    return table


def _cells(row: CandidateRow) -> list[str]:
    if not row.times:
        return [row.label, "not run"]
    first, *fresh = row.times
    if row.rounds[0] is None:
        return [row.label, first, "", "", ", ".join(fresh)]
    return [row.label, first, str(row.rounds[0]), size_text(row.through_server), ", ".join(fresh)]
