"""The state of a run, which changes only by outcomes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from flwr.app import ArrayRecord

from ...server_free.arrays.layouts import KEEP, ArrayLayout, Names
from ...server_free.arrays.parts import Cutting
from ...server_free.backoff import Backoff
from ...server_free.plans import Plan
from ...server_free.rules import NodeStatus
from ...server_free.runs.rows import DevicesRow
from ...server_free.schedules import AllActive, Chosen
from ...server_free.sections.ordered_models import ModelAtNodes, Update
from ..results import GossipResult, SearchResult
from .outcome import Contributions, Members, Outcome, Participation, ServedModel
from .spec import Reshaped, RunSpec


@dataclass(slots=True)
class RunState:
    """The sum of a run's outcomes. A resumed run gets it by applying those of its checkpoint."""

    plan: Plan
    """Schedule, topology and the nodes that were live in each segment so far."""
    result: GossipResult
    last: int = 0
    """The last round of the latest segment that was trained."""
    reached: int = 0
    members: Members = field(default_factory=Members)
    absent: tuple[int, ...] = ()
    """As in the latest :class:`.SegmentEnd`."""
    failing: Mapping[int, Backoff] = field(default_factory=dict)
    first_trained: dict[int, int] = field(default_factory=dict)
    contributions: list[Contributions] = field(default_factory=list)
    participation: Participation = field(default_factory=Participation)
    needs_initial: bool = True
    names: Names = ()
    unreturned: str = ""
    reshaped: Reshaped | None = None
    served: ServedModel | None = None
    devices: DevicesRow | None = None
    current: ModelAtNodes | None = None
    without_final_model: frozenset[int] = frozenset()
    updates: Mapping[int, Update] = field(default_factory=dict)
    cuttings: dict[int, Cutting] = field(default_factory=dict)
    statuses: dict[int, NodeStatus] = field(default_factory=dict)

    @property
    def is_over(self) -> bool:
        """True after the last round."""
        return self.last == self.plan.num_rounds

    @property
    def newest(self) -> int:
        """The latest round that the nodes have reported, also in the middle of a segment."""
        return max(self.last, self.reached)

    def exchanged(self, fetched: Mapping[int, int]) -> dict[int, int]:
        """Return round -> bytes since the start of the run, given those of the running segment."""
        before = self.result.traffic.bytes_between_clients
        return {round: before + num_bytes for round, num_bytes in fetched.items()}

    def layout(self, spec: RunSpec) -> ArrayLayout:
        """Return the form in which the user's code gets a model now."""
        if spec.drops_by_default and self.unreturned == KEEP:
            return spec.initial.layout.keeping_all()
        return spec.initial.layout.with_names(self.names)

    def sent_bytes(self, spec: RunSpec) -> int:
        """Return the size of the mean model between nodes, or without one that of a whole model."""
        mean_bytes = self.served.sent_bytes if self.served else None
        return spec.model_bytes if mean_bytes is None else mean_bytes

    def show(self, arrays: ArrayRecord) -> None:
        """Put a model into the result that is fetched only if a callback reads it."""
        self.result.arrays = arrays

    def apply(self, outcome: Outcome) -> None:
        """Change the state and the result as the outcome says."""
        if outcome.plan is not None:
            self.plan = outcome.plan
        if outcome.last is not None:
            self.last = outcome.last
        if outcome.reached is not None:
            self.reached = outcome.reached
        if outcome.members is not None:
            self.members = outcome.members
        if outcome.end is not None:
            self.absent = outcome.end.absent
        if outcome.failing is not None:
            self.failing = outcome.failing
        if outcome.participation is not None:
            self.participation = outcome.participation
        if outcome.needs_initial is not None:
            self.needs_initial = outcome.needs_initial
        if outcome.names is not None:
            self.names = outcome.names
        if outcome.unreturned is not None:
            self.unreturned = outcome.unreturned
        if outcome.current is not None:
            self.current = outcome.current
        if outcome.without_final_model is not None:
            self.without_final_model = outcome.without_final_model
        if outcome.updates is not None:
            self.updates = outcome.updates
        if outcome.reshaped is not None:
            self.reshaped = outcome.reshaped
        if outcome.served is not None:
            self.served = outcome.served
        if outcome.devices is not None:
            self.devices = outcome.devices
        self.cuttings = self.cuttings | outcome.cuttings
        self.first_trained.update(outcome.first_trained)
        self.statuses.update(outcome.statuses)
        self.contributions += outcome.contributions
        _add_to_result(self.result, outcome, self.plan)


def _for_result(plan: Plan) -> Plan:
    """Return the plan with the schedule ``AllActive`` if a strategy has always chosen all nodes."""
    everyone = AllActive(plan.num_nodes)
    if isinstance(plan.schedule, Chosen) and plan.schedule.turns == everyone.turns:
        return replace(plan, schedule=everyone)
    return plan


def _add_to_result(result: GossipResult, outcome: Outcome, plan: Plan) -> None:
    if outcome.plan is not None or result.plan is None:
        result.plan = _for_result(plan)
    if outcome.served is not None:
        result.arrays = outcome.served.arrays
        result.served_round = outcome.served.round
        result.served_slots = outcome.served.slots
        result.digest = outcome.served.digest
    if outcome.best_slots is not None and isinstance(result, SearchResult):
        result.slots = outcome.best_slots
    if outcome.verdict is not None:
        result.verdict = outcome.verdict
    if outcome.unreachable is not None:
        result.unreachable = outcome.unreachable
    if outcome.traffic is not None:
        result.traffic = outcome.traffic
    if outcome.simulated_seconds is not None:
        result.simulated_seconds = outcome.simulated_seconds
    if outcome.alone is not None:
        result.alone = outcome.alone

    result.missing_models.extend(outcome.missing_models)
    result.stale_models.extend(outcome.stale_models)
    result.late_updates.extend(outcome.late_updates)
    for node, reason in outcome.failures:
        result.failures.setdefault(node, []).append(reason)
    for reader, holder, num_bytes in outcome.relayed:
        result.relayed[reader, holder] += num_bytes

    result.train_metrics_clientapp.update(outcome.train_metrics)
    result.evaluate_metrics_clientapp.update(outcome.evaluate_metrics)
    result.evaluate_metrics_serverapp.update(outcome.server_metrics)
    result.consensus_distance.update(outcome.consensus_distance)
    result.mixer_metrics.update(outcome.mixer_metrics)
    result.secure_sums.update(outcome.secure_sums)
    result.secure_evaluations.update(outcome.secure_evaluations)
    result.cross_site.update(outcome.cross_site)
    result.codecs.update(outcome.codecs)
    result.privacy.update(outcome.privacy)
    for node, count in outcome.clipped.items():
        result.clipped[node] = count
    for node, evaluation in outcome.node_evaluations.items():
        if evaluation is None:
            result.node_evaluations.pop(node, None)
        else:
            result.node_evaluations[node] = evaluation
