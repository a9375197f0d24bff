"""The hooks through which one call of a strategy's ``start`` resumes the run in a checkpoint.

They restore the state, the roster and the user's variables, or return the result of a complete run.
If that run's ServerApp died after its last round, they also write its model and release its sites.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from logging import INFO, WARNING
from typing import Any

from flwr.app import ArrayRecord
from flwr.serverapp import Grid

from flwr_gossip.addons.privacy.server.ledger import lacks_quorum
from flwr_gossip.addons.resume.own_state.first_start import SecondStart
from flwr_gossip.addons.resume.own_state.snapshots import OwnState
from flwr_gossip.addons.resume.own_state.values import Unstorable
from flwr_gossip.addons.resume.supervised.notes import StartNote
from flwr_gossip.addons.resume.supervised.release import NOT_RELEASED, WAIT_S
from flwr_gossip.addons.resume.supervised.training import SupervisedTraining, current_training
from flwr_gossip.server_free.arrays.models import content_digest, signature
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.events import Event, still_absent
from flwr_gossip.server_free.runs.reader import RunConfig
from flwr_gossip.server_free.support.logs import format_list, log
from flwr_gossip.strategies.loop.contract import SegmentStrategy, description_of
from flwr_gossip.strategies.loop.start_arguments import (
    CurrentModel,
    Resuming,
    RunKind,
    StartArguments,
)
from flwr_gossip.strategies.loop.training_run import Checkpointer
from flwr_gossip.strategies.nodes.joining import Member
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.records.recording import Recording, config_of
from flwr_gossip.strategies.records.run_log import RunLog
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.initial import InitialModel
from flwr_gossip.strategies.values.outcome import MetricChange, ModelChange, NewEvents, merged
from flwr_gossip.strategies.values.spec import RunSpec

from .checkpoint import Checkpoint, open_checkpoint
from .checkpointer import RunCheckpointer
from .history import fill_history
from .saved_run import SavedRun


@contextmanager
def open_previous_run(
    grid: Grid, settings: Settings, recording: Recording, why_not_resumable: Callable[[], str]
) -> Iterator[EarlierRun]:
    """Open the checkpoint that the options ask for, or the automatic one of ``flwr-gossip run``."""
    training = current_training()
    if training is None:
        opened = open_checkpoint(settings, recording.folder)
    else:
        obstacle = why_not_resumable()
        if getattr(grid, "network", None) or getattr(grid, "shared_peer", None):
            obstacle = "This run has a simulated network or shards"
        opened = training.checkpoint(settings, recording, obstacle)
    with opened as checkpoint, closing(EarlierRun(checkpoint)) as previous_run:
        yield previous_run


class EarlierRun(Resuming):
    """Lets a call of ``start`` write to a ``checkpoint``, and go on from the run in it.

    A new checkpoint has no such run yet. Under ``flwr-gossip run``, ``checkpoint`` is None if the
    app cannot be resumed; the command still has to learn that a training has begun.
    """

    def __init__(self, checkpoint: Checkpoint | None) -> None:
        self._checkpoint = checkpoint
        self._saved = checkpoint.saved if checkpoint else None
        self._own_state: OwnState | None = None
        self.store = checkpoint.folder / "peer" if checkpoint else None
        if self._saved:
            self.state, self.outcome = self._saved.state, self._saved.outcome
            self.weighting = self._saved.header.run["weighting"]
            self.site_metrics = self._saved.header.run.get("site_metrics", False)
            self.seed = self._saved.header.run["seed"]
            self.predates_0_15 = self._saved.header.predates_0_15
            self.began_unmasked = not self._saved.header.is_masked

    def close(self) -> None:
        """Stop watching the user's code."""
        if self._own_state:
            self._own_state.close()

    @property
    def has_restored_code(self) -> bool:
        """True if the state of the user's code was restored."""
        return self._own_state is not None and self._own_state.is_restored

    def watch_code(self, subject: object, objects: dict[str, object], model_bytes: int) -> None:
        """Checkpoint the user's strategy ``subject`` and the ``objects`` after each segment."""
        if self._checkpoint:
            self._own_state = OwnState(self._checkpoint, subject, objects, model_bytes)

    def first_start(
        self, initial: ArrayRecord, num_rounds: int, settings: Settings
    ) -> tuple[ArrayRecord, int]:
        """Return the arguments to go on with: the first ones, if the app has resumed by itself.

        Its variables then get their first values back. Raises ``CheckpointError`` if that cannot be
        told from an edit.
        """
        saved, own_state = self._saved, self._own_state
        if own_state:
            own_state.num_rounds = num_rounds
        if not (saved and own_state):
            return initial, num_rounds
        first_rounds, differences = own_state.compare_starts()
        if first_rounds is None:
            first_plan = Plan.from_json(saved.header.plan)
            first_rounds = max(first_plan.num_rounds, saved.state.plan.num_rounds)
        start = SecondStart(
            num_rounds=num_rounds,
            first_rounds=first_rounds,
            differences=differences,
            last=saved.state.last,
            furthest=saved.furthest,
            loaded=_round_of(initial, saved),
        )
        # Without that option, flwr-gossip run has resumed an app that it knows to be unchanged.
        own = start.of_own_resume(is_same_app=not settings.resume)
        if own is None:
            return initial, num_rounds
        if not own_state.undo(own):
            raise start.question()
        paths = ["initial_arrays", "num_rounds", *(difference.path for difference in own)]
        text = (
            "The app has resumed from a checkpoint of its own. So that no round counts twice, the "
            "run goes on to round %d with the first start's %s."
        )
        log(WARNING, text, first_rounds, format_list(paths, 20))
        own_state.num_rounds = first_rounds
        self.has_first_start = True
        return to_record(saved.initial), first_rounds

    def restore_code(self, current: CurrentModel | None = None) -> None:
        """Restore the state of the user's code, before any of that code runs again."""
        if self._own_state:
            self._own_state.begin(current)

    def restore_history(self, history: Callable[[], Any]) -> None:
        """Repeat the calls that Flower's old server has made to its ``History``."""
        target = history() if self._saved else None
        try:
            if target is not None:
                fill_history(target, merged(MetricChange, self.outcome).history)
        except Unstorable as reason:
            log(WARNING, "The History lacks rounds before the checkpoint: %s.", reason)

    def finished_result(
        self,
        strategy: SegmentStrategy,
        plan_for: Callable[[int, int], Plan],
        grid: Grid,
        arguments: StartArguments,
        current: CurrentModel | None = None,
    ) -> GossipResult | None:
        """Return the result of the run to resume if that run is complete, else None.

        A run is complete after its last round, or when ``should_stop`` or ``max_epsilon`` ended it
        early. Raises ``CheckpointError`` if its settings differ from those of this run.
        """
        saved, rounds = self._saved, arguments.num_rounds
        if saved is None:
            return None
        plan = plan_for(len(saved.header.roster), rounds)
        name = type(strategy).__name__
        saved.check(name, strategy.settings, plan, arguments.initial.full_model, strategy._noise)
        state = saved.state
        # The plan of a run that should_stop ended was cut to the rounds that it completed.
        live = set(state.plan.live_in(state.last) or range(len(saved.header.roster)))
        is_cut = state.plan.num_rounds == state.last
        is_spent = is_cut and lacks_quorum(live, state.result.without_budget)
        stop = arguments.should_stop if is_cut else None
        training = current_training()
        # What earlier attempts of `flwr-gossip run` have noted. "Released" means that the sites may
        # have deleted the models.
        start = training.start_of(saved.folder) if training else StartNote(str(saved.folder))
        is_over = state.last >= rounds or is_spent or start.has_returned or start.is_released
        if stop and not is_over:
            if self._own_state:
                self._own_state.rewind_to_stop(current)
            is_over = stop(state.last, state.result)
        if not is_over:
            return None
        log(INFO, "The run in %s was completed after round %d.", saved.folder, state.last)
        if self._checkpoint and self._checkpoint.is_unattended:
            text = (
                "The clients do not get back the Context.state with which that run ended. If "
                "later code of the app needs it, run the app again from its start."
            )
            log(WARNING, text)
        if strategy.settings.compare != "none":
            text = "To compare it, train with Gossip('alone'), and name both runs for the report."
            log(WARNING, "%s", text)
        if training and not start.has_returned:
            _wrap_up(strategy, grid, arguments, saved, training)
        return state.result

    def roster(self, grid: Grid, settings: Settings) -> Roster | None:
        """Wait for the nodes of the earlier run, if there is one."""
        if not (self._checkpoint and self._saved):
            return None
        return self._saved.restore_roster(grid, settings, self._checkpoint.is_unattended)

    def continued(self, spec: RunSpec) -> RunSpec:
        """Return ``spec``, adapted to continue the earlier run."""
        checkpoint, saved = self._checkpoint, self._saved
        if checkpoint is None or saved is None:
            return spec
        run_no = checkpoint.begin_resumed(saved)
        spec = replace(
            spec,
            initial=InitialModel.of(
                to_record(saved.initial),
                spec.settings,
                saved.header.as_server,
                saved.header.predates_0_15,
            ),
            training=saved.header.training,
            resumed=saved.state.last,
            kept_round=saved.kept.last if saved.kept else 0,
            repeated_sums=saved.repeated_sums,
            run_no=run_no,
            first_run_no=run_no,
            whole_models=saved.header.whole_models,
            one_part_each=saved.header.one_part_each,
        )
        if saved.header.predates_0_15 and (names := _rounded_arrays(spec.initial)):
            text = (
                "The run to resume began before version 0.15, and goes on rounding these arrays to "
                "their dtypes: %s. If their training needs more precision, start a new run."
            )
            log(WARNING, text, format_list(names))
        return spec.reshaped(saved.state.reshaped) if saved.state.reshaped else spec

    def waits_for_relays(self) -> bool:
        """Return True for an unattended resume that the user has not stopped.

        Its relays have worked before, and may have gone down together with the ServerApp.
        """
        training, checkpoint = current_training(), self._checkpoint
        if not (training and checkpoint and checkpoint.is_unattended and checkpoint.saved):
            return False
        return not training.is_stop_requested()

    def opening(self, live: Collection[int]) -> tuple[Event, ...]:
        """Return the first events of a run with these nodes."""
        saved = self._saved
        if saved is None:
            return super().opening(live)
        round = saved.state.last + 1
        resume = Event.now("resume", round, since_s=max(0.0, time.time() - saved.written)).over()
        # The nodes that were lost in the last segment return later, as in an unbroken run.
        events = merged(NewEvents, saved.outcome).events
        back = still_absent(events).intersection(live).difference(saved.state.absent)
        return (resume, Event.now("return", round, back)) if back else (resume,)

    def checkpointer(self, strategy: str) -> Checkpointer:
        """Return the checkpointer for the next run of the strategy with this name."""
        return RunCheckpointer(strategy, self._checkpoint, self._own_state)


def _round_of(arrays: ArrayRecord, saved: SavedRun) -> int | None:
    """Return the round of the checkpoint's first or newest model if it equals ``arrays``."""
    digest = content_digest(from_record(arrays))
    if digest == content_digest(saved.initial):
        return 0
    served = merged(ModelChange, saved.outcome).served
    return served.round if served and digest == content_digest(from_record(served.arrays)) else None


def _rounded_arrays(initial: InitialModel) -> list[str]:
    """Return the names of the arrays in float16, and of the integers that are averaged."""
    model = from_record(initial.shared)
    halves = [name for name, array in model.items() if array.dtype.name == "float16"]
    return [*halves, *initial.roles.averaged_integers(model)]


def _wrap_up(
    strategy: SegmentStrategy,
    grid: Grid,
    arguments: StartArguments,
    saved: SavedRun,
    training: SupervisedTraining,
) -> None:
    """Finish a run of ``flwr-gossip run`` whose ServerApp has died after its last round.

    This writes the model into a run folder, and lets the sites delete their stored models.
    The model comes first, and needs no site: its checkpoint is deleted when the app has returned.
    """
    recording = arguments.recording
    config = _saved_config(description_of(strategy), saved, training.note.flower_run)
    recording.record_finished(config, saved.state.plan, saved.outcome)
    is_deployed = bool(saved.header.roster[0].peer)
    if recording.lacks_model or not is_deployed or not training.is_automatic(saved.folder):
        return
    # A resumed run has a new key, and the peers then drop the final model.
    if training.start_of(saved.folder).is_released:
        return
    if saved.state.absent:
        log(INFO, NOT_RELEASED, "a site that was away may still ask them for the final model")
        return
    try:
        # The checkpoint is read again, since a run changes its state, which has the app's result.
        # It is not opened as unattended, so this run does not wait for a relay that is away.
        resuming = EarlierRun(Checkpoint(saved.folder))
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
    policy = arguments.default_policy(strategy, plan)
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
