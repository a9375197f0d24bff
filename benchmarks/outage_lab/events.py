"""The events. Each function returns when its fault is over and Flower's programs are connected."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from harness.local_processes import LocalError, wait_until
from support.machines import configure

from .deployment import OPEN, READY_S, Deployment

HALVES = (frozenset({0, 1}), frozenset({2, 3}))

REDIAL_S = 5.0
"""The time for a site to notice that its network is back."""
MESSAGES_S = 20.0
"""The time of the two Flower messages with which a new SuperNode is asked, and gets its lease."""


@dataclass(frozen=True, slots=True)
class Event:
    """A fault, and what it may cost.

    Attributes
    ----------
    happen : Callable
        Gets the deployment, the duration in seconds, and the site that it hits, if it hits one.
    seconds, quick_s : float
        The duration, and that with ``--quick``.
    loses : str
        The sites whose rounds may be missing.
    needs : str
        The ports of the deployment in which it can happen.
    able_after_s : float
        The time after the fault until a site that was left out is able to take part.
    ends_run : bool
        True if the ServerApp dies, so that the training needs another run of Flower.
    """

    name: str
    happen: Callable[[Deployment, float, int], None]
    seconds: float = 0.0
    quick_s: float = 0.0
    loses: Literal["nobody", "the site", "a half"] = "nobody"
    needs: Literal["any", "closed", "open"] = "any"
    able_after_s: float = REDIAL_S
    ends_run: bool = False

    def may_lose(self, site: int) -> tuple[frozenset[int], ...]:
        """Return the groups of sites, of which one may be left out."""
        return {"nobody": (), "the site": (frozenset({site}),), "a half": HALVES}[self.loses]


def _forget_connections(deployment: Deployment, seconds: float, site: int) -> None:
    for number, router in enumerate(deployment.network.all[1:]):
        if number != OPEN:
            with router.inside():
                configure("conntrack", "--flush")


def _stop_relay(deployment: Deployment, seconds: float, site: int) -> None:
    if deployment.relay is None:
        raise LocalError("the deployment has no relay")
    deployment.relay.stop()
    time.sleep(seconds)
    deployment.relay.start()
    deployment.wait_for([deployment.relay])


def _cut_coordinator(deployment: Deployment, seconds: float, site: int) -> None:
    coordinator, *sites = deployment.network.all
    with deployment.cut([coordinator], sites):
        time.sleep(seconds)


def _kill_server_app(deployment: Deployment, seconds: float, site: int) -> None:
    pids = [pid for pid in deployment.superlink.processes() if _is_server_app(pid)]
    if not pids:
        raise LocalError("no ServerApp is running")
    for pid in pids:
        os.kill(pid, signal.SIGKILL)


def _is_server_app(pid: int) -> bool:
    with suppress(OSError):
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        return any(word.endswith(b"flwr-serverapp") for word in words[:2])
    return False


def _kill_superlink(deployment: Deployment, seconds: float, site: int) -> None:
    deployment.superlink.crash()
    deployment.wait_for([deployment.superlink])


def _kill_superlink_without_database(deployment: Deployment, seconds: float, site: int) -> None:
    """Delete the database before systemd's restart: the SuperLink then knows no run and no site."""
    nodes = [host.units[0] for host in deployment.sites]
    launches = [node.launches for node in nodes]
    deployment.superlink.crash()
    for file in deployment.superlink.service.home.glob("superlink.db*"):
        file.unlink()
    deployment.wait_for([deployment.superlink])
    deployment.register_sites()

    def have_restarted() -> bool:
        return all(node.launches > before for node, before in zip(nodes, launches, strict=True))

    if not wait_until(have_restarted, READY_S):
        raise LocalError("a SuperNode has not noticed that the SuperLink no longer knows it")
    deployment.wait_for(nodes)


def _reboot_coordinator(deployment: Deployment, seconds: float, site: int) -> None:
    deployment.coordinator.power_off()
    time.sleep(seconds)
    deployment.coordinator.boot()
    deployment.wait_for([deployment.superlink])


def _cut_site(deployment: Deployment, seconds: float, site: int) -> None:
    others = list(deployment.network.all)
    alone = others.pop(1 + site)
    with deployment.cut([alone], others):
        time.sleep(seconds)


def _reboot_site(deployment: Deployment, seconds: float, site: int) -> None:
    host = deployment.sites[site]
    host.power_off()
    time.sleep(seconds)
    host.boot()
    deployment.wait_for(host.units)  # Flower refuses it until its old connection has expired


def _split(deployment: Deployment, seconds: float, site: int) -> None:
    """Leave the coordinator on the side of one half."""
    coordinator, *sites = deployment.network.all
    near, far = (sites[:2], sites[2:]) if site < 2 else (sites[2:], sites[:2])
    with deployment.cut([coordinator, *near], far):
        time.sleep(seconds)


def _split_sites(deployment: Deployment, seconds: float, site: int) -> None:
    """Let both halves reach the coordinator."""
    _, *sites = deployment.network.all
    with deployment.cut(sites[:2], sites[2:]):
        time.sleep(seconds)


EVENTS = (
    Event("nats-forget", _forget_connections, needs="closed"),
    Event("relay-away", _stop_relay, 120, 40, needs="closed"),
    Event("coordinator-cut", _cut_coordinator, 300, 75),
    Event("serverapp-killed", _kill_server_app, ends_run=True),
    Event("superlink-killed", _kill_superlink, ends_run=True),
    Event("superlink-forgets", _kill_superlink_without_database, ends_run=True),
    Event("coordinator-reboots", _reboot_coordinator, 30, 10, ends_run=True),
    Event("site-cut", _cut_site, 60, 30, loses="the site"),
    Event("site-reboots", _reboot_site, 30, 10, loses="the site", able_after_s=MESSAGES_S),
    Event("split", _split, 120, 60, loses="a half"),
    Event("split-sites", _split_sites, 120, 60, loses="a half", needs="open"),
)
