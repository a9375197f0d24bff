"""The events of a run's event-sourced state: one type of :class:`Change` for each subject.

Each step of the ServerApp's loop returns an *outcome*, a list of changes, which are applied to
``RunState``. The checkpoint, the run folder and the log observe the same changes. They never read
the run's state, but may keep one of their own.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, Literal, Protocol, TypeVar

import msgspec
from flwr.app import ArrayRecord, MetricRecord

from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.parts import Cutting
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.messages import JoinReply, MissingModel, PrivacySpent, StaleModel
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.rules import NodeStatus
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.runs.rows import DevicesRow, Metrics
from flwr_gossip.server_free.runs.verdict import Verdict
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes, Update
from flwr_gossip.strategies.results import (
    METRICS,
    GossipResult,
    LateUpdate,
    NodeEvaluation,
    SecureSum,
    TrafficTotal,
)

from .order import SegmentOrder
from .spec import Reshaped


class Members(msgspec.Struct, frozen=True, tag="members"):
    """The nodes that have joined after the start, with ``Plan.joined``, and the removed nodes."""

    newcomers: tuple[JoinReply, ...] = ()
    joined: tuple[int, ...] = ()
    removed: tuple[int, ...] = ()


Classes = tuple[tuple[int, ...], ...]
"""The nodes in any secure sum, grouped so that each class took part in exactly the same sums."""


class Participation(msgspec.Struct, frozen=True, omit_defaults=True):
    """The classes of a run's secure sums so far. Trainings and evaluations sum different data."""

    trainings: Classes = ()
    evaluations: Classes = ()


class Contributions(msgspec.Struct, frozen=True, omit_defaults=True):
    """The data for computing each node's share in the final model; see :mod:`..records.shares`."""

    skipped: tuple[tuple[int, int], ...] = ()
    """Round and node of each turn without a training."""
    sizes: tuple[tuple[int, int, float], ...] = ()
    """Round, node and its number of examples from then on, if models are weighted by these."""
    weights: dict[int, dict[int, float]] = {}
    """Round -> slot -> its weight in the last mean that a project's strategy has asked for."""
    excused: dict[int, list[int]] = {}
    """Round -> the holders that the user's code has not let train."""


HistoryMethod = Literal[
    "metrics_distributed_fit",
    "loss_centralized",
    "metrics_centralized",
    "loss_distributed",
    "metrics_distributed",
]


class HistoryEntry(msgspec.Struct, frozen=True, array_like=True):
    """A loss or the metrics that a strategy of the old API has returned for Flower's history."""

    round: int
    method: HistoryMethod
    """The method of ``History``, without "add_"."""
    value: Any
    """As JSON; see :mod:`.resume.server.history`."""


@dataclass(frozen=True, slots=True)
class ServedModel:
    """The global model at the ServerApp: the mean of ``slots``' mixed models after ``round``."""

    round: int
    slots: tuple[int, ...]
    digest: str
    arrays: ArrayRecord
    sent_bytes: int | None = None
    """Its size on the wire; None if it comes from a checkpoint."""


@dataclass(frozen=True, slots=True)
class SimulatedRound:
    """The totals of a simulated network until the models of a round were mixed."""

    seconds: float
    bytes_between_clients: int
    bytes_through_server: int
    received: Mapping[int, int] = field(default_factory=dict)
    """Node -> its bytes in the exchange after this round alone."""
    sent: Mapping[int, int] = field(default_factory=dict)
    trained_s: Mapping[int, float] = field(default_factory=dict)
    """Node -> the time of its training in this round."""


@dataclass(frozen=True, slots=True)
class SegmentEnd:
    """The state of the nodes when all work on a segment is done."""

    absent: tuple[int, ...]
    """The nodes that the plan has for the last round, but that are no longer live."""
    num_live: int = 0
    has_stored_models: bool = True
    """False if a peer that ends with the run could not write a model of this segment to disk."""


class Change(msgspec.Struct, frozen=True):
    """An update to one subject of a run. Most fields mirror :class:`.GossipResult`.

    A field's default, not its type, says how it is applied. With ``()``, a value is appended; with
    ``{}``, it is merged by key; otherwise it replaces the previous one, unless it is None.
    """


Outcome = list[Change]
"""The changes of one step, in the order in which they are applied."""


class ProgressChange(Change, frozen=True):
    """The plan, and the stages of a segment in their order."""

    plan: Plan | None = None
    order: SegmentOrder | None = None
    """The next segment's order, before any node gets it."""
    reached: int | None = None
    """The latest round of a running segment that all its nodes have reported, with its metrics."""
    last: int | None = None
    """The last round of the latest segment that was trained."""
    is_trained: bool | None = None
    """True once the rounds of a segment have their metrics; its evaluation may follow."""
    verdict: Verdict | None = None
    last_complete: int | None = None
    """Set after that evaluation: the last round with all metrics, which may be before ``last``."""
    end: SegmentEnd | None = None


class NewEvents(Change, frozen=True):
    """Events that the run folder and the checkpoint write immediately, even during a segment."""

    events: tuple[Event, ...] = ()


class ModelChange(Change, frozen=True):
    """The mean model, and the form in which models travel."""

    served: ServedModel | None = None
    best_slots: range | None = None
    """The slots of a search's best candidate."""
    reshaped: Reshaped | None = None
    needs_initial: bool | None = None
    """Whether further nodes get the initial model; see :mod:`..planning.initial_model`."""
    names: Names | None = None
    """The array names of the :class:`.ArrayLayout`."""
    unreturned: str | None = None
    """The value chosen for this option if the user has not set it; see :mod:`..loop.unreturned`."""
    codecs: dict[int, str] = {}
    cuttings: dict[int, Cutting] = {}
    first_masked: int | None = None
    """As in :class:`.RunSpec`."""


class MixingChange(Change, frozen=True):
    """Problems and measurements from the nodes' model exchange."""

    missing_models: tuple[MissingModel, ...] = ()
    stale_models: tuple[StaleModel, ...] = ()
    clipped: dict[int, int] = {}
    consensus_distance: dict[int, float] = {}
    mixer_metrics: dict[int, dict[int, Metrics]] = {}
    unreachable: list[Unreachable] | None = None


class NodeChange(Change, frozen=True):
    """The members of the run, and the work and failures of each."""

    members: Members | None = None
    returned: tuple[int, ...] = ()
    failures: tuple[tuple[int, str], ...] = ()
    failing: Mapping[int, Backoff] | None = None
    """The nodes whose last training has failed."""
    first_trained: dict[int, int] = {}
    """Node -> the first round that it has trained; see :mod:`..records.provenance`."""
    contributions: tuple[Contributions, ...] = ()
    statuses: dict[int, NodeStatus] = {}
    """For ``configure_round``."""
    node_evaluations: dict[int, NodeEvaluation | None] = {}
    """None deletes an entry."""
    slow: tuple[int, ...] = ()
    num_trained: dict[int, int] = {}
    """Round -> the number of trainings that the nodes have reported for it."""


class MetricChange(Change, frozen=True):
    """Metrics by round."""

    train_metrics: dict[int, MetricRecord] = {}
    evaluate_metrics: dict[int, MetricRecord] = {}
    server_metrics: dict[int, MetricRecord] = {}
    node_metrics: dict[int, dict[int, Metrics]] = {}
    """Round -> node -> the metrics of which ``evaluate_metrics`` are the mean."""
    idle_rounds: dict[int, dict[int, int]] = {}
    """Round -> idle node -> the round of the older model that it has evaluated."""
    unaggregated: tuple[tuple[str, int], ...] = ()
    """The result field and round for which a project's strategy has returned no metrics."""
    history: tuple[HistoryEntry, ...] = ()

    def by_field(self) -> dict[str, dict[int, MetricRecord]]:
        """Return field of the result -> round -> metrics."""
        means = (self.train_metrics, self.evaluate_metrics, self.server_metrics)
        return dict(zip(METRICS, means, strict=True))


class CostChange(Change, frozen=True):
    """Bytes and seconds."""

    traffic: TrafficTotal | None = None
    exchanged: dict[int, int] = {}
    """Round within a segment -> the bytes between clients from the start of the run to its end."""
    fetched: tuple[tuple[int, int], ...] = ()
    relayed: tuple[tuple[int, int, int], ...] = ()
    """Reader, holder and the additional bytes that went through a relay."""
    reports: tuple[tuple[int, Report], ...] = ()
    """Each node with its validated report, for the figures that the result does not keep."""

    def relayed_by_pair(self) -> list[tuple[int, int, int]]:
        """Return ``relayed`` with one entry for each pair, sorted."""
        totals: Counter[tuple[int, int]] = Counter()
        for reader, holder, num_bytes in self.relayed:
            totals[reader, holder] += num_bytes
        return [(*pair, num_bytes) for pair, num_bytes in sorted(totals.items()) if num_bytes]


class ClockChange(Change, frozen=True):
    """The time on a simulated network."""

    seconds: float | None = None
    rounds: dict[int, SimulatedRound] = {}
    devices: DevicesRow | None = None
    repeated_s: float | None = None
    """The time for which the nodes have repeated exact averages, at the end of the run."""


# Only add-ons and tools create the following changes. They are defined here since results and
# checkpoints contain their values.


class ModelOrderChange(Change, frozen=True):
    """The models that a project's strategy requests, and the sites that are late for them."""

    current: ModelAtNodes | None = None
    """The model with which a project's strategy goes on after the last round."""
    without_final_model: frozenset[int] | None = None
    """The late sites that were given up, and the sites that lack the final model to save."""
    late_updates: tuple[LateUpdate, ...] = ()
    updates: Mapping[int, Update] | None = None
    """Node -> the stale update that replaces its model if it is late in the next round."""


class SecureChange(Change, frozen=True):
    """Secure sums by round."""

    trainings: dict[int, SecureSum] = {}
    evaluations: dict[int, SecureSum] = {}
    participation: Participation | None = None
    """Which nodes were in the same secure sums; given if that has changed."""


class PrivacyChange(Change, frozen=True):
    """The privacy that each node has used up."""

    spent: dict[int, PrivacySpent] = {}


class ComparisonChange(Change, frozen=True):
    """The results of the option ``compare``."""

    alone: GossipResult | None = None
    cross_site: dict[int, dict[int, Metrics]] = {}


C = TypeVar("C", bound=Change)


def merged(kind: type[C], changes: Sequence[Change]) -> C:
    """Merge the changes of this ``kind``, in order, into one change with the same effect."""
    matching = [change for change in changes if isinstance(change, kind)]
    values: dict[str, Any] = {}
    for name, default in msgspec.structs.asdict(kind()).items():
        updates = [value for change in matching if (value := getattr(change, name)) is not None]
        if isinstance(default, tuple):
            values[name] = tuple(chain(*updates))
        elif isinstance(default, dict):
            values[name] = {key: value for entries in updates for key, value in entries.items()}
        elif updates:
            values[name] = updates[-1]
    return kind(**values)


def compacted(changes: Sequence[Change]) -> Outcome:
    """Return an equivalent outcome with only one change of each kind."""
    return [merged(kind, changes) for kind in dict.fromkeys(map(type, changes))]


class RunObserver(Protocol):
    """Receives a run's changes, to store or display them."""

    def add(self, change: Change) -> None:
        """Process one change."""
