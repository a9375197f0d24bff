"""Wraps the project's ServerApp for ``flwr-gossip run``, which resubmits an app if it dies.

Each submission is an *attempt* at the same *training*. The wrapper locks the training's folder,
which has the checkpoints, and records there how the attempt has ended.
"""

from __future__ import annotations

from contextlib import suppress
from functools import reduce
from importlib import import_module
from logging import ERROR, INFO, WARNING
from pathlib import Path

from flwr.app import Context
from flwr.serverapp import Grid, ServerApp

from flwr_gossip.server_free.errors import (
    GossipError,
    ModError,
    NoNodesLeft,
    PlanError,
    RosterError,
    RunStopped,
    causes,
    one_line,
)
from flwr_gossip.server_free.flower_internals import is_exit_of_flower, is_from_superlink
from flwr_gossip.server_free.support.logs import log

from .app_logs import copy_logs, log_folders, protect_logs
from .notes import LOST_SUPERLINK, SITES_UNUSABLE, STOPPED, trainings_folder
from .training import SupervisedTraining, TrainingStopped, working_on


def supervised(reference: str, training: str) -> ServerApp:
    """Return a wrapper for the ServerApp at ``reference``, such as ``"pkg.server_app:app"``.

    Its runs get checkpoints in the folder of ``training``, and continue those that are there.
    """
    module, _, name = reference.partition(":")
    folders = log_folders(module)
    protect_logs(trainings_folder() / training, folders)  # the import may open a log
    inner: object = reduce(getattr, name.split("."), import_module(module))
    if not isinstance(inner, ServerApp):
        raise PlanError(f"serverapp is {reference!r}, which is no ServerApp.")
    app = ServerApp()

    @app.main()
    def main(grid: Grid, context: Context) -> None:
        with working_on(training) as current:
            if project := context.run_config.get("project-dir"):  # converted scripts work there
                folders.append(Path(str(project)).expanduser())
                copy_logs(current.folder, folders[-1])
            try:
                _attempt(current, inner, grid, context)
            finally:
                protect_logs(current.folder, () if current.note.state == "completed" else folders)

    return app


def _attempt(training: SupervisedTraining, app: ServerApp, grid: Grid, context: Context) -> None:
    if training.note.state == "completed":  # the SuperLink died before it was told
        log(INFO, "An earlier ServerApp has completed this run.")
        training.update(flower_run=context.run_id)
        return
    training.update(flower_run=context.run_id, state="running")
    try:
        _call(app, grid, context)
        training.finish()
    except Exception as error:
        # A stop during an outage may find no node to take the model from.
        is_stop = isinstance(error, RunStopped | NoNodesLeft) and training.is_stop_requested()
        if is_stop and not training.unsaved:  # as after an abort, the checkpoints stay
            log(WARNING, "%s", one_line(error))
            log(INFO, STOPPED)
            return
        if any(is_from_superlink(cause) or is_exit_of_flower(cause) for cause in causes(error)):
            raise GossipError(f"{LOST_SUPERLINK}: {one_line(error)}") from error
        if training.ending != "revoked" or training.unsaved:
            training.update(state="failed")
        if isinstance(error, RosterError | ModError):  # no line of the ServerApp is to blame
            log(ERROR, "%s", error)
            log(INFO, SITES_UNUSABLE)
        raise
    if not training.num_starts and not training.note.starts:
        log(WARNING, "The app has started no strategy of flwr-gossip, so it had no checkpoint.")


def _call(app: ServerApp, grid: Grid, context: Context) -> None:
    try:
        with suppress(TrainingStopped):
            app(grid, context)
    except SystemExit as exit:
        if is_exit_of_flower(exit):
            raise
        # Flower reports nothing after sys.exit, so the run would seem to have died.
        if exit.code not in (None, 0):
            raise RuntimeError(f"the app called sys.exit({exit.code!r})") from exit
