"""A node that leaves Flower and never replies is noticed long before ``timeout``.

Flower 1.43 and later make no error replies for them. A test that waits for ``timeout`` or
``join_timeout`` here does not end before pytest's own limit.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest
from flwr.app import Message

from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip
from support.apps import play, quadratic_app
from support.message_fields import fields_of

HOUR = 3600.0
NODES, GONE = 4, 3


class Leaving(InProcessGrid):
    """Node ``GONE`` leaves when it is sent a message for which ``leaves`` is true."""

    leaves: Callable[[dict[str, Any]], bool]
    has_left = False

    def get_node_ids(self) -> Iterable[int]:
        ids = list(super().get_node_ids())
        return ids[:GONE] if self.has_left else ids

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        sent = list(messages)
        gone = list(super().get_node_ids())[GONE]
        own = [m for m in sent if m.metadata.dst_node_id == gone]
        self.has_left |= any(self.leaves(fields_of(m.content)) for m in own)
        if not self.has_left:
            return super().push_messages(sent)
        for message in own:
            message.metadata.__dict__["_message_id"] = f"lost-{id(message)}"
        ids = super().push_messages([m for m in sent if m not in own])
        return [*ids, *(m.metadata.message_id for m in own)]


@pytest.mark.parametrize(
    ("when", "leaves"),
    [
        ("when joining", lambda order: order["kind"] == "join request"),
        ("in a segment", lambda order: order.get("first") == order.get("last") == 2),
        ("at an evaluation", lambda order: order["kind"] == "evaluation"),
        ("when models are fetched", lambda order: order.get("sketch", False)),
    ],
)
@pytest.mark.slow
def test_the_others_go_on(when: str, leaves: Callable[[dict[str, Any]], bool]) -> None:
    grid = type("Grid", (Leaving,), {"leaves": staticmethod(leaves)})
    strategy = Gossip("ring", min_available_nodes=3, join_timeout=HOUR, evaluate_every=4)
    result = play(strategy, quadratic_app(), NODES, 4, grid_type=grid, timeout=HOUR)
    assert result.served_round == 4
    assert 4 in result.evaluate_metrics_clientapp
    if when == "when joining":
        assert result.plan is not None and result.plan.num_nodes == 3
    else:
        assert "offline" in result.failures[GONE][0]
