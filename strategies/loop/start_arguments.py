"""Bundles the arguments of ``strategy.start`` for the ServerApp's loop.

One call of ``start`` can make several runs, such as the baseline of ``compare``, which share these
arguments. :class:`RunKind` says how they differ, and :class:`Resuming` is the interface through
which they resume from a checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.strategies.nodes.arrivals import Growth
from flwr_gossip.strategies.nodes.connections import Connections
from flwr_gossip.strategies.nodes.joining import FailedJoins, absent_sites, assemble
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.planning.mean_model import is_between_averages
from flwr_gossip.strategies.records.recording import Recording
from flwr_gossip.strategies.records.run_log import RunLog
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.runtimes.deployment import lease_known_nodes
from flwr_gossip.strategies.settings import DEFAULT_JOIN_S, Settings
from flwr_gossip.strategies.values.initial import InitialModel
from flwr_gossip.strategies.values.order import Policy
from flwr_gossip.strategies.values.outcome import Change
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

from .contract import SegmentStrategy, overrides, reads_evaluations
from .evaluating import EvaluateFn
from .training_run import Checkpointer, TrainingRun

ShouldStop = Callable[[int, Result], bool]
OnRound = Callable[[int, GossipResult], object]


CurrentModel = Callable[[], Any]
"""Returns the model with which a project's loop continues, or None if a plan determines it."""


class Resuming:
    """The interface for resuming an earlier run. This base class starts afresh.

    The resume add-on overrides it.

    Attributes
    ----------
    state : RunState, optional
        The earlier run's state.
    outcome : sequence of Change
        The earlier run's accumulated changes.
    weighting, site_metrics, seed
        These options of the earlier run.
    predates_0_15 : bool
        Whether the training began before version 0.15, whose metrics had other definitions.
    began_unmasked : bool
        True if there is an earlier run, and its training began without the default masks.
    store : Path, optional
        The folder in which the peer of a simulation keeps its models.
    has_first_start : bool
        True if :meth:`first_start` has replaced the app's arguments.
    """

    state: RunState | None = None
    outcome: Sequence[Change] = ()
    weighting: str = ""
    site_metrics: bool = False
    seed: int = 0
    predates_0_15: bool = False
    began_unmasked: bool = False
    store: Path | None = None
    has_first_start: bool = False

    @property
    def has_restored_code(self) -> bool:
        """True if the state of the user's code was restored."""
        return False

    def watch_code(self, subject: object, objects: dict[str, object], model_bytes: int) -> None:
        """Checkpoint the user's strategy ``subject`` and the ``objects`` after each segment."""

    def first_start(
        self, initial: ArrayRecord, num_rounds: int, settings: Settings
    ) -> tuple[ArrayRecord, int]:
        """Return the arguments to go on with: the first ones, if the app has resumed by itself."""
        return initial, num_rounds

    def restore_code(self, current: CurrentModel | None = None) -> None:
        """Restore the state of the user's code, before any of that code runs again."""

    def restore_history(self, history: Callable[[], Any]) -> None:
        """Replay the calls that Flower's old server has made to its ``History``."""

    def finished_result(
        self,
        strategy: SegmentStrategy,
        plan_for: Callable[[int, int], Plan],
        grid: Grid,
        arguments: StartArguments,
        current: CurrentModel | None = None,
    ) -> GossipResult | None:
        """Return the result of the earlier run if that run is complete, else None."""
        return None

    def roster(self, grid: Grid, settings: Settings) -> Roster | None:
        """Wait for the nodes of the earlier run, if there is one."""
        return None

    def continued(self, spec: RunSpec) -> RunSpec:
        """Return ``spec``, adapted to continue the earlier run."""
        return spec

    def waits_for_relays(self) -> bool:
        """Return whether relays that do not answer may have gone down with the earlier run."""
        return False

    def opening(self, live: Collection[int]) -> tuple[Event, ...]:
        """Return the first events of a run with these nodes."""
        return (Event.now("start", 1),)

    def checkpointer(self, strategy: str) -> Checkpointer:
        """Return the checkpointer for the next run of the strategy with this name."""
        return Checkpointer()


@dataclass(frozen=True, slots=True, kw_only=True)
class RunKind:
    """How a run of a search, a comparison or ``serverless`` differs from an ordinary run."""

    result: GossipResult | None = None
    """The result to add to, instead of a new one."""
    has_common_model: bool = True
    """False if the slots' models are unrelated, as in a search, so that their mean is of no use."""
    is_alone: bool = False
    """True if the nodes train alone for a comparison."""
    counts_idle: bool = True
    """True if the metrics include the older models of idle nodes."""
    follows_search: bool = False
    """True if the nodes have trained in a search before, which the privacy count omits."""
    asks_for_sketches: bool = True
    orders_models: bool = False
    """True if the ServerApp, and not the plan, directs which models are trained and averaged."""
    waits_for_arrivals: bool = False
    """True if a project's strategy gets each node that it asks for, as in Flower."""
    min_nodes: int = 0
    has_optimizer: bool = False
    masks_by_default: bool = False
    """True for ``serverless``, which masks the updates unless it gets ``secure=False``."""
    growth: Growth | None = None
    """How new nodes join; None if the run only measures or compares the nodes that it has."""
    absent_sites: tuple[str, ...] = ()
    """The sites that did not join in time for round 1."""


@dataclass(frozen=True, slots=True)
class StartArguments:
    """The arguments of ``start``, with the recording, the log and the checkpoint of the run.

    See :meth:`.strategy.Decentralized.start` for the meaning of the arguments. ``evaluate_every``
    is None if nothing is evaluated. ``check_options`` checks the options against a run's scopes,
    such as its runtime. It is cached, so later runs of one ``start`` do not warn again. ``warned``
    does the same for the warnings about arrays and privacy.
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
    resuming: Resuming
    open_run: Callable[
        [SegmentStrategy, Roster, Plan, StartArguments, Policy, RunKind],
        AbstractContextManager[TrainingRun],
    ]
    """The assembly's :func:`.open_run`, for the add-ons and tools, which must not import it."""
    warned: set[str] = field(default_factory=set)
    train_by_round: Callable[[int], ConfigRecord] | None = None
    """Returns the config of a round, in place of ``train``."""
    given_timeout_s: float | None = None
    """The user's ``timeout``, for error messages, if ``timeout_s`` differs from it."""
    can_begin_with: Callable[[int], bool] | None = None
    """Returns whether so many nodes can start, with the rest joining later; None if all must."""

    def roster(self, grid: Grid, settings: Settings, min_nodes: int = 0) -> Roster:
        """Wait for the nodes to join, by default for at least ``min_nodes``; return the roster."""
        if restored := self.resuming.roster(grid, settings):
            return restored
        lease_known_nodes(grid, settings, self.timeout_s)
        default_count = SMALLEST_GROUP if settings.secure else 0
        failed = FailedJoins()
        members = assemble(
            grid,
            settings.min_available_nodes,
            settings.join_timeout,
            min_nodes,
            default_count,
            self.can_begin_with,
            is_default_wait=settings.join_timeout is DEFAULT_JOIN_S,
            failed=failed,
        )
        return Roster(grid, members, Connections(settings.unreachable), refusing=failed.refusing)

    def absent_sites(self, roster: Roster, plan: Plan) -> tuple[str, ...]:
        """Return the names of the sites that did not join in time for the training's start."""
        count = plan.num_nodes - len(plan.joined)
        absent = absent_sites(roster.members[:count])
        return absent if absent and self.can_begin_with and self.can_begin_with(count) else ()

    def default_policy(self, strategy: SegmentStrategy, plan: Plan) -> Policy:
        """Return the policy with the longest segments that the user's code allows."""
        by_round = overrides(strategy, "configure_train") or self.train_by_round is not None
        by_round = by_round or strategy._own_rounds is not None
        needs_metrics = (
            self.should_stop is not None
            or strategy.settings.secure  # the evaluators of an order sum their metrics together
            or plan.average_every is not None  # idle nodes evaluate the mean too
            or overrides(strategy, "configure_evaluate")
            # The next config may depend on the metrics of the evaluation.
            or (by_round and (reads_evaluations(strategy) or self.on_round is not None))
        )
        is_between = is_between_averages(plan, self.evaluate_every)
        return Policy(
            length=strategy.settings.rounds_per_message,
            by_round=by_round,
            evaluate_every=self.evaluate_every,
            pauses=needs_metrics or self.evaluate_fn is not None,
            waits_for_metrics=needs_metrics,
            fetches_mean=self.evaluate_fn is not None or is_between,
            evaluates_mean=is_between,
        )
