"""The state of a run, which changes only by outcomes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from flwr.app import ArrayRecord
from msgspec.structs import replace

from ...server_free.arrays.layouts import ArrayLayout, Names
from ...server_free.backoff import Backoff
from ...server_free.ordered_models import ModelAtNodes
from ...server_free.plans import Plan
from ..results import GossipResult
from .outcome import Members, Outcome
from .spec import Reshaped, RunSpec


@dataclass(slots=True)
class RunState:
    """The sum of a run's outcomes. A resumed run gets it by applying those of its checkpoint."""

    plan: Plan
    """Schedule, topology and the nodes that were live in each segment so far."""
    result: GossipResult
    last: int = 0
    """The last round that was trained."""
    members: Members = field(default_factory=Members)
    absent: tuple[int, ...] = ()
    """As in the latest :class:`.SegmentEnd`."""
    failing: Mapping[int, Backoff] = field(default_factory=dict)
    first_trained: dict[int, int] = field(default_factory=dict)
    names: Names = ()
    reshaped: Reshaped | None = None
    mean_bytes: int | None = None
    """The size of the latest mean model between nodes."""
    current: ModelAtNodes | None = None

    @property
    def is_over(self) -> bool:
        """True after the last round."""
        return self.last == self.plan.num_rounds

    def layout(self, spec: RunSpec) -> ArrayLayout:
        """Return the form in which the user's code gets a model now."""
        return replace(spec.initial.layout, names=self.names)

    def sent_bytes(self, spec: RunSpec) -> int:
        """Return the size of the mean model between nodes, or without one that of a whole model."""
        return spec.model_bytes if self.mean_bytes is None else self.mean_bytes

    def show(self, arrays: ArrayRecord) -> None:
        """Put a model into the result that is fetched only if a callback reads it."""
        self.result.arrays = arrays

    def apply(self, outcome: Outcome) -> None:
        """Change the state and the result as the outcome says."""
        if outcome.plan is not None:
            self.plan = outcome.plan
        if outcome.last is not None:
            self.last = outcome.last
        if outcome.members is not None:
            self.members = outcome.members
        if outcome.end is not None:
            self.absent = outcome.end.absent
        if outcome.failing is not None:
            self.failing = outcome.failing
        if outcome.names is not None:
            self.names = outcome.names
        if outcome.current is not None:
            self.current = outcome.current
        if outcome.reshaped is not None:
            self.reshaped = outcome.reshaped
        if outcome.served is not None:
            self.mean_bytes = outcome.served.sent_bytes
        self.first_trained.update(outcome.first_trained)
        _add_to_result(self.result, outcome, self.plan)


def _add_to_result(result: GossipResult, outcome: Outcome, plan: Plan) -> None:
    result.plan = plan
    if outcome.served is not None:
        result.arrays = outcome.served.arrays
        result.served_round = outcome.served.round
        result.served_slots = outcome.served.slots
        result.digest = outcome.served.digest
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
    for node, reason in outcome.failures:
        result.failures.setdefault(node, []).append(reason)
    for reader, holder, num_bytes in outcome.relayed:
        result.relayed[reader, holder] += num_bytes

    result.train_metrics_clientapp.update(outcome.train_metrics)
    result.evaluate_metrics_clientapp.update(outcome.evaluate_metrics)
    result.evaluate_metrics_serverapp.update(outcome.server_metrics)
    result.consensus_distance.update(outcome.consensus_distance)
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
