"""Measure the cost of a round of gossip within a segment, without the training itself.

The nodes are on loopback, each with a client process and a peer process. They form a ring, or
average exactly ("complete"). The clients do what a ClientApp does within a segment: publish a
model, fetch those of the others, mix them, and ask whether the run was stopped. The training only
adds a number to each tensor, which is not counted. The time of a round is the median over all nodes
and all rounds except the first few. CPU seconds are those of all clients and peers together, per
node and round.

"gloo" is PyTorch's ``torch.distributed`` with as many nodes. It sends one flat tensor, and neither
checks nor keeps anything. The speed of a shared machine drifts, so all sides take turns, and a
ratio is the median of those of the turns.

"bare gRPC" shows what the transport alone costs. As many processes make the same fetches, with
messages of the same size. They send zeros and throw them away: nothing is published, read from a
file, checked or mixed.

With four nodes, bare gRPC takes 1.5 times gloo's CPU time on a ring with 10 million parameters. On
"complete" it takes 2.0 times, and 2.2 times with 60,000 parameters. In a profile of the large
average, copies have 24 % of the samples, Python with asyncio 22 %, gRPC's core with malloc and
thread switches 22 %, the sockets 17 %, and the checks and the sum 12 %.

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
from statistics import median
from typing import Any

import grpc
import numpy as np
from rich.console import Console
from rich.table import Table

from common.workers import Worker, cpu_s
from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models, parts
from flwr_gossip.server_free.arrays.serialization import CHUNK_BYTES
from flwr_gossip.server_free.membership import Membership
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.channels import open_channel
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.own_keys import make_key
from flwr_gossip.server_free.peers.server.network_service import MOST_CHUNKS, SOCKET_CHUNKS
from flwr_gossip.server_free.peers.server.peer_process import PeerProcess
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.peers.wire import CHANNEL_OPTIONS
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.platforms import keep_free_memory

KEY = b"k" * 32
CASES = "4:60000,8:60000,4:1000000,4:10000000,4:100000000"
QUICK = "4:60000,4:1000000"
WARM_UP = 4
TURNS = 11
MAX_ROUNDS = 10_000
NUM_TENSORS = 6
MAX_BYTES = 8 << 30
MESSAGE_BYTES = MOST_CHUNKS * CHUNK_BYTES
PARAMETERS_PER_TURN = 200_000_000


def plan_of(topology: str, nodes: int) -> Plan:
    """Return the plan in which all nodes train in each round."""
    return Plan(topologies.from_spec(topology, num_nodes=nodes), AllActive(nodes), MAX_ROUNDS)


class Node:
    """The client of one node."""

    def __init__(
        self, local: str, node: int, addresses: tuple[str, ...], topology: str, parameters: int
    ) -> None:

        members = Membership(1, server=make_key()[1].decode())  # only a ServerApp can stop a run
        context = RunContext("t", KEY, node, "s", addresses, 1, MAX_ROUNDS, members=members)
        self._link = connect(local, context)
        plan = plan_of(topology, len(addresses))
        sizes = np.full(NUM_TENSORS, parameters // NUM_TENSORS)
        rng = np.random.default_rng(node)
        self._model = {f"layer{i}": rng.random(size, np.float32) for i, size in enumerate(sizes)}
        signature = models.signature(self._model)
        self._exchange = open_exchange(plan, self._link, signature, ExchangeOptions(in_parts=True))
        self._node = node
        self._round = 0

    def play(self, rounds: int) -> tuple[list[float], float]:
        """Run rounds; return the seconds of each without the training, and its CPU seconds."""
        from flwr_gossip.clients.exchange import HalfStep

        seconds, training_cpu_s = [], 0.0
        for _ in range(rounds):
            self._round += 1
            training_cpu_s += train(self._model.values(), self._node)
            began = time.perf_counter()
            self._exchange.publish(self._node, self._round, HalfStep(self._model))
            self._model = {}
            self._model = self._exchange.mix(self._node, self._round, trains=True).model
            self._link.begin(self._round + 1)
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
    """Sends as many zeros as it is asked for."""

    def __init__(self) -> None:
        keep_free_memory()
        self._zeros = bytes(MESSAGE_BYTES)
        self._started = threading.Event()
        threading.Thread(target=lambda: asyncio.run(self._serve()), daemon=True).start()
        self._started.wait()

    async def _serve(self) -> None:
        server = grpc.aio.server(options=CHANNEL_OPTIONS)
        handlers = {
            "Ask": grpc.unary_unary_rpc_method_handler(self._ask),
            "Fetch": grpc.unary_stream_rpc_method_handler(self._fetch),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bare", handlers),))
        self._port: int = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        self._started.set()
        await server.wait_for_termination()

    async def _ask(self, request: bytes, context: Any) -> bytes:
        return self._zeros[: int(request)]

    async def _fetch(self, request: bytes, context: Any) -> None:
        # A peer uses large messages only after a transfer has shown that the line is fast.
        size = MESSAGE_BYTES if int(request) > SOCKET_CHUNKS * CHUNK_BYTES else CHUNK_BYTES
        message = self._zeros[:size]
        for left in range(int(request), 0, -size):
            await context.write(message[:left])

    def port(self) -> int:
        """Return the port for the neighbours."""
        return self._port


class BareClient:
    """Fetches as much as a :class:`Node` does: whole models, or parts and then their averages."""

    def __init__(self, node: int, ports: list[int], topology: str, parameters: int) -> None:
        keep_free_memory(4 * parameters)
        nodes, is_ring = len(ports), topology == "ring"
        others = {(node + step) % nodes for step in ((-1, 1) if is_ring else range(1, nodes))}
        in_parts = bool(parts.group(plan_of(topology, nodes), 0, 1, 4 * parameters))
        self._nbytes = 4 * parameters // (nodes if in_parts else 1)
        self._steps = 2 if in_parts else 1
        self._loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self._loop)
        self._channels = [open_channel(f"127.0.0.1:{ports[other]}") for other in others]

    def play(self, rounds: int) -> tuple[list[float], float]:
        """Make the calls of so many rounds; there are no times of rounds, and no training."""
        for _ in range(rounds * self._steps):
            self._loop.run_until_complete(asyncio.gather(*map(self._fetch, self._channels)))
        return [], 0.0

    async def _fetch(self, channel: Any) -> None:
        request = str(self._nbytes).encode()
        if self._nbytes <= CHUNK_BYTES:
            await channel.unary_unary("/bare/Ask")(request)
            return
        call = channel.unary_stream("/bare/Fetch")(request)
        while await call.read() is not grpc.aio.EOF:
            pass

    def close(self) -> None:
        """Disconnect."""
        self._loop.run_until_complete(asyncio.gather(*(one.close() for one in self._channels)))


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


def measure(topology: str, nodes: int, parameters: int, rounds: int) -> tuple[Side, Side, Side]:
    """Return the measurements of this project, gloo and bare gRPC, in turns of ``rounds``."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        peers = [stack.enter_context(PeerProcess(MAX_BYTES)) for _ in range(nodes)]
        addresses = tuple(peer.address for peer in peers)
        ours = Side([], [peer._process.pid for peer in peers if peer._process is not None])
        servers = [stack.enter_context(Worker(BareServer)) for _ in range(nodes)]
        ports = [server.ask("port").result for server in servers]
        gloo, bare = Side([]), Side([], [server.pid for server in servers])
        for node, peer in enumerate(peers):
            worker = Worker(Node, peer.local_address, node, addresses, topology, parameters)
            ours.workers.append(stack.enter_context(worker))
            worker = Worker(GlooNode, folder, node, nodes, topology, parameters)
            gloo.workers.append(stack.enter_context(worker))
            worker = Worker(BareClient, node, ports, topology, parameters)
            bare.workers.append(stack.enter_context(worker))
        for side in (ours, gloo, bare):
            side.play(WARM_UP, is_counted=False)
        for side in (ours, gloo, bare) * TURNS:
            side.play(rounds)
    return ours, gloo, bare


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help=f"only {QUICK}")
    parser.add_argument("--cases", default=CASES, help="nodes:parameters, separated by commas")
    parser.add_argument("--topologies", default="ring,complete", help="one of them, or both")
    parser.add_argument("--rounds", type=int, default=30, help="in a turn; large models get fewer")
    options = parser.parse_args()
    table = Table("topology", "nodes", "parameters", "median ms", "gloo", "CPU ms per node")
    for column in ("gloo", "CPU ratio (range)", "bare gRPC (ratio)", "load"):
        table.add_column(column)
    cases = (QUICK if options.quick else options.cases).split(",")
    for topology, case in product(options.topologies.split(","), cases):
        nodes, parameters = map(int, case.split(":"))
        rounds = max(1, min(options.rounds, PARAMETERS_PER_TURN // parameters // nodes))
        load = os.getloadavg()[0]
        ours, gloo, bare = measure(topology, nodes, parameters, rounds)
        ratios = np.divide(ours.cpu_s, gloo.cpu_s)
        bare_ratio = median(np.divide(bare.cpu_s, gloo.cpu_s))
        times = (ours.seconds, gloo.seconds, ours.cpu_s, gloo.cpu_s)
        table.add_row(
            *(topology, str(nodes), f"{parameters:,}"),
            *(f"{1e3 * median(one):,.1f}" for one in times),
            f"{median(ratios):.1f} ({ratios.min():.1f} to {ratios.max():.1f})",
            f"{1e3 * median(bare.cpu_s):,.1f} ({bare_ratio:.1f})",
            f"{load:.1f}",
        )
    Console(width=None if sys.stdout.isatty() else 140).print(table)


if __name__ == "__main__":
    main()
