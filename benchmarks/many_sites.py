"""Train on 32 real sites, and measure the start and the cost of their coordinator.

    sudo python benchmarks/many_sites.py [--sites 32] [--direct] [--plain] [--logs FOLDER]

The sites are deployed with ``coordinator`` and ``join``. A FedAvg project with a numpy model of
40 kB is converted to Gossip and to Teleportation, in which half of the sites are active. The script
exits with 1 unless both end with the model of their simulation, within rounding.

By default, the sites are on loopback and use the relay. With ``--direct``, each is in a network
namespace behind its own NAT, and joins with that flag; this needs iproute2 and nftables.

The measures in ``common/shared_cores.py`` make up for the machines that the sites lack. ``--plain``
omits them.

The coordinator's figures cover all its processes: the commands ``coordinator`` and ``run``, the
SuperLink, the ServerApp, nginx and the relay. They are sampled every two seconds, so the last
moments of a process are missed. Memory is the proportional set size, which divides shared libraries
among all sites. The resident size counts them for each process; a machine of its own would need
something between the two. All sites share this machine's cores, so the times are mostly their wait
for a processor. The script needs nginx, and about 400 MB for each site.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np

from common.real_sites import HUB, STRATEGIES, Deployment, Project, convert
from common.shared_cores import QUEUE_S, StartQueue, prioritize, repeated
from harness.local_processes import LocalError, private_folder
from support import nats
from support.commands import Operator
from support.machines import as_script

ROUNDING = 1e-5
"""Many sites add up the float32 weights in another order. In a numpy loop of 20 rounds, that alone
changes the result by 2e-6, and a single model that is lost in round 1 by 1e-3."""
SAMPLE_S = 2.0
IDLE_S = 20.0


class Usage:
    """The CPU time and the peak memory of an operator's processes from now on."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator
        self._began = time.monotonic()
        self._cpu_s: dict[int, float] = {}
        self._peaks = {"Pss": 0, "Rss": 0}
        self.sample()
        self._earlier_cpu_s = sum(self._cpu_s.values())

    def sample(self) -> None:
        """Read the counters of the processes that exist now."""
        memory = ""
        for pid in self._operator.processes():
            with suppress(OSError):  # it has ended
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                user, system = map(int, fields[11:13])
                self._cpu_s[pid] = (user + system) / os.sysconf("SC_CLK_TCK")
                memory += Path(f"/proc/{pid}/smaps_rollup").read_text()
        for kind, peak in self._peaks.items():
            kibibytes = sum(map(int, re.findall(rf"\n{kind}: +(\d+)", memory)))
            self._peaks[kind] = max(peak, 1024 * kibibytes)

    def __str__(self) -> str:
        cpu_s = sum(self._cpu_s.values()) - self._earlier_cpu_s
        share = cpu_s / (time.monotonic() - self._began)
        return (
            f"{cpu_s:.1f} CPU s ({share:.0%} of a core), at most {self._peaks['Pss'] / 1e6:.0f} MB "
            f"({self._peaks['Rss'] / 1e6:.0f} resident)"
        )


@contextmanager
def measured(coordinator: Operator) -> Iterator[None]:
    """Print what the coordinator has used during the block."""
    usage = Usage(coordinator)
    with repeated(usage.sample, SAMPLE_S):
        yield
    usage.sample()
    print(f"    coordinator: {usage}", flush=True)


def train(deployment: Deployment, strategy: str, project: Project) -> bool:
    """Run a project and print its figures; return True if it has the simulation's model."""
    result, timing = deployment.train(project)
    difference = float(np.abs(result.model - project.simulated.model).max())
    is_right = difference <= ROUNDING
    print(
        f"{strategy}: {'ok' if is_right else 'WRONG'}, {difference:.1e} from the simulation's "
        f"model (allowed: {ROUNDING:.0e})\n"
        f"    first round after {timing.rounds[0]:.0f} s, {timing.round_s:.2f} s a round, "
        f"finished after {timing.total_s:.0f} s"
    )
    for line in result.log.splitlines():
        if "went between" in line or (line.startswith("WARNING") and "fraction_ev" not in line):
            print(f"    {' '.join(line.split())}")
    return is_right


def main() -> bool:
    """Deploy and train; return True if all models are right."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--sites", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=STRATEGIES)
    parser.add_argument("--direct", action="store_true", help="join --direct, behind NATs")
    parser.add_argument("--plain", action="store_true", help="no priority, no queue of starts")
    parser.add_argument("--logs", type=Path, help="keep all logs in this folder")
    options = parser.parse_args()
    if min(options.sites, options.rounds) < 2:
        parser.error("--sites and --rounds must be at least 2")
    if os.geteuid() and not options.plain:
        parser.error("the coordinator's priority needs root: use sudo, or --plain")
    flags = ["--direct"] if options.direct else []
    names = [f"site{number}" for number in range(options.sites)]
    config = {"num-sites": options.sites, "num-server-rounds": options.rounds}
    with private_folder() as folder, ExitStack() as stack:
        machines = dict.fromkeys([HUB, *names])
        if options.direct:
            kinds = {HUB: nats.OPEN} | dict.fromkeys(names, nats.ORDINARY)
            hosts = stack.enter_context(nats.internet(kinds))
            machines = {name: host.machine for name, host in hosts.items()}
        projects = {strategy: convert(folder, strategy, config) for strategy in options.strategies}

        began = time.monotonic()
        deployment = Deployment(stack, folder, machines, options.logs)
        ready = time.monotonic()
        print(f"The coordinator is ready after {ready - began:.0f} s, on {os.cpu_count()} cores.")
        if not options.plain:
            prioritize(deployment.hub)
        with measured(deployment.hub):
            deployment.join(dict.fromkeys(names, flags))
            print(f"{len(names)} sites are online after another {time.monotonic() - ready:.0f} s")
        if not options.plain:
            stack.enter_context(repeated(StartQueue(folder).step, QUEUE_S))
        are_right = []
        for strategy, project in projects.items():
            with measured(deployment.hub):
                are_right.append(train(deployment, strategy, project))
        with measured(deployment.hub):
            time.sleep(IDLE_S)
            print(f"idle for {IDLE_S:.0f} s")
    return all(are_right)


if __name__ == "__main__":
    try:
        with as_script():
            sys.exit(0 if main() else 1)
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
