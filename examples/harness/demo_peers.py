"""Real peers on loopback for ``make demo``, and what their gRPC servers count."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection

from harness.local_processes import Program, private_folder, program_path, read, start, wait_until

START_S = 300.0
STOP_S = 30.0
READY = re.compile(r"peer ready: .* local=(.+) metrics=http://(\S+)/metrics")
SERVED = 'flwr_gossip_peer_fetches_total{outcome="served"} '


@dataclass(frozen=True, slots=True)
class Peer:
    """The addresses of a peer for its own client, and for Prometheus."""

    local: str
    metrics: str


@contextmanager
def peers(number: int) -> Iterator[list[Peer]]:
    """Run ``flwr-gossip peer`` for each node, on free ports."""
    command = [program_path("flwr-gossip"), "peer", "--insecure"]
    command += ["--listen", "127.0.0.1:0", "--metrics", "127.0.0.1:0"]
    with private_folder() as home:
        programs = [start(f"peer-{node}", command, home, os.environ) for node in range(number)]
        try:
            yield [_when_ready(program) for program in programs]
        finally:
            for program in programs:  # all at once, since each takes a moment to end
                program.process.terminate()
            wait_until(lambda: not any(program.running for program in programs), STOP_S)
            for program in programs:
                program.process.kill()
                program.process.wait()


def _when_ready(program: Program) -> Peer:
    program.wait_ready(lambda: bool(READY.search(read(program.log))), START_S)
    return Peer(*READY.findall(read(program.log))[0])


def fetches_served(running: Sequence[Peer]) -> int:
    """Return how many gRPC requests these peers have answered with a model or a part of one."""
    total = 0
    for peer in running:
        with closing(HTTPConnection(peer.metrics, timeout=60)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        (count,) = (line.removeprefix(SERVED) for line in lines if line.startswith(SERVED))
        total += int(float(count))
    return total
