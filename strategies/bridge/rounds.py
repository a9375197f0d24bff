"""The messages of a project's strategy, their replies, and what carries them out."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from flwr.app import ConfigRecord, RecordDict

from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.values.order import Header, UserRecords

from .arrays.sealed import SealedTensor, TrainedModels

_NO_REPLY = "the node has failed or is absent; the log says why"


@dataclass(frozen=True, slots=True)
class Sent:
    """A message that asks a node to train or to evaluate."""

    node_id: int
    model: Any
    """The content of its model."""
    records: RecordDict
    """All others."""
    header: Header
    keys: tuple[str, str]
    """Those of the model and of the config."""


@dataclass(frozen=True, slots=True)
class Trained:
    """The model in a reply."""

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
    def of(records: RecordDict, models: TrainedModels | None = None, place: int = 0) -> Reply:
        """Return a node's records; those of a training come with its place among the ``models``."""
        trained = Trained(models.forms[place][0], models.tensors(place)) if models else None
        return Reply(RecordDict(dict(records.items())), trained)

    @staticmethod
    def failed(roster: Roster, node_id: int, late: Collection[int] = ()) -> Reply:
        """Return the reply that has the latest failure of a node."""
        node = roster.node_of(node_id)
        return Reply(failure=roster.failures.get(node, [_NO_REPLY])[-1], is_late=node in late)


class Rounds(Protocol):
    """Carries out what a strategy does. Models are contents; see :mod:`.arrays.deferred`."""

    def train(self, round: int, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Return each message's reply; None if a simulated node was offline, or not awaited."""

    def evaluate(self, sent: Sequence[Sent], timeout_s: float) -> list[Reply | None]:
        """Do the same for an evaluation after the current round."""

    def for_project(self, model: Any) -> Any:
        """Return the model that the loop has, for code of the project."""

    def for_loop(self, model: Any) -> Any:
        """Return a model that this code has passed on, as Flower's loop is to hold it."""

    def aggregated(self, model: Any | None) -> Any | None:
        """Return the loop's next model, given the strategy's; None leaves it as it is."""

    def complete(self, is_done: bool = False) -> None:
        """Have the current segment logged and saved, unless that was done; perhaps end the run."""

    def finish(self) -> None:
        """Let the nodes save the final model."""

    def close(self, final: Any | None) -> None:
        """End the run with this model, or with the current one."""

    def save_models(self) -> None:
        """Prepare for a wait for more nodes, during which those with the models may leave."""
        return None

    def check_metrics(self, returned: object = None, *, evaluating: bool) -> None:
        """Warn if the strategy has ``returned`` metrics that the replies cannot have given it."""
        return None

    @property
    def current_content(self) -> Any:
        """The content with which the loop goes on, or None if a plan decides on that."""
        return None

    def rescue(self) -> None:
        """Fetch the models that code of the project has kept, before its error ends the run."""

    @property
    def fetched(self) -> set[int]:
        """The rounds after which the ServerApp has got a model."""


class Sampling(Protocol):
    """Decides which nodes take part in the trainings, or in the evaluations, of a secure run."""

    def drawn(self, round: int, offered: Sequence[int]) -> list[int]:
        """Return the node ids that replace Flower's sample of the ``offered`` ones."""

    def check(self, round: int, sent: Sequence[Sent], offered: Sequence[int] | None) -> None:
        """Stop unless the strategy has written to such a set of nodes."""


def records_of(sent: Mapping[int, Sent]) -> UserRecords:
    """Return the records of messages with the same keys, by node."""
    return UserRecords(
        ConfigRecord(),
        by_node={node: one.records for node, one in sent.items()},
        headers={node: one.header for node, one in sent.items()},
        keys=next((one.keys for one in sent.values()), None),
    )
