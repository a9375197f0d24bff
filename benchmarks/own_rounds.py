"""Measure what a ``configure_round`` costs that only returns the plan.

Four nodes have a thread and a real peer each, and exchange their models over gRPC. They train a
perceptron of 60,000 parameters on 500 examples, which takes some milliseconds, or with --steps 0
do not train at all. The CPU time is that of the whole process: ServerApp, clients and peers. A
round's is the difference between a long and a short run. The sides take turns, and a ratio is the
median of those of the turns.

The aims are equal bytes between clients, and at most 1.5 times the CPU time. On two cores at load
2, the bytes are equal, and the ratios are 1.39 for Gossip on a ring, 1.35 on the complete graph,
and 1.47 for Teleportation.

    python benchmarks/own_rounds.py [--quick] [--steps 16]
"""

from __future__ import annotations

import argparse
import logging
import os
import sys
import time
from collections.abc import Mapping, Sequence
from statistics import median

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from threadpoolctl import threadpool_limits

from flwr_gossip import Gossip, NodeStatus, Round, Teleportation, gossip_mod
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import over_grpc, peers, play

NODES, SHORT, AIM = 4, 5, 1.5
CASES = {"Gossip, ring": (Gossip, "ring"), "Gossip, complete": (Gossip, "complete")}
CASES["Teleportation, 2 of 4"] = (Teleportation, 2)


def perceptron_app(steps: int) -> ClientApp:
    """Return an app that takes ``steps`` steps of SGD with batches of 32."""
    app = ClientApp(mods=[gossip_mod])
    rng = np.random.default_rng(0)
    inputs, targets = rng.random((32, 784), np.float32), rng.random((32, 10), np.float32)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        first, second = from_record(message.content["arrays"]).values()
        for _ in range(steps):
            hidden = np.tanh(inputs @ first)
            error = np.float32(1e-4) * (hidden @ second - targets)
            first = first - inputs.T @ (error @ second.T * (1 - hidden**2))
            second = second - hidden.T @ error
        arrays = ArrayRecord([first + np.float32(1e-6), second + np.float32(1e-6)])
        content = {"arrays": arrays, "metrics": MetricRecord({"num-examples": 500})}
        return Message(RecordDict(content), reply_to=message)

    return app


def returning_the_plan(base: type) -> type:
    """Return a subclass that is asked before each round."""

    def configure_round(
        self: Decentralized, server_round: int, planned: Round, nodes: Mapping[int, NodeStatus]
    ) -> Round:
        return planned

    return type("Asked", (base,), {"configure_round": configure_round})


def measure(
    kind: type, argument: object, hosts: Sequence[PeerHost], steps: int, rounds: int
) -> tuple[float, int]:
    """Return the CPU seconds of a round, and the bytes between the clients of the long run."""
    rng = np.random.default_rng(1)
    model = [rng.random(shape, np.float32) / 100 for shape in ((784, 76), (76, 10))]
    seconds = []
    for length in (SHORT, SHORT + rounds):
        strategy = kind(argument, folder="", fraction_evaluate=0.0)
        began = time.process_time()
        result = play(
            strategy,
            perceptron_app(steps),
            NODES,
            length,
            ArrayRecord(model),
            grid=over_grpc(hosts),
        )
        seconds.append(time.process_time() - began)
    return (seconds[1] - seconds[0]) / rounds, result.traffic.bytes_between_clients


def main() -> int:
    """Print a line for each case; return 1 if an aim is missed."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="one short turn")
    parser.add_argument("--steps", type=int, default=16, help="of SGD in a training")
    arguments = parser.parse_args()
    turns, rounds = (1, 10) if arguments.quick else (3, 40)
    logging.disable(logging.WARNING)
    is_met = True
    with peers(NODES) as hosts, threadpool_limits(1):
        measure(Gossip, "ring", hosts, 0, 1)  # for the imports
        for name, (base, argument) in CASES.items():
            sides = (base, returning_the_plan(base))
            found = [
                [measure(kind, argument, hosts, arguments.steps, rounds) for kind in sides]
                for _ in range(turns)
            ]
            plain_s = median(plain[0] for plain, _ in found)
            ratio = median(asked[0] / plain[0] for plain, asked in found)
            (_, plain_bytes), (_, asked_bytes) = found[-1]
            print(
                f"{name}: {1000 * plain_s:.0f} ms of CPU in a round, {ratio:.2f} times that with "
                f"configure_round; {plain_bytes:,} and {asked_bytes:,} bytes between clients"
            )
            is_met &= ratio <= AIM and plain_bytes == asked_bytes
    print(f"load {os.getloadavg()[0]:.1f}")
    return int(not is_met)


if __name__ == "__main__":
    sys.exit(main())
