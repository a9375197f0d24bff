"""Compare sites behind NAT, with and without ``join --direct``, to sites with open ports.

    sudo python benchmarks/behind_nat.py [--variants open direct random relayed] [--logs FOLDER]

A coordinator and eight sites run in network namespaces. Each has a line of 16 Mbit/s without delay,
on which the model of 4 MB takes two seconds. Each variant is a new deployment:

- ``open``: every site has a public address, and joins with ``--advertise``.
- ``direct``: every site is behind its own ordinary NAT, and joins with ``--direct``.
- ``random``: the same, but two of the NATs give each connection a random port.
- ``relayed``: ordinary NATs, without the flag.

A FedAvg project is converted to Gossip and to Teleportation, in which half of the sites are active.
It trains in almost no time, and takes an exact mean every four rounds, as a converted run of 40
rounds would. A round's time is the mean from the start of the first round to that of the last,
each at the latest site. It includes the making of connections.

The relay's share is counted by the kernel, over the whole run and with all headers. The ServerApp
uses the relay too, for example to fetch global models, but reaches it on loopback. So the bytes
relayed between sites are those that arrive at the relay's port on the coordinator's interface, less
those that leave this port on loopback. The rest of that interface's traffic is the server's own.
The bytes between sites are all that their interfaces receive, less those that the server has sent.

The script exits with 1 if a digest is not the simulation's. It needs iproute2, nftables and nginx,
and takes about 30 minutes.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from common.nat_variants import VARIANTS, join_options, kinds_of
from common.real_sites import HUB, STRATEGIES, Deployment, Project, Result, Timing, call, convert
from harness.local_processes import LocalError, private_folder
from support import nats
from support.machines import Link, as_script
from support.sites import RELAY_PORT

LINK = Link("16mbit", tcp="cubic", burst="32kb")
AVERAGE_EVERY = 4
COUNTERS = f"""table ip relay {{
    counter from_sites {{ }}
    counter to_server {{ }}
    chain input {{
        type filter hook input priority filter;
        iifname "eth0" tcp dport {RELAY_PORT} counter name from_sites
        iifname "lo" tcp sport {RELAY_PORT} counter name to_server
    }}
}}"""
ETHERNET_HEADER = 14
"""Bytes of each packet that an interface counts, and nftables does not."""


@dataclass(frozen=True, slots=True)
class Counters:
    """The bytes of the coordinator's interface, those relayed, and those that all sites got."""

    coordinator: nats.Traffic
    relayed: int
    to_sites: int

    @classmethod
    def read(cls, hosts: Mapping[str, nats.Host]) -> Counters:
        """Return the totals since the hosts were created."""
        listing = json.loads(nats.run(hosts[HUB].machine, "nft", "--json", "list", "counters"))
        rows = [entry["counter"] for entry in listing["nftables"] if "counter" in entry]
        port = {row["name"]: row["bytes"] + ETHERNET_HEADER * row["packets"] for row in rows}
        to_sites = sum(host.traffic().received for name, host in hosts.items() if name != HUB)
        return cls(hosts[HUB].traffic(), port["from_sites"] - port["to_server"], to_sites)

    def __sub__(self, earlier: Counters) -> Counters:
        return Counters(
            self.coordinator - earlier.coordinator,
            self.relayed - earlier.relayed,
            self.to_sites - earlier.to_sites,
        )

    @property
    def server(self) -> nats.Traffic:
        """The server's own traffic: the app's code, messages, and initial and global models."""
        return self.coordinator - nats.Traffic(self.relayed, self.relayed)

    @property
    def between_sites(self) -> int:
        """The bytes from site to site, on either route."""
        return self.to_sites - self.server.sent


@dataclass(frozen=True, slots=True)
class Measurement:
    """One run; ``sites`` is the output of ``flwr-gossip sites`` after it."""

    strategy: str
    result: Result
    timing: Timing
    counters: Counters
    sites: str


def measure(
    variant: str, num_sites: int, projects: Mapping[str, Project], logs: Path | None
) -> Iterator[Measurement]:
    """Deploy a variant, and run each project on it."""
    kinds = kinds_of(variant, num_sites)
    with nats.internet(kinds, LINK) as hosts, private_folder() as folder, ExitStack() as stack:
        nats.run(hosts[HUB].machine, "nft", COUNTERS)
        machines = {name: host.machine for name, host in hosts.items()}
        deployment = Deployment(stack, folder, machines, logs / variant if logs else None)
        deployment.join({name: join_options(variant, hosts[name]) for name in deployment.sites})
        for strategy, project in projects.items():
            before = Counters.read(hosts)
            result, timing = deployment.train(project)
            counters = Counters.read(hosts) - before
            yield Measurement(strategy, result, timing, counters, call(deployment.hub, "sites"))


def describe(measured: Measurement, with_open_ports: Timing | None) -> str:
    """Return a run's figures, and what the commands say about its routes."""
    timing = measured.timing
    speed = f"a round takes {timing.round_s:.2f} s"
    if with_open_ports:
        ratio = timing.round_s / with_open_ports.round_s
        speed += f", {ratio:.2f} times as long as with open ports"
    counters = measured.counters
    share = counters.relayed / counters.between_sites
    relay = f"the relay carries {share:.1%} of {counters.between_sites / 1e6:.0f} MB between sites"
    server = counters.server
    lines = [
        speed,
        f"first round after {timing.rounds[0]:.0f} s, finished after {timing.total_s:.0f} s "
        f"on {os.cpu_count()} cores",
        relay,
        f"the server itself sends {server.sent / 1e6:.1f} MB, "
        f"and receives {server.received / 1e6:.1f} MB",
    ]
    for line in measured.result.log.splitlines():
        if re.search(r"relay|\bdirect(ly)?\b|\bport\b|went between", line, re.IGNORECASE):
            lines.append(f"log: {' '.join(line.split())}")
    return textwrap.indent("\n".join([*lines, measured.sites]), "    ")


def main() -> bool:
    """Measure the variants; return True if all digests are right."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--variants", nargs="+", choices=VARIANTS, default=VARIANTS)
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=STRATEGIES)
    parser.add_argument("--sites", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=16)
    parser.add_argument("--megabytes", type=float, default=4.0, help="the size of the model")
    parser.add_argument("--logs", type=Path, help="keep all logs in this folder")
    options = parser.parse_args()
    if min(options.sites, options.rounds) < 2:
        parser.error("--sites and --rounds must be at least 2")
    config = {
        "num-sites": options.sites,
        "num-server-rounds": options.rounds,
        "num-parameters": int(options.megabytes * 1e6 / 4),
    }
    are_right = []
    with_open_ports: dict[str, Timing] = {}
    with private_folder() as folder:
        projects = {
            strategy: convert(folder, strategy, config, AVERAGE_EVERY)
            for strategy in options.strategies
        }
        for variant in sorted(options.variants, key=VARIANTS.index):
            for measured in measure(variant, options.sites, projects, options.logs):
                strategy = measured.strategy
                digest = measured.result.digest
                simulated = projects[strategy].simulated.digest
                are_right.append(digest == simulated)
                verdict = "ok" if digest == simulated else "WRONG"
                print(f"{variant}, {strategy}: {verdict}, digest {digest}, simulated {simulated}")
                baseline = with_open_ports.get(strategy)
                print(describe(measured, baseline), flush=True)
                if variant == "open":
                    with_open_ports[strategy] = measured.timing
    return all(are_right)


if __name__ == "__main__":
    try:
        with as_script():
            sys.exit(0 if main() else 1)
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
