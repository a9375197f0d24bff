"""Look for the sites' updates in all that outlasts a run, with and without secure aggregation.

Eight SuperNodes run on loopback, each with a peer and a store. Three peers have no open port, and
use a relay. Each trained model begins with a marker of its site. After a run with a checkpoint,
this looks for pieces of the markers in the memory of all processes that it has started and that
still run (peers, relay, SuperNodes, SuperLink), and in all their files. Flower's FedAvg runs last,
on the same SuperNodes.

tests/addons/secure/test_what_sites_show.py looks into each message that a peer gets during a run.

    python benchmarks/secure_markers.py [--sites 8] [--closed 3]
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table

from common.secure_app.secure_app import task
from harness.local_processes import free_port, processes_of, program_path, read, start
from support.local_flower import SuperLink, Value, run_app, superlink, supernode
from support.local_servers import READY_S, environment

APP = Path(__file__).parent / "common" / "secure_app"
PARAMETERS, ROUNDS = 200_000, 3
_BLOCK = 1 << 24


@contextmanager
def command(home: Path, ready: str, *arguments: str) -> Iterator[None]:
    """Run a command of flwr-gossip in the block, which begins when it has printed ``ready``."""
    words = [program_path("flwr-gossip"), *arguments]
    with start(arguments[0], words, home, environment(home)) as program:
        program.wait_ready(lambda: ready in read(program.log), READY_S)
        yield


@contextmanager
def site(link: SuperLink, node: int, num_sites: int, is_closed: bool) -> Iterator[None]:
    """Run a peer with a key of its own and a store, and its SuperNode."""
    home, address = link.home / f"peer-{node}", f"127.0.0.1:{free_port()}"
    local = f"unix:{home}/peer.sock"
    options = ["--listen", address, "--local", local, "--store", str(home / "store")]
    options += [] if is_closed else ["--advertise", address]
    config: dict[str, Value] = {"partition-id": node, "num-partitions": num_sites}
    with (
        command(home, local, "peer", *options),
        supernode(link, config | {"gossip-peer": local}, name=f"node-{node}"),
    ):
        yield


def memory_of(pid: int) -> Iterator[bytes]:
    """Yield the writable memory of a process, and the files in shared memory that it has open."""
    process = Path(f"/proc/{pid}")
    with (process / "mem").open("rb", buffering=0) as memory:
        for line in (process / "maps").read_text().splitlines():
            places, rights = line.split()[:2]
            first, end = (int(place, 16) for place in places.split("-"))
            for at in range(first, end, _BLOCK) if rights.startswith("rw") else ():
                with suppress(OSError):  # it was unmapped meanwhile
                    yield os.pread(memory.fileno(), min(_BLOCK, end - at), at)
    for link in (process / "fd").iterdir():
        with suppress(OSError):
            if str(link.readlink()).startswith("/dev/shm/"):
                yield link.read_bytes()


def markers_in(contents: Iterable[bytes], num_sites: int) -> set[int]:
    """Return the sites of whose marker 16 bytes are in any of the contents."""
    pieces = {node: task.marker(node)[500:504].tobytes() for node in range(num_sites)}
    return {node for content in contents for node, piece in pieces.items() if piece in content}


def search(link: SuperLink, num_sites: int) -> tuple[int, int]:
    """Return how many sites' markers are in memory, and how many in files."""
    in_memory: set[int] = set()
    for pid in processes_of(link.home):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            in_memory |= markers_in(memory_of(pid), num_sites)
    files = (path.read_bytes() for path in link.home.rglob("*") if path.is_file())
    return len(in_memory), len(markers_in(files, num_sites))


def main() -> None:
    """Print a table, and fail unless the markers are found exactly without the option."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sites", type=int, default=8)
    parser.add_argument("--closed", type=int, default=3, help="how many of them have no open port")
    options = parser.parse_args()
    num_sites, relay = options.sites, f"127.0.0.1:{free_port()}"
    finals, found = {}, {}
    with superlink() as link, ExitStack() as stack:
        # In the SuperLink's home, where the ServerApp finds its token.
        stack.enter_context(command(link.log.parent, "listens", "relay", "--listen", relay))
        for node in range(num_sites):
            stack.enter_context(site(link, node, num_sites, is_closed=node < options.closed))
        for side in ("secure", "plain", "server"):
            (folder := link.home / side).mkdir()
            config: dict[str, Value] = {"side": side, "folder": str(folder), "relay": relay}
            config |= {"num-nodes": num_sites, "num-parameters": PARAMETERS, "rounds": ROUNDS}
            run_app(APP, link, config | {"checkpoint": True}, timeout_s=1800)
            finals[side] = np.load(folder / "result.npz")["final"]
            if side != "server":
                found[side] = search(link, num_sites)
    table = Table("", "distance from FedAvg", "markers in memory", "markers in files")
    errors = {side: np.abs(finals[side] - finals["server"]).max() for side in found}
    for side, counts in found.items():
        table.add_row(side, f"{errors[side]:.1e}", *(f"{n} of {num_sites}" for n in counts))
    Console().print(table)
    if errors["secure"] > 1e-6 or any(found["secure"]) or min(found["plain"]) < num_sites:
        sys.exit("The model is not FedAvg's, or the markers are not where they should be.")


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
    main()
