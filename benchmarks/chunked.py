"""Measure an exact average over gRPC, in parts and with whole models, on slow links.

Each node is a machine of its own: a network namespace whose link has a limited rate. A round is the
time from when all nodes have their half-step model until all have the average. The limit is the
time that the link needs for the bytes of an all-reduce, 2 (g - 1) / g models. Rounds with parts and
with whole models take turns; times are medians.

With 4 MB (``--parameters 1000000 --rate 20``), four and eight nodes need 3.6 and 4.8 s in parts,
and 6.6 and 14.5 s with whole models.

    sudo python benchmarks/chunked.py [--parameters 1000000,10000000] [--nodes 4,8] [--rate 100]
"""

from __future__ import annotations

import argparse
from contextlib import ExitStack
from statistics import median

import numpy as np
from rich.console import Console
from rich.table import Table

from common.workers import Worker
from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import HalfStep
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models, parts
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from harness.machines import Link, machines

PORT, ROUNDS = 9400, 1000


class Node:
    """A peer and its client, which publish and mix a model in each round."""

    def __init__(self, node: int, addresses: tuple[str, ...], num_parameters: int) -> None:
        parts.MIN_PART_BYTES = parts.MIN_SAVED_BYTES = 1
        self._host = PeerHost(addresses[node]).start()
        context = RunContext("t", b"k" * 32, node, "s", addresses, first=1, last=ROUNDS)
        self._link = connect(self._host.local_address, context)
        sizes = [num_parameters // 2, num_parameters // 3, num_parameters // 6]
        rng = np.random.default_rng(node)
        self._model = {f"w{i}": rng.random(size, np.float32) for i, size in enumerate(sizes)}
        self._node, self._plan = (
            node,
            Plan(topologies.complete(len(addresses)), AllActive(len(addresses)), ROUNDS),
        )

    def average(self, round: int, in_parts: bool) -> int:
        """Publish the model of ``round`` and mix it; return the bytes that were received."""
        before = self._link.traffic.bytes_fetched
        options = ExchangeOptions(in_parts=in_parts)
        exchange = open_exchange(self._plan, self._link, models.signature(self._model), options)
        exchange.publish(self._node, round, HalfStep(self._model))
        exchange.mix(self._node, round, trains=True)
        if exchange.missing:
            raise RuntimeError(exchange.missing[0].reason)
        return self._link.traffic.bytes_fetched - before

    def close(self) -> None:
        """Stop the client and the peer."""
        self._link.close()
        self._host.stop()


def measure(
    num_nodes: int, num_parameters: int, link: Link, repeat: int
) -> dict[bool, tuple[float, float]]:
    """Return for averages in parts, and with whole models: the seconds, and the models received."""
    with machines([f"n{i}" for i in range(num_nodes)], link) as network, ExitStack() as stack:
        addresses = tuple(f"{machine.address}:{PORT}" for machine in network.all)
        nodes: list[Worker] = []
        for number, machine in enumerate(network.all):
            with machine.inside():
                worker = Worker(Node, number, addresses, num_parameters)
            nodes.append(stack.enter_context(worker))
        seconds: dict[bool, list[float]] = {True: [], False: []}
        received: dict[bool, float] = {}
        for round in range(1, 2 * repeat + 3):
            in_parts = round % 2 == 0
            for node in nodes:
                node.start("average", round, in_parts)
            took = [node.wait() for node in nodes]
            if round > 2:  # the first ones connect the nodes
                seconds[in_parts].append(max(one.wall_s for one in took))
            received[in_parts] = max(one.result for one in took) / (4 * num_parameters)
        return {kind: (median(seconds[kind]), received[kind]) for kind in seconds}


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--parameters", default="1000000,10000000")
    parser.add_argument("--nodes", default="4,8")
    parser.add_argument("--rate", type=float, default=100.0, help="Mbit/s of each link")
    parser.add_argument("--delay", type=float, default=0.0, help="seconds, in each direction")
    parser.add_argument("--repeat", type=int, default=3)
    options = parser.parse_args()
    columns = ("parameters", "nodes", "limit", "parts", "whole", "whole / parts", "parts / limit")
    table = Table(*columns, "models received", title=f"{options.rate:g} Mbit/s, seconds")
    link = Link(f"{options.rate:g}mbit", options.delay)
    for num_parameters in map(int, options.parameters.split(",")):
        for num_nodes in map(int, options.nodes.split(",")):
            found = measure(num_nodes, num_parameters, link, options.repeat)
            (parts_s, parts), (whole_s, whole) = found[True], found[False]
            share = 2 * (num_nodes - 1) / num_nodes
            limit_s = share * 32 * num_parameters / (options.rate * 1e6)
            table.add_row(
                f"{num_parameters:,}",
                str(num_nodes),
                *(f"{seconds:.2f}" for seconds in (limit_s, parts_s, whole_s)),
                f"{whole_s / parts_s:.1f}",
                f"{parts_s / limit_s:.2f}",
                f"{parts:.2f}, {whole:.2f}",
            )
    Console(width=110).print(table)


if __name__ == "__main__":
    main()
