"""Measure the cost of a round of gossip within a segment, without the training itself.

The nodes are on loopback, each with a client process and a peer process. They form a ring, or
average exactly ("complete"). The clients do what a ClientApp does within a segment: publish a
model, fetch those of the others and mix them. The training only adds a number to each tensor, which
is not counted. The time of a round is the median over all nodes and all rounds except the first
few. CPU seconds are those of all clients and peers together, per node and round.

"gloo" is PyTorch's ``torch.distributed`` with as many nodes. It sends one flat tensor, and neither
checks nor keeps anything. The speed of a shared machine drifts, so both sides take turns, and the
ratio is the median of those of the turns.

"bare gRPC" is the CPU time of the same calls without this project: as many processes send messages
of the same size, from each client to its own server and from both neighbours' servers to it. Only
models that travel in a single message are compared; for others see ``peer_throughput.py``.

    python benchmarks/segment_round.py [--quick] [--cases 4:60000,8:60000,...] [--topologies ring]
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import threading
import time
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import grpc
import numpy as np
from rich.console import Console
from rich.table import Table

from common.workers import Worker, cpu_s
from flwr_gossip.server_free import models, topologies
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.subprocess import PeerProcess
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.serialization import CHUNK_BYTES

KEY = b"k" * 32
CASES = "4:60000,8:60000,4:1000000,4:10000000,4:100000000"
QUICK = "4:60000,4:1000000"
WARM_UP = 4
TURNS = 7
MAX_ROUNDS = 10_000
NUM_TENSORS = 6
MAX_BYTES = 8 << 30
PARAMETERS_PER_TURN = 200_000_000


class Node:
    """The client of one node."""

    def __init__(
        self, local: str, node: int, addresses: tuple[str, ...], topology: str, parameters: int
    ) -> None:
        from flwr_gossip.clients.exchange import Exchange

        self._link = connect(local, RunContext("t", KEY, node, "s", addresses, 1, MAX_ROUNDS))
        count = len(addresses)
        plan = Plan(topologies.from_spec(topology, num_nodes=count), AllActive(count), MAX_ROUNDS)
        sizes = np.full(NUM_TENSORS, parameters // NUM_TENSORS)
        rng = np.random.default_rng(node)
        self._model = {f"layer{i}": rng.random(size, np.float32) for i, size in enumerate(sizes)}
        signature = models.signature(self._model)
        self._exchange = Exchange(plan, self._link, signature, ExchangeOptions(in_parts=True))
        self._node = node
        self._round = 0

    def play(self, rounds: int) -> tuple[list[float], float]:
        """Run rounds; return the seconds of each without the training, and its CPU seconds."""
        seconds, training_cpu_s = [], 0.0
        for _ in range(rounds):
            self._round += 1
            training_cpu_s += train(self._model.values(), self._node)
            began = time.perf_counter()
            self._exchange.publish(self._node, self._round, self._model, {})
            self._model = {}
            self._model = self._exchange.mix(self._node, self._round, trains=True).model
            seconds.append(time.perf_counter() - began)
        if self._exchange.missing:
            raise RuntimeError(f"models were missing: {self._exchange.missing[0]}")
        return seconds, training_cpu_s

    def close(self) -> None:
        """Detach."""
        self._link.close()


class GlooNode:
    """A process of ``torch.distributed`` that computes the same averages, in one flat tensor."""

    def __init__(self, folder: str, node: int, nodes: int, topology: str, parameters: int) -> None:
        import torch

        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.set_num_threads(1)
        self._group = torch.distributed
        self._store = f"file://{folder}/store"
        self._node = node
        self._nodes = nodes
        self._model = torch.rand(parameters)
        neighbours = {(node - 1) % nodes, (node + 1) % nodes} if topology == "ring" else ()
        self._received = {other: self._model.clone() for other in neighbours}

    def play(self, rounds: int) -> tuple[list[float], float]:
        """Do the same as :meth:`Node.play`."""
        group, z = self._group, self._model
        if not group.is_initialized():  # it waits for all others, so not in the constructor
            group.init_process_group("gloo", self._store, rank=self._node, world_size=self._nodes)
        seconds, training_cpu_s = [], 0.0
        for _ in range(rounds):
            training_cpu_s += train([z.numpy()], self._node)
            began = time.perf_counter()
            if self._received:
                transfers = [group.irecv(one, other) for other, one in self._received.items()]
                transfers += [group.isend(z, other) for other in self._received]
                for transfer in transfers:
                    transfer.wait()
                for one in self._received.values():
                    z += one
                z *= 1 / (1 + len(self._received))
            else:
                group.all_reduce(z)
                z *= 1 / self._nodes
            seconds.append(time.perf_counter() - began)
        return seconds, training_cpu_s

    def close(self) -> None:
        """Leave the group."""
        self._group.destroy_process_group()


def train(arrays: Iterable[np.ndarray], node: int) -> float:
    """Change all numbers, in another way at each node; return the CPU seconds of that."""
    began = time.thread_time()
    for array in arrays:
        array += np.float32(0.01 * (1 + node))
    return time.thread_time() - began


class BareServer:
    """Keeps the latest message that it was sent, and returns it on request."""

    def __init__(self, local: str) -> None:
        self._message, self._started = b"", threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve(local)), daemon=True).start()
        self._started.wait()

    async def _serve(self, local: str) -> None:
        server = grpc.aio.server()
        methods = {"Put": self._put, "Get": self._get}
        handlers = {m: grpc.unary_unary_rpc_method_handler(call) for m, call in methods.items()}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bare", handlers),))
        server.add_insecure_port(local)
        self._port: int = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        self._started.set()
        await server.wait_for_termination()

    async def _put(self, request: bytes, context: Any) -> bytes:
        self._message = request
        return b""

    async def _get(self, request: bytes, context: Any) -> bytes:
        return self._message

    def port(self) -> int:
        """Return the port for the neighbours."""
        return self._port


class BareClient:
    """Sends messages to its own server, and gets those of its neighbours."""

    def __init__(self, local: str, neighbours: tuple[str, ...], nbytes: int) -> None:
        self._local, self._neighbours, self._message = local, neighbours, bytes(nbytes)

    def play(self, rounds: int) -> None:
        """Make the calls of so many rounds."""
        asyncio.run(self._play(rounds))

    async def _play(self, rounds: int) -> None:
        own, *others = map(grpc.aio.insecure_channel, (self._local, *self._neighbours))
        put, gets = own.unary_unary("/bare/Put"), [c.unary_unary("/bare/Get") for c in others]
        for _ in range(rounds):
            await put(self._message)
            await asyncio.gather(*(get(b"") for get in gets))
        for channel in (own, *others):
            await channel.close()


def measure_bare(nodes: int, parameters: int, rounds: int) -> float:
    """Return the CPU seconds of bare gRPC calls, per node and round."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        local = [f"unix:{folder / str(node)}" for node in range(nodes)]
        servers = [stack.enter_context(Worker(BareServer, address)) for address in local]
        ports = [f"127.0.0.1:{server.ask('port').result}" for server in servers]
        clients = [
            stack.enter_context(
                Worker(BareClient, local[i], (ports[i - 1], ports[(i + 1) % nodes]), 4 * parameters)
            )
            for i in range(nodes)
        ]
        pids = [worker.pid for worker in (*servers, *clients)]
        before = sum(map(cpu_s, pids))
        for client in clients:
            client.start("play", rounds)
        for client in clients:
            client.wait()
        return (sum(map(cpu_s, pids)) - before) / rounds / nodes


@dataclass
class Side:
    """The processes of one system, with the times of its rounds and its CPU time in each turn."""

    workers: list[Worker]
    peers: list[int] = field(default_factory=list)
    seconds: list[float] = field(default_factory=list)
    cpu_s: list[float] = field(default_factory=list)

    def play(self, rounds: int, is_counted: bool = True) -> None:
        """Let all nodes run so many rounds."""
        before = sum(map(cpu_s, self.peers))
        for worker in self.workers:
            worker.start("play", rounds)
        took = [worker.wait() for worker in self.workers]
        used = sum(map(cpu_s, self.peers)) - before + sum(t.cpu_s - t.result[1] for t in took)
        if is_counted:
            self.seconds += [value for one in took for value in one.result[0]]
            self.cpu_s.append(used / rounds / len(took))


def measure(topology: str, nodes: int, parameters: int, rounds: int) -> tuple[Side, Side]:
    """Return the measurements of this project and of gloo, which take turns of ``rounds``."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        peers = [stack.enter_context(PeerProcess(MAX_BYTES)) for _ in range(nodes)]
        addresses = tuple(peer.address for peer in peers)
        ours = Side([], [peer._process.pid for peer in peers if peer._process is not None])
        gloo = Side([])
        for node, peer in enumerate(peers):
            worker = Worker(Node, peer.local_address, node, addresses, topology, parameters)
            ours.workers.append(stack.enter_context(worker))
            worker = Worker(GlooNode, folder, node, nodes, topology, parameters)
            gloo.workers.append(stack.enter_context(worker))
        for side in (ours, gloo):
            side.play(WARM_UP, is_counted=False)
        for side in (ours, gloo) * TURNS:
            side.play(rounds)
    return ours, gloo


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help=f"only {QUICK}")
    parser.add_argument("--cases", default=CASES, help="nodes:parameters, separated by commas")
    parser.add_argument("--topologies", default="ring,complete", help="one of them, or both")
    parser.add_argument("--rounds", type=int, default=30, help="in a turn; large models get fewer")
    options = parser.parse_args()
    table = Table("topology", "nodes", "parameters", "median ms", "gloo", "CPU ms per node")
    for column in ("gloo", "CPU ratio (range)", "bare gRPC", "load"):
        table.add_column(column)
    cases = (QUICK if options.quick else options.cases).split(",")
    for topology, case in product(options.topologies.split(","), cases):
        nodes, parameters = map(int, case.split(":"))
        rounds = max(1, min(options.rounds, PARAMETERS_PER_TURN // parameters // nodes))
        load = os.getloadavg()[0]
        ours, gloo = measure(topology, nodes, parameters, rounds)
        ratios = np.divide(ours.cpu_s, gloo.cpu_s)
        bare = "-"
        if topology == "ring" and 4 * parameters <= CHUNK_BYTES:
            bare = f"{1e3 * measure_bare(nodes, parameters, TURNS * rounds):,.1f}"
        times = (ours.seconds, gloo.seconds, ours.cpu_s, gloo.cpu_s)
        table.add_row(
            *(topology, str(nodes), f"{parameters:,}"),
            *(f"{1e3 * median(one):,.1f}" for one in times),
            f"{median(ratios):.1f} ({ratios.min():.1f} to {ratios.max():.1f})",
            *(bare, f"{load:.1f}"),
        )
    Console(width=None if sys.stdout.isatty() else 130).print(table)


if __name__ == "__main__":
    main()
