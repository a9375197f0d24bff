"""Measure an exact average over gRPC on slow lines, and compare it with the simulated clock.

Each site is a network namespace with a limited link. A round is the time from when all have their
model until all have the average. The cases:

``equal``
    Eight sites, all on slow lines.
``one-slow``
    Eight sites, of which all but one have ten times the bandwidth.
``four``
    Four sites on slow lines.
``mixed``
    Ten sites with one, one and a half, two or three times that bandwidth.
``levels``
    Eighteen sites on slow lines, which add up in two levels.

Rounds take turns: in one, the work is shared equally; in the next, it follows the speeds that the
ServerApp derives from the transfers so far. The clock plays both, and gets only the rates of the
links. The limit is the time in which a slow line sends one model and then receives one, as it would
with a server. Times are medians.

The ranges in benchmarks/README.md span both kinds of rounds of one run; ``one-slow`` has the
second kind. The clock leaves out the CPU time, so ``levels`` needs cores that are otherwise idle.

    sudo python benchmarks/slow_line.py [--cases one-slow] [--parameters 2000000] [--rate 20]
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from contextlib import ExitStack
from statistics import median
from typing import NamedTuple

import numpy as np
from rich.console import Console
from rich.table import Table

from edge_clock import BYTES_PER_MBIT
from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import HalfStep
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.messages import ExchangeOptions, Sharing
from flwr_gossip.server_free.messages.reports import Measured, Report
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.simulation import Network, Timeline
from flwr_gossip.strategies.nodes.link_speeds import LinkSpeeds
from support.machines import Link, as_script, machines
from support.workers import Worker

PORT, ROUNDS = 9400, 1000

CASES: dict[str, Sequence[float]] = {
    "equal": [1] * 8,
    "one-slow": [10, 10, 1, 10, 10, 10, 10, 10],
    "four": [1] * 4,
    "mixed": [1, 2, 1.5, 1, 3, 1, 1.5, 2, 1, 1],
    "levels": [1] * 18,
}
"""The rate of each site's line, as a multiple of a slow one."""


def plan_of(num_sites: int) -> Plan:
    """Return the plan in which all sites average exactly."""
    return Plan(topologies.complete(num_sites), AllActive(num_sites), ROUNDS)


class Site:
    """A peer and its client, which publish and mix a model in each round."""

    def __init__(self, node: int, addresses: tuple[str, ...], num_parameters: int) -> None:
        self._host = PeerHost(addresses[node]).start()
        context = RunContext("t", b"k" * 32, node, "s", addresses, first=1, last=ROUNDS)
        self._link = connect(self._host.local_address, context)
        self._model = {"w": np.random.default_rng(node).random(num_parameters, np.float32)}
        self._node = node
        self._plan = plan_of(len(addresses))

    def average(self, round: int, speeds: dict[int, float]) -> dict[int, float]:
        """Publish and mix a model; return the rates so far."""
        options = ExchangeOptions(in_parts=True, sharing=Sharing(speeds=speeds))
        exchange = open_exchange(self._plan, self._link, models.signature(self._model), options)
        exchange.publish(self._node, round, HalfStep(self._model))
        exchange.mix(self._node, round, trains=True)
        if exchange.missing:
            raise RuntimeError(exchange.missing[0].reason)
        return dict(self._link.traffic.rates)

    def close(self) -> None:
        """Stop the client and the peer."""
        self._link.close()
        self._host.stop()


class Times(NamedTuple):
    """The seconds of a round whose work is shared equally, and of one that follows the speeds."""

    equally: float
    by_speed: float


def real(
    mbits: Sequence[float], tcp: str, parameters: int, repeat: int
) -> tuple[Times, dict[int, float]]:
    """Return the times of sites with these lines, and the speeds that the ServerApp has found."""
    links = {f"s{number}": Link(f"{rate:g}mbit", tcp=tcp) for number, rate in enumerate(mbits)}
    with machines(list(links), others=links) as network, ExitStack() as stack:
        addresses = tuple(f"{machine.address}:{PORT}" for machine in network.all)
        sites = []
        for number, machine in enumerate(network.all):
            with machine.inside():
                sites.append(stack.enter_context(Worker(Site, number, addresses, parameters)))
        lines, seconds = LinkSpeeds(), []
        for round in range(1, 2 * repeat + 2):
            speeds = lines.speeds() if round % 2 else {}
            for site in sites:
                site.start("average", round, speeds)
            took = [site.wait() for site in sites]
            rates = (Measured(rates=one.result) for one in took)
            lines.add({node: Report(measured=one) for node, one in enumerate(rates)})
            seconds.append(max(one.wall_s for one in took))
        # The first round connects the sites.
        return Times(median(seconds[1::2]), median(seconds[2::2])), speeds


def simulated(mbits: Sequence[float], parameters: int) -> Times:
    """Return the clock's times; each round is an order, and the first exchange shows the speeds."""
    rates, size = [BYTES_PER_MBIT * rate for rate in mbits], 4 * parameters
    network = Network(compute_s=0.0, upload_bytes_per_s=rates, download_bytes_per_s=rates)
    timeline = Timeline(network, plan_of(len(mbits)), size, whole_bytes=size, replan_every=1)
    return Times(*np.diff([timeline.play(round).seconds for round in (1, 2, 3)]).tolist())


def main() -> None:
    """Print the real and the simulated time of each case."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--parameters", type=int, default=2_000_000)
    parser.add_argument("--rate", type=float, default=20.0, help="Mbit/s of a slow line")
    parser.add_argument("--tcp", default="cubic", help="the congestion control; Linux's default")
    parser.add_argument("--repeat", type=int, default=3)
    options = parser.parse_args()
    if min(options.parameters, options.rate, options.repeat) <= 0:
        parser.error("all numbers must be positive")
    limit_s = 2 * 4 * options.parameters / (options.rate * BYTES_PER_MBIT)
    columns = ("case", "work", "round, s", "clock, s", "error", "round / limit", "speeds")
    table = Table(*columns, title=f"The limit is {limit_s:.2f} s")
    for case in options.cases:
        mbits = [options.rate * one for one in CASES[case]]
        times, speeds = real(mbits, options.tcp, options.parameters, options.repeat)
        clock = simulated(mbits, options.parameters)
        for work, real_s, clock_s in zip(("equally", "by speed"), times, clock, strict=True):
            error = f"{clock_s / real_s - 1:+.1%}"
            figures = f"{real_s:.2f}", f"{clock_s:.2f}", error, f"{real_s / limit_s:.2f}"
            used = str(speeds) if speeds and work == "by speed" else ""
            table.add_row(case, work, *figures, used)
    Console(width=140).print(table)


if __name__ == "__main__":
    with as_script():
        main()
