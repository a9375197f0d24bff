"""A client whose ServerApp is gone does not go on at once when a neighbour's client has ended."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from flwr_gossip.server_free.peers.client.fetch import RequestedModel
from flwr_gossip.server_free.peers.client.interface import Pausing
from flwr_gossip.server_free.peers.client.receive import ReceiveWindow
from flwr_gossip.server_free.peers.pauses import fetches
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext


@pytest.mark.parametrize(
    ("is_hung_up", "round", "waits"), [(True, 5, [7.0] * 3), (False, 5, []), (True, 2, [])]
)
def test_it_gets_the_time_of_a_node_that_trains(is_hung_up, round, waits, monkeypatch):
    id = ModelId(round, 1, 1)
    gone = Missing(id, "gone", "SystemExit: 0")
    peers = Mock(fetch=AsyncMock(return_value=gone))
    shared = Mock(context=RunContext("t", b"k" * 32, 0, "s", ("a:1", "b:1", "c:1"), 3, 9))
    pausing = Pausing(frozenset(range(3)), Mock(), is_hung_up=lambda: is_hung_up)
    sleep = AsyncMock()
    monkeypatch.setattr(fetches, "asyncio", Mock(sleep=sleep))

    fetch = fetches.PausingFetches(pausing, Mock(), peers, shared).fetch
    wanted = RequestedModel(id, 0, ReceiveWindow(), 0, {})
    assert asyncio.run(fetch(wanted, FetchTimeouts(silence_s=7.0, ceiling_s=20.0))) == gone
    assert [call.args[0] for call in sleep.call_args_list] == waits
    assert peers.fetch.call_count == 1 + len(waits)
