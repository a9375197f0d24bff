"""Puts a run together from the arguments of ``start``: its runtime, its parts and its records.

The rest of the ServerApp's core imports no tool. Here one is imported when a run asks for it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from logging import INFO
from math import inf
from pathlib import Path
from typing import Any

from flwr.serverapp import Grid

from ..server_free.errors import NoNodesLeft
from ..server_free.flower_internals import from_record, to_record
from ..server_free.plans import Plan
from ..server_free.support.logs import counted, log
from .loop.accounting import Accounting, without_reason
from .loop.carrier import MessageCarrier
from .loop.contract import SegmentStrategy, overrides, reads_evaluations
from .loop.stamps import stamping
from .loop.start_arguments import StartArguments
from .loop.training_run import TrainingRun
from .nodes.arrivals import Arrivals
from .nodes.messenger import Messenger
from .nodes.retries import Retries
from .nodes.roster import Roster
from .planning.budgets import PrivacyLedger
from .planning.evaluations import Evaluations, Evaluators, IdleNodes
from .planning.noise import check_clipping_mods, with_arrays
from .planning.planner import OrderPlanner
from .planning.scheduler import SegmentScheduler
from .records.chronicle import opening
from .records.provenance import reopened
from .records.recording import run_config
from .records.resume_advice import way_to_resume
from .results import GossipResult, SearchResult
from .run.initial import InitialModel
from .run.order import Policy
from .run.outcome import Outcome, RunObserver, merged
from .run.spec import RunSpec, new_training_id
from .run.state import RunState
from .runtimes.runtime import Runtime
from .runtimes.selection import open_runtime
from .secure.admission import check_members, check_start, log_start
from .secure.sums import SumWatch
from .settings import Settings
from .supervised.progress import ProgressLog
from .supervised.release import release_sites
from .supervised.training import waits_for_relays


@dataclass(frozen=True, slots=True, kw_only=True)
class RunKind:
    """The ways in which the runs of a search, a trial or ``serverless`` differ from a plain one."""

    result: GossipResult | None = None
    """The result to add to, instead of a new one."""
    has_common_model: bool = True
    is_alone: bool = False
    """True if the nodes train alone for a comparison."""
    counts_idle: bool = True
    """True if the metrics include the older models of idle nodes."""
    follows_search: bool = False
    """True if the nodes have trained in a search before, which the privacy count lacks."""
    asks_for_sketches: bool = True
    orders_models: bool = False
    least_nodes: int = 0
    admits: bool | None = None
    """Replaces the option ``admit_new_nodes``."""
    records: Sequence[RunObserver] = ()
    """They get the outcomes too."""


PLAIN = RunKind()


def default_policy(strategy: SegmentStrategy, arguments: StartArguments) -> Policy:
    """Return the policy with the longest segments that the user's code allows."""
    by_round = overrides(strategy, "configure_train") or arguments.train_by_round is not None
    by_round = by_round or strategy._own_rounds is not None
    waits = (
        arguments.should_stop is not None
        or strategy.settings.secure  # the evaluators of an order sum their metrics together
        or overrides(strategy, "configure_evaluate")
        # The next config may depend on the metrics of the evaluation.
        or (by_round and (reads_evaluations(strategy) or arguments.on_round is not None))
    )
    return Policy(
        length=strategy.settings.rounds_per_message,
        by_round=by_round,
        evaluate_every=arguments.evaluate_every,
        pauses=waits or arguments.evaluate_fn is not None,
        waits_for_metrics=waits,
        fetches_mean=arguments.evaluate_fn is not None,
    )


@contextmanager
def open_run(
    strategy: SegmentStrategy,
    roster: Roster,
    plan: Plan,
    arguments: StartArguments,
    policy: Policy,
    kind: RunKind = PLAIN,
) -> Iterator[TrainingRun]:
    """Yield a run of ``plan``. Until the block ends, it is the strategy's run and is recorded.

    ``policy`` is that of its first segment.
    """
    checkpoint, saved, grid = arguments.checkpoint, arguments.saved, roster.grid
    spec = _specification(strategy, arguments, kind)
    check_clipping_mods(roster, spec.noise)
    if saved:
        state, earlier = saved.state, saved.outcome
    else:
        state = RunState(plan, kind.result or GossipResult(arrays=spec.initial.whole))
        earlier = Outcome()
    has_sums = spec.settings.secure and spec.resumed < plan.num_rounds
    check_start(spec, roster, strategy._secure_schedule(plan) if has_sums else None)
    store = checkpoint.folder / "peer" if checkpoint else None
    on_network = _on_network(roster, arguments, policy, kind)
    may_wait = partial(waits_for_relays, checkpoint)
    with open_runtime(
        roster, plan, from_record(spec.initial.shared), store, policy, may_wait, on_network
    ) as runtime:
        arguments.check_options(*runtime.places)
        opened = Outcome(plan=plan, events=opening(saved, roster.live))
        beginning = merged([opened, reopened(state), runtime.begin(spec, plan)])
        state.apply(beginning)
        earlier = merged([earlier, beginning])
        log(INFO, "%s, runtime: %s", counted(len(roster.members), "node"), runtime.kind)
        log_start(spec)
        evaluations = _evaluations(spec, plan, roster, policy, kind)
        config = run_config(description_of(strategy, kind), spec, plan, roster, runtime)
        recording = arguments.recording.record(
            config,
            spec,
            plan,
            earlier,
            shows_progress=getattr(grid, "progress", False),
            metrics_at_end=strategy.metrics_at_end,
        )
        with recording as (recorder, folder):
            is_search = isinstance(state.result, SearchResult)
            keeps_own = spec.has_final_model and not (spec.settings.final_average or is_search)
            if keeps_own and folder and not (runtime.deployed or spec.orders_models):
                spec = replace(spec, models_folder=_models_folder(folder))
            arguments.log.begin(plan, earlier, not is_search, evaluations.idle is not None)
            if checkpoint:
                checkpoint.add(beginning)
            missing = state.result.missing_models
            messenger = Messenger(roster, spec.timeout_s, set(missing), arguments.given_timeout_s)
            ledger = _ledger(spec, state, roster, kind, arguments.warned)
            entered = set(map(without_reason, missing))
            sums = SumWatch(arguments.warned)
            run = TrainingRun(
                spec=spec,
                state=state,
                planner=_planner(spec, plan, roster, runtime, evaluations, kind, folder),
                carrier=MessageCarrier(roster, runtime, messenger, type(strategy).__name__),
                accounting=Accounting(roster, runtime, ledger, arguments.warned, entered, sums),
                records=[
                    arguments.log,
                    recorder,
                    *([checkpoint, ProgressLog(checkpoint)] if checkpoint else ()),
                    *kind.records,
                ],
                checkpoint=checkpoint,
            )
            try:
                with strategy._working_on(run), stamping(run):
                    yield run
                run.record_outages(is_last=True)
                if reason := run.why_stuck():  # its model is saved by now
                    raise NoNodesLeft(f"the run has ended after round {state.last}: {reason}")
            except NoNodesLeft as error:
                if runtime.deployed and (spec.resumed or run.planner.retries.has_trained):
                    error.args = (f"{error}\n{way_to_resume(checkpoint)}",)
                raise
            finally:
                run.apply(runtime.time.finish(state, is_complete=False))
        if not arguments.recording.lacks_model:  # else the checkpoint stays
            release_sites(run, checkpoint)


def without_server_clock(grid: Grid) -> AbstractContextManager[None]:
    """Keep a grid from timing our messages as a server's; a run has its own clock."""
    timing = sys.modules.get("flwr_gossip.server_free.simulation.baselines.timing")
    return timing.paused_timing(grid) if timing else nullcontext()


def rehearse(
    strategy: SegmentStrategy, roster: Roster, plan: Plan, arguments: StartArguments
) -> GossipResult:
    """Measure a few rounds instead of the run, for the option ``rehearsal``."""
    from ..tools.rehearsal import rehearsal

    return rehearsal.rehearse(strategy, roster, plan, arguments)


def train_alone(run: TrainingRun, arguments: StartArguments) -> Outcome:
    """Let each node train alone after a run, for the option ``compare``."""
    from ..tools.compare import alone

    return alone.compare(run, arguments)


def _on_network(
    roster: Roster, arguments: StartArguments, policy: Policy, kind: RunKind
) -> Callable[[str, Any], Runtime] | None:
    """Return the function that makes the runtime, if the grid has a simulated network."""
    network = getattr(roster.grid, "network", None)
    if not network:
        return None
    from .runtimes.simulated_time.run_clock import ClockOptions
    from .runtimes.simulated_time.runtimes import on_network

    options = ClockOptions(
        policy=policy,
        orders_models=kind.orders_models,
        reads_mean=arguments.evaluate_fn is not None and kind.has_common_model,
        is_recorded=arguments.recording.has_folders,
        max_seconds=getattr(roster.grid, "max_seconds", None),
    )
    return partial(on_network, roster, network, options)


def _models_folder(run_folder: Path) -> str:
    """Return the folder in which simulated nodes save their final models."""
    folder = run_folder.absolute() / "models"
    with suppress(OSError):  # the nodes then report that they cannot save
        folder.mkdir(exist_ok=True)
    log(INFO, "Each node saves its final model in %s", folder)
    return str(folder)


def _specification(strategy: SegmentStrategy, arguments: StartArguments, kind: RunKind) -> RunSpec:
    """Return that of a new run, or of one that goes on with the training of a checkpoint."""
    settings, checkpoint, saved = strategy.settings, arguments.checkpoint, arguments.saved
    spec = RunSpec(
        settings=settings,
        initial=arguments.initial,
        train_config=arguments.train,
        evaluate_config=arguments.evaluate,
        timeout_s=arguments.timeout_s,
        training=new_training_id(),
        whole_models=not arguments.initial.fits_parts,
        has_common_model=kind.has_common_model,
        wants_evaluate_records=reads_evaluations(strategy),
        as_sent=strategy._reports_as_sent,
        drops_by_default=strategy._drops_by_default,
        totals=strategy._own_aggregation(),
        compares_sizes=strategy._sizes.is_due,
        orders_models=kind.orders_models,
        least_nodes=kind.least_nodes,
        noise=strategy._noise and with_arrays(strategy._noise, arguments.initial, settings),
    )
    if checkpoint is None or saved is None:
        return spec
    run_no, order = checkpoint.begin_resumed(saved), saved.adoptable
    spec = replace(
        spec,
        initial=InitialModel.of(to_record(saved.initial), settings, saved.head.as_server),
        training=saved.head.training,
        resumed=saved.state.last,
        adopted=order.last if order and order.last <= arguments.num_rounds else 0,
        run_no=run_no,
        whole_models=saved.head.whole_models,
        one_part_each=saved.head.one_part_each,
    )
    return spec.reshaped(saved.state.reshaped) if saved.state.reshaped else spec


def _evaluations(
    spec: RunSpec, plan: Plan, roster: Roster, policy: Policy, kind: RunKind
) -> Evaluations:
    evaluators = Evaluators(roster, spec.settings)
    idle = None
    # An idle node would have no group with which to sum its metrics.
    counts_idle = kind.counts_idle and not spec.settings.pools_metrics
    # A node evaluates in its last turn before an evaluation, which takes knowing the later turns.
    counts_idle = counts_idle and plan.is_known_ahead
    if counts_idle and plan.has_idle_nodes and policy.evaluate_every:
        idle = IdleNodes(evaluators, policy.evaluate_every, spec.wants_evaluate_records)
    return Evaluations(evaluators, idle, kind.asks_for_sketches)


def _planner(
    spec: RunSpec,
    plan: Plan,
    roster: Roster,
    runtime: Runtime,
    evaluations: Evaluations,
    kind: RunKind,
    folder: Path | None,
) -> OrderPlanner:
    settings = spec.settings
    admits = _admits(settings, kind)
    relays = settings.relays if runtime.deployed else ()
    admits = admits and not settings.rehearsal
    check = partial(check_members, settings)
    has_spares = plan.has_idle_nodes and runtime.deployed and not spec.orders_models
    enough = max(plan.num_slots, spec.least_nodes) if has_spares else inf
    arrivals = Arrivals(
        roster, admits, settings.peer_timeout, relays, folder, check, runtime.prepare, enough
    )
    scheduler = SegmentScheduler.of(plan, spec.timeout_s, spec.resumed)
    return OrderPlanner(roster, arrivals, runtime, scheduler, Retries(roster), evaluations)


def _ledger(
    spec: RunSpec, state: RunState, roster: Roster, kind: RunKind, warned: set[str]
) -> PrivacyLedger:
    settings = spec.settings
    is_compared = settings.compare == "cross-site" and not settings.rehearsal
    is_partial = is_compared or kind.follows_search or isinstance(state.result, SearchResult)
    noise = None if spec.run_no else spec.noise
    bounds = dict(state.result.privacy)
    ledger = PrivacyLedger(settings, bounds, is_partial, kind.is_alone, warned, noise)
    if spec.resumed:
        ledger.resume(len(roster.members), roster.live | roster.removed, spec.resumed)
    if settings.mixer:
        ledger.add_mixer(len(roster.members))
    return ledger


def _admits(settings: Settings, kind: RunKind) -> bool:
    """Return the value of the option ``admit_new_nodes`` that applies to a run."""
    return settings.admit_new_nodes if kind.admits is None else kind.admits


def description_of(strategy: SegmentStrategy, kind: RunKind = PLAIN) -> dict[str, object]:
    """Return the strategy as a run folder describes it."""
    settings = strategy.settings
    return {
        "name": type(strategy).__name__,
        "description": strategy.describe(),
        "settings": settings.plain() | {"admit_new_nodes": _admits(settings, kind)},
    }
