"""The ServerApp's mutable state of a run, including the result that ``start`` returns.

The state is event-sourced: each step of the loop yields :class:`.Change` objects, and
:meth:`RunState.apply` folds them in. Most fields are documented at the change that sets them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TypeVar

from flwr.app import ArrayRecord
from msgspec import structs

from flwr_gossip.server_free.arrays.layouts import KEEP, ArrayLayout, Names
from flwr_gossip.server_free.arrays.parts import Cutting
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.rules import NodeStatus
from flwr_gossip.server_free.runs.rows import DevicesRow
from flwr_gossip.server_free.schedules import AllActive, Chosen
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes, Update
from flwr_gossip.strategies.results import GossipResult, SearchResult

from .outcome import (
    Change,
    ClockChange,
    ComparisonChange,
    Contributions,
    CostChange,
    Members,
    MetricChange,
    MixingChange,
    ModelChange,
    ModelOrderChange,
    NodeChange,
    Participation,
    PrivacyChange,
    ProgressChange,
    SecureChange,
    ServedModel,
)
from .spec import Reshaped, RunSpec

T = TypeVar("T")


@dataclass(slots=True)
class RunState:
    """A run's accumulated changes. A resumed run rebuilds it by replaying its checkpoint."""

    plan: Plan
    """Schedule, topology and the nodes that were live in each segment so far."""
    result: GossipResult
    last: int = 0
    """The last round of the latest segment that was trained."""
    reached: int = 0
    members: Members = field(default_factory=Members)
    absent: tuple[int, ...] = ()
    """The planned nodes that were no longer live when the latest segment ended."""
    failing: Mapping[int, Backoff] = field(default_factory=dict)
    first_trained: dict[int, int] = field(default_factory=dict)
    contributions: list[Contributions] = field(default_factory=list)
    participation: Participation = field(default_factory=Participation)
    needs_initial: bool = True
    first_masked: int = 0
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
    num_trained: dict[int, int] = field(default_factory=dict)

    @property
    def is_over(self) -> bool:
        """True after the last round."""
        return self.last == self.plan.num_rounds

    @property
    def newest(self) -> int:
        """The latest round that the nodes have reported, also in the middle of a segment."""
        return max(self.last, self.reached)

    def lacks_models(self, round: int) -> bool:
        """Return whether any node has reported a missing model of this round."""
        return any(entry.round == round for entry in reversed(self.result.missing_models))

    def exchanged(self, fetched: Mapping[int, int]) -> dict[int, int]:
        """Convert round -> bytes fetched in the running segment into totals for the whole run."""
        offset = self.result.traffic.bytes_between_clients
        return {round: offset + num_bytes for round, num_bytes in fetched.items()}

    def layout(self, spec: RunSpec) -> ArrayLayout:
        """Return the array names and dtypes with which user code currently gets a model."""
        layout = spec.initial.layout
        if layout.follows_later and not self.plan.is_complete:
            layout = structs.replace(layout, follows_later=False)
        if spec.drops_by_default and self.unreturned == KEEP:
            return layout.keeping_all()
        return layout.with_names(self.names)

    def sent_bytes(self, spec: RunSpec) -> int:
        """Return the mean model's size on the wire, or a full model's size if that is unknown."""
        mean_bytes = self.served.sent_bytes if self.served else None
        return spec.model_bytes if mean_bytes is None else mean_bytes

    def show(self, arrays: ArrayRecord) -> None:
        """Put a lazy model into the result, which is fetched only if a callback reads it."""
        self.result.arrays = arrays

    def apply(self, *changes: Change) -> None:
        """Apply changes to the state and the result. Other kinds concern only observers."""
        result = self.result
        for change in changes:
            match change:
                case ProgressChange():
                    self._add_progress(change)
                case ModelChange():
                    self._add_models(change)
                case NodeChange():
                    self._add_nodes(change)
                case MixingChange():
                    _add_mixing(result, change)
                case MetricChange():
                    for name, by_round in change.by_field().items():
                        getattr(result, name).update(by_round)
                case CostChange():
                    result.traffic = change.traffic or result.traffic
                    for reader, holder, num_bytes in change.relayed:
                        result.relayed[reader, holder] += num_bytes
                case ClockChange():
                    result.simulated_seconds = _newer(change.seconds, result.simulated_seconds)
                    self.devices = change.devices or self.devices
                case ModelOrderChange():
                    self.current = change.current or self.current
                    self.without_final_model = _newer(
                        change.without_final_model, self.without_final_model
                    )
                    self.updates = _newer(change.updates, self.updates)
                    result.late_updates.extend(change.late_updates)
                case SecureChange():
                    self.participation = change.participation or self.participation
                    result.secure_sums.update(change.trainings)
                    result.secure_evaluations.update(change.evaluations)
                case PrivacyChange():
                    result.privacy.update(change.spent)
                case ComparisonChange():
                    result.alone = change.alone or result.alone
                    result.cross_site.update(change.cross_site)

    def _add_progress(self, change: ProgressChange) -> None:
        if change.plan:
            self.plan = change.plan
            self.result.plan = _for_result(change.plan)
        self.last = _newer(change.last, self.last)
        self.reached = _newer(change.reached, self.reached)
        self.result.verdict = _newer(change.verdict, self.result.verdict)
        if change.end:
            self.absent = change.end.absent

    def _add_models(self, change: ModelChange) -> None:
        result = self.result
        if served := change.served:
            self.served = served
            result.arrays = served.arrays
            result.served_round = served.round
            result.served_slots = served.slots
            result.digest = served.digest
        if change.best_slots is not None and isinstance(result, SearchResult):
            result.slots = change.best_slots
        self.reshaped = change.reshaped or self.reshaped
        self.first_masked = change.first_masked or self.first_masked
        self.needs_initial = _newer(change.needs_initial, self.needs_initial)
        self.names = _newer(change.names, self.names)
        self.unreturned = change.unreturned or self.unreturned
        self.cuttings = self.cuttings | change.cuttings
        result.codecs.update(change.codecs)

    def _add_nodes(self, change: NodeChange) -> None:
        self.members = change.members or self.members
        self.failing = _newer(change.failing, self.failing)
        self.first_trained.update(change.first_trained)
        self.statuses.update(change.statuses)
        self.contributions += change.contributions
        self.num_trained.update(change.num_trained)
        for round, count in change.num_trained.items():
            self.result._gossip_recorded.put(round, active=count)
        for node, reason in change.failures:
            self.result.failures.setdefault(node, []).append(reason)
        for node, evaluation in change.node_evaluations.items():
            if evaluation is None:
                self.result.node_evaluations.pop(node, None)
            else:
                self.result.node_evaluations[node] = evaluation


def _newer(new: T | None, old: T) -> T:
    return old if new is None else new


def _add_mixing(result: GossipResult, change: MixingChange) -> None:
    result.missing_models.extend(change.missing_models)
    result.stale_models.extend(change.stale_models)
    result.consensus_distance.update(change.consensus_distance)
    result.mixer_metrics.update(change.mixer_metrics)
    result.unreachable = _newer(change.unreachable, result.unreachable)
    for node, count in change.clipped.items():
        result.clipped[node] = count


def _for_result(plan: Plan) -> Plan:
    """Return the plan with the schedule ``AllActive`` if a strategy has always chosen all nodes."""
    everyone = AllActive(plan.num_nodes)
    if isinstance(plan.schedule, Chosen) and plan.schedule.turns == everyone.turns:
        return replace(plan, schedule=everyone)
    return plan
