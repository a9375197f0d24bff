"""Sending messages and collecting replies, with a grid that replies at given polls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import pytest
from flwr.app import Message, RecordDict

from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from support.apps import quadratic_app


class SlowGrid(InProcessGrid):
    """Node i answers at poll ``after[i]`` of its message, with None never.

    It refuses messages to the nodes ``refused``.
    """

    def __init__(self, after: dict[int, int | None], refused: Iterable[int] = ()) -> None:
        super().__init__(quadratic_app(), 8)
        self.after = after
        self.refused = set(refused)
        self.offline: set[int] = set()
        self.sent: dict[str, Message] = {}
        self.polls: Counter[str] = Counter()

    def get_node_ids(self) -> Iterable[int]:
        return self.after.keys() - self.offline

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        for message in messages:
            if message.metadata.dst_node_id in self.refused:
                continue
            identifier = f"m{len(self.sent)}"
            message.metadata.__dict__["_message_id"] = identifier
            self.sent[identifier] = message
            yield identifier

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        for identifier in message_ids:
            message = self.sent[identifier]
            self.polls[identifier] += 1
            after = self.after[message.metadata.dst_node_id]
            if after is not None and self.polls[identifier] >= after:
                yield Message(RecordDict(), reply_to=message)


@pytest.fixture
def grid() -> Iterator[SlowGrid]:
    with SlowGrid({}) as opened:
        yield opened


def messages(*nodes: int) -> list[Message]:
    return [Message(RecordDict(), node, "train") for node in nodes]


def sources(replies: list[Message]) -> list[int]:
    return [reply.metadata.src_node_id for reply in replies]


def collect(grid: SlowGrid, sent: list[Message], timeout_s: float) -> list[Message]:
    """Send the messages and return the replies until the deadline, or until all are there."""
    pending, replies = PendingMessages(grid), list[Message]()
    pending.push(sent)
    for fresh in pending.poll(timeout_s):
        replies += fresh
        if not pending.messages:
            break
    return replies


def test_replies_come_in_the_order_of_arrival(grid: SlowGrid) -> None:
    grid.after = {1: 3, 2: 1, 3: 2}
    assert sources(collect(grid, messages(1, 2, 3), 60.0)) == [2, 3, 1]


def test_the_timeout_ends_it(grid: SlowGrid) -> None:
    grid.after = {1: 1, 2: None}
    assert sources(collect(grid, messages(1, 2), 0.3)) == [1]


def test_a_message_that_flower_refuses_is_not_waited_for(grid: SlowGrid) -> None:
    grid.after, grid.refused = {1: 1}, {2}
    pending = PendingMessages(grid)
    assert [message.metadata.dst_node_id for message in pending.push(messages(1, 2))] == [2]
    assert pending.node_ids == {1}


def test_pushed_messages_are_known_by_their_id(grid: SlowGrid) -> None:
    batch: list[Any] = messages(1, 2)
    pending = PendingMessages(grid)
    assert pending.push(batch) == []
    assert pending.messages == {"m0": batch[0], "m1": batch[1]}
    assert pending.node_ids == {1, 2}


def test_a_node_that_goes_offline_is_not_waited_for(grid: SlowGrid) -> None:
    """Flower 1.43 and later send no error reply for it."""
    grid.after, grid.offline = {1: 1, 2: None}, {2}
    replies = collect(grid, messages(1, 2), 60.0)
    assert sources(replies) == [1, 2]
    assert replies[1].error.code == ErrorCode.NODE_UNAVAILABLE


def test_the_reply_of_a_node_that_then_leaves_counts(grid: SlowGrid) -> None:
    grid.after, grid.offline = {1: 1, 2: 1}, {2}
    assert not any(reply.has_error() for reply in collect(grid, messages(1, 2), 60.0))


def test_a_reply_that_is_there_counts_though_the_deadline_has_passed(grid: SlowGrid) -> None:
    """This happens to a ServerApp that was suspended for longer than the deadline."""
    grid.after = {1: 1}
    assert sources(collect(grid, messages(1), 0.0)) == [1]
