"""Test a deployment with mutual TLS in which each machine is a network namespace.

It is that of ``support/namespaces.py``, with a cheaper app: one hospital is disconnected during the
run, and connected again once the run has noticed.
"""

from __future__ import annotations

import os
import socket
import struct
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from harness.local_processes import wait_until
from integration.cases import Case, play
from support import machines, namespaces, sites
from support.services import NGINX

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("sites")]

REASON = machines.why_not()
needs_machines = pytest.mark.skipif(REASON is not None, reason=f"no network namespaces: {REASON}")


def made() -> set[str]:
    """Return the network namespaces that ``machines`` has created here."""
    listed = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True)
    ours = f"fg{os.getpid():x}-"  # other test processes create some at the same time
    return {line.split()[0] for line in listed.stdout.splitlines() if line.startswith(ours)}


@needs_machines
def test_machines_come_with_addresses_and_are_gone_afterwards() -> None:
    before = made()
    with machines.machines(["a", "b"]) as network:
        one, other = network.all
        assert len(made() - before) == 3
        with one.inside():
            assert reaches(other)
            network.unplug(other)
            assert not reaches(other)
            network.plug_in(other)
            assert reaches(other)
            network.cut(one, other)
            assert not reaches(other)
            network.mend(one, other)
            assert reaches(other)
    assert made() == before


def reaches(place: machines.Machine) -> bool:
    """Return True if a machine can be reached from here. A refused connection is an answer too."""
    probe = (
        "import socket, sys\n"
        "try: socket.create_connection((sys.argv[1], 9), timeout=2)\n"
        "except ConnectionRefusedError: pass\n"
    )
    command = ["python3", "-c", probe, place.address]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


@needs_machines
def test_a_link_has_the_delay_and_the_losses_that_were_asked_for() -> None:
    with machines.machines(["a", "b"], machines.Link("50mbit", 0.005, 0.2)) as network:
        one, other = network.all
        with one.inside():
            # The link also loses the requests for the other's hardware address, which come first.
            assert wait_until(lambda: reaches(other), 300.0)
            sender = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with other.inside():
            receiver = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with sender, receiver:
            receiver.bind((other.address, 5000))
            receiver.settimeout(0.25)
            delays = list(arriving(400, sender, receiver, (other.address, 5000)))
    assert min(delays) >= 0.010
    assert 0.45 < len(delays) / 400 < 0.83  # a packet passes two links: 0.8 ** 2


def arriving(
    number: int, sender: socket.socket, receiver: socket.socket, address: tuple[str, int]
) -> Iterator[float]:
    """Send ``number`` packets, and yield the travel time in seconds of each one that arrives."""
    for _ in range(0, number, 50):
        for _ in range(50):
            sender.sendto(struct.pack("d", time.monotonic()), address)
        with suppress(TimeoutError):
            for _ in range(50):
                (sent,) = struct.unpack("d", receiver.recv(8))
                yield time.monotonic() - sent


@needs_machines
def test_a_line_that_loses_packets_carries_tcp_whole() -> None:
    sent = bytes(range(256)) * 4000
    with machines.machines(["a", "b"], machines.Link("50mbit", 0.001, 0.01)) as network:
        one, other = network.all
        with other.inside():
            listening = socket.create_server((other.address, 5001))
        with listening, ThreadPoolExecutor(1) as pool:
            listening.settimeout(30.0)
            received = pool.submit(read_all, listening)
            with one.inside(), socket.create_connection((other.address, 5001), 30.0) as line:
                line.sendall(sent)
            assert received.result(60.0) == sent


def read_all(listening: socket.socket) -> bytes:
    """Accept one connection, and return all data that it sends."""
    line, _ = listening.accept()
    with line:
        line.settimeout(30.0)
        return b"".join(iter(lambda: line.recv(1 << 16), b""))


@needs_machines
def test_a_hospital_that_goes_away_is_missed_and_taken_back() -> None:
    options = {
        "topology": "ring",
        "rounds_per_message": 3,
        "fraction_evaluate": 0.0,
        "peer_timeout": 15.0,
    }
    # It ends when all three train again, however long that takes.
    case = Case(
        "outage", "gossip", options, rounds=900, config={"pause": 1.0}, timeout=3600.0, until=(1, 3)
    )
    with machines.machines(["superlink", *namespaces.HOSPITALS], namespaces.LINK) as network:
        outage = namespaces.Outage(network, network.all[-1])
        deploy = namespaces.secured if NGINX else sites.deployed
        with deploy(network) as link, network.all[0].inside():
            played = play(link, [case], timeout_s=namespaces.LIMIT_S, on_line=outage.watch)
    assert [what.split(" is ")[1] for what in outage.happened] == [
        "off the network",
        "back on the network",
    ]
    text, outcome = played.run.text, played.outcomes[case.name]
    assert "All 6 probed pairs can connect." in text
    assert text.index(outage.missed) < text.index("node 2 (partition-id 2) is back.")
    last = outcome.plan.num_rounds
    assert {round for _, round in outcome.given} == set(range(1, last + 1))
    assert (2, last) in outcome.given
