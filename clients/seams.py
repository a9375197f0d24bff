"""The places in a node's work at which an add-on takes part; :mod:`.assembly` fills them.

The classes with methods of their own say what a node does without that add-on.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from math import inf
from typing import Any, NamedTuple, Protocol

from flwr.app import Context, Message, RecordDict

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import Stamp
from flwr_gossip.server_free.messages.requests import EvaluationRequest, SegmentRequest

from .outcomes import (
    EvaluationOutcome,
    Noise,
    RoundOutcome,
    TrainingOutcome,
    TrainReply,
    Usage,
    Work,
)
from .session import Session

TrainCall = Callable[[Message, Context], TrainReply]
"""Calls the user's train function with its mods; raises ``ModError`` for an error reply."""


class Addition:
    """An add-on that has something to report on a segment."""

    def add_to(self, work: Work) -> Work:
        """Return the work with that, usually as a section. The session is still open."""
        return work


class Budget(Addition):
    """A node's privacy budget. This one counts nothing, and is never used up."""

    def recall(self) -> None:
        """Read the count, for a report on rounds that an earlier client has trained."""

    def is_used_up(self) -> bool:
        """Return whether another round like the last one would exceed the maximum."""
        return False

    def charge(self, metrics: Mapping[str, Any], noise: Noise) -> bool:
        """Count a training, and return whether its model may be published."""
        return True

    def charge_sum(self) -> None:
        """Count the shared noise of a sum, before anything is sent that could make it readable."""

    def disclosed(self, outcome: TrainingOutcome) -> TrainingOutcome:
        """Return as much of a training's outcome as may leave the node."""
        return outcome


class Pooled(NamedTuple):
    """The result of a training's sums."""

    mean: Model | None
    """None if the sum was skipped, or if this node had no model."""
    training: TrainingOutcome
    absent: tuple[int, ...] = ()
    """The slots whose models are not in the mean."""
    failed: tuple[int, ...] = ()
    """Those of them whose nodes were there, but had no model."""


class Group(Protocol):
    """Replaces a node's trained model and its metrics by the means of a secure sum."""

    def pool_training(
        self,
        round: int,
        start: Model,
        records: RecordDict,
        trained: Model | None,
        training: TrainingOutcome,
        charge: Callable[[], None],
    ) -> Pooled:
        """Return the mean of a training from ``start``, which received these ``records``."""

    def pool_evaluation(
        self, round: int, model: Model | None, records: RecordDict, own: EvaluationOutcome | None
    ) -> EvaluationOutcome | None:
        """Return an evaluation of ``model`` with the group's metrics, or with none."""


class RoundSaver:
    """Keeps the rounds of a segment for a resumed run. This one keeps nothing."""

    @property
    def replayed(self) -> list[RoundOutcome]:
        """The rounds of this order that the node has finished for an earlier run."""
        return []

    def before_publishing(self, outcome: RoundOutcome, slot: int) -> None:
        """Save a round, which counts as finished as soon as its model is published."""

    def after_publishing(self, outcome: RoundOutcome) -> None:
        """Complete the saved round, for instance by an evaluation that was postponed."""

    def added_to(self, usage: Usage, last: float = inf) -> Usage:
        """Return the usage of this message, with that of the replayed rounds up to ``last``."""
        return usage


class StateSaver(Addition):
    """Gives a node its ``Context.state`` back for one message, and saves it. This one does not."""

    def restore(self, point: EvaluationRequest | Stamp | None) -> None:
        """Give the state back for an evaluation, or for a message of the project."""

    def saving_changes(self) -> AbstractContextManager[None]:
        """Save the state if the block changes it."""
        return nullcontext()

    def begin_rounds(self, session: Session, request: SegmentRequest) -> RoundSaver:
        """Give the state back for a segment, and return what saves its rounds."""
        return RoundSaver()

    def end_segment(self) -> None:
        """Leave a note in the state for the next message, also after a failure."""
