"""The nodes of a run and their order."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any

import pytest
from flwr.app import ConfigRecord, Error, Message, RecordDict

from flwr_gossip.server_free.errors import GossipError, ModError, RosterError
from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import RECORD, JoinReply
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies.nodes.joining import (
    Member,
    assemble,
    join_request,
    read_join_reply,
    sort_members,
)
from support.apps import quadratic_app

pytestmark = pytest.mark.usefixtures("running_clock")

JOIN_S = 1.5
"""Expires in tests with nodes that never join; the others need a few polls of 0.1 s."""


def member(node_id: int, partition: int = -1, name: str = "", **fields: Any) -> Member:
    values: dict[str, Any] = {
        "num_partitions": -1,
        "peer": "",
        "host": "here",
        "process": 1,
        "simulated": False,
    }
    return Member(node_id, JoinReply(partition=partition, name=name, **{**values, **fields}))


def ids(members: Iterable[Member]) -> list[int]:
    return [one.node_id for one in members]


def test_partition_ids_order_the_nodes_whatever_the_order_of_arrival() -> None:
    assert ids(sort_members([member(7, 2), member(8, 0), member(9, 1)])) == [8, 9, 7]


def test_names_order_the_nodes_and_come_before_partition_ids() -> None:
    assert ids(sort_members([member(7, 0, "b"), member(8, 1, "a")])) == [8, 7]


def test_an_identity_is_the_name_or_the_partition_id() -> None:
    assert member(1, 3).identity == "partition-id 3"
    assert member(1, 3, "clinic-a").identity == "peer-name 'clinic-a'"


@pytest.mark.parametrize(
    ("members", "match"),
    [
        ([member(7, 0), member(8, 0)], r"partition-id 0 is claimed by 2 nodes .*\[7, 8\]"),
        ([member(7, 0), member(8, 2)], r"partition-id 1 is missing among 2 nodes.*\[0, 2\]"),
        ([member(7, 1), member(8, 2)], r"partition-id 0 is missing"),
        ([member(7, 0), member(8)], r"\[8\] have no identity; .*--node-config"),
        ([member(7), member(8)], r"\[7, 8\] have no identity"),
        ([member(7, 0, "a"), member(8, 1)], r"\[8\] have none; give all a peer-name, or none"),
        ([member(7, name="a"), member(8, name="a")], r"peer-name 'a' is claimed by 2 nodes"),
        (
            [member(7, name="a -1"), member(8, name="a -1")],
            r"peer-name 'a -1' is claimed by 2 nodes",
        ),
    ],
)
def test_identities_that_do_not_fit(members: list[Member], match: str) -> None:
    with pytest.raises(RosterError, match=match):
        sort_members(members)


class Joining(InProcessGrid):
    """Only the nodes that have joined so far are listed."""

    def __init__(self, joined: list[int]) -> None:
        super().__init__(quadratic_app(), 4)
        self.joined = joined

    def get_node_ids(self) -> Iterable[int]:
        return [1000 + node for node in self.joined]


@pytest.mark.slow
def test_nodes_may_come_late_and_in_any_order() -> None:
    with Joining([3]) as grid:
        timer = threading.Timer(0.3, lambda: grid.joined.extend([1, 0, 2]))
        timer.start()
        members = assemble(grid, None, 60.0)
        timer.join()
    assert ids(members) == [1000, 1001, 1002, 1003]


def test_a_node_that_went_offline_is_asked_again_when_it_is_back() -> None:
    """Flower keeps its node id, and its first reply is an error."""

    class Offline(InProcessGrid):
        refused: Message | None = None

        def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
            pushed = list(messages)
            message_ids = list(super().push_messages(pushed))
            if self.refused is None:
                to_second = (one for one in pushed if one.metadata.dst_node_id == 1001)
                self.refused = next(to_second, None)
            return message_ids

        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            for reply in super().pull_messages(message_ids):
                if (
                    self.refused
                    and reply.metadata.reply_to_message_id == self.refused.metadata.message_id
                ):
                    error = Error(ErrorCode.NODE_UNAVAILABLE, "offline")
                    yield Message(error, reply_to=self.refused)
                else:
                    yield reply

    with Offline(quadratic_app(), 2) as grid:
        assert ids(assemble(grid, None, 60.0)) == [1000, 1001]
        assert grid.refused is not None


def test_a_node_whose_request_flower_refused_is_asked_again() -> None:
    """Its SuperNode may have been restarting."""

    class Refusing(InProcessGrid):
        has_refused = False

        def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
            pushed = list(messages)
            accepted = [one for one in pushed if one.metadata.dst_node_id != 1001]
            if self.has_refused or len(accepted) == len(pushed):
                return super().push_messages(pushed)
            self.has_refused = True
            return super().push_messages(accepted)

    with Refusing(quadratic_app(), 2) as grid:
        assert ids(assemble(grid, None, 20.0)) == [1000, 1001]
        assert grid.has_refused


@pytest.mark.slow
def test_by_default_all_partitions_are_waited_for() -> None:
    with (
        Joining([0, 1]) as grid,
        pytest.raises(RosterError, match=r"^2 node.*join_timeout=1\.5 s, 4 are needed"),
    ):
        assemble(grid, None, JOIN_S)


def test_a_minimum_is_enough() -> None:
    with Joining([0, 1]) as grid:
        assert ids(assemble(grid, 2, 60.0)) == [1000, 1001]


@pytest.mark.slow
def test_no_node_at_all_says_what_to_do() -> None:
    with (
        Joining([]) as grid,
        pytest.raises(RosterError, match=r"^0 node.*2 are needed.*Start more SuperNodes"),
    ):
        assemble(grid, None, JOIN_S)


class Mute(InProcessGrid):
    """Node 1 never answers."""

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        replies = list(super().pull_messages(message_ids))
        return [reply for reply in replies if reply.metadata.src_node_id != 1001]


@pytest.mark.slow
def test_a_connected_node_that_is_silent_is_named() -> None:
    with (
        Mute(quadratic_app(), 3) as grid,
        pytest.raises(RosterError, match=r"connected but silent: \[1001\]"),
    ):
        assemble(grid, 3, JOIN_S)


@pytest.mark.slow
def test_after_the_deadline_enough_nodes_go_on_without_the_silent_one() -> None:
    """They need identities without a gap, so the silent one is the last."""

    class LastMute(InProcessGrid):
        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            replies = list(super().pull_messages(message_ids))
            return [reply for reply in replies if reply.metadata.src_node_id != 1002]

    with LastMute(quadratic_app(), 3) as grid:
        assert ids(assemble(grid, 2, JOIN_S)) == [1000, 1001]


def reply_with_error(code: int, reason: str) -> Message:
    return Message(Error(code=code, reason=reason), reply_to=join_request(5))


@pytest.mark.parametrize("code", [ErrorCode.NODE_UNAVAILABLE, ErrorCode.MESSAGE_UNAVAILABLE])
def test_a_node_that_went_away_is_no_error(code: int) -> None:
    with InProcessGrid(quadratic_app(), 1):
        assert read_join_reply(reply_with_error(code, "gone")) is None


def test_a_client_that_crashed_is_named_with_its_reason() -> None:
    with InProcessGrid(quadratic_app(), 1):
        reply = reply_with_error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, "ImportError: torch")
        with pytest.raises(ModError, match=r"node 5 failed .*ImportError: torch"):
            read_join_reply(reply)


def test_an_answer_without_the_record_is_a_client_without_the_mod() -> None:
    with InProcessGrid(quadratic_app(), 1):
        reply = Message(RecordDict(), reply_to=join_request(5))
        with pytest.raises(ModError, match=r"node 5 answered without gossip_mod"):
            read_join_reply(reply)


@pytest.mark.slow
def test_a_node_that_cannot_take_part_is_named_by_its_identity() -> None:
    config = {"partition-id": 1, "gossip-peer": "unix:/no/peer"}
    with InProcessGrid(quadratic_app(), 1, node_config=lambda i: config) as grid:
        (reply,) = grid.send_and_receive([join_request(1000)])
        match = r"node 1000 \(partition-id 1\) cannot take part: .*'unix:/no/peer' does not answer"
        with pytest.raises(RosterError, match=match):
            read_join_reply(reply)


@pytest.mark.parametrize("address", ["nonsense", "unix:/run/secret.sock", "10.0.0.1:99999"])
def test_the_address_of_a_peer_must_be_one_that_others_can_dial(address: str) -> None:
    content = RecordDict({RECORD: ConfigRecord(member(7, 0, peer=address).join_reply.to_values())})
    says = f"the peer address of Flower node 7 must be HOST:PORT.*, got '{address}'"
    with InProcessGrid(quadratic_app(), 1), pytest.raises(RosterError, match=says):
        read_join_reply(Message(content, reply_to=join_request(7)))


def test_an_error_of_a_client_that_joins_is_passed_on() -> None:
    with InProcessGrid(quadratic_app(), 1, node_config=lambda i: {"partition-id": "x"}) as grid:
        (reply,) = grid.send_and_receive([join_request(1000)])
        with pytest.raises(GossipError, match=r"node 1000 cannot take part: partition-id .*'x'"):
            read_join_reply(reply)
