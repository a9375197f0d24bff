"""``flwr-gossip run --local``: a coordinator and its sites on loopback, in a temporary folder."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.files import TemporaryFolder, delete_folder
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.support.logs import format_count
from flwr_gossip.tools.cli.flags import DEFAULT_MAX_MEMORY

from .coordinator import Coordinator
from .invitations import read_invitation
from .programs import POLL_S, end_leftovers, flower_variables, free_port
from .site import Site

_LOOPBACK = "127.0.0.1"
_ROUTINE = ("INFO", "peer ready:")
_START_S = 120.0
_SITE_START_S = 15.0  # further time for each site, since they share the processors


@contextmanager
def local_deployment(
    node_configs: Sequence[Mapping[str, object]],
    echo: Callable[[str], None],
    interrupts: Callable[[], int],
) -> Iterator[None]:
    """Run a site for each node config. In the block, ``FLWR_HOME`` is the coordinator's.

    Raises ``KeyboardInterrupt`` if ``interrupts`` counts one before all sites are online, and
    ``RunError`` if that takes too long.
    """
    names = [f"site-{number}" for number in range(len(node_configs))]
    stop = threading.Event()
    is_online = False

    def start(parts: Sequence[Coordinator | Site], remaining_s: float = math.inf) -> None:
        ready = [threading.Event() for _ in parts]
        for part, event in zip(parts, ready, strict=True):
            futures.append(pool.submit(part.serve, stop, event.set))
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
        temporary = TemporaryFolder(prefix="flwr-gossip-local-", delete=_end_and_delete)
        home = stack.enter_context(closing(temporary)).path
        stack.enter_context(flower_variables(home))
        pool = stack.enter_context(ThreadPoolExecutor(len(names) + 1))
        stack.callback(stop.set)
        echo(f"Starting a coordinator and {format_count(len(names), 'site')} on this machine.")
        address, relay = (HostPort(_LOOPBACK, free_port()) for _ in range(2))
        start([Coordinator(address, relay, names, home, show_coordinator, is_trial=True)])
        sites = []
        for name, config in zip(names, node_configs, strict=True):
            invitation, show_site = read_invitation(home / f"{name}.invite"), partial(show, name)
            sites.append(
                Site(
                    invitation,
                    HostPort(_LOOPBACK, 0),
                    config,
                    DEFAULT_MAX_MEMORY,
                    show_site,
                    show_site,
                )
            )
        start(sites, _START_S + _SITE_START_S * len(sites))
        for future in futures:
            future.add_done_callback(show_failure)
        echo("All sites are online.")
        is_online = True
        yield


def _end_and_delete(folder: Path) -> None:
    end_leftovers(folder.resolve())
    delete_folder(folder)
