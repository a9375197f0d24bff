"""Assembles a run from the arguments of ``start``: its runtime, its parts and its recording."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from logging import INFO

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result
from msgspec.structs import replace

from ..server_free.arrays.models import signature
from ..server_free.flower_internals import from_record, to_record
from ..server_free.plans import Plan
from ..server_free.support.logs import log
from .codec_choice import CodecChoice
from .contract import SegmentStrategy, overrides
from .evaluations import Evaluations
from .initial import InitialModel
from .mean_model import MeanModel, Serves
from .nodes.joining import assemble
from .nodes.relays import open_relays
from .nodes.roster import Roster
from .observed_arrays import ObservedArrays
from .records.checkpoints import Checkpoint, SavedRun
from .records.recording import Recording
from .records.run_log import RunLog
from .results import GossipResult
from .run import TrainingRun
from .runtimes import open_runtime
from .segments import SegmentPlanner, SegmentScheduler
from .settings import Settings

EvaluateFn = Callable[[int, ArrayRecord], MetricRecord | None]
ShouldStop = Callable[[int, Result], bool]
OnRound = Callable[[int, GossipResult], object]


@dataclass(frozen=True, slots=True)
class StartArguments:
    """The arguments of ``start``, with the recording, the log and the checkpoint of the run.

    See :meth:`.strategy.Decentralized.start` for the meaning of the arguments. ``evaluate_every``
    is None if nothing is evaluated. ``check_options`` takes the places of a run, and applies the
    table of options. It is cached, so the further runs of one ``start`` do not warn again.
    ``warned`` does the same for the warnings about arrays.
    """

    initial: InitialModel
    num_rounds: int
    timeout_s: float
    train: ConfigRecord
    evaluate: ConfigRecord
    evaluate_every: int | None
    evaluate_fn: EvaluateFn | None
    should_stop: ShouldStop | None
    on_round: OnRound | None
    recording: Recording
    log: RunLog
    check_options: Callable[..., object]
    checkpoint: Checkpoint | None = None
    warned: set[str] = field(default_factory=set)

    @property
    def saved(self) -> SavedRun | None:
        """The state of the earlier run to resume, or None for a new run."""
        return self.checkpoint.saved if self.checkpoint else None

    def roster(self, grid: Grid, settings: Settings, least: int = 0) -> Roster:
        """Wait for the nodes, by default for ``least`` of them or more, and return them."""
        if self.saved:
            return self.saved.restore_roster(grid, settings)
        members = assemble(grid, settings.min_available_nodes, settings.join_timeout, least)
        return Roster(grid, members, settings.unreachable)


@contextmanager
def open_run(
    strategy: SegmentStrategy,
    roster: Roster,
    plan: Plan,
    arguments: StartArguments,
    *,
    serves: Serves | None = None,
    result: GossipResult | None = None,
) -> Iterator[TrainingRun]:
    """Yield a run of ``plan``. Until the block ends, it is the strategy's run and is recorded.

    Parameters
    ----------
    serves : "always", "end" or "never", optional
        See :class:`.MeanModel`. Default: as often as ``evaluate_fn`` needs the mean model.
    result : GossipResult, optional
        The result to add to, for a caller that evaluates the models itself. The run then pauses for
        each evaluation, and idle nodes do not evaluate.
    """
    settings, checkpoint, saved = strategy.settings, arguments.checkpoint, arguments.saved
    every = arguments.evaluate_every
    by_round = overrides(strategy, "configure_train")
    reads_records = bool(settings.evaluate_metrics_aggr_fn) or overrides(
        strategy, "aggregate_evaluate"
    )
    waits = (
        arguments.should_stop is not None
        or result is not None
        or overrides(strategy, "configure_evaluate")
        # The next config may depend on the metrics of the evaluation.
        or (by_round and (reads_records or arguments.on_round is not None))
    )
    counts_idle = result is None and plan.has_idle_nodes
    initial, training_id, resumed, run_no = arguments.initial, secrets.token_hex(16), 0, 0
    if checkpoint and saved:
        # The peers store the models under the training id. The key is new for every run.
        training_id, resumed, result = saved.head.training, saved.last, saved.result
        run_no = checkpoint.begin_resumed(saved)
        initial = InitialModel.of(to_record(saved.initial), settings, saved.head.as_server)
    whole_models = saved.head.whole_models if saved else not initial.fits_parts
    if saved and saved.reshaped:
        training_id = saved.reshaped.training
        initial = initial.reshaped(saved.reshaped.shapes, settings)
        whole_models = not initial.fits_parts
    arrays = ObservedArrays(
        signature=signature(from_record(initial.shared)),
        roles=initial.roles,
        layout=replace(initial.layout, names=saved.names if saved else ()),
        tells_of_unreturned=settings.unreturned is None,
        warned=arguments.warned,
    )
    result = result or GossipResult(arrays=initial.whole)
    key = secrets.token_bytes(32)
    store = checkpoint.folder / "peer" if checkpoint else None
    with open_runtime(roster, plan, from_record(initial.shared), store) as runtime:
        arguments.check_options(*runtime.places)
        relays = open_relays(settings.relay or (), roster) if runtime.deployed else None
        if runtime.host:
            runtime.host.open(training_id, key, resumed, run_no)
            runtime.host.put_initial(training_id, from_record(initial.shared))
        log(INFO, "%d nodes, runtime: %s", len(roster.members), runtime.kind)
        fixed = 1 if runtime.sequential else settings.rounds_per_message
        planner = SegmentPlanner(
            settings=settings,
            roster=roster,
            runtime=runtime,
            initial=initial,
            arrays=arrays,
            compression=CodecChoice(settings, runtime, initial, plan, result.codecs),
            training=training_id,
            key=key,
            evaluate_config=arguments.evaluate,
            timeout_s=arguments.timeout_s,
            wants_evaluate_records=reads_records,
            as_sent=strategy._reports_as_sent,
            resumed=resumed,
            run_no=run_no,
            relays=relays,
            checkpoint=resumed if checkpoint else -1,
            whole_models=whole_models,
        )
        pauses = arguments.evaluate_fn is not None or waits
        scheduler = SegmentScheduler(
            plan.num_rounds, every, fixed, arguments.timeout_s, pauses, resumed, by_round
        )
        mean = MeanModel(planner, serves or ("always" if arguments.evaluate_fn else "end"))
        evaluations = Evaluations(planner, result, every, waits, counts_idle)
        training = TrainingRun(plan, arguments.train, planner, scheduler, mean, evaluations, result)
        with (
            closing(training),
            strategy._working_on(training),
            arguments.recording.record(strategy, training),
        ):
            arguments.log.start_clock()
            yield training
