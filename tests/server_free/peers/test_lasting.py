"""Requests share lasting streams, which end without harm at any time."""

import subprocess
import sys
import threading
from contextlib import ExitStack

import grpc
import numpy as np
import pytest

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import persistent_calls as lasting
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.resource_cache import keep_connections
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import (
    WIRE_VERSION,
    FetchTimeouts,
    ModelId,
    NotComing,
    NotReady,
    RunContext,
)
from flwr_gossip.server_free.peers.wire import raw_ask
from harness.local_processes import wait_until

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = bytes(32)
WAIT_S = 60.0
PATIENT = FetchTimeouts(silence_s=WAIT_S)


def link_to(host, node, segment="s", first=1, last=99, holder=None):
    addresses = ((holder or host).address, host.address)
    return connect(host.local_address, RunContext("t", KEY, node, segment, addresses, first, last))


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"IDLE_S": 0.002}, {"MAX_IDLE": 1}, {"MAX_KEPT": 0}])
def test_no_model_is_lost_when_streams_end_between_and_during_requests(monkeypatch, limit):
    for name, value in limit.items():
        monkeypatch.setattr(lasting, name, value)
    with ExitStack() as stack:
        theirs, own = (stack.enter_context(PeerHost()) for _ in range(2))
        holder = stack.enter_context(link_to(theirs, 0))
        reader = stack.enter_context(link_to(own, 1, holder=theirs))
        for round in range(1, 21):
            ids = [ModelId(round, slot, 0) for slot in range(3)]
            for id in ids:
                holder.publish(id, {"w": np.array([round, id.slot])}, [1])
            fetched = [model["w"].tolist() for model in reader.fetch(ids, PATIENT)]
            assert fetched == [[round, slot] for slot in range(3)]


def test_a_refused_publication_leaves_the_next_one_its_own_answer():
    with PeerHost(max_bytes=10_000) as host, link_to(host, 0) as link:
        link.publish(ModelId(1, 0, 0), {"w": np.ones(3)}, [1])
        with pytest.raises(PeerError, match="more than the 10000 allowed"):
            link.publish(ModelId(2, 0, 0), {"w": np.ones(5_000)}, [1])
        link.publish(ModelId(2, 0, 0), {"w": np.ones(3)}, [1])
        assert host.mailbox.stored_ids("t") == (ModelId(1, 0, 0), ModelId(2, 0, 0))


def test_a_stranger_cannot_keep_more_than_the_limit_of_streams(monkeypatch):
    monkeypatch.setattr(lasting, "MAX_IDLE", 2)
    request = pb.FetchRequest(protocol=WIRE_VERSION, training="unknown")
    done = threading.Event()

    def requests():
        yield request
        done.wait(WAIT_S)

    with PeerHost() as host, grpc.insecure_channel(host.address) as channel:
        streams = []
        for _ in range(5):
            streams.append(raw_ask(channel)(requests()))
            next(streams[-1])
        assert wait_until(lambda: sum(one.is_active() for one in streams) == 2, WAIT_S)
        assert streams[-1].is_active()
        done.set()


def answer_for(host, round):
    return host.mailbox.peek("t", ModelId(round, 0, 0), 1, "s")


def test_a_client_between_two_orders_is_not_at_work_and_its_end_is_no_crash():
    with PeerHost() as host:
        with keep_connections():
            for round in (1, 2):
                with link_to(host, 0, f"s{round}", round, round):
                    assert answer_for(host, round).started
                assert wait_until(lambda: not host.mailbox.trainings.state("t").attached, WAIT_S)
            link_to(host, 0, "s3", 3, 3).close()
        assert isinstance(answer_for(host, 3), NotReady)
        assert not answer_for(host, 3).started


CRASHING = """
import os, sys
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.client.resource_cache import keep_connections
from flwr_gossip.server_free.peers.types import RunContext
with keep_connections():
    connect(sys.argv[1], RunContext("t", bytes(32), 0, "r", ("a:1",), 1, 1)).close()
    link = connect(sys.argv[1], RunContext("t", bytes(32), 0, "s", ("a:1",), 2, 2))
    os._exit(0)
"""


@pytest.mark.slow
def test_a_crash_in_a_later_order_of_a_stream_is_noticed():
    with PeerHost() as host:
        subprocess.run(
            [sys.executable, "-c", CRASHING, host.local_address], check=True, timeout=200
        )
        assert wait_until(lambda: isinstance(answer_for(host, 2), NotComing), WAIT_S)
        assert "ended unexpectedly" in answer_for(host, 2).reason
