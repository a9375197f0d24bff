"""Tells how a Flower run has ended, from its status and from the folder of its training."""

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
"""In the details of a run whose ServerApp has raised one. Flower has other words for the dead."""

_UNSEEN = (
    "Its log ends with the stop, so this machine cannot see whether the model was saved. If not, "
    "resume from the checkpoint that the log names, which stays for at least a week."
)


@dataclass(frozen=True, slots=True)
class RunEnd:
    """The end of a run. Only one that has ``died`` is submitted again."""

    kind: Literal["completed", "stopped", "aborted", "failed", "died"]
    """A run is "aborted" if it was stopped before it could end with its model."""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class Seen:
    """A ServerApp on this machine."""

    state: State
    is_alive: bool


def look(folder: Path, run_id: str) -> Seen | None:
    """Return the ServerApp of a run; None if it has not started, or runs elsewhere."""
    before = read_stored(folder / NOTE, Note)
    if before is None or str(before.flower_run) != run_id:
        return None
    if is_held(folder) is not False:
        return Seen(before.state, is_alive=True)
    after = read_stored(folder / NOTE, Note) or before  # it may have written this in between
    return Seen(after.state, is_alive=False)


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
