"""Hosts of both transports; every test of the ``PeerClient`` contract runs over each of them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext

KEY = b"k" * 32
LONGEST_S = 120.0
"""For calls that return at once, on a machine that may be busy."""
HOSTS: dict[str, Callable[..., Any]] = {"grpc": PeerHost, "memory": InProcessPeer}


@pytest.fixture(params=sorted(HOSTS))
def make_host(request: pytest.FixtureRequest) -> Iterator[Callable[..., Any]]:
    """Start hosts of one transport; all are stopped at the end."""
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(HOSTS[request.param](**options))


class Ring:
    """One host per node, and the clients connected to them."""

    def __init__(self, hosts: list[Any], stack: ExitStack) -> None:
        self.hosts = hosts
        self.addresses = tuple(host.address for host in hosts)
        self._stack = stack

    def membership(self, node: int, segment: str = "s", **changes: Any) -> RunContext:
        fields = {"training": "t", "key": KEY, "addresses": self.addresses, **changes}
        return RunContext(node=node, segment=segment, **fields)

    def link(self, node: int, segment: str = "s", **changes: Any) -> PeerClient:
        host = self.hosts[node % len(self.hosts)]
        link = connect(host.local_address, self.membership(node, segment, **changes))
        self._stack.callback(link.close)
        return link

    def await_reader(self, node: int, training: str = "t") -> None:
        """Return once a client waits for a model of ``node``."""
        wakes = self.hosts[node % len(self.hosts)].mailbox._wakes
        ends = time.monotonic() + LONGEST_S
        while node not in wakes.get(training, {}):
            assert time.monotonic() < ends, f"nobody waits for node {node}"
            time.sleep(0.005)


@pytest.fixture
def make_ring(
    make_host: Callable[..., Any], request: pytest.FixtureRequest
) -> Iterator[Callable[..., Ring]]:
    """Start a host for each of ``num`` nodes, or in memory one for all; close their clients."""
    with ExitStack() as stack:

        def make(num: int, **options: Any) -> Ring:
            if request.node.callspec.params["make_host"] == "memory":
                return Ring([make_host(**options)] * num, stack)
            return Ring([make_host(**options) for _ in range(num)], stack)

        yield make


@pytest.fixture
def in_background() -> Iterator[Callable[[Callable[[], Any]], Callable[[], Any]]]:
    """Run a call in a thread; return a function that waits for its result."""
    threads: list[threading.Thread] = []

    def start(call: Callable[[], Any]) -> Callable[[], Any]:
        results: list[Any] = []
        thread = threading.Thread(target=lambda: results.append(call()))
        threads.append(thread)
        thread.start()

        def result() -> Any:
            thread.join(LONGEST_S)
            assert not thread.is_alive(), "the call still waits"
            return results[0]

        return result

    yield start
    for thread in threads:
        thread.join(LONGEST_S)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def host() -> Iterator[PeerHost]:
    with PeerHost() as host:
        yield host
