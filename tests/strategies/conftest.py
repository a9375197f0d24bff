"""Fixtures for the tests of the ServerApp's side."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from threading import Event
from typing import Any

import pytest

from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.strategies.runtimes.deployment import Deployment
from support.scripted_nodes import scripted_nodes


@pytest.fixture
def nodes():
    with scripted_nodes() as scripted:
        yield scripted


@pytest.fixture
def shortened(monkeypatch: pytest.MonkeyPatch) -> Event:
    """Set once the ServerApp has ended a segment early."""
    event, shorten = Event(), Deployment.shorten

    def shorten_and_tell(*arguments: Any) -> int | None:
        try:
            return shorten(*arguments)
        finally:
            event.set()

    monkeypatch.setattr(Deployment, "shorten", shorten_and_tell)
    return event


@pytest.fixture
def start() -> Iterator[Callable[..., PeerHost]]:
    """Start a peer; by default it has its own key and no public port."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(PeerHost(**{"own_key": True, **options}))
