"""The gRPC calls, requests and threads that a round costs, counted at real peers."""

from __future__ import annotations

import threading
from collections import Counter
from itertools import pairwise
from math import inf
from typing import Any

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients.lease import reporter, serving
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers import persistent_calls as lasting
from flwr_gossip.server_free.peers.client import (
    fetch,
    redial,
)
from flwr_gossip.server_free.peers.client import grpc_client as link
from flwr_gossip.server_free.peers.client import local_calls as local_peer
from flwr_gossip.server_free.peers.orders import connection as line
from flwr_gossip.server_free.peers.server import network_service
from flwr_gossip.server_free.peers.server.limits import ErrorInterceptor
from flwr_gossip.server_free.peers.server.local_service import LocalService
from flwr_gossip.server_free.peers.server.network_service import NetworkService
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from support.apps import deployed, initial, over_grpc, peers, play, quadratic_app

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock", "equal_lines")
NODES, ROUNDS = 4, 3


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the method of each request, but of none that a long wait causes."""
    names: list[str] = []

    def counted(name: str, method: Any) -> Any:
        async def call(service: Any, request: Any, context: Any) -> Any:
            if name != "Wait":
                names.append(name)
            return await method(service, request, context)

        return call

    for service, name in ((LocalService, "LocalPeer"), (NetworkService, "Peer")):
        for method in pb.DESCRIPTOR.services_by_name[name].methods_by_name:
            monkeypatch.setattr(service, method, counted(method, getattr(service, method)))
    return names


def steady_rounds(strategy: Any, calls: list[str], **start: Any) -> list[Counter[str]]:
    """Return what is added to ``calls`` between two trainings, once all streams may be open."""
    marks: list[int] = []
    all_train = threading.Barrier(NODES, action=lambda: marks.append(len(calls)), timeout=100.0)
    app = quadratic_app(before_train=lambda *_: all_train.wait())
    with peers(NODES) as hosts:
        play(strategy, app, NODES, 7, initial("float64"), grid=over_grpc(hosts), **start)
    assert len(marks) == 7
    return [Counter(calls[begin:end]) for begin, end in pairwise(marks[5:])]


@pytest.fixture
def costs(calls: list[str], monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Add each new call, thread and order to ``calls``, and keep a busy machine from adding any."""

    def count(owner: Any, method: str, name_of: Any) -> None:
        real = getattr(owner, method)

        def counted(*arguments: Any) -> Any:
            calls.extend(name_of(*arguments))
            return real(*arguments)

        monkeypatch.setattr(owner, method, counted)

    def new_call(_: Any, __: Any, details: Any) -> list[str]:
        is_for_a_wait = details.method.endswith("/Wait")
        return [] if is_for_a_wait else [f"new call {details.method}"]

    count(ErrorInterceptor, "intercept_service", new_call)
    count(threading.Thread, "start", lambda thread: [f"new thread {thread.name}"])
    count(serving, "_reply_of", lambda *_: ["order"])
    for module, name in (
        (network_service, "ASK_WAIT_S"),
        (network_service, "MAX_HEARTBEAT_S"),
        (link, "SHORT_WAIT_S"),
        (link, "LONG_WAIT_S"),
        (lasting, "IDLE_S"),
        (redial, "REDIAL_S"),
        (line, "REDIAL_S"),
        (reporter, "INTERVAL_S"),
    ):
        monkeypatch.setattr(module, name, 200.0)
    return calls


PEER = "/flwr_gossip.peers.Peer"
PATIENT = {"peer_timeout": 50.0}
ONE_ORDER = {"rounds_per_message": 7, **PATIENT}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: Gossip("ring", evaluate_every=1, **ONE_ORDER), {"PublishWhole": 1, "Ask": 2}),
        (lambda: serverless(FedAvg(), **ONE_ORDER), {"PublishWhole": 1, "Ask": 3}),
    ],
    ids=["ring with evaluations", "serverless with evaluations"],
)
def test_a_planned_round_needs_no_order_call_or_thread(costs, make, expected) -> None:
    for round in steady_rounds(make(), costs):
        assert round == {name: NODES * n for name, n in expected.items()}


@pytest.mark.slow
def test_teleportation_opens_a_stream_to_each_holder_at_most_once(costs) -> None:
    for round in steady_rounds(Teleportation(NODES, "one-peer-exponential", **ONE_ORDER), costs):
        assert round["PublishWhole"] == NODES
        assert round["Ask"] + round["Fetch"] <= 3 * NODES  # a first request gets the challenge
        assert not round.keys() & {"order", "Attach"}
    # With those to the own peers.
    assert costs.count(f"new call {PEER}/Ask") <= NODES * NODES


@pytest.mark.slow
def test_an_ordered_round_keeps_its_streams(costs) -> None:
    strategy = serverless(FedAvg(), **PATIENT)
    for round in steady_rounds(strategy, costs, evaluate_fn=lambda round, arrays: None):
        # A node does not wait for the mean that it has stored at its own peer, so that is a Fetch.
        most = {"order": 2, "PublishWhole": 3, "Ask": 4, "Fetch": 1, f"new call {PEER}/Fetch": 1}
        assert round["order"] == 2 * NODES
        assert not round - Counter({name: NODES * n for name, n in most.items()})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "expected"),
    [
        ("small parts", {"PublishWhole": 2, "Fetch": 6}),
        ("large parts", {"HandOver": 2, "Fetch": 6}),
        ("whole", {"PublishWhole": 1, "Fetch": 3}),
    ],
)
def test_the_calls_of_an_exact_average(
    calls: list[str], monkeypatch: pytest.MonkeyPatch, way: str, expected: dict[str, int]
) -> None:
    monkeypatch.setattr(fetch, "MIN_ASK_CEILING_S", inf)  # on a busy machine, a Fetch follows some
    if way != "whole":
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    if way == "large parts":
        monkeypatch.setattr(local_peer, "MIN_FILE_BYTES", 1)
    marks: list[int] = []
    all_train = threading.Barrier(NODES, action=lambda: marks.append(len(calls)), timeout=100.0)
    strategy = Gossip("complete", rounds_per_message=ROUNDS, evaluate_every=ROUNDS)
    with peers(NODES) as hosts:
        deployed(strategy, hosts, None, ROUNDS, before_train=lambda *_: all_train.wait())
    # The first exchange also asks for the challenges of the peers.
    for start, end in pairwise(marks[1:]):
        assert Counter(calls[start:end]) == {name: NODES * n for name, n in expected.items()}
    assert len(marks) == ROUNDS
