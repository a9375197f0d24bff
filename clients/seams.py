"""The hooks through which add-ons (privacy, secure sums, checkpoints) take part in a client's work.

The base classes are no-ops, used without the add-on. :mod:`.assembly` chooses the implementations.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol

from flwr.app import Context, Message, RecordDict

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import Stamp
from flwr_gossip.server_free.messages.requests import EvaluationRequest, SegmentRequest

from .outcomes import (
    EvaluationOutcome,
    Noise,
    TrainingOutcome,
    TrainReply,
    Work,
)
from .session import Session

TrainCall = Callable[[Message, Context], TrainReply]
"""Calls the user's train function with its mods; raises ``ModError`` for an error reply."""


class Addition:
    """An add-on that contributes to a segment's report."""

    def add_to(self, work: Work) -> Work:
        """Return ``work`` with the add-on's data, usually a section. The session is still open."""
        return work


class Budget(Addition):
    """A node's differential-privacy budget. The base class is unlimited and counts nothing."""

    def recall(self) -> None:
        """Load the spent budget, to report on a round that an earlier client has trained."""

    def is_used_up(self) -> bool:
        """Return whether another round like the last one would exceed the maximum."""
        return False

    def charge(self, metrics: Mapping[str, Any], noise: Noise) -> bool:
        """Charge a local update to the budget, and return whether its model may be published."""
        return True

    def charge_sum(self) -> None:
        """Charge a secure sum's shared noise, before sending anything that could reveal the sum."""

    def disclosed(self, outcome: TrainingOutcome) -> TrainingOutcome:
        """Return as much of a training's outcome as may leave the node."""
        return outcome


class Pooled(NamedTuple):
    """The result of a round's secure sum."""

    mean: Model | None
    """None if the sum was skipped, or if this node had no model."""
    training: TrainingOutcome
    absent: tuple[int, ...] = ()
    """The slots whose models are not in the mean."""
    failed: tuple[int, ...] = ()
    """The absent slots whose nodes took part, but had no model."""


class TrainingGroup(Protocol):
    """Replaces a node's trained model by the mean of a masked sum."""

    def pool_training(
        self,
        round: int,
        start: Model,
        records: RecordDict,
        trained: Model | None,
        training: TrainingOutcome,
        charge: Callable[[], None],
    ) -> Pooled:
        """Average the models trained from ``start``; ``records`` are the training's inputs."""


class Group(TrainingGroup, Protocol):
    """Also replaces a node's metrics by the means of secure sums."""

    def pool_evaluation(
        self, round: int, model: Model | None, records: RecordDict, local: EvaluationOutcome | None
    ) -> EvaluationOutcome | None:
        """Return the ``local`` evaluation with the group's metrics, or without metrics."""


class StateSaver(Addition):
    """Restores and checkpoints ``Context.state`` during one message. A no-op by default."""

    def restore(self, point: EvaluationRequest | Stamp | None) -> None:
        """Restore the state for an evaluation, or for a message of the project."""

    def saving_changes(self) -> AbstractContextManager[None]:
        """Save the state if the block changes it."""
        return nullcontext()

    def begin_segment(self, session: Session, request: SegmentRequest) -> None:
        """Restore the state for a segment. :meth:`add_to` saves it afterwards."""

    def save_round(self, round: int) -> None:
        """Save the state after a local update, before the other nodes can use its model."""

    def end_segment(self) -> None:
        """Leave a checkpoint reference in the state for the next message, even after a failure."""
