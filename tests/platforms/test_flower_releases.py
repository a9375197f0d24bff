"""Differences between the grids of Flower 1.42 and 1.43."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from flwr.app import Message, RecordDict
from flwr.common.serde import message_to_proto
from flwr.proto.message_pb2 import ObjectTree, PullObjectResponse
from flwr.superlink.grid.http_grid import HttpGrid

from flwr_gossip.server_free.flower_internals import announced_replies
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.nodes.joining import join_request
from support.apps import play, quadratic_app
from support.message_fields import fields_of


def answered(replies: Iterable[Message]) -> list[str]:
    return [reply.metadata.reply_to_message_id for reply in replies]


def test_pull_messages_takes_the_arguments_of_both() -> None:
    with InProcessGrid(quadratic_app(), 5) as grid:
        first, second, third, *rest = grid.push_messages(map(join_request, grid.get_node_ids()))
        assert answered(grid.pull_messages([])) == []
        assert answered(grid.pull_messages(message_ids=[])) == []
        assert answered(grid.pull_messages([first])) == [first]
        assert answered(grid.pull_messages(message_ids=[second])) == [second]
        assert answered(grid.pull_messages(reply_to_message_ids=[third])) == [third]
        with pytest.raises(TypeError, match="give only one"):
            grid.pull_messages(message_ids=rest, reply_to_message_ids=rest)
        assert answered(grid.pull_messages()) == rest
        assert answered(grid.pull_messages()) == []


@pytest.mark.slow
def test_a_sharded_grid_returns_all_replies_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without starting Ray: one reply has arrived, and a shard has the other."""
    sharded = pytest.importorskip("flwr_gossip.server_free.simulation.sharded")
    with InProcessGrid(quadratic_app(), 2) as shard:
        messages = [join_request(node_id) for node_id in shard.get_node_ids()]
        arrived, later = shard.send_and_receive(messages)
    grid = object.__new__(sharded.ShardedGrid)
    grid._replies = {arrived.metadata.reply_to_message_id: arrived}
    grid._calls = {"reference": (None, messages[1:])}
    grid._name = shard._name
    grid._only_worker = shard._only_worker
    monkeypatch.setattr(sharded.ray, "wait", lambda calls, **options: (calls, []))
    monkeypatch.setattr(sharded.ray, "get", lambda reference: [later])
    assert [grid.pull_messages() for _ in range(3)] == [[arrived], [later], []]


class SuperLinkWithoutContents:
    """Announces its ``replies`` once, but does not have their contents."""

    def __init__(self) -> None:
        self.replies: list[Message] = []

    def PullMessages(self, request: object) -> SimpleNamespace:
        listed = [message_to_proto(reply) for reply in self.replies]
        trees = [ObjectTree(object_id=reply.object_id) for reply in self.replies]
        self.replies.clear()
        return SimpleNamespace(messages_list=listed, message_object_trees=trees)

    def PullObject(self, request: object) -> PullObjectResponse:
        return PullObjectResponse(object_found=False)


class BrokenUpload(InProcessGrid):
    """The reply of node 2 about round 2 goes through Flower's own grid, which cannot get it."""

    def __init__(self, *args: object, drops: bool = False) -> None:
        super().__init__(*args)
        self.drops = drops
        self.flower = HttpGrid(token="unused")
        self.flower.set_run(self.run)
        self._runtime_client = self.flower._client = SuperLinkWithoutContents()

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        for reply in super().pull_messages(message_ids):
            if reply.metadata.src_node_id == 1002 and fields_of(reply.content).get("rounds") == [2]:
                self._runtime_client.replies.append(reply)
            else:
                yield reply
        errors = self.flower.pull_messages(message_ids)
        if not self.drops:
            yield from errors


@pytest.mark.slow
@pytest.mark.parametrize("drops", [False, True], ids=["as installed", "as in 1.43"])
def test_a_reply_whose_upload_broke_is_a_failure_of_its_node(drops: bool) -> None:
    strategy = Gossip("ring", fraction_evaluate=0)
    result = play(strategy, quadratic_app(), 4, 4, grid_type=BrokenUpload, grid={"drops": drops})
    assert list(result.failures) == [2]
    (reason,) = result.failures[2]
    assert "upload" in reason
    assert result.served_round == 4


def test_flowers_grid_still_shows_which_replies_were_announced() -> None:
    with BrokenUpload(quadratic_app(), 1) as grid:
        message = join_request(1000)
        ids = list(grid.push_messages([message]))
        grid._runtime_client.replies.append(Message(RecordDict(), reply_to=message))
        with announced_replies(grid.flower) as announced:
            grid.flower.pull_messages(ids)
    assert announced == set(ids)
