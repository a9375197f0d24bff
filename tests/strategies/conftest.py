"""Fixtures for the tests of the ServerApp's side."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from threading import Event

import pytest

from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.strategies.nodes.arrivals import Arrivals
from support.scripted_nodes import scripted_nodes


@pytest.fixture
def nodes():
    with scripted_nodes() as scripted:
        yield scripted


@pytest.fixture
def node_waits(monkeypatch: pytest.MonkeyPatch) -> Event:
    """Set once a node is ready to enter, so that the next order will have it."""
    event, watch = Event(), Arrivals.watch

    def watch_and_tell(arrivals: Arrivals) -> bool:
        has_changes = watch(arrivals)
        if has_changes:
            event.set()
        return has_changes

    monkeypatch.setattr(Arrivals, "watch", watch_and_tell)
    return event


@pytest.fixture
def start() -> Iterator[Callable[..., PeerHost]]:
    """Start a peer; by default it has its own key and no public port."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(PeerHost(**{"own_key": True, **options}))
