"""The ServerApp's extension points, through which optional add-ons take part in a run.

The loop calls these interfaces without importing any add-on, and :mod:`.assembly` supplies the
implementations. The default methods describe a run without the add-on, which overrides the methods
that it needs. Resuming has two more extension points: :class:`.Resuming` for a call of ``start``,
and :class:`.Checkpointer`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from flwr.app import Message, MetricRecord, RecordDict

from flwr_gossip.server_free.messages import MissingModel

from .nodes.messenger import Answers
from .values.order import Order
from .values.outcome import Outcome
from .values.state import RunState

Aggregate = Callable[[Mapping[int, RecordDict]], MetricRecord | None]
"""Aggregates the nodes' records into the strategy's metrics."""


PLANNER = "planner"
"""The checkpoint key for a subclass of Gossip or Teleportation that wraps a project's strategy."""


class AddOn:
    """Hooks with which an add-on reads the nodes' reports, and may shorten a segment or end a run.

    An ``Outcome`` is a list of changes, which the loop applies to the run's state.
    """

    def read(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return the changes that follow from the nodes' answers to an order."""
        return []

    def read_discarded(self, order: Order, answers: Answers) -> Outcome:
        """Like :meth:`read`, but for answers that are discarded because their order is repeated."""
        return []

    def explain(
        self, state: RunState, missing: Sequence[MissingModel], outcome: Outcome
    ) -> Sequence[MissingModel]:
        """Return an order's ``missing`` models, revised with the causes this add-on knows."""
        return missing

    def forget_earlier_run(self, state: RunState) -> None:
        """Record that the peers start afresh, although they may have worked for an earlier run."""

    def check_messages(self, messages: Sequence[Message], round: int, evaluating: bool) -> str:
        """Return a clause on what is wrong with the messages of a user's subclass, or ""."""
        return ""

    def around(self, aggregate: Aggregate, evaluating: bool) -> Aggregate:
        """Return ``aggregate``, the strategy's aggregation of metrics, or a wrapper around it."""
        return aggregate

    def last_round(self, state: RunState, rounds: range) -> int:
        """Return the latest of ``rounds`` that the next segment may include."""
        return rounds[-1]

    def ends_run(self, state: RunState) -> bool:
        """Return whether the run should end normally after this segment; if so, log why."""
        return False

    def why_stuck(self, state: RunState) -> str:
        """Return why further rounds are useless unless absent nodes return, or ""."""
        return ""

    def why_untrained(self, state: RunState) -> str:
        """Return why a run that ends now has no trained model, or ""."""
        return ""


class Supervision(Protocol):
    """The ServerApp's view of the command ``flwr-gossip run``, which resubmits a run that dies."""

    folder: Path
    """The folder in which the command asks for a stop."""

    def note_stop(self, is_revoked: bool) -> None:
        """Record that a run has ended after a stop, which may be that of the SuperLink."""


supervisions: list[Supervision] = []
"""A stack whose last entry supervises this process.

It is global because ``start`` is called by the project's code, which would not pass it on.
"""
