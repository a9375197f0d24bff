"""The base class of the decentralized strategies that run on behalf of a project's strategy.

It derives a run's options from the project's strategy, and buffers the nodes' train records for
that strategy. ``serverless`` and ``Gossip(strategy=...)`` each have a subclass, whose hooks
:class:`.FlowerLoopRun` calls at the ServerApp.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

from flwr.app import Message, MetricRecord, RecordDict

from flwr_gossip.server_free.algorithms.algorithm import Algorithm
from flwr_gossip.server_free.arrays.layouts import DROP
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.plans import Plan, num_first_nodes
from flwr_gossip.server_free.schedules import Chosen, Schedule
from flwr_gossip.server_free.sections.secure_sums import OwnAggregation
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.loop.start_arguments import StartArguments
from flwr_gossip.strategies.nodes.arrivals import Growth
from flwr_gossip.strategies.nodes.replies import ByRound
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.results import GossipResult
from flwr_gossip.strategies.settings import Options
from flwr_gossip.strategies.strategy import Decentralized

from .refusals import Refusals
from .rounds import Rounds
from .strategy_info import StrategyInfo

_KEYS = ("weighted_by_key", "arrayrecord_key", "configrecord_key")

OF_THE_STRATEGY = (
    *_KEYS,
    "fraction_evaluate",
    "train_metrics_aggr_fn",
    "evaluate_metrics_aggr_fn",
)


class ProjectStrategy(Decentralized):
    """The plan and the options for one run of a project's strategy.

    Attributes
    ----------
    planned_by : str
        The option or class that fixes the mixing; "" if the strategy can request any mean.
    searches : bool
        True if a search for the number of active nodes precedes the run.
    """

    label = "serverless"
    """The name of the wrapper that the user has put around the strategy."""

    imposes_nodes = False
    """True if the plan says who trains, whichever nodes the strategy samples."""

    masks_by_default = False
    """True if the updates are masked without the option ``secure``, where that is possible."""

    without_plan = "Leave that out."
    """The advice for a strategy that does something which a plan cannot follow."""
    optimizer: Algorithm | None = None
    """The strategy's server optimizer, if the nodes take its steps."""

    planned_by = ""
    searches = False
    _reports_as_sent = True
    _replaces_server = True

    def __init__(self, strategy_info: StrategyInfo, options: Options) -> None:
        super().__init__(**options)
        self.strategy_info = strategy_info
        self.reports: dict[int, Report] = {}  # by node, for the latest segment
        self._trained: ByRound = {}  # until the project's strategy gets them
        self._options = options

    def _complete_options(
        self, info: StrategyInfo, options: Options, keeps_arrays: bool = False
    ) -> Options:
        """Return ``options``, extended by the settings that the project's strategy determines."""
        for name in options.keys() & OF_THE_STRATEGY:
            raise PlanError(
                f"{self.label}(...) got {name}, but the strategy decides that: leave it out, and "
                f"set it in {info.name}(...)."
            )
        completed: Any = dict(options)
        if not (options.get("unreturned") or keeps_arrays):
            completed["unreturned"] = DROP
            self._drops_by_default = True
        completed["fraction_evaluate"] = float(info.evaluates)
        if info.extends_fedavg and not info.is_old:
            completed |= {name: getattr(info.strategy, name) for name in _KEYS}
        return cast(Options, completed)

    @abstractmethod
    def _inner(self, num_nodes: int) -> Decentralized:
        """Return the strategy that plans the run."""

    @abstractmethod
    def log_plan(self, plan: Plan) -> None:
        """Log how the nodes will train."""

    @property
    def is_seeded(self) -> bool:
        """True if a seed draws the nodes instead of Flower's code."""
        return False

    @property
    def _chooses_nodes(self) -> bool:
        return not self.imposes_nodes

    @property
    def trains_by_itself(self) -> bool:
        """True if some trainings, such as a search's, bypass the project's strategy."""
        return self.searches or self.settings.compare != "none"

    def orders_models(self, plan: Plan) -> bool:
        """Return whether the run is server-directed: nodes do exactly what the strategy does."""
        return False

    def directed_rounds(self, loop: SegmentLoop, refusals: Refusals, initial: Any) -> Rounds | None:
        """Return the rounds of a server-directed run; None if a plan fixes the mixing."""
        return None

    def _growth(self, plan: Plan) -> Growth:
        return Growth("search for num_active") if self.searches else super()._growth(plan)

    def standing_in(self, refusals: Refusals) -> AbstractContextManager[None]:
        """Return a context in which the project's strategy leaves optimizer steps to the nodes."""
        return nullcontext()

    def check_round(self, refusals: Refusals, round: int) -> None:
        """Stop if the project has changed settings that the nodes have taken over."""

    def check_mean(self, refusals: Refusals, round: int) -> None:
        """Stop the run if the project needs a mean without the nodes' optimizer step."""

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Buffer each round's records for the project's strategy, and record their metrics."""
        run = self._current
        self.reports = {node: answer.report for node, answer in run.answers.reports.items()}
        return None, self._add_train_metrics(run.metrics_by_round(replies))

    def take_trained(self) -> ByRound:
        """Return the records of the rounds since the last call.

        They include the records of a node that reported a round, but died before its reply.
        """
        trained, self._trained = self._trained, {}
        return trained

    def add_round(self, round: int, records: dict[int, RecordDict]) -> None:
        """Record the train metrics of a round whose records need no buffering."""
        if records:
            super()._add_train_metrics({round: records})

    def _add_train_metrics(self, trained: ByRound) -> MetricRecord | None:
        for round, records in trained.items():
            self._trained.setdefault(round, {}).update(records)
        return super()._add_train_metrics(trained)

    def search_first(self, roster: Roster, arguments: StartArguments) -> None:
        """Search for the number of active nodes, if the plan needs that."""

    def with_search(self, result: GossipResult) -> GossipResult:
        """Return ``result``, merged with the result of the preceding search."""
        return result

    def _own_aggregation(self) -> OwnAggregation:
        return OwnAggregation(
            self.strategy_info.aggregates_train_metrics, self.strategy_info.aggregates_evaluations
        )

    def _secure_schedule(self, plan: Plan) -> Schedule:
        if not isinstance(plan.schedule, Chosen):
            return plan.schedule
        count = num_first_nodes(plan)  # the strategy chooses what this schedule would
        return self._inner(count).plan(count, plan.num_rounds).schedule

    def _evaluate_every(self, num_rounds: int) -> int:
        return self.settings.evaluate_every or 1

    def _users_code(self) -> tuple[object, dict[str, object]]:
        return self.strategy_info.strategy, {}

    def _why_not_resumable(self) -> str:
        has_own_start = "start" in self.strategy_info.overridden
        return f"{self.strategy_info.name} has a start of its own" if has_own_start else ""
