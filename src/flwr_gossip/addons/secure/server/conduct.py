"""Recognizes messages of a project's strategy that rule out secure aggregation.

All nodes of a sum need the same model and config, and the sites would skip a round without that.
The ServerApp can name the cause, and does so before they train.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.support.logs import format_count


class Offence(NamedTuple):
    """A forbidden action of a strategy, such as "asks a node twice", and the advice for it."""

    deed: str
    remedy: str


def unequal(subject: str, evaluating: bool) -> Offence:
    """Return the offence of sending different models or configs to the nodes of one sum."""
    other_way = "set site_metrics=True" if evaluating else "leave secure out"
    return Offence(
        f"sends different {subject} to the nodes{' that evaluate' if evaluating else ''}",
        "With secure=True, all must get the same, since a difference could single one of them out. "
        f"Let the ClientApp derive its own values from its node-config, or {other_way}.",
    )


def offence_in(
    messages: Sequence[tuple[int, object]], round: int, evaluating: bool
) -> Offence | None:
    """Return what is wrong with the messages of one sum, given as (node id, instructions)."""
    nodes = {node_id for node_id, _ in messages}
    if len(nodes) < len(messages):
        remedy = "With secure=True a node is in a sum once: send it one message."
        return Offence("asks a node more than once", remedy)
    if any(instructions != messages[0][1] for _, instructions in messages[1:]):
        return unequal("configs", evaluating)
    # In later rounds, the cause may be absent nodes, which can come back.
    if round == 1 and not evaluating and 0 < len(nodes) < SMALLEST_GROUP:
        remedy = f"With secure=True, let {SMALLEST_GROUP} or more nodes train."
        return Offence(f"asks only {format_count(len(nodes), 'node')}", remedy)
    return None
