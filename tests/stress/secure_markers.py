"""Look for the sites' updates in all that outlasts a run, with and without masks.

Eight SuperNodes run on loopback, each with a peer and a store. Three peers have no open port, and
use a relay. Each trained model begins with a marker of its site. After a run with a checkpoint,
this looks for pieces of the markers in the memory of all processes that it has started and that
still run (peers, relay, SuperNodes, SuperLink), and in all their files. Flower's FedAvg runs last,
on the same SuperNodes. The sides, and where a site's marker may be:

``secure``, ``masked``
    FedAvg with ``secure=True``, and with the default masks: nowhere.
``dropping``
    The default masks, and a strategy that drops a reply: at the site itself, whose peer keeps the
    trained model until the strategy has chosen.
``plain``
    ``secure=False``. All markers must be found, which shows that the search works.

tests/addons/secure/test_what_sites_show.py looks into each message that a peer gets during a run.

    python tests/stress/secure_markers.py [--sites 8] [--closed 3] [--sides masked dropping]
"""

from __future__ import annotations

import argparse
import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from rich.console import Console
from rich.table import Table

from common.secure_app.secure_app import task
from harness.local_processes import free_port, processes_of, program_path, read, start
from support.local_flower import SuperLink, Value, run_app, superlink, supernode
from support.local_servers import READY_S, environment

APP = Path(__file__).resolve().parents[2] / "benchmarks" / "common" / "secure_app"
PARAMETERS, ROUNDS = 200_000, 3
SIDES = ("secure", "masked", "dropping", "plain")
"""In this order, since the markers of one side may outlast the next."""
_BLOCK = 1 << 24


class Found(NamedTuple):
    """How many sites' markers are in memory, in files, and in either outside their own site."""

    in_memory: int
    in_files: int
    elsewhere: int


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


def sites_in(text: str) -> set[int]:
    """Return the site whose folder a path or a command line names, if any."""
    return {int(number) for number in re.findall(r"/(?:peer|node)-(\d+)/", text)}


def search(link: SuperLink, num_sites: int) -> Found:
    """Look for the markers in all processes and files."""
    in_memory: set[int] = set()
    in_files: set[int] = set()
    elsewhere: set[int] = set()
    for pid in processes_of(link.home):
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended
            owner = sites_in(Path(f"/proc/{pid}/cmdline").read_text())
            in_memory |= (markers := markers_in(memory_of(pid), num_sites))
            elsewhere |= markers - owner
    for path in filter(Path.is_file, link.home.rglob("*")):
        in_files |= (markers := markers_in([path.read_bytes()], num_sites))
        elsewhere |= markers - sites_in(str(path))
    return Found(len(in_memory), len(in_files), len(elsewhere))


def is_right(side: str, found: Found, num_sites: int) -> bool:
    """Return whether the markers are where that side may have them."""
    if side == "plain":
        return found.in_memory == found.in_files == num_sites
    return not found.elsewhere if side == "dropping" else not any(found)


def final_model(link: SuperLink, side: str, drops: bool, common: dict[str, Value]) -> np.ndarray:
    """Run one side of the app."""
    (folder := link.home / f"{side}-{drops}").mkdir()
    run_app(
        APP, link, common | {"side": side, "drop": drops, "folder": str(folder)}, timeout_s=1800
    )
    return np.load(folder / "result.npz")["final"]


def main() -> None:
    """Print a table, and fail unless the markers are only where they may be."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sites", type=int, default=8)
    parser.add_argument("--closed", type=int, default=3, help="how many of them have no open port")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    options = parser.parse_args()
    num_sites, relay = options.sites, f"127.0.0.1:{free_port()}"
    config: dict[str, Value] = {"num-nodes": num_sites, "num-parameters": PARAMETERS}
    config |= {"rounds": ROUNDS, "relay": relay, "checkpoint": True}
    drops = {side: side == "dropping" for side in SIDES if side in options.sides}
    finals, found = {}, {}
    with superlink() as link, ExitStack() as stack:
        # In the SuperLink's home, where the ServerApp finds its token.
        stack.enter_context(command(link.log.parent, "listens", "relay", "--listen", relay))
        for node in range(num_sites):
            stack.enter_context(site(link, node, num_sites, is_closed=node < options.closed))
        for side, drop in drops.items():
            finals[side] = final_model(link, "masked" if drop else side, drop, config)
            found[side] = search(link, num_sites)
        flowers = {drop: final_model(link, "server", drop, config) for drop in set(drops.values())}
    table = Table("", "distance from FedAvg", "markers in memory", "in files", "outside their site")
    errors = {side: np.abs(finals[side] - flowers[drop]).max() for side, drop in drops.items()}
    for side, counts in found.items():
        table.add_row(side, f"{errors[side]:.1e}", *(f"{n} of {num_sites}" for n in counts))
    Console().print(table)
    if not all(errors[side] < 1e-6 and is_right(side, found[side], num_sites) for side in found):
        sys.exit("The model is not FedAvg's, or the markers are not where they should be.")


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
    main()
