"""Measure what a relay costs: speed and CPU time beside a direct connection, and its memory.

    python benchmarks/relay.py [--quick] [--megabytes 100] [--repeat 5]

A client fetches a model from another node's peer, with mutual TLS and self-made keys, directly and
through `flwr-gossip relay` in turn. Each fetch has a new client, as each Flower message does, and
so includes the handshakes. The two peers, the relay and the client are four processes, and CPU
seconds are those of all four. This runs on loopback and, as root, on three network namespaces with
links of 200 Mbit/s. Figures are medians, and so are the ratios of the pairs.

Then the relay's memory is read while a reader takes only 1 MB/s of an endless stream, and while 200
sites have a tunnel each. The kernel's buffers are not part of a process's memory, so the bytes that
wait between the sender and the slow reader are counted too.

Further results, for a model of 100 MB and five pairs: at 200 Mbit/s, a gigabyte takes 5.7 CPU
seconds directly and 7.5 through the relay. On loopback, a direct fetch has 764 MB/s and takes 2.5
CPU seconds for a gigabyte; a relayed one has 221 MB/s and takes 4.2. Without the 200 sites, the
relay needs 73 MB. A slow reader adds nothing to that, but fills 74 MB of the kernel's buffers along
the way; that depends on ``tcp_rmem``.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from statistics import median

import numpy as np

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.limits import allow_more_files
from flwr_gossip.server_free.peers.tunnel.connection import Connection, cancel
from flwr_gossip.server_free.peers.tunnel.tickets import Token
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.reachability import RelayAccess
from flwr_gossip.server_free.sites.membership import Membership
from support.machines import Link, Machine, machines, why_not
from support.tunnels import Relay, echo_site, open_tunnel
from support.workers import Worker, cpu_s, peak_bytes, reset_peak, rss_bytes

MESSAGE = bytes(1 << 20)
NUM_SITES = 200
HOLDER, READER = 0, 1
KEY = b"k" * 32


def model_of(nbytes: int) -> Model:
    """Return a random model of this size."""
    return {"weights": np.random.default_rng(0).random(nbytes // 4, np.float32)}


class Peer:
    """A peer with a self-made key."""

    def __init__(self, host: str) -> None:
        self._stack = ExitStack()
        keys = self._stack.enter_context(tempfile.TemporaryDirectory())
        self._host = self._stack.enter_context(PeerHost(f"{host}:0", own_key=keys))

    def describe(self) -> tuple[str, str, str]:
        """Return its address, its certificate and its address for clients."""
        return self._host.address, self._host.info.certificate, self._host.local_address

    def publish(self, context: RunContext, round: int, nbytes: int) -> None:
        """Publish the model of a round."""
        with connect(self._host.local_address, context) as link:
            link.publish(ModelId(round, HOLDER, HOLDER), model_of(nbytes), readers=[READER])

    def close(self) -> None:
        """Stop it."""
        self._stack.close()


class Reader:
    """The client that fetches."""

    def __init__(self) -> None:
        self._model: Model = {}

    def fetch(self, local: str, context: RunContext, round: int) -> None:
        """Connect to the own peer at ``local``, and fetch the model of a round."""
        with connect(local, context) as link:
            [model] = link.fetch([ModelId(round, HOLDER, HOLDER)], FetchTimeouts())
        if isinstance(model, Missing):
            raise RuntimeError(model.reason)
        self._model = model

    def check(self, nbytes: int) -> None:
        """Compare the fetched model with the published one, and drop it."""
        if not np.array_equal(self._model.pop("weights"), model_of(nbytes)["weights"]):
            raise RuntimeError("the fetched model is not the published one")


@contextmanager
def relay_process(host: str) -> Iterator[tuple[Relay, int]]:
    """Run ``flwr-gossip relay``; yield it and its process id."""
    with tempfile.TemporaryDirectory() as folder:
        command = ["relay", "--listen", f"{host}:0", "--folder", folder]
        program = [sys.executable, "-m", "flwr_gossip.tools.cli"]
        with subprocess.Popen([*program, *command], stdout=subprocess.PIPE, text=True) as process:
            try:
                address = process.stdout.readline().split()[-1].rstrip(".")
                yield Relay(address, Token.read(Path(folder))), process.pid
            finally:
                process.terminate()


def compare(label: str, hosts: tuple[Machine, ...] | None, nbytes: int, repeat: int) -> None:
    """Print a direct and a relayed fetch; ``hosts`` are those of relay, holder and reader."""
    inside = [host.inside for host in hosts] if hosts else [nullcontext] * 3
    addresses = [host.address for host in hosts] if hosts else ["127.0.0.1"] * 3
    with ExitStack() as stack:
        with inside[0]():
            relay, relay_pid = stack.enter_context(relay_process(addresses[0]))
        with inside[1]():
            holder = stack.enter_context(Worker(Peer, addresses[1]))
        with inside[2]():
            own = stack.enter_context(Worker(Peer, addresses[2]))
            reader = stack.enter_context(Worker(Reader))
        described = (peer.ask("describe").result for peer in (holder, own))
        peers, certificates, sockets = zip(*described, strict=True)

        def context(route: str, node: int) -> RunContext:
            """Each route has its own training. A closed node is never dialled directly."""
            access = RelayAccess((relay.ticket(node, route).encode(),), closed=(HOLDER, READER))
            relays = access if route == "relayed" else None
            members = Membership(1, certificates)
            return RunContext(route, KEY, node, "segment", peers, members=members, relays=relays)

        pids = relay_pid, holder.pid, own.pid, reader.pid
        rows: dict[str, list[tuple[float, float, float]]] = {"direct": [], "relayed": []}
        # The first pair is not counted: it imports modules and connects the peers to the relay.
        for round, size in enumerate([len(MESSAGE)] + [nbytes] * repeat, 1):
            for route, measured in rows.items():
                holder.ask("publish", context(route, HOLDER), round, size)
                before = [cpu_s(pid) for pid in pids]
                wall_s = reader.ask("fetch", sockets[READER], context(route, READER), round).wall_s
                used = [(cpu_s(p) - b) * 1e9 / size for p, b in zip(pids, before, strict=True)]
                reader.ask("check", size)
                if round > 1:
                    measured.append((size / wall_s / 1e6, sum(used), used[0]))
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
    print(f"{os.cpu_count()} cores")


if __name__ == "__main__":
    main()
