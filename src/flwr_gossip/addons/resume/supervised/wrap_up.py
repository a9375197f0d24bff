"""Finishes a run of ``flwr-gossip run`` whose ServerApp has died after its last round.

The resubmitted ServerApp finds a complete checkpoint and trains nothing, but it still has to write
the final model, and let the sites clean up.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from logging import INFO
from typing import Any

from flwr.serverapp import Grid

from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.addons.resume.server.saved_run import SavedRun
from flwr_gossip.server_free.arrays.models import signature
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.runs.reader import RunConfig
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.strategies.loop.contract import SegmentStrategy, description_of
from flwr_gossip.strategies.loop.start_arguments import (
    Resuming,
    RunKind,
    StartArguments,
    default_policy,
)
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.records.recording import Recording, config_of
from flwr_gossip.strategies.records.run_log import RunLog

from .release import NOT_RELEASED, WAIT_S
from .training import SupervisedTraining


def wrap_up(
    strategy: SegmentStrategy,
    grid: Grid,
    arguments: StartArguments,
    saved: SavedRun,
    training: SupervisedTraining,
    reopen: Callable[[Checkpoint], Resuming],
) -> None:
    """Write the model into a run folder, and let the sites delete their stored models.

    The model comes first, and needs no site: its checkpoint is deleted when the app has returned.
    """
    recording = arguments.recording
    config = _saved_config(description_of(strategy), saved, training.note.flower_run)
    recording.record_finished(config, saved.state.plan, saved.outcome)
    is_deployed = bool(saved.header.roster[0].peer)
    if recording.lacks_model or not is_deployed or not training.is_automatic(saved.folder):
        return
    # A resumed run has a new key, and the peers then drop the final model.
    start = training.start_of(saved.folder)
    if start and start.is_released:
        return
    if saved.state.absent:
        log(INFO, NOT_RELEASED, "a site that was away may still ask them for the final model")
        return
    try:
        # The checkpoint is read again, since a run changes its state, which has the app's result.
        # It is not opened as unattended, so this run does not wait for a relay that is away.
        resuming = reopen(Checkpoint(saved.folder))
        _release_sites(strategy, grid, replace(arguments, resuming=resuming), saved)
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
    arguments = replace(
        arguments,
        recording=Recording(type(strategy).__name__, settings),
        log=RunLog(arguments.num_rounds),
    )
    roster = arguments.roster(grid, settings)
    plan = replace(saved.state.plan, num_rounds=saved.state.last)
    policy = default_policy(strategy, plan, arguments)
    with arguments.open_run(strategy, roster, plan, arguments, policy, RunKind()):
        pass


def _saved_config(strategy: dict[str, Any], saved: SavedRun, flower_run: int) -> RunConfig:
    """Return the description of a run as far as its checkpoint has it."""
    state = saved.state
    replies = saved.header.roster + state.members.newcomers
    return config_of(
        strategy,
        state.plan,
        [Member(-1, reply) for reply in replies],
        state.reshaped.shapes if state.reshaped else signature(saved.initial),
        training=state.reshaped.training if state.reshaped else saved.header.training,
        flower_run=flower_run,
        runtime="deployment" if replies[0].peer else "simulation",
        resumed_after=state.last,
    )
