"""The ServerApp's calls and the peer's inboxes, each with a scripted other end."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from flwr_gossip.server_free.errors import (
    MailboxFull,
    PeerError,
    WireError,
)
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.orders import channel_factory as ways
from flwr_gossip.server_free.peers.orders import connection as line
from flwr_gossip.server_free.peers.orders import service
from flwr_gossip.server_free.peers.orders.connections import OrderConnections
from flwr_gossip.server_free.peers.orders.events import ClientReport, Connected, Gone, Unanswered
from flwr_gossip.server_free.peers.orders.invitation import MAX_INVITATION_BYTES, Invitation
from flwr_gossip.server_free.peers.orders.stream import (
    Content,
    FrameHeader,
    Seal,
    Stream,
    StreamMessage,
)
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.server_free.peers.server.limits import Refusal
from support.scripted_peers import EOF, Call, Channel, in_turn, status
from support.skipped_time import elapsed, skipping_time

IDENTITY = make_key()
INVITATION = Invitation(b"d" * 16, b"k" * 32, IDENTITY[1].decode(), 100)


class Ways:
    """Takes the channel to a peer for its address."""

    def __init__(self, *arguments: Any) -> None:
        pass

    async def connect(self, peer: Channel, *arguments: Any) -> Channel:
        return peer

    async def close(self) -> None:
        pass


def test_an_invitation_and_an_order_have_a_largest_size() -> None:
    large = msgspec.structs.replace(INVITATION, tickets=(bytes(MAX_INVITATION_BYTES),))
    with pytest.raises(WireError, match="the limit"):
        Invitation.decode(large.encode())
    with OrderConnections(IDENTITY, max_bytes=3) as lines:
        with pytest.raises(MailboxFull, match="4 bytes"):
            lines.send(1, b"ab", b"cd")
        with pytest.raises(PeerError, match="no line to node 1"):
            lines.send(1, b"abc")


# ----- the ServerApp's line


def line_to(answer: Any) -> tuple[line.OrderConnection, list[Any]]:
    """Return a line, and the list of the kinds and the times of its events."""
    events: list[Any] = []

    def note(_: Any, event: Any) -> None:
        events.append((type(event), elapsed()))

    return line.OrderConnection(
        1, 0, Channel(Call=answer), INVITATION, IDENTITY[0], 10, note
    ), events


async def events_of(answer: Any, seconds: float) -> list[Any]:
    ours, events = line_to(answer)
    await asyncio.wait([asyncio.create_task(ours.run(Ways()))], timeout=seconds)
    return events


@pytest.fixture
def client() -> Stream:
    return Stream(INVITATION.key, 100, gives_orders=False)


def frame_of(client: Stream) -> pb.Envelope:
    return pb.Envelope(sealed=client.next_frame(is_due=True))


@pytest.mark.parametrize(
    ("answer", "reason"), [(None, "invalid message"), (OverflowError(), "line has failed")]
)
@skipping_time
async def test_a_line_does_not_fail_in_silence(answer: Any, reason: str) -> None:
    ours, events = line_to(in_turn([answer]))
    await ours.run(Ways())
    assert events == [(Gone, 0)] and reason in ours.problem


@skipping_time
async def test_forged_and_repeated_frames_are_ignored(client: Stream) -> None:
    client.put(StreamMessage(Content.INTERIM, 0, b"report"))
    real = frame_of(client)
    script = [pb.Envelope(sealed=bytes(100)), 1, real, real]
    assert await events_of(in_turn(script), 2) == [(Connected, 1), (ClientReport, 1)]


@skipping_time
async def test_a_silent_connection_is_replaced_before_the_node_is_missed(client: Stream) -> None:
    script = [frame_of(client), *[1, pb.Envelope(notice=pb.HEARTBEAT)] * 20]
    assert await events_of(in_turn([], script), 20) == [(Connected, 3)]


@skipping_time
async def test_a_line_that_breaks_after_each_answer_counts_as_silent(client: Stream) -> None:
    events = await events_of(lambda _: [frame_of(client), 1, EOF], 45)
    assert [kind for kind, _ in events] == [Connected, Unanswered]


@skipping_time
async def test_an_ended_line_does_not_call_for_ever() -> None:
    ours, events = line_to(in_turn([]))
    ours.end()
    await ours.run(Ways())
    assert (events, elapsed()) == ([(Unanswered, 10)], line.END_S)


@pytest.mark.parametrize(
    ("changes", "chunk"),
    [
        ({"size": 101}, b"a"),
        ({}, b""),
        ({}, b"abc"),
        ({"received": 1}, b"a"),
        ({"content": Content.STRIPED}, b"a"),
    ],
)
def test_a_sealed_frame_must_still_keep_to_the_limits(changes: Any, chunk: bytes) -> None:
    header = FrameHeader(1, 0, 0, False, Content.FINAL, 1, size=2)._replace(**changes)
    frame = Seal(INVITATION.key, b"reports").close(header, chunk)
    with pytest.raises(WireError):
        Stream(INVITATION.key, 100, gives_orders=True).accept(frame)


@skipping_time
async def test_a_refusal_counts_only_where_the_peer_has_answered_before() -> None:
    own, peer = ways.ChannelFactory(IDENTITY), ways.PeerAddress("127.0.0.1:1")
    for counts in (False, True):
        probe = in_turn([status("UNAVAILABLE", "Connection refused")], [2, pb.ProbeReply()])
        own._open = Mock(return_value=Channel(Probe=probe))
        connecting = asyncio.create_task(own.connect(peer, 0, str))
        await asyncio.sleep(1)
        assert own.is_refused(peer) == counts
        await connecting
        assert not own.is_refused(peer)


@skipping_time
async def test_a_tunnel_that_never_answers_is_replaced() -> None:
    own, working = (
        ways.ChannelFactory(IDENTITY, ["ticket"]),
        Channel(Probe=in_turn([pb.ProbeReply()])),
    )
    own._site.join = AsyncMock(return_value="gateway")
    own._open = Mock(side_effect=[Channel(), working])
    peer = ways.PeerAddress("127.0.0.1:1", "certificate", closed=True)
    assert await asyncio.wait_for(own.connect(peer, 0, str), 100) is working


@skipping_time
async def test_a_client_that_breaks_the_protocol_is_named_as_the_cause() -> None:
    header = FrameHeader(1, 0, 0, False, Content.FINAL, 1, size=101)
    frame = pb.Envelope(sealed=Seal(INVITATION.key, b"reports").close(header, b"a"))
    ours, events = line_to(in_turn([frame]))
    await ours.run(Ways())
    assert events == [(Gone, 0)] and "broken the protocol" in ours.problem


@skipping_time
async def test_a_line_that_fails_while_it_moves_closes_the_new_connection() -> None:
    old, new = Channel(), AsyncMock()
    old.close = AsyncMock(side_effect=OSError)
    await line_to(None)[0].run(Mock(connect=AsyncMock(side_effect=[old, new])))
    assert new.close.called


@skipping_time
async def test_if_two_ways_answer_at_once_one_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def answer(channel: Any) -> None:
        tries.append(asyncio.current_task())
        await is_up.wait()

    is_up, channels, tries = asyncio.Event(), [AsyncMock(), AsyncMock()], []
    monkeypatch.setattr(ways, "_why_no_answer", answer)
    own = ways.ChannelFactory(IDENTITY, ["ticket"])
    own._site.join, own._open = AsyncMock(return_value="gateway"), Mock(side_effect=channels)
    asyncio.get_running_loop().call_later(2, is_up.set)
    assert await own.connect(ways.PeerAddress("127.0.0.1:1", "certificate"), 0, str) is channels[0]
    assert [one.close.called for one in channels] == [False, True]
    assert not any(one.exception() for one in tries)


# ----- the inboxes at a peer


async def sit(board: service.InboxRegistry, seconds: float = 0, **changes: Any) -> None:
    fields = {"desk": INVITATION.desk, "client": b"c", "number": 1, "server": INVITATION.server}
    call = Call([pb.Envelope(visit=pb.DeskVisit(**fields | changes)), seconds, EOF])
    await board.Sit(call, call)


@skipping_time
async def test_a_peer_opens_only_valid_inboxes_and_only_so_many(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(service, "MAX_INBOXES", 1)
    board = service.InboxRegistry()
    with pytest.raises(ValueError, match="has 5 bytes"):
        await sit(board, desk=b"short")
    with pytest.raises(ValueError, match="certificate of the ServerApp"):
        await sit(board, server="text")
    with pytest.raises(MailboxFull):
        await asyncio.gather(sit(board, 1), sit(board, 1, desk=b"e" * 16))
    await board.close()
    with pytest.raises(Refusal):
        await sit(board)


@skipping_time
async def test_a_crashed_inbox_stays_closed_and_its_server_app_is_forgotten() -> None:
    board = service.InboxRegistry()
    await sit(board)
    with pytest.raises(PeerError, match="has been used"):
        await sit(board, number=2)
    await asyncio.sleep(service.LINGER_S + 1)
    assert not board.certificates()


@pytest.mark.parametrize("returns", [False, True])
@skipping_time
async def test_a_client_must_return_from_its_fork_in_time(returns: bool) -> None:
    board = service.InboxRegistry()
    visits = [asyncio.create_task(sit(board, 1000))]
    await asyncio.sleep(1)
    await board.Leave(pb.LeaveRequest(desk=INVITATION.desk, client=b"other", for_good=True), None)
    await board.Leave(pb.LeaveRequest(desk=INVITATION.desk, client=b"c", visit=1), None)
    if returns:
        visits.append(asyncio.create_task(sit(board, 1000, number=2)))
    await asyncio.sleep(service.FORK_S + service.LINGER_S + 1)
    assert bool(board.certificates()) == returns
    assert visits[0].done()
