"""A SuperLink and one site on each of the other simulated machines, with open ports."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

from harness.local_processes import private_folder
from support.local_flower import Certificates, Program, SuperLink, Value, superlink, supernode
from support.machines import Machine, Machines
from support.services import issue

PEER_PORT, RELAY_PORT = 9400, 9443


@contextmanager
def deployed(network: Machines) -> Iterator[SuperLink]:
    """Run a SuperLink that is open to all on the first machine, and a site on each of the others.

    It has no proxy and no database: they would slow down FedAvg, which benchmarks compare with.
    """
    first, *others = network.all
    with ExitStack() as stack:
        folder = stack.enter_context(private_folder())
        link = stack.enter_context(superlink_on(first, folder))
        for index, place in enumerate(others):
            ours = certificates(folder, place)
            with place.inside():
                stack.enter_context(site(link, place, ours, index, len(others)))
        yield link


@contextmanager
def superlink_on(place: Machine, folder: Path) -> Iterator[SuperLink]:
    """Run a SuperLink with TLS, whose certificates are in ``folder``."""
    files = certificates(folder, place, "127.0.0.1")
    with ExitStack() as stack:
        with place.inside():
            link = stack.enter_context(superlink(files, host="0.0.0.0"))
        port = link.address.rpartition(":")[2]
        yield replace(link, address=f"{place.address}:{port}")


def site(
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
