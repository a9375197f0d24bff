"""A small internet in network namespaces, with open hosts and hosts behind NAT routers.

    with internet({"relay": OPEN, "paris": ORDINARY, "lyon": "paris", "oslo": RANDOM}) as hosts:
        with hosts["paris"].machine.inside():
            ...  # open sockets and start processes
        received = hosts["relay"].traffic().received

No packet can leave these namespaces. Needs root, iproute2 and nftables.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path

from support import machines
from support.firewalls import GATEWAY, RULES
from support.machines import COMMAND_S, Link, Machine, NoNamespaces, add_namespace, configure

OPEN = "open"
"""A host with a public address and no firewall."""
ORDINARY = "ordinary"
"""A NAT that keeps a connection's source port if it can, and lets only replies in."""
RANDOM = "random"
"""A NAT that also gives each connection a random port, which defeats hole punching."""
RESETTING = "resetting"
"""An ordinary NAT whose router answers unasked packets with a reset, as OpenWrt's does."""

FAST = Link("100gbit", burst="16mb")
_NAT_FLAGS = {ORDINARY: "", RESETTING: "", RANDOM: "fully-random"}


@dataclass(frozen=True, slots=True)
class Traffic:
    """The bytes that have passed an interface, with all headers."""

    received: int
    sent: int

    def __sub__(self, earlier: Traffic) -> Traffic:
        return Traffic(self.received - earlier.received, self.sent - earlier.sent)


@dataclass(frozen=True, slots=True)
class Host:
    """A machine, and its router unless it is open. Each reaches the others through ``eth0``."""

    machine: Machine
    router: Machine | None = None

    @property
    def public_address(self) -> str:
        """The address that the public network sees."""
        return (self.router or self.machine).address

    def traffic(self) -> Traffic:
        """Read the counters of the host's own interface."""
        (link,) = json.loads(run(self.machine, "ip", "-json", "-stats", "link", "show", "eth0"))
        return Traffic(link["stats64"]["rx"]["bytes"], link["stats64"]["tx"]["bytes"])


def why_not() -> str | None:
    """Return why this machine cannot simulate NATs, or None if it can."""
    if shutil.which("nft") is None:
        return "nft is not installed (package nftables)"
    return machines.why_not()


def run(machine: Machine, *command: str) -> str:
    """Run a short command on a host's machine or router, and return its output."""
    with machine.inside():
        return subprocess.check_output(command, text=True, timeout=COMMAND_S)


def forward_port(host: Host, port: int) -> None:
    """Let the router of a host pass connections to this port on to it."""
    table = (
        "table ip forwarded { chain in { type nat hook prerouting priority dstnat; "
        f"iifname eth0 tcp dport {port} dnat to {host.machine.address}; }}; }}"
    )
    run(host.router, "nft", table)
    run(host.router, "nft", "insert rule ip firewall forward ct status dnat accept")


@contextmanager
def internet(kinds: Mapping[str, str], link: Link = FAST) -> Iterator[dict[str, Host]]:
    """Create hosts by name, and delete them at the end.

    Parameters
    ----------
    kinds : Mapping[str, str]
        Name -> ``OPEN``, ``ORDINARY``, ``RANDOM``, ``RESETTING``, or an earlier host whose router
        it shares. The first host behind each router has the same private address, as at home.
    link : Link, optional
        The line of each open host and each router. Private networks have no limit.
    """
    if reason := why_not():
        raise NoNamespaces(reason)
    names = [name for name, kind in kinds.items() if kind in (OPEN, *_NAT_FLAGS)]
    with machines.machines(names, link) as network, ExitStack() as stack:
        public = dict(zip(names, network.all, strict=True))
        hosts: dict[str, Host] = {}
        for name, kind in kinds.items():
            if kind == OPEN:
                hosts[name] = Host(public[name])
                continue
            if kind in _NAT_FLAGS:
                router = public[name]
                _set_up_router(router, kind)
            elif kind in hosts and hosts[kind].router:
                router = hosts[kind].router
            else:
                raise ValueError(f"{name} has {kind!r}: no kind, nor an earlier host with a NAT.")
            number = 1 + sum(host.router == router for host in hosts.values())
            hosts[name] = Host(_add_machine(name, router, number, link, stack), router)
        yield hosts


def _set_up_router(router: Machine, kind: str) -> None:
    with router.inside():
        configure("ip", "link", "add", "lan", "up", "type", "bridge")
        configure("ip", "addr", "add", f"{GATEWAY}/24", "dev", "lan")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")  # of this namespace only
        configure("nft", RULES % ("accept", _NAT_FLAGS[kind]))
        if kind == RESETTING:
            configure("nft", "add rule ip firewall input meta l4proto tcp reject with tcp reset")


def _add_machine(name: str, router: Machine, number: int, link: Link, stack: ExitStack) -> Machine:
    port = f"lan{number}"
    namespace = add_namespace(f"{router.namespace}-{port}", stack)
    machine = Machine(name, namespace, str(ip_address(GATEWAY) + number), router.port)
    with machine.inside():
        pair = ("type", "veth", "peer", "name", port, "netns", router.namespace)
        configure("ip", "link", "add", "eth0", "up", *pair)
        configure("ip", "-n", router.namespace, "link", "set", port, "master", "lan", "up")
        configure("ip", "link", "set", "lo", "up")
        configure("ip", "addr", "add", f"{machine.address}/24", "dev", "eth0")
        tcp = ("congctl", link.tcp) if link.tcp else ()  # the same as that of an open host
        configure("ip", "route", "add", "default", "via", GATEWAY, *tcp)
    return machine
