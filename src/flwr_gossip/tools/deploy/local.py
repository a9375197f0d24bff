"""``flwr-gossip run --local``: a coordinator and its sites on loopback."""

from __future__ import annotations

import math
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from flwr_gossip.addons.resume.supervised.notes import trainings_folder
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import LOCK_FILE
from flwr_gossip.server_free.peers.addresses import HostPort, parse_host_port
from flwr_gossip.server_free.runs.writer import is_held
from flwr_gossip.server_free.sites.invited import read_record
from flwr_gossip.server_free.support.logs import format_count

from .coordinator import Coordinator
from .invitations import read_invitation
from .programs import POLL_S, flower_variables, free_port
from .site import Site
from .sites import RECORD, coordinator_folder, has_coordinator

_LOOPBACK = "127.0.0.1"
_ROUTINE = ("INFO", "peer ready:")
_START_S = 120.0
_SIGN_OFF_S = 60.0
_SITE_START_S = 15.0  # further time for each site, since they share the processors


@contextmanager
def local_deployment(
    home: Path,
    node_configs: Sequence[Mapping[str, object]],
    echo: Callable[[str], None],
    interrupts: Callable[[], int],
) -> Iterator[None]:
    """Run a site for each node config. In the block, ``FLWR_HOME`` is ``home``.

    That private folder has all state, so the same sites return if it has been used before.

    Raises ``KeyboardInterrupt`` if ``interrupts`` counts one before all sites are online, and
    ``RunError`` if that takes too long.
    """
    names = [f"site-{number}" for number in range(len(node_configs))]
    stop, stop_coordinator = threading.Event(), threading.Event()
    is_online = False

    def start(parts: Sequence[Coordinator | Site], remaining_s: float = math.inf) -> None:
        ready = [threading.Event() for _ in parts]
        for part, event in zip(parts, ready, strict=True):
            until = stop_coordinator if isinstance(part, Coordinator) else stop
            futures.append(pool.submit(part.serve, until, event.set))
        for event in ready:
            while not event.wait(POLL_S):
                if interrupts():
                    echo("Stopping what was started.")
                    raise KeyboardInterrupt
                for future in filter(Future.done, futures):
                    future.result()
                remaining_s -= POLL_S  # not by the clock: the whole machine may have stood still
                if remaining_s < 0:
                    raise RunError(
                        f"{names[ready.index(event)]} has not reported that it is online. If its "
                        "output above shows no fault, try fewer sites."
                    )

    def show(name: str, text: str) -> None:
        line = text.partition("\n")[0]  # a message may quote routine lines
        if not (line.startswith(_ROUTINE) or " INFO: " in line or stop.is_set()):
            echo(f"{name}: {text}")

    def show_coordinator(text: str) -> None:
        if is_online:  # its invitations are of no use to the user, but its restarts are
            show("coordinator", text)

    def show_failure(future: Future[None]) -> None:
        if error := future.exception():
            echo(f"{error} Press Ctrl-C to end the run.")

    futures: list[Future[None]] = []
    with ExitStack() as stack:
        stack.enter_context(flower_variables(home))
        pool = stack.enter_context(ThreadPoolExecutor(len(names) + 1))
        # The sites sign off first, or Flower would refuse them for a minute after a restart.
        stack.callback(stop_coordinator.set)
        stack.callback(lambda: wait(futures[1:], _SIGN_OFF_S))
        stack.callback(stop.set)
        stack.callback(_kill_server_apps)
        echo(f"Starting a coordinator and {format_count(len(names), 'site')} on this machine.")
        # Or flwr would be started just to write its default connections, which nobody uses here.
        (home / "config.toml").touch()
        address, relay = _addresses()
        start([Coordinator(address, relay, names, home, show_coordinator, is_trial=True)])
        advertise = HostPort(_LOOPBACK, 0)
        sites = []
        for name, config in zip(names, node_configs, strict=True):
            invitation = read_invitation(home / f"{name}.invite")
            invitation = replace(invitation, address=str(address), relay=str(relay))
            show_site = partial(show, name)
            site = Site(invitation, advertise, config, None, show_site, is_trial=True)
            sites.append(site)
        start(sites, _START_S + _SITE_START_S * len(sites))
        for future in futures:
            future.add_done_callback(show_failure)
        echo("All sites are online.")
        is_online = True
        yield


def _addresses() -> tuple[HostPort, HostPort]:
    """Return the addresses of the SuperLink and the relay: the former ones, if they are free."""
    if not has_coordinator():
        return HostPort(_LOOPBACK, free_port()), HostPort(_LOOPBACK, free_port())
    file = coordinator_folder() / RECORD
    record = read_record(file)
    former = (parse_host_port(text, str(file)) for text in (record.address, record.relay))
    address, relay = (HostPort(_LOOPBACK, free_port(old.port)) for old in former)
    replace(record, address=str(address), relay=str(relay)).write(file)
    return address, relay


def _kill_server_apps() -> None:
    """End an unfinished run as a crash would. If it saw its sites leave, it would fail instead."""
    for lock in trainings_folder().glob(f"*/{LOCK_FILE}"):
        with suppress(OSError, ValueError):  # it has just ended
            if is_held(lock.parent):
                os.kill(int(lock.read_text()), signal.SIGKILL)
