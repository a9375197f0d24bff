"""Runs Gossip and Teleportation around a project's strategy, or under Flower's old server.

The Gossip or Teleportation object, the *planner*, chooses the nodes and the mixing weights. The
project's strategy writes the configs, aggregates the metrics and may read the mean.

If the project has server code for evaluations, every round is evaluated, unless ``evaluate_every``
is given. In a round without an evaluation, code that reads the model still gets the mean. A loop of
the project gets ``None`` from ``evaluate_fn`` there, and ``should_stop`` finds no new evaluation.
"""

from __future__ import annotations

import random
from copy import copy
from dataclasses import fields, replace
from logging import INFO, WARNING
from typing import Any

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.strategies.gossip import Gossip
from flwr_gossip.strategies.loop.contract import HOOKS, is_replaced
from flwr_gossip.strategies.loop.start_arguments import Resuming, StartArguments
from flwr_gossip.strategies.loop.steering import ConfigureRound
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.results import GossipResult, SearchResult
from flwr_gossip.strategies.seams import PLANNER
from flwr_gossip.strategies.settings import Options
from flwr_gossip.strategies.strategy import Decentralized
from flwr_gossip.strategies.teleportation import Teleportation

from .project_strategy import ProjectStrategy
from .strategy_info import Setting, StrategyInfo, is_central_dp, unwrapped

_INSTEAD = "Use serverless(strategy) in its place."


class WrappedStrategy(ProjectStrategy):
    """One run of a project's strategy, with the plan of a ``planner`` such as ``Gossip``."""

    imposes_nodes = True
    without_plan = _INSTEAD

    def __init__(
        self, project: Any, setting: Setting, planner: Decentralized, options: Options
    ) -> None:
        info = StrategyInfo.of(unwrapped(project), setting)
        _check(project, info, planner)
        self._planner = copy(planner)  # a resume or a search fills in the unset options
        if info.selects and isinstance(self._planner, Gossip):
            self._planner._expect_resting()
        self._written = planner  # the user's object, which configure_round may modify
        self._found: SearchResult | None = None
        with_defaults: Options = {**options, "weighting": planner.settings.weighting}
        super().__init__(info, self._complete_options(info, with_defaults))
        self.planned_by = self.label
        self.topology: str | Topology = vars(self._planner).get("topology", "auto")
        self.searches = planner._own_search() is not None
        self._needs_all_nodes = planner._needs_all_nodes or self.searches
        self._given = planner._given
        self._has_strategy = planner._has_strategy
        self._default_averages = planner._default_averages
        self._case = planner._case
        self._is_sampled = planner._is_sampled
        self._draws_seed = planner._draws_seed and (planner._is_sampled or info.samples)

    @property
    def _users_object(self) -> Decentralized:
        return self._written

    @property
    def _continues_draws(self) -> bool:
        return super()._continues_draws and not self._draws_seed

    @property
    def _own_rounds(self) -> ConfigureRound | None:
        return self._written._own_rounds

    def _users_code(self) -> tuple[object, dict[str, object]]:
        return self.strategy_info.strategy, {PLANNER: self._written} if self._own_rounds else {}

    def _inner(self, num_nodes: int) -> Decentralized:
        if not (self.strategy_info.samples or self._is_sampled):
            return self._planner
        count = self.strategy_info.num_trained(num_nodes)
        if self._is_sampled and "num_fit_clients" in self.strategy_info.overridden:
            count = int(self.strategy_info.strategy.num_fit_clients(num_nodes)[0])
        return self._planner._sampling(min(max(1, count), num_nodes))

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return the planner's plan."""
        return self._inner(num_nodes).plan(num_nodes, num_rounds)

    def describe(self) -> str:
        """Return one line about the active nodes, the topology and the project's strategy."""
        name = self.strategy_info.name
        if self._is_sampled or (self.strategy_info.samples and self._inner(1) is not self._planner):
            return f"as many active nodes as {name} samples, topology: {self.topology}"
        return f"{self._planner.describe()}, with {name}"

    def log_plan(self, plan: Plan) -> None:
        """Log how the planner uses the nodes."""
        self._inner(plan.num_nodes)._log_plan(plan)
        if not (self._is_sampled or self._draws_seed):
            return
        drawn = f"drawn with seed={self.settings.seed}"
        how = f"{drawn} unless configure_round chooses others" if self._own_rounds else drawn
        text = "%d of %d nodes are active in each round, %s."
        log(INFO, text, plan.num_slots, plan.num_nodes, how)
        if not self.strategy_info.extends_fedavg:
            text = (
                "num_active is 'sampled', but %s does not extend FedAvg, so the size of its sample "
                "cannot be observed in advance. If it trains fewer than all nodes, set num_active."
            )
            log(WARNING, text, self.strategy_info.name)

    def _begin(self, resumed: Plan | None) -> None:
        super()._begin(resumed)
        self._planner._begin(resumed)
        # Draw from the generator with which Flower samples, so that random.seed reproduces a run.
        if self._draws_seed and not resumed:
            self._use_seed(random.getrandbits(31))

    def _use_seed(self, seed: int) -> None:
        self.settings = replace(self.settings, seed=seed)
        self._planner.settings = replace(self._planner.settings, seed=seed)

    def _evaluate_every(self, num_rounds: int) -> int:
        has_code = self.strategy_info.has_evaluation_code and not self._predates_0_15
        if self.settings.evaluate_every or has_code:
            return self.settings.evaluate_every or 1
        if not self._has_strategy:
            return self._planner._evaluate_every(num_rounds)
        return self._average_every(num_rounds) or 1

    def _keep_defaults(self, previous_plan: Plan, earlier: Resuming) -> None:
        super()._keep_defaults(previous_plan, earlier)
        self._planner._keep_defaults(previous_plan, earlier)
        if self._draws_seed:
            self._use_seed(earlier.seed)

    def _follow(self, previous_plan: Plan) -> None:
        self._planner._follow(previous_plan)

    def _why_not_resumable(self) -> str:
        return self._planner._why_not_resumable() or super()._why_not_resumable()

    def search_first(self, roster: Roster, arguments: StartArguments) -> None:
        """Run the planner's search for ``num_active``, if any, and plan with its result."""
        search = self._planner._own_search()
        if search is None:
            return
        name = self.strategy_info.name
        asks_nodes = bool(self.strategy_info.evaluates and roster.evaluating)
        text = (
            f"The search runs first, and {name} then trains with the best number of active nodes. "
            "State that the clients keep between rounds, such as a scheduler's, carries over."
        )
        if self.strategy_info.selects or "configure_evaluate" in self.strategy_info.overridden:
            text += f" The search uses all nodes, and lacks what methods of {name} add to configs."
        if arguments.evaluate_fn and not asks_nodes:
            text += " evaluate_fn gets the candidates' models too."
        log(WARNING, "%s To avoid that, run again with the num_active that it finds.", text)
        search = copy(search)
        search.settings = replace(self.settings, fraction_evaluate=float(asks_nodes))
        search._reports_as_sent, search._drops_by_default = True, self._drops_by_default
        search_arguments = replace(
            arguments,
            evaluate_every=arguments.num_rounds,
            # evaluate_fn may keep a history or the best model: call it only if no nodes evaluate.
            evaluate_fn=None if asks_nodes else arguments.evaluate_fn,
            should_stop=None,
            on_round=None,
        )
        self._found = search._execute(roster, search_arguments)
        self._planner = Teleportation(self._found.num_active, search.topology, **self._options)

    def with_search(self, result: GossipResult) -> GossipResult:
        """Return the result with the trials of the search, and with its traffic and time."""
        search = self._found
        if search is None:
            return result
        seconds = result.simulated_seconds
        values = {field.name: getattr(result, field.name) for field in fields(result)}
        values["traffic"] += search.traffic
        values["simulated_seconds"] = seconds and seconds + (search.simulated_seconds or 0.0)
        merged = replace(search, slots=range(search.num_active), **values)
        merged._gossip_recorded = result._gossip_recorded
        return merged


def _check(project: Any, info: StrategyInfo, planner: Decentralized) -> None:
    """Raise ``PlanError`` if the project's strategy and the planner are incompatible."""
    name = type(planner).__name__
    planner._refuse_conflicts()
    if info.has_optimizer:
        raise PlanError(
            f"{info.name} has a server optimizer, which needs one exact average, so {name} "
            f"cannot keep it. {_INSTEAD} Or give {name} a FedAvg, and momentum=0.7."
        )
    if is_central_dp(project):
        raise PlanError(
            f"{name} cannot keep the central noise of {type(project).__name__}. {_INSTEAD}"
        )
    if planner.settings.wait_for < 1:
        raise PlanError(
            f"wait_for is {planner.settings.wait_for!r}, which {name} supports only by itself, in "
            "its own start(...). Leave it out, or use serverless(strategy, wait_for=..., "
            "secure=False)."
        )
    if getattr(planner, "learning_rates", ()):
        raise PlanError(
            f"learning_rates is given, but {info.name} writes the configs: leave it out."
        )
    for method in (name for name in (*HOOKS, "start") if is_replaced(type(planner), name)):
        raise PlanError(
            f"{name} overrides {method}, but Flower calls that of {info.name}: move the code to "
            f"a subclass of FedAvg, and pass it as {name}(strategy=...)."
        )
