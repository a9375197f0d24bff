"""Clients and lines for orders do not wait for what cannot come; the other ends are scripted."""

import asyncio
import itertools
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from flwr_gossip.server_free.errors import PeerError, PeerUnreachable
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client import grpc_client as link
from flwr_gossip.server_free.peers.client import own_peer, probe, redial
from flwr_gossip.server_free.peers.client.channels import Target
from flwr_gossip.server_free.peers.orders import channel_factory as ways
from flwr_gossip.server_free.peers.orders import connection as line
from flwr_gossip.server_free.peers.orders import (
    inbox,
    service,
)
from flwr_gossip.server_free.peers.orders.events import ClientReport, Gone
from flwr_gossip.server_free.peers.orders.invitation import Invitation, call_text
from flwr_gossip.server_free.peers.orders.stream import Content, Stream, StreamMessage
from flwr_gossip.server_free.peers.orders.stripes import encode_stripes
from flwr_gossip.server_free.peers.own_keys import make_key, sign
from flwr_gossip.server_free.peers.server.limits import Refusal
from flwr_gossip.server_free.peers.types import WIRE_VERSION, RunContext, TlsFiles
from support.scripted_peers import EOF, Channel, in_turn, status
from support.skipped_time import now, skipping_time

ADDRESS = "127.0.0.1:1"
CONTEXT = RunContext("t", b"k" * 32, 0, "s", (ADDRESS,))
SECRET, SERVER = make_key()
INVITATION = Invitation(b"d" * 16, b"k" * 32, SERVER.decode(), 100)


@pytest.mark.parametrize(
    ("code", "error", "seconds"),
    [
        ("FAILED_PRECONDITION", PeerError, 0),
        ("INVALID_ARGUMENT", PeerError, 0),
        ("UNAVAILABLE", PeerUnreachable, 3),
    ],
)
@skipping_time
async def test_only_a_peer_that_may_be_starting_is_asked_again(monkeypatch, code, error, seconds):
    monkeypatch.setattr(own_peer, "open_channel", lambda _: Channel(Attach=in_turn([status(code)])))
    with pytest.raises(PeerError, match="as scripted") as raised:
        await asyncio.wait_for(own_peer.LocalPeer(ADDRESS, CONTEXT, 3, 20, Mock()).connect(), 30)
    assert (raised.type, round(now())) == (error, seconds)


def test_a_client_that_keeps_its_connections_still_reports_its_failure(monkeypatch):
    peer = Channel(Attach=in_turn([pb.Attached(attachment=1), EOF]))
    monkeypatch.setattr(own_peer, "open_channel", lambda _: peer)
    spares = Mock(take=Mock(return_value=None))
    link.GrpcPeerClient(ADDRESS, CONTEXT, timeout_s=120, return_s=120, spares=spares).close("crash")
    assert "crash" in str(peer.calls[0][2].written) and not spares.put.called


@skipping_time
async def test_a_silent_connection_gives_way_to_one_with_a_slow_handshake():
    readings = (now() for _ in range(1000))  # few, so that a busy loop ends
    redial.time.monotonic = readings.__next__
    slow = Channel(Probe=in_turn([2 * redial.KNOCK_S, pb.ProbeReply()]))
    channel = redial.RedialingChannel(lambda: slow)
    with channel.use(30, on_replaced := Mock()):
        await asyncio.sleep(redial.REDIAL_S + 3 * redial.KNOCK_S)
    await channel.close()
    on_replaced.assert_called_once()


def test_hanging_up_after_the_handshake_is_a_refusal_of_the_certificate(monkeypatch):
    monkeypatch.setattr(probe, "_open_socket", MagicMock())
    monkeypatch.setattr(probe, "_client_context", context := MagicMock())
    for answer, kind in ((b"", "certificate"), (b"x", "failed")):
        context().wrap_socket().__enter__().recv.return_value = answer
        assert probe.diagnose(Target(ADDRESS), TlsFiles("", "", "ca"), 1)[0] == kind


# ----- orders


def test_an_inbox_gives_up_on_a_peer_that_stays_down(monkeypatch):
    down, refusal = [status("UNAVAILABLE")], [status("INVALID_ARGUMENT")]
    peer = Channel(Sit=in_turn(down, refusal), Leave=in_turn(down))
    monkeypatch.setattr(inbox, "open_channel", lambda _: peer)
    monkeypatch.setattr(inbox, "time", SimpleNamespace(monotonic=itertools.count(0, 11).__next__))
    with pytest.raises(PeerUnreachable):
        inbox.OrderInbox(ADDRESS, INVITATION.encode(), timeout_s=10)


def test_an_inbox_closes_although_its_report_does_not_get_through(monkeypatch):
    frame = Stream(INVITATION.key, 100, gives_orders=True).next_frame(is_due=True)
    peer = Channel(Sit=in_turn([pb.Envelope(sealed=frame)]), Leave=in_turn([None]))
    monkeypatch.setattr(inbox, "open_channel", lambda _: peer)
    ours = inbox.OrderInbox(ADDRESS, INVITATION.encode(), timeout_s=120)
    ours.report(1, b"report")
    ours._changed.wait_for = wait = Mock(side_effect=[False])
    assert not ours.close(7)
    assert wait.call_args.args[1] == 7


def test_stripes_are_joined_in_their_order_once_all_have_arrived(monkeypatch):
    first = Mock(_next_message=Mock(side_effect=[None, Mock(data=b"a")]))
    second = Mock(_next_message=Mock(side_effect=[Mock(data=b"b")]))
    monkeypatch.setattr(inbox, "OrderInbox", Mock(side_effect=[first, second]))
    monkeypatch.setattr(inbox, "time", SimpleNamespace(monotonic=iter(range(99)).__next__))
    parcel = StreamMessage(Content.STRIPED, 5, encode_stripes([INVITATION.encode()] * 2))
    order = inbox._StripedOrder(parcel, ADDRESS, 1)
    assert [order.take(0), order.take(0)] == [None, (5, b"ab")]


@pytest.mark.parametrize(
    ("content", "number", "event"),
    [(Content.INTERIM, 0, ClientReport), (Content.INTERIM, 7, Gone), (Content.FINAL, 0, Gone)],
)
@skipping_time
async def test_a_report_on_an_order_that_was_never_given_ends_the_line(content, number, event):
    client = Stream(INVITATION.key, 100, gives_orders=False)
    client.put(StreamMessage(content, number, b"report"))
    peer = Channel(Call=in_turn([pb.Envelope(sealed=client.next_frame(is_due=True))]))
    ours = line.OrderConnection(1, 0, None, INVITATION, SECRET, 10, tell := Mock())
    running = asyncio.create_task(ours.run(Mock(connect=AsyncMock(return_value=peer))))
    await asyncio.wait([running], timeout=1)
    assert isinstance(tell.call_args.args[1], event)
    assert ("not open" in ours.problem) == (event is Gone)


@skipping_time
async def test_only_the_inviting_server_app_is_put_through():
    board = service.InboxRegistry()
    visit = pb.DeskVisit(desk=INVITATION.desk, client=b"c", number=1, server=INVITATION.server)
    await board._open(visit)
    call = pb.DeskCall(protocol=WIRE_VERSION, desk=INVITATION.desk, attempt=1)
    of_earlier_call = sign(SECRET, call_text(call))
    call.attempt = 2
    for signature in (b"", of_earlier_call, sign(make_key()[0], call_text(call))):
        call.signature = signature
        with pytest.raises(Refusal, match="not from the ServerApp"):
            board._admit(call)
    call.signature = sign(SECRET, call_text(call))
    assert board._admit(call)


@skipping_time
async def test_an_invalid_address_is_reported_and_not_dialled(monkeypatch):
    monkeypatch.setattr(ways, "open_node_channel", dial := Mock())
    connecting = ways.ChannelFactory((SECRET, SERVER)).connect(
        ways.PeerAddress("no port"), 0, note := Mock()
    )
    await asyncio.wait([asyncio.create_task(connecting)], timeout=9)
    assert "its address" in note.call_args.args[0] and not dial.called
