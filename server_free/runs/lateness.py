"""Counts the rounds that ``wait_for`` has closed without each node, and its updates' ages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec

from flwr_gossip.server_free.support.logs import format_count, node_list
from flwr_gossip.server_free.support.names import capitalized

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class Lateness(msgspec.Struct, frozen=True):
    """The rounds that closed without a node's model of that round.

    Attributes
    ----------
    reused, left_out : int
        Number of rounds in which an earlier update stood in for it, and in which none did.
    total_age, oldest : int
        The sum and the largest of these updates' ages: the rounds since their training began.
    """

    reused: _Count = 0
    left_out: _Count = 0
    total_age: _Count = 0
    oldest: _Count = 0

    @staticmethod
    def of_round(round: int, trained: int | None) -> Lateness:
        """Return that of one round, with an update of the round ``trained`` or without any."""
        if trained is None:
            return Lateness(left_out=1)
        return Lateness(reused=1, total_age=round - trained, oldest=round - trained)

    @property
    def rounds(self) -> int:
        """The number of rounds in which the node was late."""
        return self.reused + self.left_out

    @property
    def mean_age(self) -> float:
        """The mean age of the updates that stood in, or 0 if none did."""
        return self.total_age / max(1, self.reused)


def by_node(entries: Iterable[tuple[int, Lateness]]) -> dict[int, Lateness]:
    """Return node -> the total of its entries."""
    totals: dict[int, Lateness] = {}
    for node, one in entries:
        total = totals.get(node, Lateness())
        totals[node] = Lateness(
            reused=total.reused + one.reused,
            left_out=total.left_out + one.left_out,
            total_age=total.total_age + one.total_age,
            oldest=max(total.oldest, one.oldest),
        )
    return dict(sorted(totals.items()))


def lateness_text(nodes: Mapping[int, Lateness]) -> str:
    """Return the log's sentence about the nodes that were late, of which there must be some."""
    (total,) = by_node((0, one) for one in nodes.values()).values()
    who = capitalized(node_list(nodes))
    text = f"{who} came too late for a round {format_count(total.rounds, 'time')}"
    if not total.reused:
        return f"{text}, and no earlier update stood in."
    return (
        f"{text}. Earlier updates stood in {format_count(total.reused, 'time')}, and were up to "
        f"{format_count(total.oldest, 'round')} old."
    )
