"""Measure an exact average over gRPC if one of the sites has a tenth of the others' bandwidth.

Each site is a network namespace with a limited link. A round is the time from when all have their
model until all have the average. Rounds take turns: in one, each site adds up one part; in the
next, the parts follow the speeds that the ServerApp derives from the transfers so far. The limit is
the time in which the slow line sends one model and then receives one, as it would with a server.
Times are medians.

    sudo python benchmarks/slow_line.py [--parameters 2000000] [--sites 8] [--rate 200]
"""

from __future__ import annotations

import argparse
from contextlib import ExitStack
from statistics import median

import numpy as np
from rich.console import Console
from rich.table import Table

from common.workers import Worker
from flwr_gossip.clients.exchange import Exchange, HalfStep
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.messages import ExchangeOptions, Measured, Report, Sharing
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.strategies.nodes.line_speeds import LineSpeeds
from harness.machines import Link, as_script, machines

PORT, ROUNDS, SLOW = 9400, 1000, 2


class Site:
    """A peer and its client, which publish and mix a model in each round."""

    def __init__(self, node: int, addresses: tuple[str, ...], num_parameters: int) -> None:
        self._host = PeerHost(addresses[node]).start()
        context = RunContext("t", b"k" * 32, node, "s", addresses, first=1, last=ROUNDS)
        self._link = connect(self._host.local_address, context)
        self._model = {"w": np.random.default_rng(node).random(num_parameters, np.float32)}
        self._node = node
        self._plan = Plan(topologies.complete(len(addresses)), AllActive(len(addresses)), ROUNDS)

    def average(self, round: int, speeds: dict[int, float]) -> tuple[int, dict[int, float]]:
        """Publish and mix a model; return the bytes that were received, and the rates so far."""
        before = self._link.traffic.bytes_fetched
        options = ExchangeOptions(in_parts=True, sharing=Sharing(speeds=speeds))
        exchange = Exchange(self._plan, self._link, models.signature(self._model), options)
        exchange.publish(self._node, round, HalfStep(self._model))
        exchange.mix(self._node, round, trains=True)
        if exchange.missing:
            raise RuntimeError(exchange.missing[0].reason)
        traffic = self._link.traffic
        return traffic.bytes_fetched - before, dict(traffic.rates)

    def close(self) -> None:
        """Stop the client and the peer."""
        self._link.close()
        self._host.stop()


def measure(options: argparse.Namespace) -> dict[bool, tuple[float, float, dict[int, float]]]:
    """Return with and without speeds: the seconds, the slow site's bytes, and those speeds."""
    names = [f"s{number}" for number in range(options.sites)]
    slow = {names[SLOW]: Link(f"{options.rate / 10:g}mbit")}
    with machines(names, Link(f"{options.rate:g}mbit"), slow) as network, ExitStack() as stack:
        addresses = tuple(f"{machine.address}:{PORT}" for machine in network.all)
        sites = []
        for number, machine in enumerate(network.all):
            with machine.inside():
                worker = Worker(Site, number, addresses, options.parameters)
            sites.append(stack.enter_context(worker))
        lines, found = LineSpeeds(), {}
        seconds: dict[bool, list[float]] = {False: [], True: []}
        for round in range(1, 2 * options.repeat + 2):
            follows = round % 2 == 0
            speeds = lines.speeds() if follows else {}
            for site in sites:
                site.start("average", round, speeds)
            took = [site.wait() for site in sites]
            rates = (Measured(rates=one.result[1]) for one in took)
            lines.add({node: Report(measured=one) for node, one in enumerate(rates)})
            if round > 1:  # the first one connects the sites
                seconds[follows].append(max(one.wall_s for one in took))
                found[follows] = median(seconds[follows]), took[SLOW].result[0], speeds
        return found


def main() -> None:
    """Print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--parameters", type=int, default=2_000_000)
    parser.add_argument("--sites", type=int, default=8)
    parser.add_argument("--rate", type=float, default=200.0, help="Mbit/s of the fast links")
    parser.add_argument("--repeat", type=int, default=3)
    options = parser.parse_args()
    if options.sites <= SLOW or min(options.parameters, options.rate, options.repeat) <= 0:
        parser.error(f"--sites must be more than {SLOW}, and the other numbers positive")
    size = 4 * options.parameters
    limit_s = 2 * 8 * size / (options.rate / 10 * 1e6)
    columns = ("parts", "round, s", "round / limit", "models that the slow site receives", "speeds")
    table = Table(*columns, title=f"The limit is {limit_s:.2f} s")
    for follows, (seconds, received, speeds) in sorted(measure(options).items()):
        numbers = (f"{one:.2f}" for one in (seconds, seconds / limit_s, received / size))
        table.add_row("by speed" if follows else "one each", *numbers, str(speeds or ""))
    Console(width=110).print(table)


if __name__ == "__main__":
    with as_script():
        main()
