"""Run the deployment of the README on one machine, with network namespaces instead of machines.

``sudo python examples/multi_machine/namespaces.py`` starts the coordinator and three hospitals.
Each has its own address and a link with 50 Mbit/s, 10 ms delay and a loss of one packet in 200. The
script issues the certificates and trains examples/quickstart with mutual TLS. Half-way it
disconnects the third hospital and connects it again later: the run reports this, continues without
it, and takes it back. At the end, and after Ctrl-C, everything is stopped and removed.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))

from local_flower import (  # noqa: E402
    Certificates,
    LocalError,
    Program,
    RunOutput,
    SuperLink,
    Value,
    run_app,
    superlink,
    supernode,
)
from local_processes import private_folder  # noqa: E402
from local_servers import ONE_PORT  # noqa: E402
from machines import Link, Machine, Machines, NoNamespaces, machines  # noqa: E402
from services import Services, issue  # noqa: E402

APP = HERE.parent / "quickstart"
HOSPITALS = ("hospital-a", "hospital-b", "hospital-c")
LINK = Link("50mbit", delay_s=0.010, loss=0.005)
PEER_PORT = 9400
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
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # to remove everything that was created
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
    """Run the README's coordinator on the first machine and a hospital on each of the others."""
    first, *others = network.all
    with private_folder() as folder, ExitStack() as stack:
        services = Services(folder, f"{first.address}:{PUBLIC_PORT}")
        issue(services.keys, "superlink", first.address, "localhost", "127.0.0.1")
        with first.inside():
            if ONE_PORT:
                stack.enter_context(services.proxy())
            stack.enter_context(services.superlink())
        for index, place in enumerate(others):
            issue(services.keys, place.name, place.address)
            with first.inside():
                services.register(place.name)
            with place.inside():
                address = f"{place.address}:{PEER_PORT}"
                stack.enter_context(services.site(place.name, address, index, len(others)))
        yield services.link


@contextmanager
def deployed(network: Machines) -> Iterator[SuperLink]:
    """Like :func:`secured`, but with a SuperLink that is open to all simulated machines.

    This is for benchmarks: a proxy and a database would slow down FedAvg, which they compare with.
    """
    first, *others = network.all
    with ExitStack() as stack:
        folder = stack.enter_context(private_folder())
        files = certificates(folder, first, "127.0.0.1")
        with first.inside():
            link = stack.enter_context(superlink(files, host="0.0.0.0"))
        port = link.address.rpartition(":")[2]
        link = replace(link, address=f"{first.address}:{port}")
        for index, place in enumerate(others):
            ours = certificates(folder, place)
            with place.inside():
                stack.enter_context(hospital(link, place, ours, index, len(others)))
        yield link


def hospital(
    link: SuperLink, place: Machine, files: Certificates, index: int, number: int
) -> AbstractContextManager[Program]:
    """Run a SuperNode and its peer with ``flwr-gossip supernode``."""
    options = [
        *("--listen", f"0.0.0.0:{PEER_PORT}", "--advertise", f"{place.address}:{PEER_PORT}"),
        *("--ssl-certfile", files.certfile, "--ssl-keyfile", files.keyfile),
        *("--ssl-ca-certfile", files.ca_certfile),
    ]
    config: dict[str, Value] = {"partition-id": index, "num-partitions": number}
    return supernode(link, config, name=place.name, peer=True, peer_options=options)


def certificates(folder: Path, place: Machine, *further: str) -> Certificates:
    """Issue the certificate of a machine, and return its files."""
    issue(folder, place.name, place.address, *further)
    base = str(folder / place.name)
    return Certificates(f"{base}.pem", f"{base}.key", str(folder / "ca.pem"))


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
        main()
    except NoNamespaces as error:
        sys.exit(f"The simulated machines could not be created: {error}")
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
