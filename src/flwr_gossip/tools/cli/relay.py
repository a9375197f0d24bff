"""The command ``flwr-gossip relay``: forwards traffic between sites without open ports.

It sets up a ``RelayServer`` within the process's limit on open files, and runs until a signal.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Annotated

import typer

from flwr_gossip.server_free.peers.addresses import check_can_listen, parse_host_port
from flwr_gossip.server_free.peers.server.limits import allow_more_files
from flwr_gossip.server_free.peers.tunnel.tickets import TOKEN_FILE, TOKEN_VARIABLE, default_folder
from flwr_gossip.server_free.support.repeats import without_repeats

from .peer import STOP_SIGNALS, log_to_stderr

FILES_PER_CONNECTION = 4
"""A socket, the two ends of a pipe, and a reserve for connections without a ticket."""


def run_relay(
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="The address that the sites connect to.")
    ],
    folder: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="The folder for the relay's key and token; by default ~/.flwr/gossip-relay.",
        ),
    ] = None,
) -> None:
    """Run a relay, through which sites without open ports exchange their models.

    Name its address in the strategy: relay="HOST:PORT". A ServerApp of this user on this machine
    finds the relay's token by itself; any other needs it in FLWR_GOSSIP_RELAY_TOKEN.
    """
    import resource

    from flwr_gossip.server_free.peers.tunnel.server import Limits, RelayServer

    address = parse_host_port(listen, "--listen")
    check_can_listen(address, "--listen")
    log_to_stderr()
    allow_more_files(Limits().connections * FILES_PER_CONNECTION)
    files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    connections = min(Limits().connections, files // FILES_PER_CONNECTION)
    folder = folder or default_folder()
    server = RelayServer(folder, Limits(connections, min(Limits().strangers, connections // 2)))
    # Output that is not a terminal usually ends up in a log.
    token = server.token.text if sys.stdout.isatty() else f'"$(cat {folder / TOKEN_FILE})"'

    async def serve() -> None:
        stop = asyncio.Event()
        for number in STOP_SIGNALS:
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        async with server.listen(address) as actual:
            print(
                f"The relay listens on {actual}.\nIt takes up to {connections} connections. A "
                f"ServerApp elsewhere needs this secret:\n{TOKEN_VARIABLE}={token}",
                flush=True,
            )
            await stop.wait()

    with without_repeats():
        asyncio.run(serve())
