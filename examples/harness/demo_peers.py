"""Real peers on loopback for ``make demo``, and what their gRPC servers count."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection

from flwr_gossip.server_free.peers.server.host import PeerHost

SERVED = 'flwr_gossip_peer_fetches_total{outcome="served"} '


@contextmanager
def peers(number: int) -> Iterator[list[PeerHost]]:
    """Run peers, each with its own port for gRPC and one for its Prometheus metrics."""
    hosts = [PeerHost(metrics="127.0.0.1:0") for _ in range(number)]
    try:
        yield [host.start() for host in hosts]
    finally:
        with ThreadPoolExecutor(number) as pool:  # each takes up to half a second
            list(pool.map(PeerHost.stop, hosts))


def fetches_served(hosts: Sequence[PeerHost]) -> int:
    """Return how many gRPC requests these peers have answered with a model or a part of one."""
    total = 0
    for host in hosts:
        with closing(HTTPConnection(host.metrics_address, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        (count,) = (line.removeprefix(SERVED) for line in lines if line.startswith(SERVED))
        total += int(float(count))
    return total
