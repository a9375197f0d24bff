"""The interface between a project's strategy and the decentralized rounds at the ServerApp.

The adapters for Flower's two APIs convert messages to :class:`Sent`, and get a :class:`Reply` for
each from :class:`Rounds`. A model is passed as its *content*, the container of arrays inside an
``ArrayRecord`` or ``Parameters``.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from flwr.app import ConfigRecord, RecordDict

from flwr_gossip.server_free.flower_internals import metrics_of
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.values.order import Header, UserRecords
from flwr_gossip.strategies.values.spec import RunSpec

from .arrays.sealed import SealedTensor, TrainedModels, Unchecked

_NO_REPLY = "the node has failed or is absent; the log says why"


@dataclass(frozen=True, slots=True)
class Sent:
    """A message that asks a node to train or to evaluate."""

    node_id: int
    model: Any
    """The content of its model."""
    records: RecordDict
    """All records except the model."""
    header: Header
    keys: tuple[str, str]
    """The record keys of the model and the config."""


@dataclass(frozen=True, slots=True)
class Trained:
    """The model in a reply: its record key, and placeholders for its arrays."""

    key: str
    tensors: list[SealedTensor]


@dataclass(frozen=True, slots=True)
class Reply:
    """The answer to one message."""

    records: RecordDict | None = None
    """None if the node has failed."""
    trained: Trained | None = None
    failure: str = ""
    is_late: bool = False
    """True if Flower would have no reply at all."""

    @staticmethod
    def of(records: RecordDict, models: TrainedModels | None = None, index: int = 0) -> Reply:
        """Return a successful reply; after a training, with model ``index`` of ``models``."""
        trained = Trained(models.forms[index][0], models.tensors(index)) if models else None
        return Reply(RecordDict(dict(records.items())), trained)

    @staticmethod
    def failed(roster: Roster, node_id: int, late: Collection[int] = ()) -> Reply:
        """Return a reply with a node's latest failure."""
        node = roster.node_of(node_id)
        return Reply(failure=roster.failures.get(node, [_NO_REPLY])[-1], is_late=node in late)


class Rounds(Protocol):
    """Executes a strategy's messages at the nodes, by a fixed plan or one order at a time."""

    def train(self, round: int, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return each message's reply; None if a simulated node was offline, or not awaited."""

    def evaluate(self, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return the replies, like :meth:`train`, for an evaluation after the current round."""

    def for_project(self, model: Any) -> Any:
        """Return the content to give the project's code for the loop's ``model``.

        A planned run tracks it, to fetch the model if that code keeps it.
        """

    def for_loop(self, model: Any) -> Any:
        """Return the content that Flower's loop holds for a ``model`` from the project's code.

        A planned run refuses a changed model.
        """

    def aggregated(self, model: Any | None) -> Any | None:
        """Return the loop's next model, given the strategy's aggregate; None keeps the old one."""

    def complete(self, is_done: bool = False) -> None:
        """Have the current segment logged and saved, unless that was done; perhaps end the run."""

    def finish(self) -> None:
        """Let the nodes save the final model."""

    def close(self, final: Any | None) -> None:
        """End the run with this model, or with the current one."""

    def save_models(self) -> None:
        """Fetch needed models before waiting for more nodes, since their holders may leave."""
        return None

    def check_metrics(self, returned: object = None, *, evaluating: bool) -> None:
        """Stop if the strategy has ``returned`` metrics that the replies cannot have given it."""
        return None

    @property
    def current_content(self) -> Any:
        """The content with which the loop continues, or None if a plan decides on it."""
        return None

    def rescue(self) -> None:
        """Fetch the models that the project's code has kept, before its error ends the run."""

    @property
    def fetched(self) -> set[int]:
        """The rounds from which the ServerApp has fetched a model."""


class Sampling(Protocol):
    """Decides which nodes take part in the trainings, or in the evaluations, of a secure run."""

    def drawn(self, round: int, offered: Sequence[int]) -> list[int]:
        """Return the node ids that replace Flower's sample of the ``offered`` ones."""

    def check(self, round: int, sent: Sequence[Sent], offered: Sequence[int] | None) -> None:
        """Stop the run unless ``sent`` addresses a permitted set of nodes."""


def records_of(sent: Mapping[int, Sent]) -> UserRecords:
    """Return the records of messages with the same keys, by node."""
    return UserRecords(
        ConfigRecord(),
        by_node={node: message.records for node, message in sent.items()},
        headers={node: message.header for node, message in sent.items()},
        keys=next((message.keys for message in sent.values()), None),
    )


def unchecked_in(
    spec: RunSpec, replies: Mapping[int, RecordDict], non_finite: Mapping[int, Sequence[str]]
) -> Unchecked:
    """Return the arrays of a round's replies that may have NaN or infinities.

    ``non_finite`` has the arrays that the nodes have named, for each reply that came with a report.
    """
    initial, is_secure = spec.initial, spec.settings.secure
    all_names = {array.name for array in initial.shapes}
    unchecked = Unchecked()
    for index, reply in replies.items():
        has_examples = metrics_of(reply).get(spec.settings.weighted_by_key) != 0
        infinite: Collection[str] = non_finite.get(index, all_names)
        if is_secure:  # the nodes tell nothing about their numbers
            infinite = initial.roles.infinities if has_examples else all_names
        unchecked.infinite[index] = infinite
        # A model with NaN is a failure, but one without examples is never checked.
        unchecked.unknown[index] = {*initial.private, *(() if has_examples else infinite)}
    return unchecked
