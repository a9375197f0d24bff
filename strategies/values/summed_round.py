"""The ServerApp's record of a server-directed round, which it writes ahead of each masked sum.

A second sum without one of its members would reveal that member's update. So a resumed run
*replays* the round from this record, and takes the sums from the sites instead of training again.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from flwr_gossip.server_free.messages import ReplyForm
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes

from .outcome import Outcome


class SummedRound(msgspec.Struct, frozen=True, kw_only=True):
    """The training of a round as the strategy has seen it, and the sums ordered since."""

    round: int
    node_ids: dict[int, int]
    """Node -> its Flower node id, for the nodes that were live when the round began."""
    addressed: list[int]
    """The recipient of each of the strategy's messages, in their order."""
    nodes: list[int]
    """The node of each slot."""
    replies: dict[int, tuple[bytes, ReplyForm | None, list[str]]]
    """Slot -> its packed records, the form of its model, and the arrays that are not finite."""
    overdue: set[int]
    starts: dict[int, ModelAtNodes]
    """Slot -> the model from which it has trained."""
    sums: tuple[ModelAtNodes, ...] = ()


class Replay(NamedTuple):
    """An interrupted round of which the sites still have sums."""

    record: SummedRound
    outcome: Outcome
    """The changes that its training has made to the run's state."""
    stored: list[tuple[ModelAtNodes, frozenset[int]]]
    """Each of these sums with its holders, and the slots that it lacks."""
