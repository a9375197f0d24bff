"""Whom a peer serves, forwards for and obeys, and how long it waits; without a network."""

import asyncio
import math
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import grpc
import numpy as np
import pytest

from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.auth import fingerprint, make_token
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.server_free.peers.persistent_calls import WRITE_TIMEOUT_S
from flwr_gossip.server_free.peers.server import network_service, training_state
from flwr_gossip.server_free.peers.server.limits import Refusal
from flwr_gossip.server_free.peers.server.mailbox import Mailbox
from flwr_gossip.server_free.peers.server.network_service import NetworkService
from flwr_gossip.server_free.peers.server.prometheus import Monitor
from flwr_gossip.server_free.peers.types import (
    WIRE_VERSION,
    Kind,
    ModelId,
    RunContext,
    TlsFiles,
    final_id,
)
from flwr_gossip.server_free.peers.wire import fetch_request, unpack
from flwr_gossip.server_free.sites.membership import Membership
from support.skipped_time import never, now, skipping_time

KEY, FIRST, SECOND = b"k" * 32, ModelId(1, 0, 0), ModelId(2, 0, 0)
MODEL = encode({"w": np.arange(3.0)})
ADDRESSES = ("a.invalid:1", "b.invalid:1", "c.invalid:1")
SECRET, SERVER = make_key()
MEMBERS = Membership(1, ("a", "b", "c"))
OWN_KEYS, WITH_CA = TlsFiles("", "", self_made=True), TlsFiles("", "", "ca")


class Caller:
    """Stands in for gRPC's context of a call, by default one of node 1."""

    def __init__(self, name=b"b"):
        self.name, self.got = name, []

    def auth_context(self):
        return {
            "x509_pem_cert": [self.name],
            "x509_subject_alternative_name": [self.name + b".invalid"],
        }

    def peer(self):
        return "caller"

    def time_remaining(self):
        return 1e9

    async def write(self, frame):
        self.got.append(frame)

    @property
    def is_served(self):
        return any(isinstance(frame, bytes) for frame in self.got)


@pytest.fixture
def peer():
    box = Mailbox()
    box.open("t", KEY, ADDRESSES, members=MEMBERS)
    box.put("t", FIRST, MODEL, [1])
    return NetworkService(box, Monitor(None))


def changed(message, **changes):
    for name, value in changes.items():
        setattr(message, name, value)
    return message


def request(peer, id=FIRST, node=1, key=KEY, **changes):
    run = RunContext("t", key, node, "s", ADDRESSES[:1], members=MEMBERS)
    return changed(fetch_request(run, id, 10.0, peer.challenge.value), **changes)


def remove(peer, node):
    peer.mailbox.open("t", KEY, members=replace(MEMBERS, version=2, removed=frozenset([node])))


async def is_served(service, asked, name=b"b"):
    await service.Fetch(asked, caller := Caller(name))
    return caller.is_served


async def refusal(service, asked, caller=None):
    caller = caller or Caller()
    with pytest.raises(Refusal) as refused:
        await service.Fetch(asked, caller)
    assert not caller.is_served
    return str(refused.value)


@skipping_time
async def test_a_forged_request_does_not_use_up_the_token_of_the_real_one(peer):
    asked = request(peer)
    assert "not valid" in await refusal(peer, changed(asked, requester=2))
    assert await is_served(peer, changed(asked, requester=1))
    assert "used before" in await refusal(peer, asked)


@pytest.mark.parametrize("tls", [OWN_KEYS, WITH_CA])
@skipping_time
async def test_a_reader_needs_the_certificate_of_its_own_node(peer, tls):
    peer.tls = tls
    assert "certificate" in await refusal(peer, request(peer), Caller(b"c"))
    of_server = "ServerApp" if tls is WITH_CA else "certificate"
    assert of_server in await refusal(peer, request(peer), Caller(SERVER))
    assert await is_served(peer, request(peer))


@skipping_time
async def test_invalid_requests_are_refused(peer):
    assert "no node 3" in await refusal(peer, request(peer, node=3))
    assert "upgrade this peer" in await refusal(peer, request(peer, protocol=WIRE_VERSION + 1))
    for kind in (Kind.ACCOUNT, Kind.STATE, Kind.INVENTORY):
        assert "only the node itself" in await refusal(peer, request(peer, ModelId(0, 0, 0, kind)))
    for wrong in ({"round": -1}, {"slot": -1}, {"node": -2}, {"kind": "other"}):
        changed((asked := request(peer)).id, **wrong)
        assert "token" not in await refusal(peer, asked)


@skipping_time
async def test_a_removal_holds_for_waiting_readers_and_a_late_client_cannot_undo_it(peer):
    asyncio.get_running_loop().call_later(3, remove, peer, 1)
    assert "removed" in await refusal(peer, request(peer, SECOND))
    peer.mailbox.open("t", KEY, members=MEMBERS)
    assert "removed" in await refusal(peer, request(peer))
    assert peer.mailbox.trainings.certificates() == {"a", "c"}


@skipping_time
async def test_a_reader_of_a_newer_member_list_waits_for_that_list(peer):
    waiting = asyncio.create_task(is_served(peer, request(peer, node=3, members_version=2)))
    await asyncio.sleep(3)
    assert not waiting.done()
    peer.mailbox.open("t", KEY, (*ADDRESSES, "d.invalid:1"), members=replace(MEMBERS, version=2))
    assert await waiting


@skipping_time
async def test_a_stranger_waits_for_a_limited_time_and_then_frees_its_place(peer, monkeypatch):
    monkeypatch.setattr(network_service, "MAX_STRANGERS", 1)
    monkeypatch.setattr(network_service, "STRANGER_WAIT_S", 2.0)
    await peer.Ask(request(peer, key=b"o" * 32), Caller())
    assert now() == 0
    for caller in (Caller(), Caller()):
        asked = request(peer, key=b"o" * 32, silence_s=0)
        assert "not registered here within" in await refusal(peer, asked, caller)
        assert len(caller.got) < 12


@skipping_time
async def test_one_stranger_too_many_is_refused_and_logged(peer, monkeypatch, caplog):
    monkeypatch.setattr(network_service, "MAX_STRANGERS", 1)
    monkeypatch.setattr(network_service, "STRANGER_WAIT_S", 2.0)
    strangers = (refusal(peer, request(peer, key=b"o" * 32)) for _ in range(2))
    _, second, member = await asyncio.gather(*strangers, is_served(peer, request(peer)))
    assert "already wait" in second and second in caplog.text and member


@pytest.mark.parametrize(("silence_s", "count"), [(1e-3, 40), (2, 4), (1e9, 2), (math.nan, 2)])
@skipping_time
async def test_heartbeats_follow_the_readers_timeout_within_bounds(peer, silence_s, count):
    caller = Caller()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(peer.Fetch(request(peer, SECOND, silence_s=silence_s), caller), 1.99)
    assert len(caller.got) == count


@skipping_time
async def test_a_reader_that_stops_or_leaves_is_cut_off_and_its_model_stays(peer):
    assert "no data" in await refusal(peer, request(peer), changed(Caller(), write=never))
    assert now() == WRITE_TIMEOUT_S
    gone = changed(Caller(), write=AsyncMock(side_effect=[None, grpc.aio.InternalError]))
    with pytest.raises(asyncio.CancelledError):
        await peer.Fetch(request(peer), gone)
    assert not await is_served(peer, request(peer, room=1))
    peer.mailbox.put("t", SECOND, MODEL)
    assert peer.mailbox.trainings.state("t").drop_unneeded(3, low_memory=True) == []


@pytest.mark.parametrize("method", ["Fetch", "Ask"])
@pytest.mark.parametrize(("silence_s", "kept_s"), [(10, 20), (1e9, network_service.MAX_RETRY_S)])
@skipping_time
async def test_a_sent_model_stays_for_a_retry(peer, monkeypatch, method, silence_s, kept_s):
    monkeypatch.setattr(training_state, "time", SimpleNamespace(monotonic=now))
    await getattr(peer, method)(request(peer, silence_s=silence_s), Caller())
    for round, pause_s in ((2, 0), (3, kept_s - 1), (4, 2)):
        await asyncio.sleep(pause_s)
        peer.mailbox.put("t", ModelId(round, 0, 0), MODEL)
        assert (FIRST in peer.mailbox.stored_ids("t")) == (round < 4)


@skipping_time
async def test_a_request_is_a_sign_of_life_unless_it_is_for_the_final_model(peer):
    peer.mailbox.report_missing("t", "s", {1: "silent"})
    for id, missing in ((final_id(0), {1: "silent"}), (FIRST, {})):
        frame, _ = unpack(pb.FetchFrame, await peer.Ask(request(peer, id), Caller()))
        assert frame.known_missing == missing


@skipping_time
async def test_a_probe_tells_what_a_fetch_would_meet(peer):
    async def probe(name=b"b", **changes):
        token = make_token(KEY, "t", ModelId(0, 0, 0), 1, b"", b"")
        asked = pb.ProbeRequest(
            protocol=WIRE_VERSION, training="t", run=fingerprint(KEY), token=token
        )
        return await peer.Probe(changed(asked, requester=1, **changes), Caller(name))

    peer.tls = OWN_KEYS
    assert (await probe()).kind == ""
    assert not (await probe(protocol=1)).known
    assert (await probe(token=b"")).kind == (await probe(holder=-1)).kind == "token"
    assert (await probe(b"c")).kind == "certificate"
    assert (await probe(b"c", members_version=2)).kind == ""
    peer.tls = WITH_CA
    assert (await probe(training="other", address="no address")).kind == "certificate"
    peer.mailbox.open("t", KEY, ADDRESSES[:1], members=MEMBERS)
    assert (await probe(b"a")).kind == ""


@skipping_time
async def test_a_short_request_needs_the_key_too_and_leaves_nothing_behind(peer):
    for asked in (request(peer, key=b"o" * 32), request(peer, training="unknown")):
        frame, data = unpack(pb.FetchFrame, await peer.Ask(asked, Caller()))
        assert frame == pb.FetchFrame(not_ready={}) and not data
    frame, _ = unpack(pb.FetchFrame, await peer.Ask(request(peer, challenge=b"old"), Caller()))
    assert frame.challenge == peer.challenge.value
    assert not peer.mailbox._wakes


# ----- orders to stop
