"""Determines how a Flower run has ended, so that ``flwr-gossip run`` knows whether to resubmit it.

It uses Flower's status and, if the ServerApp is on this machine, the status file that the ServerApp
writes and the lock that it holds while it is alive.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from flwr_gossip.addons.resume.supervised.notes import (
    LOST_SUPERLINK,
    NOTE,
    Note,
    State,
    read_stored,
)
from flwr_gossip.server_free.runs.writer import is_held

from .flwr_cli import FlowerRun

_EXCEPTION = "failed with exception"
"""Occurs in a run's details if its ServerApp has raised an exception, but not if it has died."""

_UNSEEN = (
    "Its log ends with the stop, so this machine cannot see whether the model was saved. "
    "If not, continuing the run saves it."
)


@dataclass(frozen=True, slots=True)
class RunEnd:
    """The end of a run. Only one that has ``died`` is submitted again."""

    kind: Literal["completed", "stopped", "aborted", "failed", "died"]
    """A run is "aborted" if it was stopped before it could end with its model."""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Seen:
    """The observed status of a ServerApp on this machine."""

    state: State
    is_alive: bool


def look(folder: Path, run_id: str) -> Seen | None:
    """Return the status of a run's ServerApp; None if it has not started, or runs elsewhere."""
    note = read_stored(folder / NOTE, Note)
    if note is None or str(note.flower_run) != run_id:
        return None
    if is_held(folder) is not False:
        return Seen(note.state, is_alive=True)
    final_note = read_stored(folder / NOTE, Note) or note  # it may have written this in between
    return Seen(final_note.state, is_alive=False)


def ending_of(run: FlowerRun | None, seen: Seen | None, has_progress: bool) -> RunEnd | None:
    """Return the end of a run, or None while it goes on; ``run`` is None if Flower forgot it."""
    if seen and seen.is_alive:
        return None  # whatever Flower says: it may be saving its model
    state = seen.state if seen else None
    status = run.status.removeprefix("finished:") if run else "forgotten"
    details = run.status_details if run else ""
    if state == "completed" or state == "stopped":
        return RunEnd(state)
    if status == "stopped":
        if state is None and has_progress:
            return RunEnd("stopped", _UNSEEN)
        return RunEnd("stopped" if state == "revoked" else "aborted")
    if status == "completed" and state is None:
        return RunEnd("completed")
    has_raised = status == "failed" and _EXCEPTION in details and LOST_SUPERLINK not in details
    if has_raised:
        return RunEnd("failed", details)
    if state == "failed":
        return RunEnd("failed", "its ServerApp raised an exception; see the log")
    if run is None:
        return RunEnd("died", "the SuperLink no longer knows it")
    if not run.is_live:
        return RunEnd("died", details.rstrip("."))
    return RunEnd("died", "its ServerApp is gone") if seen else None
