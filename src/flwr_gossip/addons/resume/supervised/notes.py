"""The files and log lines that ``flwr-gossip run`` shares with the ServerApps that it submits.

The command resubmits an app whose ServerApp dies. A *training* is one call of the command; each
Flower run that it submits is an *attempt*. The training has a folder on the ServerApp's machine,
with the checkpoints and a status file, the *note*. A live ServerApp keeps the folder locked. If the
command runs as the same user on that machine, it reads the note and the lock. Otherwise it has only
Flower's status and log.
"""

from __future__ import annotations

from pathlib import Path
from typing import Literal, TypeVar

import msgspec

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import flower_home, to_json, write_atomic
from flwr_gossip.server_free.migrations.formats import SUPERVISION
from flwr_gossip.server_free.runs.reader import STOP

NOTE = "training.json"

PROGRESS = "The checkpoint has new rounds, so flwr-gossip run can go on from there."
"""Logged once in each attempt that has got further than the one before."""

STOPPED = "The run was stopped."
"""Logged by an attempt that ends after a request to stop."""

FIRST_ATTEMPT = "flwr-gossip run begins this run anew."
"""Logged by an attempt that finds no note of an earlier one."""

SITES_UNUSABLE = "The run cannot go on with these sites."
"""Logged after the reason and before Flower's traceback, which the command omits."""

LOST_SUPERLINK = "the connection to the SuperLink broke"
"""Begins the message of the only exception after which a run is submitted again."""

State = Literal["running", "training", "failed", "completed", "stopped", "revoked"]
"""The state of the latest attempt.

It is "stopped" if it has ended with its model after a request to stop, and "revoked" if it has done
so because the SuperLink no longer accepts it, as after ``flwr stop``. Releases before 0.15 also
wrote "training" for "running".
"""

Stored = TypeVar("Stored", bound=msgspec.Struct)


class StartNote(msgspec.Struct, frozen=True):
    """One call of a strategy's ``start``."""

    checkpoint: str
    """Its checkpoint folder, which the app may have named itself."""
    has_returned: bool = False
    obstacle: str = ""
    """Why it cannot be resumed, if that has turned out during the run."""
    is_released: bool = False
    """True if the sites may have deleted its models, so that it must not train any further."""
    stored_as: frozenset[str] = frozenset()
    """The names under which the sites store the models of an automatic checkpoint."""


class Note(msgspec.Struct, frozen=True):
    """The state of a training at the ServerApp."""

    flower_run: int = 0
    state: State = "running"
    starts: dict[int, StartNote] = {}
    """The calls of ``start`` that have a checkpoint, by their number among all calls."""
    trained: frozenset[int] | None = None
    """The numbers of the calls whose nodes may have trained; 0 for calls in other threads.

    None if a version before 0.10 has begun the training, since those kept no such record.
    """
    restarted: frozenset[int] = frozenset()
    """The numbers of the calls that have begun again, so their checkpoints lack earlier work."""
    began: float = 0.0
    """The start of the first attempt, in seconds since 1970."""
    has_round: bool = False
    """True once a checkpoint has a round."""
    runs: tuple[str, ...] = ()
    """The run folders so far; each resume has a new one."""
    format: int = SUPERVISION.number


def trainings_folder() -> Path:
    """Return the folder that has a folder for each training."""
    return (flower_home() / "gossip" / "trainings").absolute()


def was_stopped(folder: Path) -> bool:
    """Return whether the latest attempt in a training's folder was stopped or aborted."""
    note = read_stored(folder / NOTE, Note)
    if note is None or note.state == "completed":
        return False
    return note.state in ("stopped", "revoked") or (folder / STOP).exists()


def write_stored(path: Path, stored: msgspec.Struct) -> None:
    """Write a file that survives a power failure; raises ``OSError``."""
    write_atomic(path, [to_json(stored)], durable=True)


def read_stored(path: Path, kind: type[Stored]) -> Stored | None:
    """Return the content of a file, or None if there is none; raises ``RunError`` if damaged."""
    try:
        content = msgspec.json.decode(path.read_bytes(), type=dict)
        content = SUPERVISION.upgrade(content, content.get("format"), path)
        return msgspec.convert(content | {"format": SUPERVISION.number}, kind, str_keys=True)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise RunError(
            f"{path} cannot be read: {error}. Restore it from a copy, or delete it to begin the "
            "run anew."
        ) from None
