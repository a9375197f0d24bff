"""Orders, the ServerApp's instructions to train some rounds or to evaluate, and their policy.

The planner derives each segment's order from a :class:`Policy`. The carrier turns an order into one
request per node. Checkpoints store the segments' orders, but not their :class:`UserRecords`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from msgspec.structs import replace

from flwr_gossip.server_free.messages import MeanParts, MeanTeam
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.sections.early_cutoff import EarlyCutoff
from flwr_gossip.server_free.sections.model_orders import ModelOrder


@dataclass(frozen=True, slots=True, kw_only=True)
class Policy:
    """The rules for planning the next order. They may change from segment to segment."""

    length: int | None = None
    """Rounds of a segment; None leaves that to the :class:`.SegmentScheduler`."""
    by_round: bool = False
    """True if user code configures each round, so that each round needs a separate order."""
    evaluate_every: int | None = None
    """The nodes evaluate after the multiples of this number, and after the last round."""
    pauses: bool = False
    """True if segments end where the nodes evaluate, since the ServerApp has work to do then."""
    waits_for_metrics: bool = False
    """True if an evaluation has an order of its own, and is not part of the next segment."""
    fetches_mean: bool = False
    """True if the ServerApp gets the mean model in each pause, and not only at the end."""
    evaluates_mean: bool = False
    """True if the nodes evaluate the mean model also after rounds that end with sparse mixing."""
    mixes_later: bool = False
    """True if the mixing of a pause needs its own order, since the weights are not known yet."""

    def round_by_round(self) -> Policy:
        """Return the policy with an order for each training and each evaluation."""
        return dataclasses.replace(self, by_round=True, pauses=False, waits_for_metrics=True)

    def evaluates(self, round: int, num_rounds: int) -> bool:
        """Return whether the models of ``round`` are evaluated."""
        if round == num_rounds:
            return True
        return self.evaluate_every is not None and round % self.evaluate_every == 0

    def pauses_after(self, round: int, num_rounds: int) -> bool:
        """Return whether the ServerApp needs models or metrics of ``round`` before it goes on."""
        return round == num_rounds or (self.pauses and self.evaluates(round, num_rounds))


class Task(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's work besides training, such as evaluating or returning a model.

    If ``slot`` is set, the node mixes the segment's last round for it. It returns a random
    projection of the result (``sketch``), returns it whole (``collect``), or stores it for others
    (``offer``). With ``average``, it returns the mean of those slots.

    The request's ``Train`` and ``Mix`` sections document the fields. They are duplicated here since
    checkpoints store tasks and must open in every later release, while requests change with the
    protocol.
    """

    evaluate_after: list[int] = []
    evaluate_idle: list[int] = []
    sketch_after: list[int] = []
    slot: int = -1
    sketch: bool = False
    collect: bool = False
    offer: bool = False
    average: list[int] = []
    closes: bool = False
    team: MeanTeam | None = None
    """The reduce group, whose nodes share the work of computing the mean."""
    sits_out: bool = False
    trains_slot: int = -1
    survey: bool = False
    moments: bool = False


class SegmentOrder(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="segment"):
    """Tells nodes to train in the rounds ``first`` to ``last``, and to do their tasks.

    If last < first, they only register the run with their peers, probe the peers of others, and do
    their tasks. Nodes that are absent when the order is carried out are skipped.
    """

    first: int
    last: int
    tasks: dict[int, Task]
    """Node -> its task, for all nodes that get the order."""
    evaluated: list[int] = []
    """The rounds whose mixed models the nodes evaluate within the segment."""
    pauses: bool = False
    """True if the ServerApp needs models or metrics of the last round before the next order."""
    from_stored: bool = False
    """True if the first round starts from the average that the previous holders have stored."""
    unstored: frozenset[int] = frozenset()
    """With ``from_stored``, the slots whose averages are unusable: they differ or are gone."""
    signs_final_model: bool = False
    """True if nodes that are away at the end can get the final model from others later."""
    probed: frozenset[int] = frozenset()
    """The nodes with a new peer, which the others probe."""
    expected_s: float = 0.0
    """The expected wall time until all replies are there; 0 if it is unknown."""
    model: ModelOrder | None = None
    """The model of the training or of the tasks, if the plan does not decide on it."""
    live: tuple[int, ...] = ()
    """In the checkpoint of a deployment, the live nodes of the plan in the order's rounds."""

    @staticmethod
    def after(round: int, tasks: dict[int, Task], probed: Collection[int] = ()) -> SegmentOrder:
        """Return an order for tasks after ``round``, without further rounds."""
        return SegmentOrder(first=round + 1, last=round, tasks=tasks, probed=frozenset(probed))

    @property
    def has_rounds(self) -> bool:
        """True if the nodes train."""
        return self.first <= self.last

    def has_whole_rounds(self, plan: Plan) -> bool:
        """Return False for a part of a round with several models, which peers cannot drop alone."""
        return not self.model or set(plan.active(self.first)) <= {VACANT, *self.tasks}

    @property
    def all_sit_out(self) -> bool:
        """True if the user's code lets no node train."""
        return {task.sits_out for task in self.tasks.values()} == {True}

    def from_round(self, first: int) -> SegmentOrder:
        """Return the order that repeats the rounds from ``first`` on, but no earlier evaluation."""

        def later(rounds: list[int]) -> list[int]:
            return [round for round in rounds if round >= first]

        tasks = {
            node: replace(
                task,
                evaluate_after=later(task.evaluate_after),
                evaluate_idle=later(task.evaluate_idle),
                sketch_after=later(task.sketch_after),
            )
            for node, task in self.tasks.items()
        }
        evaluated = later(self.evaluated)
        return replace(self, first=first, tasks=tasks, evaluated=evaluated, from_stored=False)

    def only(self, nodes: Collection[int] | None) -> SegmentOrder:
        """Return the order in which only ``nodes`` train, unless that is None.

        The others notify their readers that they have no model.
        """
        if nodes is None:
            return self
        tasks = {
            node: task if node in nodes else replace(task, sits_out=True)
            for node, task in self.tasks.items()
        }
        return replace(self, tasks=tasks)


class EvaluationTask(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A node's work in an evaluation; :class:`.EvaluationRequest` documents the fields."""

    slot: int
    evaluate: bool = True
    collect: bool = False
    holders: list[int] = []
    is_offered: bool = False


class EvaluationOrder(
    msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, tag="evaluation"
):
    """Tells nodes to evaluate a model after ``round``, and perhaps to save it."""

    round: int
    tasks: dict[int, EvaluationTask]
    digest: str = ""
    """The mean model's digest, if the nodes evaluate the mean instead of their slots' models."""
    mean_parts: MeanParts = ()
    unstored: frozenset[int] = frozenset()
    """The slots whose stored averages a node must not use as a fallback."""
    is_signed: bool = False
    """True if that mean is the final model, which the nodes pass on."""
    save_as: str = ""
    """The name of the strategy, if nodes save the model."""
    model: ModelOrder | None = None
    """The model to evaluate, if the plan does not decide on it."""
    dropped: tuple[str, ...] = ()
    """Earlier trainings that nobody will continue, so that the sites can delete their models."""

    @staticmethod
    def of_slots(round: int, slots: Mapping[int, int]) -> EvaluationOrder:
        """Return the order to evaluate the mixed models of ``slots``, node -> slot."""
        tasks = {node: EvaluationTask(slot=slot) for node, slot in slots.items()}
        return EvaluationOrder(round=round, tasks=tasks)

    def only(self, nodes: Collection[int] | None) -> EvaluationOrder:
        """Return the order in which only ``nodes`` evaluate, unless that is None.

        The others still pass on and save the model.
        """
        if nodes is None:
            return self
        tasks = {
            node: task if node in nodes else replace(task, evaluate=False)
            for node, task in self.tasks.items()
        }
        return replace(self, tasks=tasks)


Order = SegmentOrder | EvaluationOrder


class Header(NamedTuple):
    """The metadata that user code has set on a message."""

    message_type: str
    group_id: str


@dataclass(frozen=True, slots=True)
class UserRecords:
    """The records that the user's functions get with an order. They are not stored."""

    config: ConfigRecord
    """The config of all nodes that have no records of their own."""
    by_node: Mapping[int, RecordDict] | None = None
    """The records that user code has written for each node. If set, only these nodes work."""
    headers: Mapping[int, Header] = field(default_factory=dict)
    keys: tuple[str, str] | None = None
    """The record keys of the model and the config, if they differ from the settings."""
    upload: ArrayRecord | None = None
    """A model that user code has changed, in the form in which nodes exchange it."""
    timeout_s: float | None = None
    """The user's timeout. As in Flower, a node that misses it is asked again next time."""
    late: frozenset[int] = frozenset()
    """The nodes that timed out in the round whose models are read."""
    early_cutoff: EarlyCutoff | None = None
    """Set if the order need not wait for all its nodes."""
    repeats: bool = False
    """As in :class:`.ArrayLayout`."""
    keeps_form: bool = False
    """True if the replies cannot change the model's form, since the round has further orders."""
