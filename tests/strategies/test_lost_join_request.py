"""Test that a node comes back although Flower has lost the request to join again."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict

from common.apps import Crash, CrashingApp, initial
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.nodes import arrivals


def test_an_unanswered_join_request_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arrivals, "_REPEAT_S", 1e-9)
    app = CrashingApp(mods=[gossip_mod])
    failed: list[int] = []
    lost: list[str] = []

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        if context.node_config["partition-id"] == 2 and not failed:
            failed.append(context.node_id)
            raise Crash("an outage")
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": msg.content["arrays"], "metrics": metrics})
        return Message(content, reply_to=msg)

    class Lossy(InProcessGrid):
        """Never returns a reply to the first message that a node gets after its failure."""

        def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
            messages = list(messages)
            losing = [one for one in messages if one.metadata.dst_node_id in failed and not lost]
            ids = list(super().push_messages(messages))
            lost.extend(one.metadata.message_id for one in losing)
            return ids

        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            return super().pull_messages([one for one in message_ids if one not in lost])

    with Lossy(app, num_nodes=3) as grid:
        result = Gossip("ring", fraction_evaluate=0.0).start(grid, initial(), num_rounds=8)
    assert len(lost) == 1
    assert 2 not in result.plan.active(3)
    assert 2 in result.plan.active(8)
