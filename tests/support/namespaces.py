"""Rehearse a deployment with a CA and open ports, with network namespaces instead of machines.

It starts the coordinator and three hospitals from the files in ``examples/multi_machine``.
Each has its own address and a link with 50 Mbit/s, 10 ms delay and a loss of one packet in 200. The
script issues the certificates and trains examples/quickstart with mutual TLS. Half-way it
disconnects the third hospital and connects it again later: the run reports this, continues without
it, and takes it back. At the end, and after Ctrl-C, everything is stopped and removed.

    sudo PYTHONPATH=tests:examples .venv/bin/python -m support.namespaces
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from harness.local_processes import private_folder
from support.local_flower import (
    LocalError,
    RunOutput,
    SuperLink,
    Value,
    run_app,
)
from support.local_servers import ONE_PORT
from support.machines import Link, Machine, Machines, as_script, machines
from support.services import Services, issue
from support.sites import PEER_PORT

APP = Path(__file__).resolve().parents[2] / "examples" / "quickstart"
HOSPITALS = ("hospital-a", "hospital-b", "hospital-c")
LINK = Link("50mbit", delay_s=0.010, loss=0.005)
PUBLIC_PORT = 8000
LIMIT_S = 800.0
ROUNDS = 36
ROUNDS_PER_MESSAGE = 6  # a hospital that is back can take part again in the next message


@dataclass(slots=True)
class Outage:
    """Disconnects a machine, and connects it again once the run has missed it."""

    network: Machines
    victim: Machine
    after: str = "pairs can connect"  # after the first message
    missed: str = "node 2 (partition-id 2) failed"
    happened: list[str] = field(default_factory=list)

    def watch(self, line: str) -> None:
        """React to a line of the ServerApp's output."""
        if not self.happened and self.after in line:
            self.network.unplug(self.victim)
            self._say(f"{self.victim.name} is off the network")
        elif len(self.happened) == 1 and self.missed in line:
            self.network.plug_in(self.victim)
            self._say(f"{self.victim.name} is back on the network")

    def _say(self, what: str) -> None:
        self.happened.append(what)
        print(f"*** {what}", flush=True)


def main() -> None:
    """Create the machines, train, and remove everything."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    with machines(["superlink", *HOSPITALS], LINK) as network:
        for machine in network.all:
            print(f"{machine.name}: {machine.address}, namespace {machine.namespace}", flush=True)
        outage = Outage(network, network.all[-1])

        def show(line: str) -> None:
            print(line, flush=True)
            outage.watch(line)

        with secured(network) as link:
            run = train(link, network, show)
    print(f"The run ended as {run.status} after {run.seconds:.0f} s.")


@contextmanager
def secured(network: Machines) -> Iterator[SuperLink]:
    """Run the coordinator on the first machine and a hospital on each of the others."""
    first, *others = network.all
    with private_folder() as folder, ExitStack() as stack:
        services = Services(folder, f"{first.address}:{PUBLIC_PORT}")
        issue(services.keys, "superlink", first.address, "localhost", "127.0.0.1")
        with first.inside():
            if ONE_PORT:
                stack.enter_context(services.proxy())
            stack.enter_context(services.superlink())
        for index, place in enumerate(others):
            services.issue_site(place.name, place.address)
            with first.inside():
                services.register(place.name)
            with place.inside():
                address = f"{place.address}:{PEER_PORT}"
                stack.enter_context(services.site(place.name, address, index, len(others)))
        yield services.link


def train(link: SuperLink, network: Machines, on_line: Callable[[str], None]) -> RunOutput:
    """Start the run on the first machine and follow its output."""
    config: dict[str, Value] = {
        "strategy": "gossip",
        "num-nodes": len(HOSPITALS),
        "local-updates": len(HOSPITALS) * ROUNDS,
        "rounds-per-message": ROUNDS_PER_MESSAGE,
    }
    with network.all[0].inside():
        return run_app(APP, link, config, timeout_s=LIMIT_S, on_line=on_line)


if __name__ == "__main__":
    try:
        with as_script():
            main()
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
