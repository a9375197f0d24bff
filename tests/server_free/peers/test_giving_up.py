"""When a client gives up on a model or asks again, with scripted peers."""

from __future__ import annotations

import asyncio
import socket
import ssl
import zlib
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, Mock

import grpc
import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.auth import NONCE_BYTES
from flwr_gossip.server_free.peers.client import node_peers, probe, receive
from flwr_gossip.server_free.peers.client.channels import Target
from flwr_gossip.server_free.peers.client.fetch import Fetch, FetchState, RequestedModel
from flwr_gossip.server_free.peers.client.missing import MissingNodes
from flwr_gossip.server_free.peers.client.redial import RedialingChannel
from flwr_gossip.server_free.peers.types import (
    WIRE_VERSION,
    FetchTimeouts,
    Kind,
    Missing,
    ModelId,
    RunContext,
    TlsFiles,
)
from support.scripted_peers import EOF, Channel, in_turn, status
from support.skipped_time import elapsed, skipping_time, stand_still

TIMEOUTS = FetchTimeouts(silence_s=10, start_s=20, ceiling_s=40, transfer_s=40)
ADDRESSES = tuple(f"127.0.0.1:{port}" for port in range(1, 5))
CHUNK = bytes(1024)
TENSOR = pb.Tensor(name="w", dtype="float32", shape=[1024])
HEADER = pb.FetchFrame(
    header=pb.Header(nbytes=4096, tensors=[TENSOR], chunk_bytes=1024, crc32=[zlib.crc32(CHUNK)] * 4)
)
MODEL = [HEADER, *[CHUNK] * 4, EOF]
FLIPPED = [HEADER, b"1" + CHUNK[1:], *[CHUNK] * 3, EOF]
STALLED = [HEADER, CHUNK]
TRICKLE = [HEADER, *[6, CHUNK] * 4, EOF]
CHALLENGE = [pb.FetchFrame(challenge=bytes(NONCE_BYTES))]
DOWN = [status("UNAVAILABLE")]
HERE = [pb.ProbeReply(protocol=WIRE_VERSION)]


def heartbeats(count: int = 100, missing: Any = None, **state: Any) -> list[Any]:
    return [pb.FetchFrame(not_ready=pb.State(**state), known_missing=missing), 2] * count


def absent(kind: str) -> list[Any]:
    return [pb.FetchFrame(absent=pb.Absent(kind=kind))]


def relays(*closed: int, starting: Any = ()) -> Any:
    return SimpleNamespace(closed=closed, indirect=(), starting=starting, start_s=60.0)


class Site:
    """The client of node 0, and its own peer. The other three are silent unless scripted."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.others = [Channel() for _ in ADDRESSES]
        self.tunnel = Channel()
        self.diagnosis = "timed-out"
        self.relay_problem = ""
        self.unheard: set[int] = set()
        self.told: list[Any] = []
        self.window = receive.ReceiveWindow()
        info = SimpleNamespace(tls_files=None)
        self.registration = SimpleNamespace(info=info, max_bytes=4096, gateway="gateway")
        patch.setattr(node_peers, "open_node_channel", self._dial)
        patch.setattr(probe, "diagnose", lambda *_: (self.diagnosis, "as scripted"))

    def start(self, *scripts: Any, **fields: Any) -> None:
        """Let node 1 answer fetches with the scripts."""
        self.others[1].methods["Fetch"] = in_turn(*scripts)
        context = RunContext("t", b"k" * 32, 0, "s", ADDRESSES, first=1, last=10, **fields)
        self.missing = MissingNodes(
            context, lambda *news: self.told.append(news), lambda: self.unheard
        )
        self.shared = FetchState(context, self.missing)
        self.client: Any = node_peers.NodePeers(context, self, self.shared)

    def answer_probes(self, script: Any, *nodes: int) -> None:
        for node in nodes:
            self.others[node].methods["Probe"] = in_turn(script)

    async def fetch(
        self, round: int = 1, node: int = 1, position: int = 0, kind: Kind = Kind.HALF_STEP
    ) -> tuple[str, int]:
        """Return "model" or why it is missing, and the time."""
        wanted = RequestedModel(ModelId(round, node, node, kind), 0, self.window, position, {})
        answer = await self.client.fetch(wanted, TIMEOUTS)
        return answer.kind if isinstance(answer, Missing) else "model", elapsed()

    @property
    def num_requests(self) -> int:
        return len(self.others[1].requests("Fetch"))

    def _dial(self, target: Any, tls: Any) -> Channel:
        return self.tunnel if target.gateway else self.others[ADDRESSES.index(target.address)]

    # ----- as the own peer

    async def connect(self) -> None:
        pass

    async def diagnose(self, node: int, within_s: float) -> str:
        return self.relay_problem


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> Site:
    return Site(monkeypatch)


# ----- one fetch

HOLDERS = {
    "silent": ([[]], "silent", 10),
    "down": ([DOWN], "unreachable", 10),
    "restarted": ([DOWN, DOWN, MODEL], "model", 0),
    "refusing": ([[status("PERMISSION_DENIED")], MODEL], "refused", 0),
    "overloaded": ([[status("RESOURCE_EXHAUSTED")]], "late", 20),
    "training": ([heartbeats(15, started=True) + MODEL], "model", 30),
    "hanging": ([heartbeats(started=True)], "late", 40),
    "waiting for ever": ([heartbeats(started=True, waiting=True)], "late", 84),
    "not starting": ([heartbeats()], "not-started", 20),
    "leaving": ([heartbeats(1, started=True) + heartbeats()], "gone", 12),
    "leaving late": ([heartbeats(18, started=True) + heartbeats()], "late", 40),
    "without an answer": ([[EOF], MODEL], "damaged", 0),
    "damaged once": ([FLIPPED, MODEL], "model", 0),
    "damaged twice": ([FLIPPED, STALLED + DOWN, MODEL], "model", 0),
    "damaged three times": ([FLIPPED, FLIPPED, FLIPPED, MODEL], "damaged", 0),
    "cut short": ([[*STALLED, EOF]], "damaged", 0),
    "breaking": ([STALLED + DOWN], "damaged", 0),
    "stalled": ([STALLED, MODEL], "silent", 10),
    "trickling": ([TRICKLE], "late", 20),
    "one challenge": ([CHALLENGE, MODEL], "model", 0),
    "many challenges": ([*[CHALLENGE] * 3, MODEL], "damaged", 0),
    "causing any error": ([[OverflowError()]], "damaged", 0),
}


@pytest.mark.parametrize("holder", HOLDERS)
@skipping_time
async def test_each_fault_of_a_holder_costs_a_limited_time(site: Site, holder: str) -> None:
    scripts, kind, seconds = HOLDERS[holder]
    site.start(*scripts)
    assert await site.fetch() == (kind, seconds)
    assert all(call.is_cancelled for name, _, call in site.others[1].calls if name == "Fetch")


@skipping_time
async def test_a_short_timeout_leaves_time_for_ten_requests(site: Site, monkeypatch) -> None:
    monkeypatch.setitem(globals(), "TIMEOUTS", replace(TIMEOUTS, silence_s=0.8))
    site.start(*[DOWN] * 9, MODEL)
    assert (await site.fetch())[0] == "model"


@pytest.mark.parametrize(("max_bytes", "max_tensors"), [(4095, 1), (4096, 0)])
@skipping_time
async def test_too_large_a_model_is_refused(site: Site, max_bytes: int, max_tensors: int) -> None:
    site.registration.max_bytes = max_bytes
    site.start(MODEL, max_tensors=max_tensors)
    assert await site.fetch() == ("damaged", 0)


@pytest.mark.parametrize(
    ("scripts", "expected"),
    [
        ([[], MODEL], ("model", 3)),
        ([[]], ("silent", 10)),
        ([STALLED, STALLED, MODEL], ("model", 20)),
        ([STALLED, STALLED, STALLED, MODEL], ("silent", 30)),
        ([[*STALLED, 5, *DOWN]] * 2 + [MODEL], ("model", 10)),
        ([TRICKLE, MODEL], ("late", 20)),
    ],
)
@skipping_time
async def test_a_fetch_moves_to_a_new_connection_but_not_for_ever(
    site: Site, scripts: Any, expected: Any
) -> None:
    site.start(*scripts)
    site.answer_probes(HERE, 1)
    assert await site.fetch() == expected


@skipping_time
async def test_a_reader_that_stood_still_does_not_blame_the_holder(site: Site) -> None:
    site.start([], [1, *MODEL])
    asyncio.get_running_loop().call_later(1, stand_still, 29)
    assert await site.fetch() == ("model", 31)


@skipping_time
async def test_a_model_waits_for_room_and_that_is_no_silence(site: Site) -> None:
    site.start([1, *MODEL])
    assert site.window.try_acquire(0, receive.WINDOW_BYTES)
    fetch = asyncio.create_task(site.fetch(position=1))
    await asyncio.sleep(30)
    site.window.release(0)
    site.window.notify()
    assert await fetch == ("model", 31)
    assert site.num_requests == 2


@skipping_time
async def test_the_chunks_of_one_model_show_that_the_next_may_still_come(site: Site) -> None:
    site.start([HEADER, *[4, CHUNK] * 4, EOF], [17, *MODEL])
    assert await asyncio.gather(site.fetch(1), site.fetch(2)) == [("model", 16), ("model", 17)]


@skipping_time
async def test_a_peer_without_the_member_list_gets_the_time_to_start(site: Site) -> None:
    site.registration.info.tls_files = TlsFiles("", "", self_made=True)
    site.diagnosis = probe.NOT_INTRODUCED
    site.start(DOWN)
    assert await site.fetch() == ("not-started", 20)


@skipping_time
async def test_a_state_from_the_own_peer_may_be_larger_than_a_model(site: Site) -> None:
    site.registration.max_bytes = 1
    site.start([])
    site.address = ADDRESSES[0]
    site.channel = RedialingChannel(lambda: Channel(Fetch=in_turn(MODEL)))
    wanted = RequestedModel(ModelId(1, 0, 0, Kind.STATE), 0, site.window, 0, {})
    assert not isinstance(await site.client.fetch(wanted, TIMEOUTS), Missing)


@skipping_time
async def test_a_mere_look_for_a_small_model_does_not_wait(site: Site) -> None:
    site.start(heartbeats(started=True))
    site.shared.small.add(ADDRESSES[1])
    wanted = RequestedModel(ModelId(1, 1, 1), 0, site.window, 0, {})
    answer = await site.client.fetch(wanted, replace(TIMEOUTS, ceiling_s=1e-6))
    assert answer.kind == "late" and elapsed() < 3


@skipping_time
async def test_a_report_does_not_end_a_transfer_that_queues_behind_another(site: Site) -> None:
    site.start([HEADER, *[4, CHUNK] * 4, EOF], [HEADER, 17, *MODEL[1:]])
    asyncio.get_running_loop().call_later(1, site.missing.add, {1: "dead"})
    assert await asyncio.gather(site.fetch(1), site.fetch(2)) == [("model", 16), ("model", 17)]


@skipping_time
async def test_a_chunk_does_not_revive_a_request_that_has_just_timed_out() -> None:
    fetch = Mock(_transfer_ends_at=1e9, deadline=Mock(timeouts=TIMEOUTS))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1) as timer:
            await asyncio.sleep(2)
    Fetch._on_chunk(fetch, fetch._connection, timer)
    assert not fetch.deadline.restart_silence.called


@skipping_time
async def test_the_own_peer_is_never_thought_to_lack_the_member_list() -> None:
    fetch = Mock(target=None)
    assert not await Fetch._awaits_members(fetch, status("UNAVAILABLE"))


@skipping_time
async def test_of_several_new_connections_only_the_first_to_answer_takes_over() -> None:
    slow, fast = (Channel(Probe=in_turn([seconds, *HERE])) for seconds in (2, 1))
    channel = RedialingChannel(Mock(side_effect=[Channel(), PeerError("no key"), slow, fast]))
    await asyncio.gather(*(channel._try_to_replace(channel.channel, 10) for _ in range(3)))
    assert channel.channel.channel is fast


# ----- what a client remembers of missing nodes


@skipping_time
async def test_a_hanging_node_costs_its_time_only_once(site: Site) -> None:
    site.start(heartbeats(started=True))
    assert await site.fetch(1) == await site.fetch(2) == ("late", 40)


@pytest.mark.parametrize(("beats", "last"), [(15, "model"), (25, "late")])
@skipping_time
async def test_only_slow_rounds_use_up_the_time_of_a_segment(
    site: Site, beats: int, last: str
) -> None:
    site.start(heartbeats(beats, started=True, waiting=True) + MODEL)
    assert [await site.fetch(round) for round in (1, 2, 3, 4)][-1][0] == last


@skipping_time
async def test_a_dead_node_is_asked_briefly_and_seldom_until_it_is_back(site: Site) -> None:
    site.start([], heartbeats(3, started=True) + MODEL, known={1: "dead"})
    assert await site.fetch() == await site.fetch() == ("known", 2)
    await asyncio.sleep(11)
    assert await site.fetch() == ("model", 19)
    assert site.told == [({}, [1])]


@pytest.mark.parametrize(
    ("script", "unheard", "expected"),
    [
        ([], set(), ("known", 3)),
        ([], {1}, ("known", 1)),
        ([*STALLED, 5, *MODEL[2:]], set(), ("model", 5)),
        ([2, *heartbeats(5), *MODEL], set(), ("model", 12)),  # it may just be starting
        ([2, *heartbeats(started=True, working_s=35)], set(), ("known", 2)),
    ],
)
@skipping_time
async def test_a_report_ends_the_wait_for_a_node_without_progress(
    site: Site, script: Any, unheard: set[int], expected: Any
) -> None:
    site.start(script)
    site.unheard = unheard
    asyncio.get_running_loop().call_later(1, site.missing.add, {1: "dead"})
    assert await site.fetch() == expected


@skipping_time
async def test_nobody_waits_for_a_node_that_the_server_app_has_given_up(site: Site) -> None:
    site.start(heartbeats())
    site.missing.note_failed({1})
    assert await site.fetch() == ("not-started", 0)
    site.start(heartbeats(), known={1: "absent"})
    assert await site.fetch() == ("known", 0)
    site.start(MODEL, cut={1: "removed"})
    assert await site.fetch() == ("known", 0)


@pytest.mark.parametrize("kind", [Kind.HALF_STEP, Kind.PART])
@skipping_time
async def test_a_void_model_is_not_fetched_but_a_later_one_is(site: Site, kind: Kind) -> None:
    site.start(MODEL, void={1: 3, 2: 9})
    assert await site.fetch(2, kind=kind) == await site.fetch(3, kind=kind) == ("known", 0)
    assert site.num_requests == 0
    assert await site.fetch(4, kind=kind) == ("model", 0)


@pytest.mark.parametrize(("round", "kind"), [(0, Kind.HALF_STEP), (3, Kind.MEAN)])
@skipping_time
async def test_only_trained_models_are_void(site: Site, round: int, kind: Kind) -> None:
    site.start(MODEL, void={1: 3})
    assert await site.fetch(round, kind=kind) == ("model", 0)


@skipping_time
async def test_rumours_about_working_or_invented_nodes_are_ignored(site: Site) -> None:
    site.start(heartbeats(1, dict.fromkeys([-1, 0, 2, 3, 4], "dead")) + MODEL)
    site.others[2].methods["Fetch"] = in_turn(heartbeats(1, started=True) + MODEL)
    await site.fetch(node=2)
    await site.fetch()
    assert site.told == [({3: "dead"}, [])]
    assert not site.missing.add({2: "no route"}, only_here=True)


# ----- probes and routes


@pytest.mark.parametrize(
    ("script", "diagnosis", "kinds", "seconds"),
    [
        ([], "failed", ["timed-out"], 10),
        (DOWN, "refused", ["refused"], 0),
        (DOWN, probe.NOT_INTRODUCED, [], 0),
        ([status("UNIMPLEMENTED")], "failed", ["version"], 0),
        ([pb.ProbeReply(protocol=WIRE_VERSION + 1)], "", ["version"], 0),
        ([pb.ProbeReply(protocol=WIRE_VERSION, kind="invented")], "", ["failed"], 0),
        ([OverflowError()], "", ["failed"], 0),
    ],
)
@skipping_time
async def test_a_probe_ends_with_a_diagnosis(
    site: Site, script: Any, diagnosis: str, kinds: list[str], seconds: int
) -> None:
    site.start([])
    site.diagnosis = diagnosis
    site.answer_probes(script, 1)
    assert [one.kind for one in await site.client.probe([1], 10)] == kinds
    assert elapsed() == seconds


@pytest.mark.parametrize(("problem", "kind"), [("", "model"), ("it is down", "unreachable")])
@skipping_time
async def test_a_working_relay_replaces_a_broken_way(site: Site, problem: str, kind: str) -> None:
    site.start(DOWN, relays=relays())
    site.others[1].methods["Probe"] = in_turn(HERE, [])
    site.tunnel.methods["Fetch"] = in_turn([15, *MODEL])  # a relay gets time for a restart
    site.relay_problem = problem
    assert (await site.fetch())[0] == kind


@skipping_time
async def test_a_probe_waits_a_limited_time_for_a_relay(site: Site) -> None:
    site.start([], relays=relays(1))
    site.relay_problem = "it is down"
    (found,) = await site.client.probe([1], 10)
    assert (found.kind, found.reason, elapsed()) == ("no-relay", "it is down", 18)


@pytest.mark.parametrize(
    ("error", "kind", "text"),
    [
        (ssl.SSLCertVerificationError(), "certificate", "another key"),
        (ConnectionResetError(), "certificate", "handshake failed"),
        (TimeoutError(), "timed-out", "firewall"),
        (OSError(), "no-route", "cannot be reached"),
    ],
)
def test_a_failed_handshake_is_no_sign_of_life(
    monkeypatch: pytest.MonkeyPatch, error: Exception, kind: str, text: str
) -> None:
    monkeypatch.setattr(probe, "_open_socket", MagicMock())
    monkeypatch.setattr(probe, "name_of", str)
    monkeypatch.setattr(
        ssl, "create_default_context", lambda **_: Mock(wrap_socket=Mock(side_effect=error))
    )
    found = probe.diagnose(Target(ADDRESSES[0]), TlsFiles("", "", self_made=True), 1)
    assert found[0] == kind and text in found[1]


@pytest.mark.parametrize("address", ["", "localhost:1"])
def test_an_unusable_address_is_a_diagnosis(monkeypatch: pytest.MonkeyPatch, address: str) -> None:
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    assert probe.diagnose(Target(address), None, 1)[0] == "no-such-name"


@pytest.mark.parametrize(("failed", "seconds"), [(set(), 60), ({1}, 0)])
@skipping_time
async def test_a_starting_site_gets_time_to_reach_its_relay(
    site: Site, failed: set[int], seconds: int
) -> None:
    site.start([], relays=relays(1, starting=[1]))
    site.client.routes._started_at = asyncio.get_running_loop().time()
    site.relay_problem = "it has not registered"
    site.missing.note_failed(failed)
    site.tunnel.methods["Fetch"] = in_turn(MODEL)
    assert await site.fetch() == ("model", seconds)


@pytest.mark.parametrize(("state", "seconds"), [("CONNECTING", 10.5), ("TRANSIENT_FAILURE", 0.5)])
@skipping_time
async def test_a_site_at_the_relay_is_not_awaited_if_its_tunnel_never_opens(site, state, seconds):
    site.tunnel.state = grpc.ChannelConnectivity[state]
    site.start([], relays=relays(1, starting=[1]))
    site.client.routes._started_at = asyncio.get_running_loop().time()
    site.tunnel.methods["Fetch"] = in_turn(MODEL)
    assert await site.fetch() == ("model", pytest.approx(seconds, abs=0.6))


@skipping_time
async def test_a_silence_in_a_tunnel_names_the_problem_of_the_relay(site: Site) -> None:
    site.start([], relays=relays(1))
    site.relay_problem = "it is down"
    answer = await site.client.fetch(
        RequestedModel(ModelId(1, 1, 1), 0, site.window, 0, {}), TIMEOUTS
    )
    assert answer.reason.endswith("; it is down")


def test_a_closed_port_is_told_from_a_broken_network(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "_open_socket", Mock(side_effect=ConnectionRefusedError))
    assert probe.diagnose(Target(ADDRESSES[0]), None, 1)[0] == "refused"
