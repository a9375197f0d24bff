"""The places in a run at which an add-on takes part; :mod:`.assembly` fills them.

Each class says what a run does without the add-on, which overrides the methods that it needs.
Resuming has two further ones: :class:`.Resuming` for a ``start``, and :class:`.Checkpointer`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from flwr.app import Message, MetricRecord, RecordDict

from flwr_gossip.server_free.messages import MissingModel

from .nodes.interims import EndedRounds
from .nodes.messenger import Answers
from .values.order import Order
from .values.outcome import Outcome
from .values.state import RunState

Aggregate = Callable[[Mapping[int, RecordDict]], MetricRecord | None]
"""Returns the strategy's metrics for the records of the nodes."""


PLANNER = "planner"
"""Names a subclass of Gossip or Teleportation around a project's strategy in a checkpoint."""


class AddOn:
    """Reads its part of the nodes' reports, and may shorten or end a run."""

    def read(self, state: RunState, order: Order, answers: Answers) -> Outcome:
        """Return what this add-on makes of the answers to an order."""
        return []

    def read_rounds(self, state: RunState, ended: EndedRounds) -> Outcome:
        """Return the news in rounds that have ended in the middle of a segment."""
        return []

    def read_discarded(self, order: Order, answers: Answers) -> Outcome:
        """Do the same as :meth:`read` for an order that is repeated."""
        return []

    def explain(
        self, state: RunState, missing: Sequence[MissingModel], outcome: Outcome
    ) -> Sequence[MissingModel]:
        """Return the entries for the ``missing`` models of an order with this ``outcome``."""
        return missing

    def forget_earlier_run(self, state: RunState) -> None:
        """Note that the peers begin anew, although they may have worked for an earlier run."""

    def check_messages(self, messages: Sequence[Message], round: int, evaluating: bool) -> str:
        """Return what is wrong with messages that a subclass has written, as a clause; or ""."""
        return ""

    def around(self, aggregate: Aggregate, evaluating: bool) -> Aggregate:
        """Return the function that calls the strategy's aggregation of metrics."""
        return aggregate

    def last_round(self, state: RunState, rounds: range) -> int:
        """Return the round of ``rounds`` with which the next segment ends at the latest."""
        return rounds[-1]

    def ends_run(self, state: RunState) -> bool:
        """Return whether the run ends after this segment as a finished one, and log why."""
        return False

    def why_stuck(self, state: RunState) -> str:
        """Return why further rounds are useless unless absent nodes return, or ""."""
        return ""

    def why_untrained(self, state: RunState) -> str:
        """Return why a run that ends now has no trained model, or ""."""
        return ""


class Supervision(Protocol):
    """The command ``flwr-gossip run``, as the ServerApp that it has submitted sees it."""

    def is_stop_requested(self) -> bool:
        """Return whether the user has pressed Ctrl-C at the command."""

    def stoppable(self) -> AbstractContextManager[None]:
        """Tell the command that the run in the block notices a request to stop."""

    def revoke(self) -> None:
        """Note that the SuperLink has ended this attempt."""


supervisions: list[Supervision] = []
"""The last one is that of this process. The project's code stands between it and ``start``."""
