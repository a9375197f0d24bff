"""Stray, invalid and missing answers on a lease cost at most the order that they concern."""

import math
from contextlib import closing, nullcontext
from queue import SimpleQueue
from random import Random
from unittest.mock import MagicMock, Mock

import pytest
from flwr.app import Error, Message, RecordDict

from flwr_gossip.server_free.flower_internals import ErrorCode, set_message_id
from flwr_gossip.server_free.flower_internals.packed_records import pack
from flwr_gossip.server_free.messages.leases import LeaseReply
from flwr_gossip.server_free.peers.orders.events import ClientReport, Connected, Gone, Unanswered
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.strategies.control import lease_manager, reply_box
from flwr_gossip.strategies.control.leases import Leases
from flwr_gossip.strategies.control.machine.actions import (
    Answer,
    AskLease,
    AskWho,
    HangUp,
    LeaseSite,
    Log,
    PackedMessage,
    RecordOutage,
    Send,
)
from flwr_gossip.strategies.control.machine.control import REFUSED, REPEAT_S, Control
from flwr_gossip.strategies.control.machine.failure_detector import (
    ConnectionState,
    HealthCheck,
    Presence,
)
from flwr_gossip.strategies.control.machine.lease import AHEAD_S
from flwr_gossip.strategies.control.machine.lease_config import LEASE_S, LeaseConfig
from flwr_gossip.strategies.control.superlink import SuperLinkChannel
from support.scripted_nodes import report, site

TERMS = LeaseConfig(900.0, 10.0, None)
SITES = {0: LeaseSite("north", site(0))}
ORDER = PackedMessage("order", 0, math.inf, False, [b""])


def tick(control, now):
    control.set_time(now)
    control.tick(HealthCheck({0}, {0: ConnectionState(now, False, "")}))


def taken(control, kind):
    return [one for one in control.take_actions() if isinstance(one, kind)]


@pytest.fixture
def asked():
    control = Control(TERMS, Random(0))
    control.hold(SITES)
    tick(control, 0)
    return control


@pytest.fixture
def live(asked):
    asked.add_event(Connected(0))
    assert taken(asked, AskLease)
    return asked


def test_news_of_other_nodes_leases_and_orders_is_ignored(live):
    live.send(ORDER)
    live.add_event(Connected(9))
    live.add_ending(9, 1, Error(0, "of a stranger"))
    live.add_ending(0, 7, Error(0, "of another lease"))
    live.add_event(ClientReport(0, 7, b"to another order", is_final=True))
    assert not live.is_serving(0)
    live.add_event(ClientReport(0, 1, b"done", is_final=True))
    assert taken(live, Answer) == [Answer("order", b"done")]
    assert live.is_serving(0)


def test_a_lease_that_has_ended_gets_no_further_order(live):
    live.add_event(Gone(0, "closed", crashed=False))
    live.add_event(Connected(0))
    live.send(ORDER)
    assert not taken(live, Send)


def test_a_site_with_another_key_gets_no_order_over_its_old_lease(live):
    live.hold({0: LeaseSite("north", site(0, certificate="new"))})
    live.send(ORDER)
    assert taken(live, Send | HangUp) == [HangUp(0)]


def test_the_order_of_a_silent_site_fails_when_it_is_removed(live):
    live.send(ORDER)
    live.add_event(Unanswered(0, "no answer"))
    live.hold({}, removed=[0])
    assert [type(one.reply) for one in taken(live, Answer)] == [Error]
    assert not live.leased()


def test_an_order_fails_if_flower_refuses_its_lease(asked):
    asked.send(ORDER)
    asked.add_ending(0, 1, Error(ErrorCode.NODE_UNAVAILABLE, REFUSED))
    assert [one.reply.reason for one in taken(asked, Answer)] == [REFUSED]


def test_a_run_that_waits_renews_its_leases_so_that_others_get_a_turn(live):
    live.set_time(LEASE_S)
    live.keep(SITES)
    assert taken(live, HangUp)
    live.add_ending(0, 1, LeaseReply(ending="told", reason="", taken=0))
    tick(live, LEASE_S)
    assert taken(live, AskLease)


@pytest.mark.parametrize("is_used", [False, True])
def test_a_lease_ahead_of_a_run_ends_unless_it_is_used(is_used):
    control = Control(TERMS, Random(0))
    control.lease_ahead(0, SITES[0])
    tick(control, 0)
    control.add_event(Connected(0))
    if is_used:
        control.hold(SITES)
    tick(control, AHEAD_S)
    assert control.is_serving(0) == is_used


def test_a_silent_client_whose_lease_is_lost_counts_as_crashed(live):
    live.add_event(Unanswered(0, "no answer"))
    live.add_ending(0, 1, Error(ErrorCode.MESSAGE_UNAVAILABLE, "restarted"))
    assert live.take_crashed() == {0}


@pytest.mark.parametrize("code", [ErrorCode.CLIENT_APP_CRASHED, ErrorCode.MESSAGE_UNAVAILABLE])
def test_a_crash_is_called_so_whether_or_not_flower_replies(live, code):
    live.send(ORDER)
    live.add_event(ClientReport(0, 1, b"reply", is_final=True))
    live.send(ORDER._replace(id="next"))
    live.add_event(Gone(0, crashed=True, reason=""))
    live.add_ending(0, 1, Error(code, "by Flower, or after a probe"))
    actions = list(live.take_actions())
    *_, answer = (one for one in actions if isinstance(one, Answer))
    assert (answer.message_id, answer.reply.code) == ("next", ErrorCode.CLIENT_APP_CRASHED)
    assert any("north has died" in one.text for one in actions if isinstance(one, Log))


def test_no_lease_is_asked_for_after_the_end():
    control = Control(TERMS, Random(0))
    control.hold(SITES)
    control.end()
    tick(control, 0)
    assert not taken(control, AskLease)


@pytest.mark.parametrize(("heard_at", "has_ended"), [(0, True), (60, False)])
def test_a_client_that_outlives_its_supernodes_connection_has_not_left(heard_at, has_ended):
    presence = Presence("north")
    presence.see(0, False, ConnectionState(0, False, ""))
    assert not presence.has_ended
    presence.see(90, False, ConnectionState(heard_at, False, "", is_silent=True))
    assert presence.has_ended == has_ended


def test_a_lost_node_is_back_when_it_is_heard_and_idle():
    presence = Presence("north")
    for is_silent, is_busy in [(True, False), (False, True), (False, False)]:
        presence.see(0, True, ConnectionState(0, False, "", is_silent))
        presence.review(is_busy)
        assert presence.is_lost == (is_silent or is_busy)


@pytest.fixture
def message(nodes):
    message = Message(RecordDict(), 0, "train")
    set_message_id(message, "order")
    return message


@pytest.fixture
def box(message):
    box = reply_box.ReplyBox()
    box.add(message, is_of_project=False)
    return box


@pytest.fixture
def packed(message):
    return b"".join(pack(Message(report(), reply_to=message)))


@pytest.mark.parametrize("put", ["put", "put_interim"])
def test_bytes_that_are_no_reply_fail_their_order(box, put):
    getattr(box, put)("order", b"\xff")
    (reply,) = box.take(["order"])
    assert "its reply is invalid" in reply.error.reason


def test_nothing_is_kept_after_the_reply_or_without_an_order(box, packed):
    box.put("order", Error(0, "first"))
    ids = ["order", "unknown"]
    for id in ids:
        box.put(id, packed)
        box.put_interim(id, packed)
    assert box.take_interim(ids) == []
    assert [one.error.reason for one in box.take(ids)] == ["first"]


def test_a_flood_of_interim_replies_is_dropped_from_then_on(box, packed, monkeypatch):
    monkeypatch.setattr(reply_box, "MAX_INTERIM_BYTES", 10_000)
    for kept in (2, 0):
        for _ in range(4):
            box.put_interim("order", packed)
        assert len(box.take_interim(["order"])) == kept


def test_nobody_waits_for_a_reply_after_the_leases_have_failed(box):
    box.fail(OSError("broken"))
    with pytest.raises(OSError, match="broken"):
        box.take(["order"])


def test_an_error_passes_through_the_superlink(nodes, message):
    nodes.says[0], channel = Error(0, "no power"), SuperLinkChannel(nodes, nodes)
    (reply,) = channel.pull_messages(channel.push_messages([message]))
    assert reply.error.reason == "no power"


def test_a_projects_own_message_keeps_its_timeout_beside_leases(nodes, message):
    pulls = iter([[]] * 3)  # a wait without an end fails
    nodes.pull_messages = lambda ids: next(pulls)
    with closing(Leases(nodes, make_key(), {}, TERMS)) as leases:
        assert leases.send_and_receive([message], timeout=0) == []


@pytest.fixture
def manager(nodes):
    """Its lines call nobody."""
    woken = SimpleQueue()
    lines = Mock(lacks_relay=False, invite=lambda *_: b"", problem=lambda _: "")
    lines.receive, lines.wake = lambda _: woken.get(), lambda: woken.put(None)
    manager = lease_manager.LeaseManager(nodes, lines, TERMS)
    yield manager
    manager.stop(60)


def order_over_lease(manager, message):
    manager.box.add(message, is_of_project=False)
    with manager.step() as control:
        control.hold(SITES)
        control.send(ORDER._replace(pieces=pack(message)))
    for _ in range(600):
        manager.box.wait(["order"], 0.1)
        if replies := manager.box.take(["order"]):
            return replies[0]
    pytest.fail("the order has no reply")


def test_an_order_is_not_waited_for_if_flower_takes_no_message(nodes, manager, message):
    def refuse(messages):
        nodes.get_node_ids = Mock(side_effect=AssertionError("it still waits"))
        return []

    nodes.push_messages = refuse
    assert order_over_lease(manager, message).error.reason == REFUSED


def test_flower_carries_the_order_after_an_invalid_end_of_a_lease(nodes, manager, message):
    nodes.says[0] = report()
    assert order_over_lease(manager, message).content == report()


def test_an_error_of_flower_reaches_the_run_that_waits(nodes, manager):
    nodes.get_node_ids = Mock(side_effect=ValueError("broken"))
    with manager.step() as control:
        control.hold(SITES)
    manager._threads[0].join(60)
    with pytest.raises(ValueError, match="broken"):
        manager.box.check()


def test_a_site_with_another_key_does_not_enter_over_its_busy_old_lease(live):
    live.send(ORDER)
    live.hold({})
    assert not live.invite(0, LeaseSite("north", site(0, certificate="new")))


def test_no_lease_is_given_up_or_released_during_an_outage():
    control = Control(TERMS, Random(0))
    control.hold({node: LeaseSite(str(node), site(node)) for node in range(3)})
    control.tick(HealthCheck({0, 1, 2}, {}))
    for node in (0, 1):
        control.add_event(Connected(node))
        control.add_event(Unanswered(node, "no answer"))
    control.set_time(150)
    control.tick(
        HealthCheck({0, 1, 2}, dict.fromkeys(range(3), ConnectionState(140, False, "cut")))
    )
    assert control.detector.outage
    assert list(control.missing()) == [2]


@pytest.fixture
def waiting(nodes, monkeypatch):
    """Leases that begin after one look, with their scripted manager and its machine."""
    control = Mock(missing=lambda: SITES, worth_probing=lambda: SITES)
    manager = Mock(box=reply_box.ReplyBox(), step=lambda: nullcontext(control))
    manager.wait_for.side_effect = [False, True]
    for name, result in {
        "OrderConnections": None,
        "LeaseManager": manager,
        "is_down": True,
    }.items():
        monkeypatch.setattr(f"{Leases.__module__}.{name}", Mock(return_value=result))
    return Leases(nodes, (b"", b""), {}, TERMS), manager, control


def test_no_run_waits_for_its_turn_after_the_leases_have_failed(waiting):
    leases, manager, _ = waiting
    manager.box.fail(OSError("broken"))
    with pytest.raises(OSError, match="broken"):
        leases.wait_for_turn()


@pytest.mark.parametrize("outage", [None, "its own network is down"])
def test_a_closed_port_counts_against_a_site_only_without_an_outage(waiting, outage):
    leases, _, control = waiting
    control.detector.outage = outage
    leases.wait_for_turn()
    assert control.begin_without.called == (not outage)


def test_the_end_of_an_outage_is_recorded_once(waiting):
    leases, manager, _ = waiting
    manager.take_outages.side_effect = [[RecordOutage(0, "cut"), RecordOutage(5, "cut", True)], []]
    assert len(leases.take_outages(1)) == 2
    assert leases.take_outages(1, is_last=True) == []


def test_a_lost_lease_is_noticed_although_all_seems_steady(nodes, monkeypatch):
    """The site answers only the question who it is, and only after 20 seconds."""

    def pull(ids):
        pulled.append(list(ids))
        return answer(one for one in ids if one == "1" and nodes.now > 20)

    def wait(seconds):
        nodes.sleep(seconds)
        if nodes.now > 30:
            manager.stop(0)

    pulled, answer, nodes.pull_messages = [], nodes.pull_messages, pull
    actions = iter([[AskLease(0, 1, SITES[0]), AskWho(0, 1)]])
    control = MagicMock(is_steady=True, is_changing=False, take_actions=lambda: next(actions, []))
    control.detector.awaited.return_value = {0}
    threading = MagicMock(Event=lambda: Mock(wait=wait))
    monkeypatch.setattr(lease_manager, "Control", lambda *_: control)
    monkeypatch.setattr(lease_manager, "threading", threading)
    monkeypatch.setattr(lease_manager, "time", Mock(monotonic=nodes.monotonic))
    manager = lease_manager.LeaseManager(nodes, Mock(invite=lambda *_: b""), TERMS)
    manager._talk_to_flower()
    assert nodes.sent[1].metadata.ttl == 2 * REPEAT_S
    assert control.add_ending.call_args.args[2].code == ErrorCode.MESSAGE_UNAVAILABLE
    assert ["0"] not in pulled
