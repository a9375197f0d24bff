"""Measure what a relay costs: speed and CPU time beside a direct connection, and its memory.

    python benchmarks/relay.py [--quick] [--megabytes 100] [--repeat 5]

A reader fetches from a holder over gRPC with mutual TLS, in messages of 1 MiB as peers send them,
directly and through `flwr-gossip relay` in turn. Holder, relay, the reader's end of the tunnel and
the reader are four processes, and CPU seconds are those of all four. This runs on loopback and, as
root, on three network namespaces with links of 200 Mbit/s. Figures are medians, and so are the
ratios of the pairs.

Then the relay's memory is read while a reader takes only 1 MB/s of an endless stream, and while 200
sites have a tunnel each. The kernel's buffers are not part of a process's memory, so the bytes that
wait between the sender and the slow reader are counted too.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from statistics import median
from typing import Any

import grpc
import trustme

from common.tunnels import Relay, echo_site, open_tunnel
from common.workers import Worker, cpu_s, peak_bytes, reset_peak, rss_bytes
from flwr_gossip.server_free.peers.addresses import HostPort
from flwr_gossip.server_free.peers.event_loop import LoopThread
from flwr_gossip.server_free.peers.server.limits import allow_more_files
from flwr_gossip.server_free.peers.tunnel.connection import Connection, cancel
from flwr_gossip.server_free.peers.tunnel.site import Site, gateway_channel
from flwr_gossip.server_free.peers.tunnel.tickets import Ticket, Token
from flwr_gossip.server_free.peers.wire import CHANNEL_OPTIONS
from harness.machines import Link, Machine, machines, why_not

MESSAGE = bytes(1 << 20)
NAME = "holder"
NUM_SITES = 200
Keys = tuple[bytes, bytes, bytes]
"""The CA's certificate, and a key with its certificate."""


class Peer:
    """A gRPC server and a site's end of the tunnels, which share a loop as they do in a peer."""

    def __init__(self) -> None:
        self._loop = LoopThread.acquire()

    def start(self, host: str, keys: Keys, ticket: Ticket) -> tuple[str, str]:
        """Return the server's address and the gateway."""
        return self._loop.run(self._start(host, keys, ticket))

    async def _start(self, host: str, keys: Keys, ticket: Ticket) -> tuple[str, str]:
        async def stream(request: bytes, _context: Any) -> AsyncIterator[bytes]:
            for start in range(0, int(request), len(MESSAGE)):
                yield MESSAGE[: int(request) - start]

        handlers = {"Get": grpc.unary_stream_rpc_method_handler(stream)}
        service = grpc.method_handlers_generic_handler("bare", handlers)
        self._server = grpc.aio.server(handlers=[service], options=CHANNEL_OPTIONS)
        credentials = grpc.ssl_server_credentials([keys[1:]], keys[0], require_client_auth=True)
        own = HostPort(host, self._server.add_secure_port(f"{host}:0", credentials))
        await self._server.start()
        self._site = Site(own)
        return str(own), await self._site.join([ticket])

    def close(self) -> None:
        """Stop both."""
        self._loop.run(self._site.close())
        self._loop.run(self._server.stop(None))
        self._loop.release()


class Reader:
    """The client that fetches."""

    def fetch(self, target: str, options: tuple[Any, ...], keys: Keys, nbytes: int) -> None:
        """Connect, and fetch ``nbytes``."""

        async def fetch() -> int:
            credentials = grpc.ssl_channel_credentials(*keys)
            every = (*CHANNEL_OPTIONS, *options, ("grpc.ssl_target_name_override", NAME))
            async with grpc.aio.secure_channel(target, credentials, every) as channel:
                call = channel.unary_stream("/bare/Get")(str(nbytes).encode())
                return sum([len(message) async for message in call])

        if (got := asyncio.run(fetch())) != nbytes:
            raise RuntimeError(f"{got} of {nbytes} bytes have arrived")


@contextmanager
def relay_process(host: str) -> Iterator[tuple[Relay, int]]:
    """Run ``flwr-gossip relay``; yield it and its process id."""
    with tempfile.TemporaryDirectory() as folder:
        command = ["relay", "--listen", f"{host}:0", "--folder", folder]
        program = [sys.executable, "-m", "flwr_gossip.clients.cli"]
        with subprocess.Popen([*program, *command], stdout=subprocess.PIPE, text=True) as process:
            try:
                address = process.stdout.readline().split()[-1].rstrip(".")
                yield Relay(address, Token.read(Path(folder))), process.pid
            finally:
                process.terminate()


def compare(label: str, hosts: tuple[Machine, ...] | None, nbytes: int, repeat: int) -> None:
    """Print a direct and a relayed fetch; ``hosts`` are those of relay, holder and reader."""
    ca = trustme.CA()
    leaf = ca.issue_cert(NAME)
    keys = ca.cert_pem.bytes(), leaf.private_key_pem.bytes(), leaf.cert_chain_pems[0].bytes()
    inside = [host.inside for host in hosts] if hosts else [nullcontext] * 3
    addresses = [host.address for host in hosts] if hosts else ["127.0.0.1"] * 3
    with ExitStack() as stack:
        with inside[0]():
            relay, relay_pid = stack.enter_context(relay_process(addresses[0]))
        with inside[1]():
            holder = stack.enter_context(Worker(Peer))
        with inside[2]():
            own = stack.enter_context(Worker(Peer))
            reader = stack.enter_context(Worker(Reader))
        address, _ = holder.ask("start", addresses[1], keys, relay.ticket(1)).result
        _, gateway = own.ask("start", addresses[2], keys, relay.ticket(0)).result
        routes = {
            "direct": (address, (("grpc.enable_http_proxy", 0),)),
            "relayed": gateway_channel(gateway, 1),
        }
        pids = relay_pid, holder.pid, own.pid, reader.pid
        rows: dict[str, list[tuple[float, float, float]]] = {name: [] for name in routes}
        for route in routes.values():
            reader.ask("fetch", *route, keys, len(MESSAGE))
        for _ in range(repeat):
            for name, route in routes.items():
                before = [cpu_s(pid) for pid in pids]
                wall_s = reader.ask("fetch", *route, keys, nbytes).wall_s
                used = [(cpu_s(p) - b) * 1e9 / nbytes for p, b in zip(pids, before, strict=True)]
                rows[name].append((nbytes / wall_s / 1e6, sum(used), used[0]))
    for name, measured in rows.items():
        speed, cpu, in_relay = map(median, zip(*measured, strict=True))
        print(
            f"{label}, {name}: {speed:.1f} MB/s, {cpu:.2f} CPU s/GB ({in_relay:.2f} in the relay)"
        )
    pairs = list(zip(*rows.values(), strict=True))
    speed, cpu = (median(relayed[i] / direct[i] for direct, relayed in pairs) for i in (0, 1))
    print(f"{label}, ratio: {speed:.0%} of the speed, {cpu:.2f} times the CPU time", flush=True)


async def slow_reader(relay: Relay, pid: int, seconds: float) -> None:
    """Print the relay's memory while an echo is read at 1 MB/s and sent without a limit."""
    waiting = 0

    async def flood(tunnel: Connection) -> None:
        nonlocal waiting
        while True:
            await tunnel.send(MESSAGE)
            waiting += len(MESSAGE)

    async with echo_site(relay.ticket(0, "slow")) as (_, gateway):
        with closing(await open_tunnel(gateway, 0)) as tunnel:
            sending = asyncio.create_task(flood(tunnel))
            for _ in range(2):
                end = time.monotonic() + seconds / 2
                while time.monotonic() < end:
                    await tunnel.receive_exactly(100_000)
                    waiting -= 100_000
                    await asyncio.sleep(0.1)
                print(f"slow reader: {peak_bytes(pid) / 1e6:.1f} MB at most", end="; ")
                print(f"{waiting / 1e6:.0f} MB wait in the sockets there and back")
            await cancel([sending])


async def many_sites(relay: Relay, pid: int) -> None:
    """Print the relay's memory while each site of a ring exchanges data with the next."""

    async def exchange(tunnel: Connection) -> None:
        await asyncio.gather(tunnel.send(MESSAGE), tunnel.receive_exactly(len(MESSAGE)))

    async with AsyncExitStack() as stack:
        tunnels = []
        gateways = []
        for node in range(NUM_SITES):
            gateways.append((await stack.enter_async_context(echo_site(relay.ticket(node))))[1])
            await asyncio.sleep(0.01)  # they share one address, whose handshakes are limited
        for node, gateway in enumerate(gateways):
            tunnels.append(await open_tunnel(gateway, (node + 1) % NUM_SITES))
            stack.callback(tunnels[-1].close)
        for turn in range(1, 5):
            await asyncio.gather(*map(exchange, tunnels))
            moved = 2 * turn * NUM_SITES * len(MESSAGE) / 1e9
            if turn in (1, 4):
                print(f"{NUM_SITES} sites, after {moved:.1f} GB: {peak_bytes(pid) / 1e6:.1f} MB")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=100)
    parser.add_argument("--repeat", type=int, default=5)
    parser.add_argument("--quick", action="store_true", help="one fetch of 30 MB on each route")
    options = parser.parse_args()
    nbytes, repeat = (30e6, 1) if options.quick else (options.megabytes * 1e6, options.repeat)
    os.environ["no_proxy"] = "*"  # all hosts are on this machine
    allow_more_files()
    compare("loopback", None, int(nbytes), repeat)
    if why := why_not():
        print(f"200 Mbit/s is not measured: {why}")
    else:
        with machines(["relay", "holder", "reader"], Link("200mbit")) as network:
            compare("200 Mbit/s", network.all, int(nbytes), repeat)
    with relay_process("127.0.0.1") as (relay, pid):
        reset_peak(pid)
        print(f"the relay's memory at its start: {rss_bytes(pid) / 1e6:.1f} MB")
        asyncio.run(slow_reader(relay, pid, 2 if options.quick else 10))
        asyncio.run(many_sites(relay, pid))
    print(f"load average: {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
