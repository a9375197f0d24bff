"""Runs over real peers in which one message of the grid keeps each ClientApp running."""

from __future__ import annotations

import gc
import math
import threading
import time
import weakref
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.lease.serving import has_lease, send_interim
from flwr_gossip.server_free.errors import ModError, RosterError
from flwr_gossip.server_free.flower_internals import ErrorCode, pack
from flwr_gossip.server_free.messages import INITIAL_RECORD, RECORD
from flwr_gossip.server_free.messages.requests import InitialRequest
from flwr_gossip.server_free.peers.orders import connections as lines
from flwr_gossip.server_free.peers.orders.inbox import OrderInbox
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.control import leases, reply_box
from flwr_gossip.strategies.control.grid import patch_of
from flwr_gossip.strategies.control.lease_manager import LeaseManager
from flwr_gossip.strategies.control.machine import control, gate
from flwr_gossip.strategies.control.machine import lease_config as terms
from flwr_gossip.strategies.control.machine.actions import RecordOutage
from flwr_gossip.strategies.nodes import known_peers
from flwr_gossip.strategies.nodes.interims import Interims
from flwr_gossip.strategies.nodes.joining import assemble
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from flwr_gossip.strategies.runtimes import deployment as runtime
from support.apps import (
    TIMEOUT_S,
    CrashingApp,
    initial,
    local_update,
    over_grpc,
    peers,
    quadratic_app,
    to_vector,
    unreachable_server,
)
from support.logs import warnings_in
from support.patience import wait_until
from support.reference import dense

pytestmark = pytest.mark.usefixtures("running_clock", "patient_probes")

JOIN, LEASE, SEGMENT = "join request", "lease request", "segment"


class Flower(InProcessGrid):
    """Notes the kinds of the messages that it carries itself, by node."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.ids = list(self.get_node_ids())
        self.carried: list[Counter[str]] = [Counter() for _ in self.ids]

    def call(self, message: Message) -> Message:
        kind = message.content.get(RECORD, {}).get("kind", message.metadata.message_type)
        self.carried[self.ids.index(message.metadata.dst_node_id)][kind] += 1
        return super().call(message)


@contextmanager
def deployment(app: ClientApp, num_nodes: int = 2, kind: type[Flower] = Flower) -> Iterator[Any]:
    with peers(num_nodes) as hosts, kind(app, num_nodes, **over_grpc(hosts)) as grid:
        grid.hosts = hosts
        yield grid


def train(grid: Any, rounds: int = 2, meanwhile: Any = None, **options: Any) -> GossipResult:
    """Run Gossip, and call ``meanwhile`` after the first round."""

    def evaluate_fn(round: int, arrays: ArrayRecord) -> None:
        if round == 1 and meanwhile:
            meanwhile()

    strategy = Gossip("complete", evaluate_every=1, fraction_evaluate=0.0, **options)
    return strategy.start(grid, initial("float64"), rounds, TIMEOUT_S, evaluate_fn=evaluate_fn)


def assert_exact(result: GossipResult, rounds: int = 2) -> None:
    assert (result.failures, result.missing_models) == ({}, [])
    models = dense(result.plan, to_vector(initial("float64")), local_update, rounds)
    np.testing.assert_allclose(to_vector(result.arrays), models.mean(axis=0), rtol=1e-12)


def query(node_id: int, action: str = "", ttl: float | None = None, **config: Any) -> Message:
    content = RecordDict({"config": ConfigRecord(config)})
    return Message(content, node_id, f"query.{action}" if action else "query", ttl=ttl)


def empty_reply(msg: Message, ctxt: Context) -> Message:
    return Message(RecordDict(), reply_to=msg)


def order_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return a list that gets the size of each order that goes through a peer."""
    sizes, send = [], lines.OrderConnections.send

    def measured(self: lines.OrderConnections, node: int, *pieces: bytes) -> int:
        sizes.append(sum(map(len, pieces)))
        return send(self, node, *pieces)

    monkeypatch.setattr(lines.OrderConnections, "send", measured)
    return sizes


@pytest.mark.slow
def test_one_message_carries_a_whole_run_and_the_grid_is_restored(caplog) -> None:
    with deployment(quadratic_app()) as grid:
        before = dict(vars(grid))
        result = train(grid, 3)
        assert vars(grid).keys() == before.keys()
        assert not grid.pull_messages()
        assert not grid._running
    assert grid.carried == [{JOIN: 1, LEASE: 1}] * 2
    assert_exact(result, 3)
    assert result.traffic.bytes_through_server > 3 * 2 * 1000
    assert not [record for record in caplog.records if record.levelname == "WARNING"]
    assert not [one for one in threading.enumerate() if one.name == "flwr-gossip-leases"]


def test_the_initial_arrays_come_with_the_lease_and_are_not_kept(monkeypatch) -> None:
    sizes, attached = order_sizes(monkeypatch), []
    app = CrashingApp(mods=[gossip_mod])
    app.on_message = lambda message: attached.append(message)

    @app.train()
    def unchanged(msg: Message, ctxt: Context) -> Message:
        assert not any(INITIAL_RECORD in one.content for one in attached)
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": msg.content["arrays"], "metrics": metrics})
        return Message(content, reply_to=msg)

    model = np.arange(100_000.0)
    with peers(1) as hosts, Flower(app, 1, **over_grpc(hosts) | {"max_workers": 2}) as grid:
        strategy = Gossip("complete", min_available_nodes=1, fraction_evaluate=0.0)
        result = strategy.start(grid, ArrayRecord([model]), 1, TIMEOUT_S)
    np.testing.assert_array_equal(result.arrays.to_numpy_ndarrays(), [model])
    assert 0 < max(sizes) < 10_000
    assert result.traffic.bytes_through_server > 2 * model.nbytes


@pytest.mark.slow
@pytest.mark.parametrize("is_chosen", [False, True])
def test_a_node_that_stays_idle_gets_no_initial_arrays(is_chosen: bool, monkeypatch) -> None:
    sizes, app = order_sizes(monkeypatch), ClientApp(mods=[gossip_mod])

    @app.train()
    def unchanged(msg: Message, ctxt: Context) -> Message:
        metrics = MetricRecord({"num-examples": 1})
        content = RecordDict({"arrays": msg.content["arrays"], "metrics": metrics})
        return Message(content, reply_to=msg)

    class Watching(Flower):
        def call(self, message: Message) -> Message:
            attached.append(INITIAL_RECORD in message.content)
            return super().call(message)

    attached: list[bool] = []
    model = np.arange(10_000.0)
    strategy: Any = Teleportation(1, "alone", fraction_evaluate=0.0)
    if is_chosen:
        strategy = serverless(FedAvg(0.1, fraction_evaluate=0.0, min_train_nodes=1))
    with deployment(app, kind=Watching) as grid:
        result = strategy.start(grid, ArrayRecord([model]), 1, TIMEOUT_S)
    np.testing.assert_array_equal(result.arrays.to_numpy_ndarrays(), [model])
    in_orders = sum(size > model.nbytes for size in sizes)
    assert (sum(attached), in_orders) == ((0, 1) if is_chosen else (1, 0))


@pytest.mark.slow
def test_messages_of_the_project_reach_its_functions_with_their_mods_and_context() -> None:
    app, seen, lifespans = quadratic_app(), [], Counter[str]()

    def marking(msg: Message, ctxt: Context, call_next: Any) -> Message:
        reply = call_next(msg, ctxt)
        reply.content["mod"] = MetricRecord({"passed": 1})
        return reply

    @app.lifespan()
    def lifespan(ctxt: Context) -> Iterator[None]:
        lifespans[f"enter {ctxt.node_id}"] += 1
        yield
        lifespans[f"exit {ctxt.node_id}"] += 1

    @app.query("count", mods=[marking])
    def count(msg: Message, ctxt: Context) -> Message:
        seen.append(msg.metadata)
        calls = ctxt.state.setdefault("calls", MetricRecord({"n": 0}))
        calls["n"] += 1
        return Message(RecordDict({**msg.content, "calls": calls}), reply_to=msg)

    @app.query("fail")
    def fail(msg: Message, ctxt: Context) -> Message:
        raise KeyError("no such column")

    def ask() -> None:
        node_id = grid.ids[1]
        message = query(node_id, "count", ttl=777.0, text="é")
        message.metadata.group_id = "census"
        (reply,) = grid.send_and_receive([message])
        assert (seen[0].group_id, seen[0].ttl) == ("census", 777.0)
        assert seen[0].message_id == message.metadata.message_id
        assert reply.metadata.reply_to_message_id == message.metadata.message_id
        assert (reply.metadata.src_node_id, reply.metadata.group_id) == (node_id, "census")
        assert (reply.content["config"]["text"], reply.content["mod"]["passed"]) == ("é", 1)
        with ThreadPoolExecutor(4) as pool:  # as Flower's old server sends
            each = pool.map(lambda _: grid.send_and_receive([query(node_id, "count")]), range(8))
            assert sorted(one.content["calls"]["n"] for (one,) in each) == list(range(2, 10))
        (failed,) = grid.send_and_receive([query(node_id, "fail")])
        assert failed.error.code == ErrorCode.CLIENT_APP_RAISED_EXCEPTION
        assert failed.error.reason == "<class 'KeyError'>:<''no such column''>"
        (expired,) = grid.send_and_receive([query(node_id, "count", ttl=1e-9)])
        assert expired.error.code == ErrorCode.MESSAGE_UNAVAILABLE

    with deployment(app) as grid:
        assert_exact(train(grid, meanwhile=ask))
        assert set(lifespans.values()) == {2}  # for joining, and for the lease
        (later,) = grid.send_and_receive([query(grid.ids[1], "count")])
    assert later.content["calls"]["n"] == 10
    assert grid.carried[1] == {JOIN: 1, LEASE: 1, "query.count": 1}


@pytest.mark.slow
def test_a_message_expires_while_the_superlink_hangs() -> None:
    app, is_over, hangs = quadratic_app(), threading.Event(), threading.Event()

    class Hanging(Flower):
        is_hanging = False

        def get_node_ids(self) -> list[int]:
            if self.is_hanging:
                hangs.set()
                assert is_over.wait(TIMEOUT_S)
            return list(super().get_node_ids())

    @app.query()
    def slow(msg: Message, ctxt: Context) -> Message:
        assert is_over.wait(TIMEOUT_S)
        return empty_reply(msg, ctxt)

    def ask() -> None:
        grid.is_hanging = True
        assert hangs.wait(TIMEOUT_S)
        (reply,) = grid.send_and_receive([query(grid.ids[0], ttl=0.1)])
        is_over.set()
        assert reply.error.code == ErrorCode.MESSAGE_UNAVAILABLE

    with deployment(app, kind=Hanging) as grid:
        assert_exact(train(grid, meanwhile=ask))


@pytest.mark.slow
def test_a_reply_can_be_pulled_after_the_run() -> None:
    app, may_reply, ids = quadratic_app(), threading.Event(), []

    @app.query()
    def slow(msg: Message, ctxt: Context) -> Message:
        assert may_reply.wait(TIMEOUT_S)
        return Message(msg.content, reply_to=msg)

    def push() -> None:
        ids.extend(grid.push_messages([query(grid.ids[0], number=n) for n in range(2)]))

    with deployment(app) as grid:
        train(grid, 1, push)
        may_reply.set()
        replies: list[Message] = []
        for _ in PendingMessages(grid).poll(TIMEOUT_S):
            replies += grid.pull_messages(ids)
            if len(replies) == 2:
                break
        assert "pull_messages" not in vars(grid)
    numbers = {one.metadata.reply_to_message_id: one.content["config"]["number"] for one in replies}
    assert numbers == {ids[0]: 0, ids[1]: 1}


@pytest.mark.slow
def test_interim_replies_come_before_the_reply_and_only_over_a_lease() -> None:
    app, is_heard = quadratic_app(), threading.Event()

    @app.query()
    def talk(msg: Message, ctxt: Context) -> Message:
        sent = [has_lease(msg.metadata), send_interim(msg.metadata, msg.content)]
        assert is_heard.wait(TIMEOUT_S)
        return Message(RecordDict({"config": ConfigRecord({"sent": sent})}), reply_to=msg)

    def ask() -> list[Any]:
        pending, heard = PendingMessages(grid), []
        pending.push([query(grid.ids[0], sent="early")])
        for replies in pending.poll(TIMEOUT_S):
            heard += [*pending.take_interim(), *replies]
            if heard:
                is_heard.set()
            if not pending.messages:
                break
        assert {one.metadata.src_node_id for one in heard} == {grid.ids[0]}
        return [one.content["config"]["sent"] for one in heard]

    live: list[Any] = []
    with deployment(app) as grid:
        train(grid, 1, lambda: live.extend(ask()))
        assert live == ["early", [True, True]]
        assert ask() == [[False, False]]


def test_unread_interim_replies_are_bounded_and_have_no_gap(monkeypatch) -> None:
    monkeypatch.setattr(reply_box, "MAX_INTERIM_BYTES", 400_000)
    box = reply_box.ReplyBox()

    def put_interim(message: Message, size: int) -> None:
        reply = Message(RecordDict({"c": ConfigRecord({"data": bytes(size)})}), reply_to=message)
        box.put_interim(message.metadata.message_id, b"".join(pack(reply)))

    with InProcessGrid(quadratic_app(), 1) as grid:
        ours, theirs = asked = [query(*grid.get_node_ids()) for _ in range(2)]
        ids = list(grid.push_messages(asked))
        for message in asked:
            box.add(message, is_of_project=message is theirs)
        for _ in range(9):
            put_interim(ours, 100_000)
        assert len(box.take_interim(ids)) == 3
        put_interim(ours, 1)
        put_interim(theirs, 1)
        for message_id in ids:
            box.put(message_id, RecordDict())
    assert len(box.take(ids)) == 2
    assert box.take_interim(ids) == []


def test_an_outage_that_lasts_until_a_run_is_complete_ends_with_it(monkeypatch, tmp_path) -> None:
    def begin_outage() -> None:
        news = [RecordOutage(time.monotonic(), "no node is heard")]
        monkeypatch.setattr(LeaseManager, "take_outages", lambda _: [news.pop()] if news else [])

    with deployment(quadratic_app()) as grid:
        train(grid, 3, begin_outage, folder=tmp_path)
    (event,) = (one for one in read_run(tmp_path).events if one.kind == "outage")
    assert event.round == 2 and event.ended >= event.began


@pytest.mark.slow
def test_a_client_keeps_no_message_alive() -> None:
    app, kept = quadratic_app(), []

    @app.query()
    def look(msg: Message, ctxt: Context) -> Message:
        gc.collect()
        alive = sum(one() is not None for one in kept)
        reply = Message(RecordDict({"metrics": MetricRecord({"alive": alive})}), reply_to=msg)
        kept.extend(map(weakref.ref, (msg, reply)))
        return reply

    def ask() -> None:
        replies = grid.send_and_receive([query(grid.ids[0]) for _ in range(3)])
        assert [one.content["metrics"]["alive"] for one in replies] == [0, 0, 0]

    with deployment(app) as grid:
        train(grid, 1, ask)


@pytest.mark.parametrize(
    ("options", "lease_s", "num_leases"), [({"rounds_per_message": 2}, 600.0, 2), ({}, 0.0, 3)]
)
@pytest.mark.slow
def test_leases_end_together_between_two_rounds(options, lease_s, num_leases, monkeypatch) -> None:
    monkeypatch.setattr(terms, "LEASE_S", lease_s)
    with deployment(quadratic_app()) as grid:
        result = train(grid, 3, **options)
    assert grid.carried == [{JOIN: 1, LEASE: num_leases}] * 2
    assert_exact(result, 3)


@pytest.mark.slow
@pytest.mark.parametrize("error", [KeyboardInterrupt, ZeroDivisionError])
def test_leases_end_when_start_raises(error: type[BaseException]) -> None:
    def fail() -> None:
        raise error

    with deployment(quadratic_app()) as grid:
        with pytest.raises(error):
            train(grid, meanwhile=fail)
        assert not grid._running
        assert "push_messages" not in vars(grid)


@pytest.mark.slow
def test_flower_carries_the_orders_of_a_node_that_cannot_be_called(caplog) -> None:
    with deployment(quadratic_app()) as grid, unreachable_server(grid.hosts[1:]):
        result = train(grid, 3, rounds_per_message=1)
    assert grid.carried[0] == {JOIN: 1, LEASE: 3}
    assert grid.carried[1][LEASE] == 1
    assert grid.carried[1][SEGMENT] >= 3
    assert_exact(result, 3)
    (warning,) = (one.getMessage() for one in caplog.records if one.levelname == "WARNING")
    assert warning.startswith("The ServerApp cannot call the peer of node 1 (partition-id 1): at ")
    assert "start 'flwr-gossip relay'" in warning


@pytest.mark.slow
def test_a_client_ends_its_lease_when_the_server_falls_silent(monkeypatch) -> None:
    """The line breaks during a message, whose reply then goes through Flower. None runs twice."""
    app, asked = quadratic_app(), []
    inboxes, cut_off = [], []
    wait_for_call, silent_s = OrderInbox.wait_for_call, OrderInbox.silent_s.fget

    def advanced(inbox: OrderInbox) -> float:
        """Skip most of the silence, but only on the lines that were cut."""
        return silent_s(inbox) + (terms.SILENCE_S - 1.5 if inbox in cut_off else 0.0)

    monkeypatch.setattr(OrderInbox, "silent_s", property(advanced))
    monkeypatch.setattr(
        OrderInbox, "wait_for_call", lambda *a: inboxes.append(a[0]) or wait_for_call(*a)
    )
    opened: list[lines.OrderConnections] = []
    invite = lines.OrderConnections.invite
    monkeypatch.setattr(
        lines.OrderConnections, "invite", lambda *a: opened.append(a[0]) or invite(*a)
    )

    @app.query()
    def cut(msg: Message, ctxt: Context) -> Message:
        asked.append(msg.content["config"]["number"])
        opened[0]._loop.suspend()  # until the next invitation
        cut_off.extend(inboxes)
        return Message(msg.content, reply_to=msg)

    def ask() -> None:
        replies = grid.send_and_receive([query(grid.ids[0], number=n) for n in range(2)])
        assert [one.content["config"]["number"] for one in replies] == [0, 1]

    with deployment(app) as grid:
        assert_exact(train(grid, meanwhile=ask))
    assert asked == [0, 1]
    assert grid.carried[0] == {JOIN: 1, LEASE: 2, "query": 1}


@pytest.mark.slow
def test_a_segment_that_flower_carries_after_a_cut_has_the_timeout_of_all_its_rounds(
    monkeypatch, caplog
) -> None:
    caplog.set_level("INFO", "flwr")
    deadline, waits = Interims.deadline, []

    def noting(self: Interims, timeout_s: float, last: int, silent: Any) -> float:
        due = deadline(self, timeout_s, last, silent)
        if last == 4 and silent:
            waits.append(round((due - time.monotonic()) / timeout_s))
        return due

    def cut(round: int, arrays: ArrayRecord) -> None:
        if round == 2:
            with monkeypatch.context() as patch:
                patch.setattr(OrderInbox, "silent_s", math.inf)
                wait_until(lambda: caplog.text.count("ended early: the ServerApp has been") == 2)

    monkeypatch.setattr(Interims, "deadline", noting)
    with deployment(quadratic_app()) as grid:
        strategy = Gossip("complete", evaluate_every=2, fraction_evaluate=0.0, rounds_per_message=4)
        result = strategy.start(grid, initial("float64"), 4, 1000, evaluate_fn=cut)
    assert_exact(result, 4)
    assert [one[SEGMENT] for one in grid.carried] == [1, 1]
    assert waits[0] == 2


@pytest.mark.slow
def test_leases_that_are_due_end_while_the_code_of_the_project_waits(monkeypatch) -> None:
    def wait_for_the_supernodes() -> None:
        with monkeypatch.context() as patch:
            patch.setattr(terms, "UNUSED_S", 0.0)
            wait_until(lambda: not grid._running)

    monkeypatch.setattr(terms, "LEASE_S", 0.0)
    with deployment(quadratic_app()) as grid:
        assert_exact(train(grid, meanwhile=wait_for_the_supernodes))
    assert grid.carried == [{JOIN: 1, LEASE: 2}] * 2


@pytest.mark.parametrize("host", ["a..b", "x" * 64])
def test_a_site_with_an_impossible_name_is_down(host: str) -> None:
    assert leases.is_down(f"{host}:1", 1.0)


class Mortal(Flower):
    """Has Flower's replies to a ClientApp that dies, and a list of nodes that are offline."""

    offline: tuple[int, ...] = ()

    def get_node_ids(self) -> list[int]:
        return [one for one in super().get_node_ids() if one not in self.offline]

    def call(self, message: Message) -> Message:
        node_id = message.metadata.dst_node_id
        saved = deepcopy(self._contexts.get(node_id))
        try:
            return super().call(message)
        except SystemExit:
            self._contexts[node_id] = saved
            return Message(Error(ErrorCode.CLIENT_APP_CRASHED, "it died"), reply_to=message)


def test_a_crash_costs_one_message_and_the_node_gets_a_new_lease() -> None:
    app = quadratic_app()
    app.query()(empty_reply)

    @app.query("die")
    def die(msg: Message, ctxt: Context) -> Message:
        raise SystemExit

    def ask() -> None:
        crashed, next_one = grid.send_and_receive([query(grid.ids[0], "die"), query(grid.ids[0])])
        assert (crashed.error.code, crashed.error.reason) == (8, "it died")
        assert next_one.has_content()

    with deployment(app, kind=Mortal) as grid:
        assert_exact(train(grid, meanwhile=ask))
    assert grid.carried == [{JOIN: 1, LEASE: 2, "query": 1}, {JOIN: 1, LEASE: 1}]


@pytest.mark.slow
def test_a_node_that_crashes_outside_a_training_gets_its_private_layers_again(caplog) -> None:
    app, seen = ClientApp(mods=[gossip_mod]), []

    @app.train()
    def add_one(msg: Message, ctxt: Context) -> Message:
        arrays = [one + 1 for one in msg.content["arrays"].to_numpy_ndarrays()]
        if ctxt.node_id == grid.ids[0]:
            seen.append(arrays[1].tolist())
        records = {"arrays": ArrayRecord(arrays), "metrics": MetricRecord({"num-examples": 1})}
        return Message(RecordDict(records), reply_to=msg)

    @app.query()
    def die(msg: Message, ctxt: Context) -> Message:
        raise SystemExit

    def crash(round: int, arrays: ArrayRecord) -> None:
        if round == 1:
            grid.send_and_receive([query(grid.ids[0])])

    with deployment(app, kind=Mortal) as grid:
        strategy = Gossip("complete", evaluate_every=1, fraction_evaluate=0.0, private=["1"])
        model = ArrayRecord([np.zeros(3), np.zeros(1)])
        result = strategy.start(grid, model, 3, TIMEOUT_S, evaluate_fn=crash)
    assert seen == [[1.0], [1.0], [2.0]]
    assert not result.failures
    assert caplog.text.count("The ClientApp of node 0 (partition-id 0) has died. Flower saves") == 1


@pytest.mark.slow
def test_a_death_is_logged_with_its_round_and_not_with_those_of_the_order(caplog) -> None:
    reported: list[int] = []

    def before_train(node: int, round: int) -> None:
        if (node, round) == (0, 3):
            wait_until(lambda: 2 in reported)
            raise SystemExit

    strategy = Gossip("ring", fraction_evaluate=0.0, rounds_per_message=5)
    with deployment(quadratic_app(before_train=before_train), 3, Mortal) as grid:
        strategy.start(grid, initial(), 5, TIMEOUT_S, on_round=lambda t, _: reported.append(t))
    assert "node 0 (partition-id 0) failed: round 3: " in caplog.text


def test_messages_to_a_supernode_that_goes_offline_get_an_error() -> None:
    app = quadratic_app()

    class Leaving(Mortal):
        def _pull(self, wanted: Any) -> list[Message]:
            replies = super()._pull(wanted)
            return [one for one in replies if one.metadata.src_node_id not in self.offline]

    @app.query()
    def leave(msg: Message, ctxt: Context) -> Message:
        grid.offline = (ctxt.node_id,)
        raise SystemExit  # a ClientApp follows its SuperNode

    def ask() -> None:
        replies = grid.send_and_receive([query(grid.ids[0]), query(grid.ids[0])])
        assert [one.error.code for one in replies] == [ErrorCode.NODE_UNAVAILABLE] * 2

    with deployment(app, kind=Leaving) as grid:
        train(grid, 1, ask)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_node_returns_although_flower_has_lost_the_message_of_its_lease(monkeypatch) -> None:
    longest_wait_s, start_s = terms.LeaseConfig.longest_wait_s, runtime.START_S
    monkeypatch.setattr(terms.LeaseConfig, "longest_wait_s", 0.1)
    monkeypatch.setattr(runtime, "START_S", 0.1)
    monkeypatch.setattr("flwr_gossip.strategies.nodes.messenger._GRACE_S", 0.1)

    class Lossy(Flower):
        lost = ""

        def _push(self, messages: Any) -> list[str]:
            ids = []
            for message in messages:
                is_lease = message.content[RECORD]["kind"] == LEASE
                if is_lease and message.metadata.dst_node_id == self.ids[1] and not self.lost:
                    self.lost = message.metadata.message_id
                else:
                    super()._push([message])
                ids.append(message.metadata.message_id)
            return ids

    def is_back(round: int, result: GossipResult) -> bool:
        if result.failures:  # the short limits were for the lost message, not for the return
            monkeypatch.setattr(terms.LeaseConfig, "longest_wait_s", longest_wait_s)
            monkeypatch.setattr(runtime, "START_S", start_s)
        return grid.carried[1][LEASE] > 0

    with deployment(quadratic_app(), kind=Lossy) as grid:
        strategy = Gossip("complete", peer_timeout=5.0, rounds_per_message=2, fraction_evaluate=0.0)
        result = strategy.start(grid, initial("float64"), 500, TIMEOUT_S, should_stop=is_back)
    assert list(result.failures) == [1]
    assert result.plan.active(result.plan.num_rounds) == (0, 1)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_new_leases_do_not_wait_for_a_machine_that_has_died(monkeypatch, caplog) -> None:
    """Flower has not noticed it yet, so the node is online and never replies."""
    monkeypatch.setattr("flwr_gossip.strategies.control.leases._POLL_S", 0.05)
    monkeypatch.setattr("flwr_gossip.strategies.nodes.messenger._GRACE_S", 0.1)

    class Dying(Flower):
        is_dead = False

        def _pull(self, wanted: Any) -> list[Message]:
            lost = self.ids[1] if self.is_dead else None
            return [one for one in super()._pull(wanted) if one.metadata.src_node_id != lost]

    def die(round: int, result: GossipResult) -> None:
        if round == 1:
            grid.is_dead = True
            grid.hosts[1].stop()

    with deployment(quadratic_app(), kind=Dying) as grid:
        strategy = Gossip("complete", peer_timeout=5.0, rounds_per_message=1, fraction_evaluate=0.0)
        result = strategy.start(grid, initial("float64"), 2, TIMEOUT_S, on_round=die)
    assert "node 1's peer at" in result.failures[1][0]
    assert "released" not in caplog.text


def test_a_grid_with_fewer_workers_than_nodes_has_no_leases() -> None:
    with peers(3) as hosts:
        options = over_grpc(hosts) | {"max_workers": 2}
        with Flower(quadratic_app(), 3, **options) as grid:
            strategy = Teleportation(1, "alone", rounds_per_message=1, fraction_evaluate=0.0)
            result = strategy.start(grid, initial("float64"), 2, TIMEOUT_S)
    assert not any(LEASE in one for one in grid.carried)
    assert_exact(result)


def test_a_simulation_has_no_leases() -> None:
    def look() -> None:
        assert not patch_of(grid).has_layers

    with Flower(quadratic_app(), 2, max_workers=2) as grid:
        assert_exact(train(grid, meanwhile=look))
    assert not any(LEASE in one for one in grid.carried)


@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_two_runs_that_hold_one_site_each_take_turns(monkeypatch, caplog) -> None:
    monkeypatch.setattr(gate, "PATIENCE_S", 0.2)
    supernodes = [threading.Lock(), threading.Lock()]
    has_half = [threading.Event(), threading.Event()]
    have_joined = threading.Barrier(4)

    class Shared(Flower):
        first = 0  # the node at which this run comes first

        def call(self, message: Message) -> Message:
            node = self.ids.index(message.metadata.dst_node_id)
            is_lease = message.content[RECORD]["kind"] == LEASE
            if is_lease and not self.carried[node][LEASE]:
                have_joined.wait(TIMEOUT_S)
                assert node == self.first or has_half[node].wait(TIMEOUT_S)
            with supernodes[node]:
                if is_lease:
                    has_half[node].set()
                return super().call(message)

    with ExitStack() as stack:
        hosts = stack.enter_context(peers(2))
        grids = [stack.enter_context(Shared(quadratic_app(), 2, **over_grpc(hosts))) for _ in "ab"]
        grids[1].first = 1
        with ThreadPoolExecutor(2) as pool:
            for result in pool.map(train, grids):
                assert_exact(result)
    assert "The other nodes are released, and asked again." in caplog.text
    assert "without waiting for" not in caplog.text


@pytest.mark.slow
def test_a_second_run_gets_its_turn_between_the_leases_of_the_first() -> None:
    supernodes = [ThreadPoolExecutor(1) for _ in range(2)]  # one message at a time, oldest first
    second: list[Future[GossipResult]] = []

    class Shared(Flower):
        def call(self, message: Message) -> Message:
            node = self.ids.index(message.metadata.dst_node_id)
            return supernodes[node].submit(super().call, message).result(TIMEOUT_S)

    def is_second_done(round: int, result: GossipResult) -> bool:
        if round == 1:
            second.append(pool.submit(train, grids[1]))
        return second[0].done()

    with ExitStack() as stack:
        for one in supernodes:
            stack.enter_context(one)
        hosts = stack.enter_context(peers(2))
        grids = [stack.enter_context(Shared(quadratic_app(), 2, **over_grpc(hosts))) for _ in "ab"]
        pool = stack.enter_context(ThreadPoolExecutor(1))
        strategy = Gossip("complete", rounds_per_message=1, evaluate_every=1, fraction_evaluate=0.0)
        first = strategy.start(
            grids[0], initial("float64"), 200, TIMEOUT_S, should_stop=is_second_done
        )
    assert 1 < first.plan.num_rounds < 200
    assert_exact(first, first.plan.num_rounds)
    assert_exact(second[0].result())


@pytest.mark.slow
def test_the_wait_for_a_lease_counts_toward_no_timeout(monkeypatch) -> None:
    pushed, push = [], PendingMessages.push
    monkeypatch.setattr(PendingMessages, "push", lambda *a: pushed.extend(a[1]) or push(*a))

    class Busy(Flower):
        def call(self, message: Message) -> Message:
            if message.content[RECORD]["kind"] == LEASE:
                early.extend(one for one in pushed if one.content[RECORD]["kind"] == SEGMENT)
                pushed.clear()
            return super().call(message)

    def forget() -> None:
        pushed.clear()

    early: list[Message] = []
    with deployment(quadratic_app(), kind=Busy) as grid:
        assert_exact(train(grid, meanwhile=forget, rounds_per_message=1))
    assert grid.carried == [{JOIN: 1, LEASE: 2}] * 2
    assert not early


def test_a_new_run_waits_longer_for_nodes_that_are_connected_but_busy(monkeypatch) -> None:
    now = [0.0]

    class SuperLink:
        """Its nodes answer after a lease of another run. Each request to it takes 100 s."""

        def __init__(self, grid: InProcessGrid, busy_s: float) -> None:
            self.grid, self.until = grid, now[0] + busy_s
            self.push_messages, self.get_node_ids = grid.push_messages, grid.get_node_ids

        def pull_messages(self, message_ids: list[str]) -> Any:
            now[0] += 100.0
            return self.grid.pull_messages(message_ids) if now[0] > self.until else []

    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    with InProcessGrid(quadratic_app(), 2) as grid:
        assert len(assemble(SuperLink(grid, terms.LEASE_S), 2, timeout_s=300.0)) == 2
        with pytest.raises(RosterError, match="connected but silent"):
            assemble(SuperLink(grid, 1200.0), 2, timeout_s=300.0)


@pytest.fixture
def supernodes(monkeypatch, tmp_path) -> Path:
    """Let the grids count as deployments; return the file in which their peers are noted."""
    monkeypatch.setenv("FLWR_HOME", str(tmp_path))
    monkeypatch.setattr(runtime, "is_own_grid", lambda grid: False)
    return tmp_path / "gossip" / "known-peers.json"


def carried_since(grid: Any) -> list[Counter[str]]:
    """Return what Flower has carried since the last call."""
    carried, grid.carried = grid.carried, [Counter() for _ in grid.ids]
    return carried


@pytest.mark.slow
@pytest.mark.usefixtures("supernodes")
@pytest.mark.parametrize(
    "strategy", [lambda: Teleportation(1, seed=3), lambda: serverless(FedAvg(fraction_evaluate=0))]
)
def test_known_nodes_join_over_their_leases(strategy, caplog) -> None:
    with deployment(quadratic_app()) as grid:
        first = strategy().start(grid, initial("float64"), 3, TIMEOUT_S)
        assert carried_since(grid) == [{JOIN: 1, LEASE: 1}] * 2
        second = strategy().start(grid, initial("float64"), 3, TIMEOUT_S)
        assert carried_since(grid) == [{LEASE: 1}] * 2
        np.testing.assert_array_equal(to_vector(second.arrays), to_vector(first.arrays))
        caplog.clear()
        assert_exact(train(grid, weighting="equal"))
        assert carried_since(grid) == [{LEASE: 1}] * 2
    assert not warnings_in(caplog)


@pytest.mark.slow
@pytest.mark.usefixtures("supernodes")
def test_a_node_with_a_new_peer_joins_through_flower(caplog) -> None:
    with peers(3) as hosts:
        carried = []
        for second in (1, 2, 2):
            with Flower(quadratic_app(), 2, **over_grpc([hosts[0], hosts[second]])) as grid:
                assert_exact(train(grid))
            carried.append(grid.carried)
    assert carried[1:] == [[{LEASE: 1}, {JOIN: 1, LEASE: 2}], [{LEASE: 1}] * 2]
    assert not warnings_in(caplog)


@pytest.mark.slow
@pytest.mark.usefixtures("supernodes")
def test_a_peer_that_cannot_be_called_is_forgotten(caplog) -> None:
    with deployment(quadratic_app()) as grid:
        train(grid)
        with unreachable_server(grid.hosts[1:]):
            for num_leases in (2, 1):
                carried_since(grid)
                caplog.clear()
                assert_exact(train(grid))
                assert (grid.carried[1][JOIN], grid.carried[1][LEASE]) == (1, num_leases)
                (warning,) = warnings_in(caplog)
                assert warning.startswith("The ServerApp cannot call the peer of node 1 (")


@pytest.mark.slow
@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"1": {"peer": 3}}', None])
def test_a_file_of_peers_that_cannot_be_used_costs_only_a_message(content, supernodes) -> None:
    supernodes.parent.mkdir()
    if content is None:
        supernodes.mkdir()
    else:
        supernodes.write_bytes(content)
    with deployment(quadratic_app()) as grid:
        assert_exact(train(grid))
    assert grid.carried == [{JOIN: 1, LEASE: 1}] * 2


@pytest.mark.slow
@pytest.mark.usefixtures("supernodes")
def test_known_nodes_join_through_flower_if_time_could_run_out() -> None:
    with deployment(quadratic_app()) as grid:
        train(grid)
        train(grid, peer_timeout=50.0, join_timeout=200.0)
    assert grid.carried == [{JOIN: 2, LEASE: 2}] * 2


@pytest.mark.slow
@pytest.mark.usefixtures("supernodes")
@pytest.mark.parametrize("is_large", [False, True])
def test_known_nodes_get_a_large_model_before_their_first_order(is_large, monkeypatch) -> None:
    """Within that order, the neighbours' deadlines would run during the download."""
    sent, packed = [], leases._pack_message

    def noting(message: Message) -> Any:
        sent.append((message.content[RECORD]["kind"], INITIAL_RECORD in message.content))
        return packed(message)

    if is_large:
        monkeypatch.setattr(runtime, "_SLOW_LINK_BYTES_PER_S", 0.1)
    with deployment(quadratic_app()) as grid:
        train(grid)
        carried_since(grid)
        monkeypatch.setattr(leases, "_pack_message", noting)
        assert_exact(train(grid))
    assert grid.carried == [{LEASE: 1}] * 2
    assert sent.count((InitialRequest.KIND, False)) == (2 if is_large else 0)
    assert sum(has_model for _, has_model in sent) == (0 if is_large else 2)


@pytest.mark.usefixtures("supernodes")
def test_known_nodes_whose_app_lacks_the_mod_get_the_usual_error() -> None:
    plain = ClientApp()
    plain.train()(lambda msg, ctxt: msg.content["arrays"])
    with peers(2) as hosts:
        with Flower(quadratic_app(), 2, **over_grpc(hosts)) as grid:
            train(grid)
        with (
            Flower(plain, 2, **over_grpc(hosts)) as grid,
            pytest.raises(ModError, match=r"mods=\[gossip_mod\]"),
        ):
            train(grid)
    assert any(one[LEASE] for one in grid.carried)


@pytest.mark.slow
@pytest.mark.usefixtures("supernodes", "idle_clock")
def test_a_known_node_is_released_while_another_one_is_busy(monkeypatch) -> None:
    """The other run that holds that one may be waiting for this one."""
    monkeypatch.setattr(control, "AHEAD_S", 0.2)
    is_released = threading.Event()

    class Busy(Flower):
        def call(self, message: Message) -> Message:
            if message.metadata.dst_node_id == self.ids[1]:
                assert is_released.wait(TIMEOUT_S)
            reply = super().call(message)
            is_released.set()
            return reply

    with peers(2) as hosts:
        with Flower(quadratic_app(), 2, **over_grpc(hosts)) as grid:
            train(grid)
        with Busy(quadratic_app(), 2, **over_grpc(hosts)) as grid:
            assert_exact(train(grid))
    assert grid.carried[0][LEASE] == 2


def test_only_the_latest_peers_are_kept(supernodes, monkeypatch) -> None:
    monkeypatch.setattr(known_peers, "MAX_PEERS", 3)
    with InProcessGrid(quadratic_app(), 2) as grid:
        reply = assemble(grid, 2, TIMEOUT_S)[0].join_reply
    for node_id in (2**64 - 1, 2, 3, 2**64 - 1, 4):
        known_peers.remember_peers([node_id], {node_id: reply})
    known_peers.remember_peers([4], {})
    assert known_peers.known_peers() == {3: reply, 2**64 - 1: reply}
    assert supernodes.stat().st_mode & 0o077 == 0


def test_the_gate_releases_less_and_less_often_and_gives_up_in_the_end() -> None:
    one = gate.Gate({1, 2}, longest_s=900.0, deadline=8000.0, random=Random(0))
    assert one.step(8000.0, num_begun=0, num_missing=2) is gate.GateStep.GIVE_UP
    assert one.step(5000.0, num_begun=0, num_missing=2) is gate.GateStep.WAIT
    steps = {now: one.step(6000.0 + now, 1, 1) for now in range(901)}
    releases = [now for now, step in steps.items() if step is gate.GateStep.RELEASE]
    for number, pause in enumerate(np.diff([0, *releases])):
        assert 20 * 2**number <= pause <= 40 * 2**number + 2
    assert len(releases) >= 4
    assert [now for now, step in steps.items() if step is gate.GateStep.GIVE_UP] == [900]
    assert one.step(7000.0, 2, 0) is gate.GateStep.OPEN


def test_the_turn_of_another_run_does_not_use_up_the_patience_of_the_gate() -> None:
    one = gate.Gate({1, 2}, longest_s=150.0, deadline=8000.0, random=Random(0))
    assert one.step(0.0, num_begun=1, num_missing=1) is gate.GateStep.WAIT
    assert one.step(40.0, num_begun=1, num_missing=1) is gate.GateStep.RELEASE
    assert one.step(40.5, num_begun=0, num_missing=2) is gate.GateStep.WAIT
    assert one.step(640.0, num_begun=1, num_missing=1) is gate.GateStep.WAIT
