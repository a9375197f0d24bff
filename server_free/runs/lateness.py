"""Straggler statistics for the option ``wait_for``, which ends a round without its late nodes.

A late node is either left out of the average, or its earlier, *stale* update is reused. The log,
the result and the report show how often that happened, and how stale the updates were.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec

from flwr_gossip.server_free.support.logs import format_count, node_list
from flwr_gossip.server_free.support.names import capitalized

_Count = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class Lateness(msgspec.Struct, frozen=True):
    """Counts the rounds that ended without a fresh model from one node.

    Attributes
    ----------
    reused, left_out : int
        Number of rounds in which a stale update was used instead, and in which none was.
    total_age, oldest : int
        The sum and the maximum of these updates' ages: the rounds since their training began.
    """

    reused: _Count = 0
    left_out: _Count = 0
    total_age: _Count = 0
    oldest: _Count = 0

    @staticmethod
    def of_round(round: int, trained: int | None) -> Lateness:
        """Count one late round. ``trained`` is the reused update's round, or None without reuse."""
        if trained is None:
            return Lateness(left_out=1)
        return Lateness(reused=1, total_age=round - trained, oldest=round - trained)

    @property
    def rounds(self) -> int:
        """The number of rounds in which the node was late."""
        return self.reused + self.left_out

    @property
    def mean_age(self) -> float:
        """The mean age of the reused updates, or 0 if there were none."""
        return self.total_age / max(1, self.reused)


def by_node(entries: Iterable[tuple[int, Lateness]]) -> dict[int, Lateness]:
    """Return node -> the total of its entries."""
    totals: dict[int, Lateness] = {}
    for node, lateness in entries:
        total = totals.get(node, Lateness())
        totals[node] = Lateness(
            reused=total.reused + lateness.reused,
            left_out=total.left_out + lateness.left_out,
            total_age=total.total_age + lateness.total_age,
            oldest=max(total.oldest, lateness.oldest),
        )
    return dict(sorted(totals.items()))


def lateness_text(nodes: Mapping[int, Lateness]) -> str:
    """Return the log's sentence about the late nodes. ``nodes`` must not be empty."""
    (total,) = by_node((0, lateness) for lateness in nodes.values()).values()
    who = capitalized(node_list(nodes))
    text = f"{who} came too late for a round {format_count(total.rounds, 'time')}"
    if not total.reused:
        return f"{text}, and no earlier update stood in."
    return (
        f"{text}. Earlier updates stood in {format_count(total.reused, 'time')}, and were up to "
        f"{format_count(total.oldest, 'round')} old."
    )
