"""A member of a run that lies about itself or others costs no models of honest nodes."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

from flwr_gossip.server_free.arrays.serialization import encode
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import INITIAL, FetchTimeouts, Missing, ModelId, RunContext
from support.attacks.members import BEHAVIOURS, HostilePeer

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = b"k" * 32
MODEL = {"w": np.ones(3, np.float32)}
Start = Callable[[int], PeerClient]


@pytest.fixture
def start(request: pytest.FixtureRequest) -> Iterator[Start]:
    """Run four peers, of which the one of node 0 lies; return a function that starts a client."""
    with ExitStack() as stack:
        liar = HostilePeer(BEHAVIOURS[request.param], first=1)
        hosts = [stack.enter_context(host) for host in (liar, PeerHost(), PeerHost(), PeerHost())]
        addresses = tuple(host.address for host in hosts)
        liar.mailbox.open("t", KEY)
        liar.mailbox.put("t", INITIAL, encode(MODEL))

        def start(node: int) -> PeerClient:
            context = RunContext("t", KEY, node, "s", addresses, first=1, last=4)
            return stack.enter_context(connect(hosts[node].local_address, context))

        yield start


def fetch(reader: PeerClient, round: int, node: int, timeouts: FetchTimeouts) -> Any:
    [answer] = reader.fetch([ModelId(round, node, node)], timeouts)
    return answer


@pytest.mark.slow
@pytest.mark.parametrize("start", ["says that all other nodes are missing"], indirect=True)
def test_a_node_that_starts_late_is_waited_for_whatever_others_say(
    start: Start, in_background: Callable[..., Any]
) -> None:
    reader = start(1)
    assert isinstance(fetch(reader, 1, 0, FetchTimeouts(ceiling_s=1)), Missing)
    assert 2 in reader.known_missing
    result = in_background(lambda: fetch(reader, 1, 2, FetchTimeouts()))
    time.sleep(1.5)  # at least one heartbeat says that node 2 has not started
    start(2).publish(ModelId(1, 2, 2), MODEL, readers=[1])
    np.testing.assert_array_equal(result()["w"], MODEL["w"])


@pytest.mark.parametrize("start", ["says forever that it waits for other nodes"], indirect=True)
@pytest.mark.slow
@pytest.mark.usefixtures("idle_clock")
def test_a_member_that_waits_forever_does_not_hold_up_its_readers_one_after_another(
    start: Start, in_background: Callable[..., Any]
) -> None:
    """Node 1 waits for the liar, node 2 for node 1 and then for the liar, and node 3 for node 2."""
    first, second, third = start(1), start(2), start(3)
    timeouts = FetchTimeouts(ceiling_s=5, transfer_s=5)

    def play_first() -> None:
        assert isinstance(fetch(first, 1, 0, timeouts), Missing)
        first.publish(ModelId(2, 1, 1), MODEL, readers=[2])

    def play_second() -> None:
        assert not isinstance(fetch(second, 2, 1, timeouts), Missing)
        second.publish(ModelId(3, 2, 2), MODEL, readers=[])
        assert isinstance(fetch(second, 3, 0, timeouts), Missing)
        second.publish(ModelId(4, 2, 2), MODEL, readers=[3])

    result = in_background(lambda: fetch(third, 4, 2, timeouts))
    others = [in_background(play) for play in (play_first, play_second)]
    np.testing.assert_array_equal(result()["w"], MODEL["w"])
    for other in others:
        other()
