"""Simulated machines: Linux network namespaces with their own addresses, a switch, and slow links.

The network of the host is not changed. The switch is a namespace too, and everything disappears
when the namespaces are deleted. Needs root, and ``ip`` and ``tc`` of iproute2. The kernel limits
the rates (tbf), and :mod:`cables` adds delay and loss.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from support.cables import Cable, new_end

COMMAND_S = 20.0
CLONE_NEWNET = 0x40000000
NETNS = Path("/run/netns")
NOWHERE = "02:00:00:00:00:00"
"""A hardware address that no machine has; frames to it are silently lost."""


class NoNamespaces(RuntimeError):
    """This machine cannot create network namespaces; the message says why."""


@dataclass(frozen=True, slots=True)
class Machine:
    """One machine: a network namespace with one address."""

    name: str
    namespace: str
    address: str
    port: str  # the end of its link at the switch

    @contextmanager
    def inside(self) -> Iterator[None]:
        """Put this thread, and the processes that it starts, into the network of this machine."""
        with _inside(self.namespace):
            yield


@dataclass(frozen=True, slots=True)
class Machines:
    """Several machines connected to a switch."""

    switch: str
    all: tuple[Machine, ...]

    def unplug(self, machine: Machine) -> None:
        """Disconnect a machine from the switch; all traffic from and to it is silently lost."""
        configure("ip", "-n", self.switch, "link", "set", machine.port, "down")

    def plug_in(self, machine: Machine) -> None:
        """Connect a machine to the switch again."""
        configure("ip", "-n", self.switch, "link", "set", machine.port, "up")

    def cut(self, one: Machine, other: Machine) -> None:
        """Drop all traffic between two machines, as a firewall would."""
        for here, there in ((one, other), (other, one)):
            _neighbour(here, there, "replace", "lladdr", NOWHERE, "nud", "permanent")

    def mend(self, one: Machine, other: Machine) -> None:
        """Allow the traffic between two machines again."""
        for here, there in ((one, other), (other, one)):
            _neighbour(here, there, "del")


@dataclass(frozen=True, slots=True)
class Link:
    """The connection of a machine to the switch.

    Parameters
    ----------
    rate : str (default: "200mbit")
        Maximum rate in each direction, in the format of ``tc``.
    delay_s : float (default: 0.0)
        Delay in each direction. There are two links between two machines.
    loss : float (default: 0.0)
        Probability that a packet is lost, 0 to 1.
    tcp : str, optional
        The congestion control of the machine's connections, by default that of the host.
    burst : str (default: "256kb")
        The bytes that an idle link passes at once. A real line has no such credit.
    """

    rate: str = "200mbit"
    delay_s: float = 0.0
    loss: float = 0.0
    tcp: str | None = None
    burst: str = "256kb"

    @property
    def is_plain(self) -> bool:
        """True if the kernel can simulate this link without :mod:`cables`."""
        return not (self.delay_s or self.loss)


@contextmanager
def machines(
    names: Sequence[str], link: Link | None = None, others: Mapping[str, Link] | None = None
) -> Iterator[Machines]:
    """Create a machine for each name, connected by links, and delete everything at the end.

    Parameters
    ----------
    names : Sequence[str]
        Up to 200 different short names.
    link : Link, optional
        The properties of each link.
    others : Mapping[str, Link], optional
        The links of single machines, by name, where they differ.

    Raises
    ------
    NoNamespaces
        If this user or this kernel cannot create them, with the reason.
    """
    why = why_not()
    if why is not None:
        raise NoNamespaces(why)
    tag = f"fg{os.getpid():x}"
    with ExitStack() as stack:
        switch = add_namespace(f"{tag}-switch", stack)
        configure("ip", "-n", switch, "link", "add", "br0", "type", "bridge")
        configure("ip", "-n", switch, "link", "set", "br0", "up")
        made = tuple(
            _machine(tag, name, number, switch, (others or {}).get(name, link or Link()), stack)
            for number, name in enumerate(names)
        )
        yield Machines(switch, made)


@contextmanager
def as_script() -> Iterator[None]:
    """Let a script remove its machines after SIGTERM, and end it with a message if it gets none."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        yield
    except NoNamespaces as error:
        sys.exit(f"The simulated machines could not be created: {error}")


def why_not() -> str | None:
    """Return why this machine cannot create namespaces, or None if it can."""
    for program in ("ip", "tc"):
        if shutil.which(program) is None:
            return f"{program} is not installed (package iproute2)"
    if os.geteuid() != 0:
        return "network namespaces with links between them need root: run it with sudo"
    probe = f"fg{os.getpid():x}-probe"
    try:
        with ExitStack() as stack:
            add_namespace(probe, stack)
            configure(
                "ip", "-n", probe, "link", "add", "eth0", "type", "veth", "peer", "name", "eth1"
            )
            _shape(probe, "eth0", Link())
            os.close(_end(probe, "eth2"))
    except NoNamespaces as error:
        return str(error)
    return None


def _machine(
    tag: str, name: str, number: int, switch: str, link: Link, stack: ExitStack
) -> Machine:
    address = f"10.77.0.{number + 1}"
    machine = Machine(name, add_namespace(f"{tag}-{name}", stack), address, f"port{number}")
    inside = ("ip", "-n", machine.namespace)
    if link.is_plain:
        pair = ("type", "veth", "peer", "name", machine.port, "netns", switch)
        configure(*inside, "link", "add", "eth0", *pair)
    else:
        ends = _end(machine.namespace, "eth0"), _end(switch, machine.port)
        stack.enter_context(Cable(ends, link.delay_s, link.loss, seed=number))
    configure(*inside, "addr", "add", f"{address}/24", "dev", "eth0")
    configure(*inside, "link", "set", "eth0", "up")
    configure(*inside, "link", "set", "lo", "up")
    if link.tcp:
        configure(*inside, "route", "replace", "10.77.0.0/24", "dev", "eth0", "congctl", link.tcp)
    configure("ip", "-n", switch, "link", "set", machine.port, "master", "br0", "up")
    _shape(machine.namespace, "eth0", link)
    _shape(switch, machine.port, link)
    return machine


def add_namespace(name: str, stack: ExitStack) -> str:
    """Create a network namespace, which is deleted when ``stack`` ends."""
    configure("ip", "netns", "add", name)
    stack.callback(configure, "ip", "netns", "delete", name)
    return name


def _end(namespace: str, device: str) -> int:
    """Create one end of a cable."""
    try:
        with _inside(namespace):
            return new_end(device)
    except OSError as error:
        raise NoNamespaces(f"no TAP device for a line with delay or loss: {error}") from error


def _shape(namespace: str, device: str, link: Link) -> None:
    limit = ("rate", link.rate, "burst", link.burst, "latency", "100ms")
    configure("tc", "-n", namespace, "qdisc", "add", "dev", device, "root", "tbf", *limit)


def _neighbour(here: Machine, there: Machine, verb: str, *what: str) -> None:
    place = ("dev", "eth0")
    configure("ip", "-n", here.namespace, "neigh", verb, there.address, *what, *place)


def configure(*command: str) -> None:
    """Run a command that sets up the network."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=COMMAND_S, check=False)
    if done.returncode != 0:
        raise NoNamespaces(f"{' '.join(command)}: {done.stderr.strip() or done.returncode}")


@contextmanager
def _inside(namespace: str) -> Iterator[None]:
    with open("/proc/thread-self/ns/net") as here, open(NETNS / namespace) as there:
        _enter(there.fileno())
        try:
            yield
        finally:
            _enter(here.fileno())


def _enter(namespace: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.setns(namespace, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot enter a network namespace")
