"""The results of a client's work, from which :mod:`.reports` builds its replies.

A client keeps all rounds' outcomes until its segment ends, so they hold no models.

Values that are built in every round are msgspec structs, here and in the exchange: frozen
dataclasses take ten times as long to build.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
from flwr.app import Error, RecordDict

from flwr_gossip.server_free.arrays.layouts import ArrayLayout, Names
from flwr_gossip.server_free.arrays.models import Model, Signature
from flwr_gossip.server_free.connectivity.backoff import Backoff
from flwr_gossip.server_free.messages import (
    Findings,
    MeanParts,
    MissingModel,
    PlainRecords,
    PrivacySpent,
    ReplyForm,
    StaleModel,
)
from flwr_gossip.server_free.peers.types import Traffic
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import Probed
from flwr_gossip.server_free.sections.secure_sums import SumReport

from .exchange import Published

Metrics = dict[str, Any]

NO_TRAFFIC = Traffic()


@dataclass(frozen=True, slots=True)
class Fault:
    """The cause of a failed training, evaluation or segment."""

    reason: str
    traceback: str = ""  # only in a simulation, whose nodes have no log of their own
    is_invalid: bool = False  # the cause is an invalid model, such as one with NaN


class Noise(msgspec.Struct, frozen=True):
    """What was observed about the differential-privacy noise of a local update."""

    is_perturbed: bool = False  # LocalDpMod has perturbed all that the training returned
    withheld: Sequence[str] = ()  # arrays that take no noise, so their changes are dropped
    drew_seeded: bool = False  # it drew from a seeded global generator of PyTorch
    is_predictable: bool = False  # a seed will determine the noise of later calls too


class TrainReply(NamedTuple):
    """The content of the train function's reply, the seconds of the call, and its noise."""

    content: RecordDict
    call_s: float
    noise: Noise


class TrainingOutcome(msgspec.Struct, frozen=True):
    """The outcome of a local update. The defaults mean that the node has not trained."""

    call_s: float | None = None  # None if the train function was not called
    fault: Fault | None = None
    metrics: Metrics | None = None  # None unless the round counts as completed
    records: PlainRecords = {}
    form: ReplyForm | None = None
    non_finite: Sequence[str] = ()
    examples: float = 0.0  # the model's weight, in a run that weights models
    shared: Mapping[str, float] = {}  # the metrics for the user's mixer
    names: Names | None = None  # the reply's array names; None unless its model counts
    # The names of the extra records that the reply had.
    travelled: Sequence[str] = ()
    secure_sum: SumReport | None = None  # if set, the numbers above are the group's
    # As in the report's ModelFacts; see kept_calls.
    shapes: Signature = ()
    rounded: Mapping[str, str] = {}
    wider: Mapping[str, str] = {}
    awaits_form: bool = False

    @property
    def is_unfit(self) -> bool:
        """True if the reply has other shapes or wider floats than the model."""
        return bool(self.shapes or self.rounded or self.wider)

    @property
    def fits(self) -> bool:
        """True if the reply's model counts, and its round will not be repeated."""
        return self.names is not None and not self.rounded


@dataclass(frozen=True, slots=True)
class EvaluationOutcome:
    """The outcome of an evaluation of a model after ``round``."""

    round: int
    seconds: float
    metrics: Metrics = field(default_factory=dict)
    records: PlainRecords = field(default_factory=dict)
    fault: Fault | None = None
    error: Error | None = None  # if the fault is an error reply of the user's function
    secure_sum: SumReport | None = None


class Progress(msgspec.Struct, frozen=True):
    """The state that a node carries from round to round, and that the ServerApp cannot know yet."""

    layout: ArrayLayout
    backoff: Backoff = Backoff()
    published: int = 0  # the latest round that this node has taken part in
    completed: int = 0  # the latest round that it has trained
    has_trained_model: bool = False  # a trained model of this node has counted
    fitted: int = 0  # the latest round in which its model has counted as it was returned
    unfit: int = 0  # the latest round in which it has offered or awaited another form

    def after(
        self, round: int, training: TrainingOutcome, plan: Plan, signature: Signature
    ) -> Progress:
        """Return the progress after the ``training`` of ``round``."""
        backoff = self.backoff
        if training.fault:
            backoff = backoff.after_failure(plan, round)
        elif training.metrics is not None:
            backoff = Backoff()
        layout = self.layout
        if training.names is not None:
            layout = layout.after(training.names, signature)
        may_repeat = training.is_unfit and layout.may_restart_in(round)
        return Progress(
            layout=layout,
            backoff=backoff,
            published=round,
            completed=self.completed if training.metrics is None else round,
            has_trained_model=self.has_trained_model or training.names is not None,
            fitted=round if training.fits else self.fitted,
            unfit=round if may_repeat or training.awaits_form else self.unfit,
        )


class RoundOutcome(msgspec.Struct, frozen=True):
    """The outcome of one round at one client.

    ``sketches`` and ``evaluation`` describe the mixed model with which the round began.
    """

    round: int  # later than the scheduled round if the node has skipped ahead
    progress: Progress
    training: TrainingOutcome
    seconds: float  # from the models' arrival to the publication, without an evaluation or a sum
    published: Published | None  # None if the slot has no model of this round
    sketches: Mapping[int, bytes]
    evaluation: EvaluationOutcome | None
    clipped: Sequence[int]
    stale: Sequence[StaleModel]
    findings: Findings
    mixer_metrics: Mapping[str, float] = {}


class RoundFailed(Exception):
    """A round raised ``error`` before it could publish; ``outcome`` is still reported."""

    def __init__(self, error: Exception, outcome: RoundOutcome) -> None:
        super().__init__(error)
        self.error = error
        self.outcome = outcome


class LastMixing(msgspec.Struct, frozen=True):
    """The outcome of the mixing after the last round, and of computing the mean model."""

    sketches: Mapping[int, bytes] = {}
    averaged: Sequence[int] = ()  # the slots in the mean
    findings: Findings = frozenset()
    traffic: Traffic = NO_TRAFFIC  # of the segment, excluding the mean's traffic
    fault: Fault | None = None  # a failure of the user's mixer
    mean_parts: MeanParts = ()
    moments: Mapping[str, Model] = {}  # of the server optimizer, if the ServerApp has asked


@dataclass(frozen=True, slots=True)
class Usage:
    """A node's use of its peer and of the network during one message."""

    traffic: Traffic = NO_TRAFFIC
    missing: Sequence[MissingModel] = ()
    probed: Probed = field(default_factory=Probed)
    missing_slots: Sequence[int] = ()  # the slots missing from a server-directed mean
    failed_writes: tuple[int, int] = (0, 0)  # of the peer's store, before and after


class Work(msgspec.Struct, frozen=True):
    """The content of one report: any number of rounds, and the mixing after the last round."""

    rounds: Sequence[RoundOutcome] = ()
    last_mixing: LastMixing = LastMixing()
    fault: Fault | None = None  # the error that has ended the work
    privacy: PrivacySpent | None = None
    seconds: float = 0.0
    failed_round: int = 0  # the round that the fault has ended before its publication, if any
    remaining: int = 0  # the rounds of the run after this work
    sections: Mapping[str, msgspec.Struct] = {}  # by add-on
