"""The decentralized strategy that does the work of a project's own."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from logging import INFO
from typing import Any

from flwr.app import Message, MetricRecord, RecordDict

from ...server_free.algorithms import DSGD
from ...server_free.algorithms.server_optimizers import FedAdagrad
from ...server_free.arrays.layouts import DROP
from ...server_free.arrays.models import signature_bytes
from ...server_free.arrays.weighting import EQUAL, EXAMPLES
from ...server_free.compression import Codec
from ...server_free.compression.codec import AUTO
from ...server_free.errors import PlanError
from ...server_free.messages import Report
from ...server_free.options import refuse
from ...server_free.plans import Plan
from ...server_free.schedules import Chosen, Schedule
from ...server_free.secure.orders import OwnAggregation
from ...server_free.secure.protocol import SMALLEST_GROUP
from ...server_free.support.logs import log
from ...server_free.topologies import Topology, from_spec
from ..gossip import Gossip
from ..loop.start_arguments import StartArguments
from ..nodes.replies import ByRound
from ..nodes.roster import Roster
from ..own_state.snapshots import OwnState
from ..planning.batches import batch_size, num_first_nodes
from ..records.checkpoint import Checkpoint
from ..results import GossipResult
from ..run.initial import InitialModel
from ..settings import Options, Settings
from ..strategy import Decentralized
from ..teleportation import Teleportation
from .central_dp import CentralDp, is_central_dp, unwrapped
from .server_steps import check_no_moments, server_optimizer
from .traits import Setting, Traits

_KEYS = ("weighted_by_key", "arrayrecord_key", "configrecord_key")
OF_THE_STRATEGY = (
    *_KEYS,
    "fraction_evaluate",
    "train_metrics_aggr_fn",
    "evaluate_metrics_aggr_fn",
)

_COMPLETE = "complete"
_MANY_NODES = 32
_SPARSE = "base-graph:3"


class Serverless(Decentralized):
    """The plan and the options for one run of a project's strategy.

    Attributes
    ----------
    optimizer : Algorithm, optional
        The strategy's server optimizer, if the nodes take its steps.
    central_dp : CentralDp, optional
        Flower's wrapper around that strategy, if the nodes take over its clipping and its noise.
    planned_by : str
        What decides on the mixing instead of the strategy; "" if it can order any mean.
    searches : bool
        True if a search for the number of active nodes precedes the run.
    """

    label = "serverless"
    """The name that the user has written around the strategy."""

    imposes_nodes = False
    """True if the plan says who trains, whichever nodes the strategy samples."""

    without_plan = "Leave that out."
    """The advice for a strategy that does something which a plan cannot follow."""

    _reports_as_sent = True
    _replaces_server = True

    def __init__(
        self, project: Any, setting: Setting, topology: str | Topology, options: Options
    ) -> None:
        traits = Traits.of(unwrapped(project), setting)
        strategy = traits.strategy
        self.central_dp = CentralDp.of(project, traits) if is_central_dp(project) else None
        if self.central_dp:
            options = self.central_dp.options(options)
            self._noise = self.central_dp.noise
        for name in options.keys() & OF_THE_STRATEGY:
            raise PlanError(
                f"{self.label}(...) got {name}, but the strategy decides that: leave it out, and "
                f"set it in {traits.name}(...)."
            )
        optimizer = server_optimizer(traits)
        for name in options.keys() & {"algorithm", "momentum"} if optimizer else ():
            raise PlanError(
                f"serverless(...) got {name}, but {traits.name} has an optimizer of its own: "
                f"leave {name} out, or use FedAvg."
            )
        # A node that may lie about its model may also lie about its examples.
        has_rule = options.get("robust") or options.get("mixer")
        weighting = EQUAL if has_rule and not optimizer else EXAMPLES
        given: Any = {"weighting": weighting, **options}
        # Flower's adaptive optimizers keep the initial arrays and their order; all others follow.
        if not options.get("unreturned") and not isinstance(optimizer, FedAdagrad):
            given["unreturned"] = DROP
            self._drops_by_default = True
        given["fraction_evaluate"] = float(traits.evaluates)
        if traits.extends_fedavg and not traits.is_old:
            given |= {name: getattr(strategy, name) for name in _KEYS}
        self.planned_by = self._why_planned(topology, Settings.of(given))
        is_planned = self._why_planned(topology, replace(Settings.of(given), rehearsal=False))
        _check_wait_for(Settings.of(given), traits, is_planned, bool(optimizer))
        self._orders_each_step = not is_planned and _decides(traits, given)
        # A subclass may use the optimizer's state, but only the nodes can keep it in a checkpoint.
        needs_nodes = self.planned_by or options.get("checkpoint") or options.get("resume")
        self.optimizer = optimizer if needs_nodes or not traits.overridden else None
        if self.optimizer:
            check_no_moments(traits)
            given["algorithm"] = self.optimizer
        super().__init__(**given)
        self.traits = traits
        self.reports: dict[int, Report] = {}  # by node, on the latest segment
        self._trained: ByRound = {}  # until the project's strategy gets them
        self._options: Options = given
        self._planner = self._planner_for(topology, given)
        self.topology: str | Topology = vars(self._planner).get("topology", topology)
        self.searches = self._planner._own_search() is not None
        self._earlier: Plan | None = None

    @property
    def is_seeded(self) -> bool:
        """True if a seed draws the nodes instead of Flower's code."""
        return _is_seeded(self._options)

    @property
    def _chooses_nodes(self) -> bool:
        return not self.imposes_nodes

    @property
    def trains_by_itself(self) -> bool:
        """True if some trainings, such as a rehearsal's, do not pass the project's strategy."""
        return self.searches or self.settings.rehearsal or self.settings.compare != "none"

    def plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return a plan of chosen nodes, or that of Gossip or Teleportation if it is known."""
        if self._is_ordered():
            slots = min(max(1, self.traits.num_trained(num_nodes)), num_nodes)
            schedule = Chosen(num_nodes, slots)
            topology = from_spec(_COMPLETE, slots)
            return Plan(topology, schedule, num_rounds, algorithm=self.settings.method)
        plan = self._inner(num_nodes).plan(num_nodes, num_rounds)
        is_drawn = self.is_seeded or self.traits.setting.has_network or self.settings.rehearsal
        if self._earlier:
            is_drawn = not isinstance(self._earlier.schedule, Chosen)
        if plan.has_idle_nodes and not is_drawn:
            return replace(plan, schedule=Chosen(num_nodes, plan.num_slots))
        return plan

    def orders_models(self, plan: Plan) -> bool:
        """Return whether the nodes do exactly what the strategy does in a run with this plan."""
        return isinstance(plan.schedule, Chosen) and not self.planned_by

    def rehearsal_plan(self, num_nodes: int, num_rounds: int) -> Plan:
        """Return the plan in which Gossip or Teleportation rehearses."""
        return self._inner(num_nodes).rehearsal_plan(num_nodes, num_rounds)

    def admits(self, plan: Plan) -> bool:
        """Return whether new nodes join; by default they do, unless other options rule it out."""
        if "admit_new_nodes" in self._options:
            return self.settings.admit_new_nodes
        topology = (
            {} if plan.has_idle_nodes or self.orders_models(plan) else {"topology": plan.topology}
        )
        try:
            refuse({**self.settings.changed(), **topology, "admit_new_nodes": True})
        except PlanError:
            return False
        return True

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Keep the nodes' records of each round for the project's strategy, and record them."""
        run = self._current
        self.reports = {node: one.report for node, one in run.answers.reports.items()}
        return None, self._add_train_metrics(run.metrics_by_round(replies))

    def take_trained(self) -> ByRound:
        """Return the records of the rounds since the last call.

        They include those of a node that has reported a round, and died before its reply.
        """
        trained, self._trained = self._trained, {}
        return trained

    def add_round(self, round: int, records: dict[int, RecordDict]) -> None:
        """Record the train metrics of one round, whose records the project's strategy has."""
        if records:
            super()._add_train_metrics({round: records})

    def _add_train_metrics(self, trained: ByRound) -> MetricRecord | None:
        for round, records in trained.items():
            self._trained.setdefault(round, {}).update(records)
        return super()._add_train_metrics(trained)

    def describe(self) -> str:
        """Return one line about the strategy and the topology."""
        name = self.traits.name
        if noise := self._noise:
            name += f" with noise {noise.multiplier:g} and clipping {noise.clipping_norm:g}"
        return f"{name} without a server, topology: {self.topology}"

    def log_plan(self, plan: Plan) -> None:
        """Say how the nodes work, and with many of them what a sparser topology would save."""
        count = plan.num_nodes
        if self.orders_models(plan):
            log(INFO, "The nodes do what %s decides in each round.", self.traits.name)
        else:
            text = "The nodes mix their models by a fixed plan: %s."
            log(INFO, text, self._inner(count).describe())
            if plan.has_idle_nodes and self.traits.setting.has_network and not self.is_seeded:
                text = "With %s on a simulated network, a seed draws the nodes instead of %s."
                log(INFO, text, self.planned_by, self.traits.name)
        if self.central_dp:
            self.central_dp.log(plan.num_slots, self.settings)
        is_dense = plan.topology.spec == _COMPLETE and not plan.has_idle_nodes
        if is_dense and count > _MANY_NODES and not (self.optimizer or self.settings.secure):
            sparse = from_spec(_SPARSE, count)
            rounds = range(1, (sparse.period or 1) + 1)
            most = max(len(sparse.weights(node, t)) - 1 for t in rounds for node in range(count))
            text = (
                "Each node exchanges with %d others in every round. With serverless(strategy, "
                "topology=%r) these are at most %d, which saves %.0f %% of the transfers; the "
                "result is then no longer exactly that of %s."
            )
            saved = 100 * (1 - most / (count - 1))
            log(INFO, text, count - 1, _SPARSE, most, int(saved), self.traits.name)

    def search_first(self, roster: Roster, arguments: StartArguments) -> None:
        """Search for the number of active nodes, if the plan needs that."""

    def with_search(self, result: GossipResult) -> GossipResult:
        """Return the result of the run with that of the search before it."""
        return result

    def _planner_for(self, topology: str | Topology, options: Options) -> Decentralized:
        return Gossip(topology, **options)

    def _why_planned(self, topology: str | Topology, settings: Settings) -> str:
        return _why_planned(topology, settings)

    def _own_aggregation(self) -> OwnAggregation:
        return OwnAggregation(
            self.traits.aggregates_train_metrics, self.traits.aggregates_evaluations
        )

    def _secure_schedule(self, plan: Plan) -> Schedule:
        if not isinstance(plan.schedule, Chosen):
            return plan.schedule
        count = num_first_nodes(plan)  # the strategy chooses what this schedule would
        return self._inner(count).plan(count, plan.num_rounds).schedule

    def _evaluate_every(self, num_rounds: int) -> int:
        return self.settings.evaluate_every or 1

    def _own_state(
        self, checkpoint: Checkpoint, given: dict[str, object], model: InitialModel
    ) -> OwnState:
        return OwnState(checkpoint, self.traits.strategy, given, signature_bytes(model.shapes))

    def _why_not_resumable(self) -> str:
        has_own = "start" in self.traits.overridden
        return f"{self.traits.name} has a start of its own" if has_own else ""

    def _follow(self, earlier: Plan) -> None:
        self._earlier = earlier
        if not isinstance(earlier.schedule, Chosen):
            self.planned_by = self.planned_by or "a checkpoint that was written in segments"
            _check_wait_for(self.settings, self.traits, self.planned_by, has_steps=False)

    def _is_ordered(self) -> bool:
        """Return whether the strategy gives an order for each step, and no plan does."""
        if self.planned_by or self._earlier:
            return not self.planned_by
        return _decides(self.traits, self._options)

    def _inner(self, num_nodes: int) -> Decentralized:
        """Return the strategy that plans the run.

        Nobody can know in advance which nodes the project's own code selects. So all nodes hold
        the model then, and those that it leaves out do not train. A secure run refuses such code.
        """
        num_active = self.traits.num_trained(num_nodes)
        if self.settings.secure and self.traits.samples and num_nodes >= SMALLEST_GROUP:
            size = batch_size(num_active, num_nodes)
            return Teleportation(size, self.topology, **self._options)
        holds_all = not self._earlier.has_idle_nodes if self._earlier else self.traits.selects
        if holds_all or not 0 < num_active < num_nodes:
            return self._planner
        if self.settings.overlap:
            fraction = "fraction_fit" if self.traits.is_old else "fraction_train"
            raise PlanError(
                f"overlap is True, but with its {fraction}, {self.traits.name} trains "
                f"{num_active} of {num_nodes} nodes in a round. Overlap needs all nodes to train: "
                f"set {fraction}=1.0, or leave overlap out."
            )
        options: Options = {**self._options, "wait_for": 1.0}  # only a rehearsal can have it here
        return Teleportation(num_active, self.topology, **options)


def _is_seeded(options: Options) -> bool:
    """Return whether the options ask for a seed, or for fixed batches, which need one."""
    return "seed" in options or options.get("secure", False)


def _decides(traits: Traits, options: Options) -> bool:
    """Return whether the rounds of a strategy cannot be known in advance."""
    is_drawn_anew = traits.samples and not (_is_seeded(options) and traits.num_trained(1 << 30))
    has_code = traits.steers_training or traits.steers_evaluation
    return has_code or is_drawn_anew or traits.may_discard or options.get("wait_for", 1) < 1


def _check_wait_for(settings: Settings, traits: Traits, planned_by: str, has_steps: bool) -> None:
    """Raise ``PlanError`` if ``wait_for`` cannot work with the strategy, or with a plan."""
    option = f"wait_for is {settings.wait_for!r}"
    if settings.wait_for < 1 and has_steps:
        raise PlanError(
            f"{option}, but the momentum of {traits.name} makes the old updates of late nodes "
            "unstable: leave wait_for out, or use FedAvg."
        )
    if settings.wait_for < 1 and planned_by:
        raise PlanError(f"{option}, which does not work with {planned_by}: leave one of them out.")


def _why_planned(topology: str | Topology, settings: Settings) -> str:
    """Return what gives the nodes other models than a mean that all have; "" if nothing does."""
    spec = topology if isinstance(topology, str) else topology.spec
    causes = {
        f"the topology {spec!r}": spec != _COMPLETE,
        "the option robust": settings.robust,
        "the option mixer": settings.mixer,
        "the option max_staleness": settings.max_staleness,
        "the option overlap": settings.overlap,
        "another algorithm than D-SGD": type(settings.method) is not DSGD,
        f"the codec {settings.codec!r}": settings.codec != AUTO
        and Codec(settings.codec).feeds_back,
        f"weighting={EQUAL!r}": settings.weighting != EXAMPLES,
        "a rehearsal": settings.rehearsal,
    }
    return next((cause for cause, applies in causes.items() if applies), "")
