"""Search for the best number of active nodes.

Y. Takezawa, S. U. Stich, "Scalable Decentralized Learning with Teleportation", ICLR 2025,
arXiv:2501.15259, Algorithm 2: candidates train at the same time on disjoint groups of nodes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import INFO, WARNING
from typing import Unpack

from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord

from ..server_free.arrays.models import content_digest
from ..server_free.errors import PlanError
from ..server_free.options import Place, refuse
from ..server_free.plans import VACANT, Plan
from ..server_free.searches import Pass, Search, SearchCandidate
from ..server_free.support.logs import log
from .contract import train_metrics
from .loop import evaluate_at_server, run_segments
from .nodes.client_errors import NO_EVALUATE, lacks_evaluate
from .nodes.roster import Roster
from .results import SearchResult, TrafficTotal, Trial
from .run import TrainingRun
from .settings import ONE_PEER, Options, check_spec, topology_of_slots
from .startup import StartArguments, open_run
from .strategy import Decentralized

_NO_CRITERION = (
    "a search compares candidates by the nodes' evaluation metrics, and the ClientApp has no "
    f"evaluate function. {NO_EVALUATE}"
)
_USUAL_METRICS = ("loss", "eval_loss", "eval-loss", "test_loss", "val_loss")


class TeleportationSearch(Decentralized):
    """Teleportation that searches for its number of active nodes, in at most 2T rounds for T.

    The candidates are the powers of two up to the number of nodes n. As many as fit into n nodes
    together train at the same time for T = ``num_rounds`` rounds, on disjoint groups of nodes. If
    the largest candidate is left over, it trains in a second pass (Algorithm 2). After the last
    round of a pass the sampled nodes evaluate the mean model of each of its candidates, and the
    best of these models is the result. After earlier rounds, or with ``final_average=False``, node
    i evaluates the model of slot (i mod k).

    Parameters
    ----------
    topology : str (default: "one-peer-exponential")
        Spec of the topology over the slots of a candidate. It must exist for 1, 2, 4, ... slots.
    metric : str, optional
        The metric by which candidates are compared: the unweighted mean over the nodes of a metric
        that the evaluate function returns. Default: the first of "loss", "eval_loss", "eval-loss",
        "test_loss" and "val_loss" that exists. With ``fraction_evaluate=0`` it is a metric that
        ``evaluate_fn`` returns for the mean model.
    maximize : bool (default: False)
        Prefer large values, as for an accuracy. Needs a ``metric``.
    try_all : bool (default: False)
        Also try k = n if n is not a power of two, in a further pass. It can be clearly better if
        the data of the nodes is very heterogeneous.
    learning_rates : sequence of float (default: ())
        Learning rates to search as well. Every pass runs once with each of them.
    learning_rate_key : str (default: "lr")
        The key of the train config that holds the learning rate.
    **options
        See :class:`flwr_gossip.strategies.Settings`; by default, nodes evaluate only at
        the end of a pass.

    Examples
    --------
    ::

        result = TeleportationSearch().start(grid=grid, initial_arrays=arrays, num_rounds=100)
        print(result.num_active, result.trials)
    """

    metrics_at_end = True  # they are those of the best candidate

    def __init__(
        self,
        topology: str = ONE_PEER,
        *,
        metric: str | None = None,
        maximize: bool = False,
        try_all: bool = False,
        learning_rates: Sequence[float] = (),
        learning_rate_key: str = "lr",
        **options: Unpack[Options],
    ) -> None:
        super().__init__(**options)
        refuse(self.settings.changed(), Place.TELEPORTATION, Place.SEARCH)
        if maximize and metric is None:
            raise PlanError(
                "maximize is True, but metric is None, which stands for a loss: name the metric "
                "to maximize, for instance metric='accuracy'."
            )
        self.topology = topology_of_slots(check_spec(topology), self.settings)
        self.metric = metric
        self.maximize = maximize
        self.try_all = try_all
        self.learning_rates = _checked_rates(learning_rates)
        self.learning_rate_key = learning_rate_key
        self._trials: list[tuple[SearchCandidate, Trial]] = []

    def search(self, num_nodes: int) -> Search:
        """Return the passes of the search over ``num_nodes`` nodes, without running them."""
        return Search(
            num_nodes, self.topology, self.settings.seed, self.try_all, self.settings.method
        )

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return the plan of the first pass; ``search(num_nodes)`` describes all passes."""
        return self.search(num_nodes).passes(num_rounds)[0].plan

    def describe(self) -> str:
        """Return one line about the topology and the learning rates."""
        rates = f", learning rates {list(self.learning_rates)}" if self.learning_rates else ""
        return f"search for the number of active nodes, topology: {self.topology}{rates}"

    # --- the passes -------------------------------------------------------------------------

    def _execute(self, roster: Roster, arguments: StartArguments) -> SearchResult:
        """Return the best pass's result, with the trials, missing models and traffic of all."""
        if arguments.num_rounds < 1:
            raise PlanError("num_rounds is 0; a search needs 1 or more to tell candidates apart.")
        if self.settings.fraction_evaluate == 0.0 and arguments.evaluate_fn is None:
            raise PlanError(
                "a search needs a metric to compare candidates: give an evaluate_fn or a "
                "fraction_evaluate above 0."
            )
        evaluating = self.settings.fraction_evaluate > 0.0
        if evaluating and not roster.evaluating:
            raise PlanError(_NO_CRITERION)
        for name in ("should_stop", "on_round"):
            if getattr(arguments, name) is not None:
                raise PlanError(
                    "a search compares its candidates after the same number of rounds: leave "
                    f"{name} out, or train with the num_active that it has found."
                )
        if getattr(roster.grid, "max_seconds", None) is not None:
            raise PlanError(
                "a search compares its candidates after the same number of rounds: leave "
                "max_seconds out, or train with the num_active that it has found."
            )
        arguments = replace(arguments, check_options=partial(arguments.check_options, Place.SEARCH))
        passes = self.search(len(roster.members)).passes(arguments.num_rounds)
        results = [
            self._one_pass(roster, one, rate, arguments)
            for rate in self.learning_rates or (None,)
            for one in passes
        ]
        best = min(results, key=lambda result: min(map(self._sort_key, result.trials)))
        log(INFO, "Best number of active nodes: %d (%s)", best.num_active, best.metric)
        if best.epsilon:
            log(WARNING, "A search reports no epsilon, since its nodes train in several runs.")
        times = [one.simulated_seconds for one in results if one.simulated_seconds is not None]
        return replace(
            best,
            simulated_seconds=sum(times) if times else None,
            trials=tuple(trial for result in results for trial in result.trials),
            missing_models=[missing for result in results for missing in result.missing_models],
            traffic=sum((result.traffic for result in results), TrafficTotal()),
            privacy={},  # that of the best pass alone would be too low
        )

    def _one_pass(
        self, roster: Roster, one: Pass, rate: float | None, arguments: StartArguments
    ) -> SearchResult:
        """Train the candidates of a pass and return the result of the best one."""
        sizes = [candidate.num_active for candidate in one.candidates]
        log(INFO, "Candidates %s%s", sizes, "" if rate is None else f", learning rate {rate:g}")
        if rate is not None:
            config = ConfigRecord({**arguments.train, self.learning_rate_key: rate})
            arguments = replace(arguments, train=config)
        self._trials = [(one_k, Trial(one_k.num_active, rate)) for one_k in one.candidates]
        result = SearchResult(arrays=arguments.initial.whole, learning_rate=rate)
        # The mean models are fetched by candidate, when these are evaluated.
        with open_run(self, roster, one.plan, arguments, serves="never", result=result) as training:
            evaluate = partial(self._evaluate_all, training, arguments, result)
            run_segments(self, training, arguments, evaluate=evaluate)
        result.trials = tuple(trial for _, trial in self._trials)
        return result

    def _sort_key(self, trial: Trial) -> float:
        """Return a sort key that is smallest for the best trial."""
        if not math.isfinite(trial.value):
            return math.inf
        return -trial.value if self.maximize else trial.value

    # --- one pass ---------------------------------------------------------------------------

    def _evaluate_every(self, num_rounds: int) -> int:
        return self.settings.evaluate_every or num_rounds

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Put the segment's train metrics into the trials, round by round."""
        training = self._current
        for round, records in training.messenger.metrics_by_round(list(replies)).items():
            active = training.plan.active(round)
            for candidate, trial in self._trials:
                nodes = {active[slot] for slot in candidate.slots}
                own = [record for node, record in records.items() if node in nodes]
                if own:
                    trial.train_metrics[round] = train_metrics(own, self.settings)
        return None, None

    def _evaluate_all(
        self, training: TrainingRun, arguments: StartArguments, result: SearchResult
    ) -> None:
        """Evaluate all candidates, and after the last round keep the mean model of the best one."""
        last = training.last
        means = {}  # number of active nodes -> the mean model, if that is what was evaluated
        for candidate, trial in self._trials:
            training.mean.served = {}
            metrics = self._evaluated(training, arguments, candidate)
            training.roster.check_alive()
            if metrics is None:
                trial.value = math.nan
                log(WARNING, "k=%d was not evaluated after round %d.", trial.num_active, last)
                continue
            result.metric = self._metric_name(metrics)
            trial.value = float(str(metrics[result.metric]))
            trial.evaluate_metrics[last] = metrics
            means[trial.num_active] = training.mean.served
            arguments.log.add_candidate(last, trial.num_active, metrics)
        if last < arguments.num_rounds:
            return
        candidate, trial = min(self._trials, key=lambda pair: self._sort_key(pair[1]))
        training.mean.served = means.get(trial.num_active, {})
        if not training.mean.served:
            training.fetch(candidate.slots)
        # The metrics of the nodes are those of the candidate that was evaluated last.
        training.messenger.per_node.take_metrics()
        training.mean.enter(result, training.plan, last)
        result.num_active, result.slots = candidate.num_active, candidate.slots
        result.train_metrics_clientapp = trial.train_metrics
        if self.settings.fraction_evaluate > 0.0:
            result.evaluate_metrics_clientapp = trial.evaluate_metrics
            evaluate_at_server(training, arguments)
        else:
            result.evaluate_metrics_serverapp = trial.evaluate_metrics

    def _evaluated(
        self, training: TrainingRun, arguments: StartArguments, candidate: SearchCandidate
    ) -> MetricRecord | None:
        """Return a candidate's metrics after the current round, from the nodes or the server."""
        if self.settings.fraction_evaluate == 0.0:
            training.fetch(candidate.slots)
            if not training.mean.served or arguments.evaluate_fn is None:
                return None
            return arguments.evaluate_fn(training.last, training.mean.arrays(training.plan))
        evaluators = training.planner.evaluators(training.plan, training.last, candidate.slots)
        if training.is_over and self.settings.final_average:
            replies = _evaluate_mean(training, candidate, evaluators)
        else:
            replies = training.evaluate(evaluators)
        metrics = self.aggregate_evaluate(training.last, replies)
        if metrics is None and any(map(lacks_evaluate, training.messenger.reasons)):
            raise PlanError(_NO_CRITERION)
        return metrics

    def _metric_name(self, metrics: MetricRecord) -> str:
        """Return the name of the metric that decides; raise ``PlanError`` if it is missing."""
        wanted = _USUAL_METRICS if self.metric is None else (self.metric,)
        found = next((name for name in wanted if name in metrics), None)
        if found is None or isinstance(metrics[found], list):
            raise PlanError(
                f"metric is {self.metric!r}, allowed is a number that the evaluation returns: "
                f"{sorted(metrics)}. Name the one that decides, for instance "
                f"TeleportationSearch(metric={min(metrics, default='loss')!r})."
            )
        return found


def _evaluate_mean(
    training: TrainingRun, candidate: SearchCandidate, evaluators: Mapping[int, int]
) -> list[Message]:
    """Let nodes evaluate the mean model of a candidate; return the replies of those that got it."""
    mean, plan, last, planner = training.mean, training.plan, training.last, training.planner
    held = [slot for slot in candidate.slots if plan.active(last)[slot] != VACANT]
    mean.fetch(plan, last, held, training.request, is_candidate=True)
    if not mean.served:
        return []
    (model,) = mean.served.values()
    live = {node: slot for node, slot in evaluators.items() if node in training.roster.live}
    config, digest = planner.evaluate_config, content_digest(model)
    messages = planner.evaluation_messages(
        plan, last, config, live, mean.holder, digest, is_final=False
    )
    replies = training.exchange(messages)
    reports, members = training.messenger.reports, training.roster.members
    lacking = {members[node].node_id for node, one in reports.items() if one.report.lacks_mean}
    return [reply for reply in replies if reply.metadata.src_node_id not in lacking]


def _checked_rates(rates: Sequence[float]) -> tuple[float, ...]:
    """Return the learning rates; raise ``PlanError`` unless all are positive and finite."""
    for rate in rates:
        if isinstance(rate, bool) or not isinstance(rate, int | float) or not 0 < rate < math.inf:
            raise PlanError(f"learning_rates has {rate!r}, allowed are finite numbers above 0.")
    return tuple(float(rate) for rate in rates)
