"""A node joins or returns although its join request is lost, slow or outdated."""

from __future__ import annotations

from collections.abc import Iterable
from types import SimpleNamespace

import pytest
from flwr.app import Context, Message, MetricRecord, RecordDict

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult
from flwr_gossip.strategies.nodes import arrivals, joining, pending_messages
from support.apps import Crash, CrashingApp, initial, quadratic_app


class Failing(InProcessGrid):
    """Node 2 of three crashes in its first training. ``asked`` are its messages after that."""

    def __init__(self) -> None:
        self.failed: list[int] = []
        self.asked: list[str] = []
        app = CrashingApp(mods=[gossip_mod])

        @app.train()
        def train(msg: Message, context: Context) -> Message:
            if context.node_config["partition-id"] == 2 and not self.failed:
                self.failed.append(context.node_id)
                raise Crash("an outage")
            metrics = MetricRecord({"num-examples": 1})
            content = RecordDict({"arrays": msg.content["arrays"], "metrics": metrics})
            return Message(content, reply_to=msg)

        super().__init__(app, num_nodes=3)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        messages = list(messages)
        for_it = [one for one in messages if one.metadata.dst_node_id in self.failed]
        ids = list(super().push_messages(messages))
        self.asked.extend(one.metadata.message_id for one in for_it)
        return ids


class Lossy(Failing):
    """Never returns a reply to the first message that the node gets after its failure."""

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        return super().pull_messages([one for one in message_ids if one not in self.asked[:1]])


def test_an_unanswered_join_request_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    def pass_time(round: int, result: GossipResult) -> None:
        clock.now = arrivals._REPEAT_S * (round >= 3)

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(pending_messages, "time", clock)
    with Lossy() as grid:
        strategy = Gossip("ring", fraction_evaluate=0.0)
        result = strategy.start(grid, initial(), num_rounds=8, on_round=pass_time)
    assert len(grid.asked) > 1
    assert 2 not in result.plan.active(3)
    assert 2 in result.plan.active(8)


def test_a_site_that_takes_twenty_seconds_for_a_message_is_asked_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def pass_time(round: int, result: GossipResult) -> None:
        clock.now = 20.0 * bool(grid.asked)

    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(arrivals, "time", clock)
    monkeypatch.setattr(pending_messages, "time", clock)
    with Lossy() as grid:
        Gossip("ring", fraction_evaluate=0.0).start(grid, initial(), 8, on_round=pass_time)
    assert len(grid.asked) == 1


def test_a_node_that_is_gone_again_since_its_reply_gets_no_rounds() -> None:
    class Leaving(Failing):
        has_left = False

        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            replies = list(super().pull_messages(message_ids))
            self.has_left |= any(one.metadata.reply_to_message_id in self.asked for one in replies)
            return replies

        def get_node_ids(self) -> list[int]:
            gone = self.failed if self.has_left else ()
            return [one for one in super().get_node_ids() if one not in gone]

    with Leaving() as grid:
        result = Gossip("ring", fraction_evaluate=0.0).start(grid, initial(), num_rounds=8)
    assert grid.has_left
    assert len(grid.asked) == 1
    assert all(2 not in result.plan.active(round) for round in range(3, 9))


@pytest.mark.parametrize("num_lost", [1, 2])
def test_a_run_asks_again_if_an_app_has_died_at_its_start(num_lost, monkeypatch, caplog) -> None:
    class Dying(InProcessGrid):
        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            for reply in super().pull_messages(message_ids):
                if reply.metadata.src_node_id == 1001 and len(lost) < num_lost:
                    lost.append(reply)  # as Flower 1.47, which sends no error in its place
                else:
                    yield reply

    lost: list[Message] = []
    caplog.set_level("INFO", "flwr")
    monkeypatch.setattr(joining, "_is_local", lambda grid: False)
    monkeypatch.setattr(joining, "_REPEAT_S", 0.01)
    with Dying(quadratic_app(), 3) as grid:
        members = joining.assemble(grid, None, 3600.0)
    assert [member.node_id for member in members] == [1000, 1001, 1002]
    assert len(lost) == num_lost
    assert "again. If a ClientApp has died at its start" in caplog.text
