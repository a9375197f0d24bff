"""The gRPC calls that a round costs a node, counted at real peers."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from math import inf
from threading import Barrier
from typing import Any

import pytest

from common.apps import deployed, peers
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.peers import peer_pb2 as pb
from flwr_gossip.server_free.peers.client import fetch, local_peer
from flwr_gossip.server_free.peers.server.local_service import LocalService
from flwr_gossip.server_free.peers.server.network_service import NetworkService
from flwr_gossip.strategies import Gossip

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")
NODES, ROUNDS = 4, 4


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Return a list that gets the method of each call, except for those that a long wait causes."""
    names: list[str] = []

    def counted(name: str, method: Any) -> Any:
        async def call(service: Any, request: Any, context: Any) -> Any:
            is_poll = isinstance(request, pb.BeginRequest) and not request.round
            if not is_poll and name != "Wait":
                names.append(name)
            return await method(service, request, context)

        return call

    for service, name in ((LocalService, "LocalPeer"), (NetworkService, "Peer")):
        for method in pb.DESCRIPTOR.services_by_name[name].methods_by_name:
            monkeypatch.setattr(service, method, counted(method, getattr(service, method)))
    # An Ask does not wait for long, so on a busy machine a Fetch would follow some.
    monkeypatch.setattr(fetch, "MIN_ASK_CEILING_S", inf)
    return names


@pytest.mark.slow
@pytest.mark.parametrize(
    ("way", "expected"),
    [
        ("small parts", {"PublishWhole": 2, "Fetch": 6}),
        ("large parts", {"HandOver": 2, "Fetch": 6}),
        ("whole", {"PublishWhole": 1, "Fetch": 3, "Begin": 1}),
    ],
)
def test_the_calls_of_an_exact_average(
    calls: list[str], monkeypatch: pytest.MonkeyPatch, way: str, expected: dict[str, int]
) -> None:
    if way != "whole":
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    if way == "large parts":
        monkeypatch.setattr(local_peer, "MIN_FILE_BYTES", 1)
    marks: list[int] = []
    all_train = Barrier(NODES, action=lambda: marks.append(len(calls)), timeout=100.0)
    strategy = Gossip("complete", rounds_per_message=ROUNDS, evaluate_every=ROUNDS)
    with peers(NODES) as hosts:
        deployed(strategy, hosts, None, ROUNDS, before_train=lambda *_: all_train.wait())
    # The first exchange also asks for the challenges of the peers.
    for start, end in pairwise(marks[1:]):
        assert Counter(calls[start:end]) == {name: NODES * n for name, n in expected.items()}
    assert len(marks) == ROUNDS


@pytest.mark.slow
def test_a_segment_of_one_round_does_not_ask_for_its_end(calls: list[str]) -> None:
    with peers(2) as hosts:
        deployed(Gossip("complete", rounds_per_message=1), hosts, None, 2)
    assert "PublishWhole" in calls
    assert "Begin" not in calls
