"""A client whose own peer hangs, restarts or refuses."""

from __future__ import annotations

import asyncio
import socket
import threading
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest

from flwr_gossip.server_free.errors import MailboxFull, PeerError, PeerUnreachable, WireError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client import grpc_client as link
from flwr_gossip.server_free.peers.client import local_calls as local_peer
from flwr_gossip.server_free.peers.client import (
    own_peer,
    subprocess,
)
from flwr_gossip.server_free.peers.client.interface import Notices, Publication
from flwr_gossip.server_free.peers.client.resource_cache import ResourceCache
from flwr_gossip.server_free.peers.orders import inbox
from flwr_gossip.server_free.peers.orders.invitation import Invitation
from flwr_gossip.server_free.peers.orders.stream import Content, StreamMessage
from flwr_gossip.server_free.peers.orders.stripes import encode_stripes
from flwr_gossip.server_free.peers.types import (
    FetchTimeouts,
    LeftBehind,
    Missing,
    ModelId,
    PeerInfo,
    RunContext,
    Traffic,
)
from support.scripted_peers import EOF, Call, Channel, in_turn, status
from support.skipped_time import elapsed, never, skipping_time

CONTEXT = RunContext("t", b"k" * 32, 0, "s", ("127.0.0.1:1",), first=1, last=10)
SMALL = Publication(ModelId(1, 0, 0), {"w": np.zeros(100)}, [1])
LARGE = SMALL._replace(message={"w": np.zeros(local_peer.MIN_FILE_BYTES // 8)})
INVITATION = Invitation(b"d" * 16, b"k" * 32, "certificate", 100).encode()
ATTACHED = [pb.Attached(attachment=1), EOF]


@pytest.fixture
def peer() -> Channel:
    return Channel(Attach=in_turn(ATTACHED))


@pytest.fixture
def own(peer: Channel, monkeypatch: pytest.MonkeyPatch) -> own_peer.LocalPeer:
    monkeypatch.setattr(own_peer, "open_channel", lambda address: peer)
    return own_peer.LocalPeer("127.0.0.1:1", CONTEXT, 10, 20, lambda registration: None)


@pytest.mark.parametrize(
    ("method", "arguments", "seconds"),
    [
        ("describe", (), 10),
        ("publish", (CONTEXT, [SMALL], False), 10),
        ("publish", (CONTEXT, [LARGE], False), 10),
        ("set_waiting", (True,), 10),
        ("report_missing", (CONTEXT, {}), 10),
        ("diagnose", (CONTEXT, 1, 5), 15),
    ],
)
@skipping_time
async def test_no_call_waits_for_ever(own: Any, method: str, arguments: Any, seconds: int) -> None:
    client = await own.connect()
    with pytest.raises(PeerUnreachable):
        await getattr(client, method)(*arguments)
    assert elapsed() == seconds


@pytest.mark.parametrize("code", ["NOT_FOUND", "UNAVAILABLE"])
@skipping_time
async def test_a_call_is_repeated_after_a_restart(own: Any, peer: Channel, code: str) -> None:
    peer.methods["Attach"] = in_turn(ATTACHED, [15, status("UNAVAILABLE")], ATTACHED)
    peer.methods["Wait"] = in_turn([status(code)], [pb.WaitReply()])
    await own.call(lambda client: client.set_waiting(True))
    assert len(peer.requests("Wait")) == 2
    assert peer.calls[0][2].is_cancelled


@skipping_time
async def test_the_time_for_a_restart_is_given_once(own: Any, peer: Channel) -> None:
    peer.methods.update(Attach=in_turn(ATTACHED, []), Wait=in_turn([status("UNAVAILABLE")]))
    for _ in range(2):
        with pytest.raises(PeerUnreachable):
            await own.call(lambda client: client.set_waiting(True))
        assert elapsed() == 20
    assert "does not answer" in await own.diagnose(1, 5)


@skipping_time
async def test_a_client_attaches_again_by_itself_until_it_is_closed(
    own: Any, peer: Channel
) -> None:
    (await own.connect()).ended.set()
    await asyncio.sleep(1)
    assert len(peer.requests("Attach")) == 2
    await own.disconnect(for_good=True)
    with pytest.raises(PeerError, match="was closed"):
        await own.connect()


@skipping_time
async def test_a_long_wait_is_announced_so_that_nobody_takes_it_for_work(
    own: Any, peer: Channel
) -> None:
    peer.methods["Wait"] = in_turn([pb.WaitReply()])
    with own.waiting(1), own.waiting(2):
        await asyncio.sleep(3)
    await asyncio.sleep(1)
    assert [one.waiting for one in peer.requests("Wait")] == [True, False]


@skipping_time
async def test_many_small_models_do_not_make_one_large_message(
    own: Any, peer: Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_peer, "MAX_BATCH_BYTES", 2000)
    peer.methods["PublishWhole"] = in_turn([pb.PublishReply()] * 3)
    await own.call(lambda client: client.publish(CONTEXT, [SMALL] * 5, False))
    assert [len(message) // 800 for message in peer.calls[-1][2].written] == [2, 2, 1]


@skipping_time
async def test_unreadable_keys_are_noticed_at_once(own: Any, peer: Channel, tmp_path: Path) -> None:
    file = str(tmp_path / "none.pem")
    described = pb.DescribeReply(tls=True, certfile=file, keyfile=file, ca_certfile=file)
    peer.methods["Attach"] = in_turn([pb.Attached(peer=described), EOF])
    with pytest.raises(PeerError, match="cannot read"):
        await own.connect()


def test_an_inbox_does_not_wait_in_silence(peer: Channel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inbox, "open_channel", lambda address: peer)
    monkeypatch.setattr(inbox, "RETRY_S", 0.0)
    peer.close = AsyncMock()
    peer.methods["Leave"] = in_turn([pb.LeaveReply()])
    with pytest.raises(PeerUnreachable, match="no answer"):
        inbox.OrderInbox("127.0.0.1:1", INVITATION, timeout_s=0)
    assert peer.close.called
    peer.methods["Sit"] = in_turn([pb.Envelope(), OverflowError()])
    with (
        inbox.OrderInbox("127.0.0.1:1", INVITATION, timeout_s=120) as opened,
        pytest.raises(WireError, match="cannot be read"),
    ):
        opened.next(15)
    with pytest.raises(PeerError, match="is closed"):
        opened.report(1, b"lost")


@skipping_time
async def test_calls_that_notice_the_same_restart_attach_once(own: Any) -> None:
    old = await own.connect()
    first, second = await asyncio.gather(own.connect(old), own.connect(old))
    assert first is second is not old


def test_a_peer_that_has_forgotten_the_run_is_not_called_unreachable() -> None:
    error = local_peer.own_peer_error("127.0.0.1:1", status("NOT_FOUND", "unknown run"))
    assert str(error) == "unknown run"


@skipping_time
async def test_a_model_is_streamed_if_the_peer_offers_no_file(own: Any, peer: Channel) -> None:
    peer.methods.update(HandOver=in_turn([Mock(paths=[])]), Publish=in_turn([pb.PublishReply()]))
    (await own.connect())._takes_files = True
    await own.call(lambda client: client.publish(CONTEXT, [LARGE], False))
    assert [name for name, _, _ in peer.calls[-2:]] == ["HandOver", "Publish"]


@skipping_time
async def test_a_refusal_before_the_first_write_keeps_its_reason(
    own: Any, peer: Channel, monkeypatch: pytest.MonkeyPatch
) -> None:
    peer.methods["HandOver"] = in_turn([status("RESOURCE_EXHAUSTED", "no room")])
    (await own.connect())._takes_files = True
    monkeypatch.setattr(Call, "write", AsyncMock(side_effect=asyncio.InvalidStateError))
    with pytest.raises(MailboxFull, match="no room"):
        await own.call(lambda client: client.publish(CONTEXT, [LARGE], False))


@skipping_time
async def test_a_client_that_cannot_work_does_not_stay_attached(own: Any, peer: Channel) -> None:
    own._register = Mock(side_effect=PeerError("unreadable key"))
    with pytest.raises(PeerError):
        await own.connect()
    assert peer.calls[0][2].is_cancelled


@pytest.mark.usefixtures("own")
def test_a_refused_client_closes_its_connections_and_the_inherited_ones(peer: Channel) -> None:
    peer.methods["Attach"], peer.close = in_turn([status("FAILED_PRECONDITION")]), AsyncMock()
    nodes = AsyncMock()
    spares = Mock(take=lambda kind: Mock(local="127.0.0.1:1", hand_over=lambda: (None, nodes)))
    with pytest.raises(PeerError):
        link.GrpcPeerClient("127.0.0.1:1", CONTEXT, timeout_s=120, return_s=120, spares=spares)
    assert nodes.close.called and peer.close.called and not spares.put.called


@pytest.mark.usefixtures("own")
def test_connections_that_another_thread_waits_on_are_not_passed_on(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spares = Mock(take=lambda kind: None)
    with link.GrpcPeerClient("127.0.0.1:1", CONTEXT, timeout_s=120, return_s=120, spares=spares):
        monkeypatch.setattr(link.ForkSafeLoop, "is_idle", False)
    assert not spares.put.called


@pytest.mark.parametrize("opens", [False, True])
def test_an_order_that_lacks_a_stripe_blocks_nothing_and_leaves_nothing_open(
    peer: Channel, monkeypatch: pytest.MonkeyPatch, opens: bool
) -> None:
    monkeypatch.setattr(inbox, "open_channel", lambda address: peer)
    peer.methods.update(Sit=in_turn([pb.Envelope()]), Leave=in_turn([pb.LeaveReply()]))
    stripe = Mock(_next_message=Mock(side_effect=[None] * 9))
    stripes = Mock(side_effect=[stripe, stripe if opens else MailboxFull("no room")])
    with inbox.OrderInbox("127.0.0.1:1", INVITATION, timeout_s=120) as opened:
        monkeypatch.setattr(inbox, "OrderInbox", stripes)
        opened._orders.append(StreamMessage(Content.STRIPED, 1, encode_stripes([b"a", b"b"])))
        with nullcontext() if opens else pytest.raises(MailboxFull):
            assert opened.next(0) is None
    assert stripe.close.called


# ----- the process in between, with overlap


class ChildThread:
    """Stands in for the child process, which would take a second to start."""

    is_ours = is_alive = True
    answers = True

    def __init__(self) -> None:
        self.control, theirs = socket.socketpair()
        threading.Thread(target=self._serve, args=[theirs], daemon=True).start()

    def _serve(self, control: socket.socket) -> None:
        child = subprocess._Child()
        with control:
            while files := socket.recv_fds(control, 1, 1)[1]:
                with socket.socket(fileno=files[0]) as line:
                    if self.answers:
                        child.answer(line)
                    else:
                        line.recv(1 << 16)

    def close(self) -> None:
        self.is_alive = False
        self.control.close()


@pytest.fixture
def connect(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Any:
    if not hasattr(socket, "send_fds"):
        pytest.skip("needs Unix sockets")
    inner = Mock(
        context=CONTEXT, info=PeerInfo("", "", 0, False), traffic=Traffic(), known_missing={}
    )
    inner.close.return_value = None
    inner.publish.side_effect = MailboxFull("no room")
    monkeypatch.setattr(subprocess, "GrpcPeerClient", Mock(return_value=inner))
    monkeypatch.setattr(subprocess, "_ChildProcess", ChildThread)
    spares = ResourceCache()
    request.addfinalizer(spares.close)
    return partial(
        subprocess.PeerClientProcess, "", CONTEXT, timeout_s=1, return_s=1, spares=spares
    )


def test_a_message_that_is_cut_short_is_an_error() -> None:
    with pytest.raises(EOFError):
        subprocess._receive(Mock(recv_into=Mock(side_effect=[4, 0])), int)


def test_no_child_outlives_its_use_and_a_fork_does_not_end_it(connect: Any) -> None:
    with connect() as first, connect() as second, connect(spares=None) as third:
        third._child.is_ours = False
        third.close()
        assert third._child.is_alive
        third._child.is_ours = True
    first.close()
    assert [one._child.is_alive for one in (first, second, third)] == [True, False, False]
    subprocess.GrpcPeerClient.side_effect = PeerUnreachable("down")
    with pytest.raises(PeerUnreachable):
        connect()
    assert not first._child.is_alive


def test_an_error_in_the_child_reaches_the_caller_and_ends_the_child(connect: Any) -> None:
    with pytest.raises(MailboxFull, match="no room"), connect() as client:
        client.publish(*SMALL)
    assert not client._child.is_alive
    with pytest.raises(PeerError, match="is closed"):
        client.begin_training()


def test_the_child_learns_before_each_fetch_whom_the_serverapp_does_not_hear(connect: Any) -> None:
    def fetch_each(*_):
        seen.append(subprocess.GrpcPeerClient.call_args.kwargs["notices"].unheard())
        yield SMALL[1]

    seen, unheard = [], set()
    subprocess.GrpcPeerClient.return_value.fetch_each = fetch_each
    with connect(notices=Notices(unheard=lambda: unheard)) as client:
        client.fetch([SMALL[0]], FetchTimeouts())
        unheard.add(2)
        client.fetch([SMALL[0]], FetchTimeouts())
    assert seen == [set(), {2}]


@pytest.fixture(params=[link.GrpcPeerClient, subprocess.PeerClientProcess])
def either_client(own: Any, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Any:
    """Make a real client among five nodes, with or without the process in between."""
    if request.param is subprocess.PeerClientProcess and not hasattr(socket, "send_fds"):
        pytest.skip("needs Unix sockets")
    monkeypatch.setattr(subprocess, "_ChildProcess", ChildThread)
    context = replace(CONTEXT, addresses=CONTEXT.addresses * 5)
    return partial(request.param, "127.0.0.1:1", context, timeout_s=120, return_s=120)


def test_the_traffic_names_the_silent_holders(either_client, monkeypatch):
    async def fetch(peers, requested, timeouts):
        kind = kinds[requested.id.node]
        return Missing(requested.id, kind, "as scripted") if kind else SMALL.message

    kinds = ["silent", "silent", "unreachable", "late", ""]  # the first is the own peer
    monkeypatch.setattr(link.NodePeers, "fetch", fetch)
    with either_client() as client:
        assert client.traffic.silent == ()
        client.fetch([ModelId(1, node, node) for node in range(5)], FetchTimeouts())
        kinds[1] = ""
        client.fetch([ModelId(2, 1, 1)], FetchTimeouts())
        traffic = client.traffic
    assert sorted(traffic.silent) == [1, 2]
    assert sorted(traffic.followed_by(Traffic(silent=(2, 4))).silent) == [1, 2, 4]


@pytest.mark.parametrize(
    ("method", "arguments"), [("fetch", ([ModelId(1, 1, 1)], FetchTimeouts())), ("probe", ([1],))]
)
def test_a_dismissal_ends_a_wait(either_client, monkeypatch, method, arguments):
    async def wait(*_):
        failed.side_effect = LeftBehind("the ServerApp went on without it")
        await never()

    failed = Mock(return_value=frozenset())
    monkeypatch.setattr(link, "LONG_WAIT_S", 0.01)
    monkeypatch.setattr(link.NodePeers, method, wait)
    with pytest.raises(LeftBehind), either_client(notices=Notices(failed=failed)) as client:
        getattr(client, method)(*arguments)


def test_a_fetch_that_is_left_unfinished_is_cancelled_and_spares_the_child(connect, monkeypatch):
    def fetch_each(wants, *_):
        try:
            yield from (SMALL[1] for _ in wants)
        finally:
            ended.append(len(wants))

    ended = []
    monkeypatch.setattr(subprocess, "_GIVE_UP_S", 120.0)
    subprocess.GrpcPeerClient.return_value.fetch_each = fetch_each
    with connect() as client:
        next(client.fetch_each([SMALL[0]] * 3, FetchTimeouts()))
        assert ended == [3]
        assert len(client.fetch([SMALL[0]] * 2, FetchTimeouts())) == 2
    assert client._child.is_alive


def test_a_dead_child_is_reported_and_not_used_again(connect: Any) -> None:
    with connect() as client:
        pass
    client._child.close()
    with connect() as client:
        client._child.answers = False
        with pytest.raises(PeerError, match="has ended"):
            client.begin_training()
    assert not client._child.is_alive


@pytest.mark.parametrize(("parent", "reads"), [(7, 1), (1, 0)], ids=["closed", "killed"])
def test_a_child_ends_with_its_parent(
    monkeypatch: pytest.MonkeyPatch, parent: int, reads: int
) -> None:
    receive = Mock(side_effect=[(b"", [])])
    monkeypatch.setattr(subprocess, "socket", Mock(recv_fds=receive))
    monkeypatch.setattr(subprocess, "sys", Mock(argv=["child", "7"]))
    monkeypatch.setattr(subprocess, "os", Mock(getppid=lambda: parent))
    subprocess.main()
    assert subprocess.os._exit.called and receive.call_count == reads
