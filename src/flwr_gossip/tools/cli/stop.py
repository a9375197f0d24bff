"""The command ``flwr-gossip stop``, which writes the file ``stop`` or ``abort`` for a ServerApp.

The ServerApp's side is :mod:`...strategies.control.stopping`. It answers in the file ``stop`` with
whom it is waiting for.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.pending import read_pending
from flwr_gossip.server_free.runs.reader import ABORT, CONFIG, STOP
from flwr_gossip.server_free.runs.writer import is_held
from flwr_gossip.server_free.support.logs import time_text
from flwr_gossip.server_free.support.shells import shell_line

from .run_commands import active_folders, active_run, echo, only_active_run

_WAIT_S = 15.0
"""The longest wait for the ServerApp's reaction."""
_POLL_S = 0.2
_MAX_ANSWER = 1000


def stop_run(run: Annotated[Path | None, typer.Argument(metavar="[RUN]")] = None) -> None:
    """End a run early, with the global model saved. Repeat the command to abort it.

    RUN is the folder that a run prints when it starts. It can be left out if only one run is active
    in ./runs, or in $FLWR_GOSSIP_RUNS if that is set.

    The nodes finish the rounds that they were given, which usually takes up to 15 s or one round.
    It can take minutes on a sparse graph with slow rounds, with a large rounds_per_message, or if
    the ServerApp cannot call the peers; the command says how long. Then the run ends as after its
    last round: all nodes get the final model, and it is evaluated and saved. A run that has not
    trained yet, or still searches for num_active, ends at once without a model.

    If the run does not end within a few seconds, the command says whom it is waiting for. An abort
    ends the ServerApp even if it hangs, frees the sites, and keeps the last checkpoint.

    Works with serverless, Gossip and Teleportation. From another machine than the ServerApp's, use
    flwr stop.
    """
    folder = (_only_run() if run is None else run.expanduser()).absolute()
    when = _expected_end(folder)
    if (folder / STOP).exists():
        (folder / ABORT).touch()
        echo(f"Aborting the run in {folder}. Its last checkpoint stays, if it has one.")
        _wait(folder, lambda: False)
        return
    (folder / STOP).touch()
    echo(f"The run in {folder} ends {when}")
    if _wait(folder, lambda: bool(_awaited(folder))):
        return
    if awaited := _awaited(folder):
        echo(f"It is waiting for {awaited}.")
    echo("To abort it, repeat this command.")
    if (folder / CONFIG).exists():
        echo(f"To wait for it: {shell_line(['flwr-gossip', 'watch', folder])}")


def _only_run() -> Path:
    """Return the active run's folder; before its ``start``, that of its ``flwr-gossip run``."""
    from flwr_gossip.addons.resume.supervised.notes import trainings_folder

    trainings = [folder for folder in trainings_folder().glob("*/") if is_held(folder)]
    return trainings[0] if len(trainings) == 1 and not active_folders() else only_active_run()


def _expected_end(folder: Path) -> str:
    """Say when a stop will end the run; raise ``RunError`` if it cannot."""
    if is_held(folder) and not (folder / CONFIG).exists():
        return "at once if it is still starting, and otherwise after the rounds in progress."
    _, config = active_run(folder)
    is_vectorized = config.runtime == "vectorized"
    if is_vectorized or not config.plan_json:
        name = "a vectorized simulation" if is_vectorized else config.strategy.get("name")
        raise RunError(
            f"{name} cannot end early, only serverless, Gossip and Teleportation can. To abort "
            f"the run in {folder}, press Ctrl-C where it was started."
        )
    if config.strategy.get("name") == "TeleportationSearch":
        return "at once, and without a model, since it is a search."
    when = "the rounds in progress, usually within half a minute"
    if pending := read_pending(folder):
        remaining_s = pending.seconds_left(time.time())
        expected = f"in about {time_text(remaining_s)}" if remaining_s > 0 else "which is overdue"
        when = f"round {pending.last}, {expected}"
    return f"after {when}. The final model is then evaluated and saved there."


def _wait(folder: Path, has_answer: Callable[[], bool]) -> bool:
    """Wait until the run has ended or answered; return whether it has ended, and say so."""
    deadline = time.monotonic() + _WAIT_S
    while is_held(folder) is not False:
        if has_answer() or time.monotonic() >= deadline:
            return False
        time.sleep(_POLL_S)
    echo("The run has ended.")
    return True


def _awaited(folder: Path) -> str:
    with suppress(OSError), (folder / STOP).open(encoding="utf-8", errors="replace") as file:
        return file.read(_MAX_ANSWER)
    return ""
