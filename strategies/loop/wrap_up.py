"""Finishes a run of ``flwr-gossip run`` whose ServerApp has died after its last round."""

from __future__ import annotations

from dataclasses import replace
from logging import INFO

from flwr.serverapp import Grid

from ...server_free.errors import GossipError
from ...server_free.support.logs import log
from ..assembly import default_policy, description_of, open_run
from ..records.checkpoint import Checkpoint
from ..records.recording import Recording
from ..records.run_log import RunLog
from ..records.saved_run import SavedRun
from ..supervised.release import NOT_RELEASED, WAIT_S
from ..supervised.training import SupervisedTraining
from .contract import SegmentStrategy
from .start_arguments import StartArguments


def wrap_up(
    strategy: SegmentStrategy,
    grid: Grid,
    arguments: StartArguments,
    saved: SavedRun,
    training: SupervisedTraining,
) -> None:
    """Write the model into a run folder, and release the sites.

    The model comes first, and needs no site: its checkpoint is deleted when the app has returned.
    """
    recording = arguments.recording
    recording.record_finished(description_of(strategy), saved, training.note.flower_run)
    is_deployed = bool(saved.head.roster[0].peer)
    if recording.lacks_model or not is_deployed or not training.is_automatic(saved.folder):
        return
    try:
        _release_sites(strategy, grid, arguments, saved)
    except GossipError as error:
        log(INFO, NOT_RELEASED, str(error).rstrip("."))


def _release_sites(
    strategy: SegmentStrategy, grid: Grid, arguments: StartArguments, saved: SavedRun
) -> None:
    """Open a run without rounds, whose end releases the sites."""
    settings = replace(
        strategy.settings,
        folder="",
        tensorboard=False,
        checkpoint=None,
        join_timeout=min(strategy.settings.join_timeout, WAIT_S),
    )
    # The checkpoint is read again, since a run changes its state, which has the app's result.
    # It is not opened as unattended, so this run does not wait for a relay that is away.
    arguments = replace(
        arguments,
        checkpoint=Checkpoint(saved.folder),
        recording=Recording(type(strategy).__name__, settings),
        log=RunLog(arguments.num_rounds),
    )
    roster = arguments.roster(grid, settings)
    plan = replace(saved.state.plan, num_rounds=saved.state.last)
    with open_run(strategy, roster, plan, arguments, default_policy(strategy, arguments)):
        pass
