"""The record types of a checkpoint's write-ahead journal, which the ServerApp writes as JSON lines.

The first line describes the run. Each segment adds its order before the nodes get it, and its
outcome afterwards. Events and changes of the members have lines too, and so has each run that
resumes the training.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Any

import msgspec
from flwr.app import ArrayRecord, MetricRecord
from msgspec.structs import replace

from flwr_gossip.addons.resume.migrations import CHECKPOINT
from flwr_gossip.server_free.algorithms import name_of, options_of
from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.parts import Cutting
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.decisions import Decision
from flwr_gossip.server_free.messages import JoinReply, MissingModel, PrivacySpent, StaleModel
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.rules import NodeStatus
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.verdict import Verdict
from flwr_gossip.server_free.schedules import Batches, Turns
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes, Update
from flwr_gossip.server_free.sections.secure_sums import RepeatedSums, SharedNoise
from flwr_gossip.strategies.results import (
    METRICS,
    LateUpdate,
    NodeEvaluation,
    SecureSum,
    TrafficTotal,
    storable,
)
from flwr_gossip.strategies.settings import Settings
from flwr_gossip.strategies.values.order import SegmentOrder, Task
from flwr_gossip.strategies.values.outcome import (
    Contributions,
    CostChange,
    HistoryEntry,
    Members,
    MetricChange,
    MixingChange,
    ModelChange,
    ModelOrderChange,
    NodeChange,
    Outcome,
    Participation,
    PrivacyChange,
    ProgressChange,
    SecureChange,
    SegmentEnd,
    ServedModel,
    merged,
)
from flwr_gossip.strategies.values.spec import Reshaped


class RunHeader(msgspec.Struct):
    """The description of a run, which is the first line of a checkpoint.

    Attributes
    ----------
    training : str
        The training id, under which the peers store the models.
    run : dict of str to JSON
        The settings that must not change: see :func:`run_identity`.
    roster : tuple of JoinReply
        The join replies of the nodes, by node number.
    whole_models : bool
        True if the training never exchanges models in parts.
    one_part_each : bool
        As in :func:`.parts.count`.
    as_server : bool
        ``replaces_server`` of :class:`.InitialModel`. It decides the dtypes of the stored models.
    predates_0_15 : bool
        As in :class:`.ArrayLayout`.
    unreturned : str, optional
        The default of that option in the release that began the training, if it was another one.
    rows_by_position : str, optional
        The digest of a user's graph, if that release ignored the names of its nodes.
    is_masked : bool
        True if the training began with the default masks.
    """

    version: str
    training: str
    run: dict[str, Any]
    roster: tuple[JoinReply, ...]
    plan: str
    whole_models: bool = False
    one_part_each: bool = False
    as_server: bool = False
    predates_0_15: bool = False
    unreturned: str | None = None
    rows_by_position: str | None = None
    is_masked: bool = False
    format: int = CHECKPOINT.number


class SavedOrder(msgspec.Struct, tag="order"):
    """The stored form of a :class:`.SegmentOrder`, which stays short for thousands of nodes."""

    rounds: SegmentOrder
    """The order without its tasks."""
    tasks: list[tuple[int, int, Task]]
    """Run-length encoded: the first and last of consecutive nodes, and their common task."""

    @staticmethod
    def of(order: SegmentOrder) -> SavedOrder:
        """Return the stored form of an order."""
        tasks: list[tuple[int, int, Task]] = []
        for node, task in sorted(order.tasks.items()):
            if tasks and tasks[-1][1:] == (node - 1, task):
                tasks[-1] = (tasks[-1][0], node, task)
            else:
                tasks.append((node, node, task))
        return SavedOrder(replace(order, tasks={}), tasks)

    def order(self) -> SegmentOrder:
        """Return the order."""
        tasks = {node: task for first, last, task in self.tasks for node in range(first, last + 1)}
        return replace(self.rounds, tasks=tasks)


class SavedSegment(msgspec.Struct, kw_only=True, omit_defaults=True, tag="segment"):
    """The stored form of a segment's outcome. Its mean model has a file of its own."""

    last: int
    plan: str = ""
    """Left out if it has not changed, since it can be large. It has no turns or decisions."""
    served_slots: tuple[int, ...] = ()
    served_round: int = 0
    digest: str = ""
    traffic: TrafficTotal | None = None
    missing_models: tuple[MissingModel, ...] = ()
    failures: dict[int, list[str]] = {}
    consensus_distance: dict[int, float] = {}
    metrics: dict[str, dict[int, dict[str, Any]]] = {}
    """Field of the result -> round -> metrics."""
    clipped: dict[int, int] = {}
    relayed: list[tuple[int, int, int]] = []
    privacy: dict[int, PrivacySpent] = {}
    stale_models: tuple[StaleModel, ...] = ()
    codecs: dict[int, str] = {}
    cuttings: dict[int, Cutting] = {}
    first_masked: int | None = None
    node_evaluations: dict[int, NodeEvaluation | None] = {}
    first_trained: list[tuple[int, int]] = []
    contributions: tuple[Contributions, ...] = ()
    verdict: Verdict = Verdict()
    absent: tuple[int, ...] = msgspec.field(default=(), name="lost")
    failing: dict[int, Backoff] = {}
    participation: Participation | None = None
    names: Names | None = None
    unreturned: str | None = None
    reshaped: Reshaped | None = None
    turns: Turns = ()
    """The active sets that a project's strategy has chosen since the line before."""
    current: ModelAtNodes | None = None
    unaggregated: tuple[tuple[str, int], ...] = ()
    history: tuple[HistoryEntry, ...] = ()
    late_updates: tuple[LateUpdate, ...] = ()
    updates: dict[int, Update] = {}
    secure_sums: dict[int, SecureSum] = {}
    secure_evaluations: dict[int, SecureSum] = {}
    decided: tuple[Decision, ...] = ()
    """The plan's decisions since the previous line."""
    statuses: dict[int, NodeStatus] = {}
    mixer_metrics: dict[int, dict[int, Mapping[str, Any]]] = {}
    num_trained: dict[int, int] = {}

    @staticmethod
    def of(last: int, outcome: Outcome, plan: str, turns: Turns = ()) -> SavedSegment:
        """Return the stored form of all changes in the segment that ends with round ``last``."""
        progress = merged(ProgressChange, outcome)
        models = merged(ModelChange, outcome)
        mixing = merged(MixingChange, outcome)
        nodes = merged(NodeChange, outcome)
        metrics = merged(MetricChange, outcome)
        costs = merged(CostChange, outcome)
        directed = merged(ModelOrderChange, outcome)
        secure = merged(SecureChange, outcome)
        failures: dict[int, list[str]] = {}
        for node, reason in nodes.failures:
            failures.setdefault(node, []).append(reason)
        served = models.served
        return SavedSegment(
            last=last,
            plan=plan,
            served_slots=served.slots if served else (),
            served_round=served.round if served else 0,
            digest=served.digest if served else "",
            traffic=costs.traffic,
            missing_models=mixing.missing_models,
            failures=failures,
            consensus_distance=mixing.consensus_distance,
            metrics={
                name: {round: storable(m) for round, m in by_round.items()}
                for name, by_round in metrics.by_field().items()
            },
            clipped=mixing.clipped,
            relayed=costs.relayed_by_pair(),
            privacy=merged(PrivacyChange, outcome).spent,
            stale_models=mixing.stale_models,
            codecs=models.codecs,
            cuttings=models.cuttings,
            first_masked=models.first_masked,
            node_evaluations=nodes.node_evaluations,
            first_trained=list(nodes.first_trained.items()),
            contributions=nodes.contributions,
            verdict=progress.verdict or Verdict(),
            absent=progress.end.absent if progress.end else (),
            failing=dict(nodes.failing or {}),
            participation=secure.participation,
            names=models.names,
            unreturned=models.unreturned,
            reshaped=models.reshaped,
            turns=turns,
            current=directed.current,
            unaggregated=metrics.unaggregated,
            history=metrics.history,
            late_updates=directed.late_updates,
            updates=dict(directed.updates or {}),
            secure_sums=secure.trainings,
            secure_evaluations=secure.evaluations,
            statuses=nodes.statuses,
            mixer_metrics=mixing.mixer_metrics,
            num_trained=nodes.num_trained,
        )

    def outcome(self) -> Outcome:
        """Return the outcome, without its plan and the arrays of its mean model."""
        served = None
        if self.served_round:
            served = ServedModel(self.served_round, self.served_slots, self.digest, ArrayRecord())
        train, evaluate, server = (
            {round: MetricRecord(m) for round, m in self.metrics.get(name, {}).items()}
            for name in METRICS
        )
        return [
            ProgressChange(last=self.last, verdict=self.verdict, end=SegmentEnd(self.absent)),
            ModelChange(
                served=served,
                reshaped=self.reshaped,
                names=self.names,
                unreturned=self.unreturned,
                codecs=self.codecs,
                cuttings=self.cuttings,
                first_masked=self.first_masked,
            ),
            MixingChange(
                missing_models=self.missing_models,
                stale_models=self.stale_models,
                clipped=self.clipped,
                consensus_distance=self.consensus_distance,
                mixer_metrics=self.mixer_metrics,
            ),
            NodeChange(
                failures=tuple(
                    (node, text) for node, texts in self.failures.items() for text in texts
                ),
                failing=self.failing,
                first_trained=dict(self.first_trained),
                contributions=self.contributions,
                statuses=self.statuses,
                node_evaluations=self.node_evaluations,
                num_trained=self.num_trained,
            ),
            MetricChange(
                train, evaluate, server, unaggregated=self.unaggregated, history=self.history
            ),
            CostChange(traffic=self.traffic, relayed=tuple(self.relayed)),
            ModelOrderChange(
                current=self.current, late_updates=self.late_updates, updates=self.updates
            ),
            SecureChange(self.secure_sums, self.secure_evaluations, self.participation),
            PrivacyChange(self.privacy),
        ]


class Resumption(msgspec.Struct, tag="resumption"):
    """The start of a run that resumes the training; ``run_no`` is the number of runs before it."""

    run_no: int


class SavedEvents(msgspec.Struct, tag="events"):
    """Events, which a resumed run reports again even if their segment has no outcome."""

    events: tuple[Event, ...]


class Abandoned(msgspec.Struct, tag="abandoned", omit_defaults=True):
    """A marker that no run may take a masked mean from the orders since the last segment."""

    repeated_sums: RepeatedSums | None = None
    """Set if their sums may be repeated only with the same sites."""


Entry = SavedOrder | SavedSegment | SavedEvents | Resumption | Members | Abandoned
"""A line after the first one."""


LATER_SETTINGS = {"secure": False, "site_metrics": False, "configure_round": False}
"""The entries of :func:`run_identity` that older checkpoints lack, with their implied values."""


def run_identity(
    strategy: str, settings: Settings, plan: Plan, noise: SharedNoise | None
) -> dict[str, Any]:
    """Return the settings that a resumed run must keep to get the same numbers."""
    rows, schedule = plan.topology.payload, plan.schedule
    return {
        "strategy": strategy,
        "topology": plan.topology.spec,
        "rows of the topology": hashlib.sha256(rows).hexdigest() if rows else "",
        "num_active": schedule.num_active if isinstance(schedule, Batches) else plan.num_slots,
        "algorithm": name_of(plan.algorithm),
        "options of the algorithm": options_of(plan.algorithm),
        "robust": plan.robust,
        "average_every": plan.average_every,
        "mixer": plan.mixer and [plan.mixer.name, plan.mixer.options],
        "configure_round": not plan.is_known_ahead,
        "weighting": settings.weighting,
        "seed": settings.seed,
        "max_epsilon": settings.max_epsilon,
        "codec": settings.codec,
        "max_staleness": settings.max_staleness,  # it decides whether models are sent in parts
        "travelling": list(settings.travelling),
        "private": list(settings.private),
        "[noise_multiplier, clipping_norm]": noise and [noise.multiplier, noise.clipping_norm],
        "secure": bool(settings.secure),
        "site_metrics": bool(settings.secure) and settings.site_metrics,
    }
