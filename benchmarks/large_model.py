"""Train a large model on three real sites, and measure their memory and stores. Linux only.

The sites run ``flwr-gossip join`` on loopback with the default memory limit. ``flwr-gossip run``
trains ``serverless(FedAvg())`` for five rounds, with the default masks and an ``evaluate_fn`` that
reads each mean. The exit code is 1 if the final model is not the exact one, up to rounding.

All sizes are peaks, in models, sampled every 50 ms. A process's *own* memory is anonymous, and
includes its interpreter. Its *resident* memory also has the files that it maps, which the system
can page out. The train function itself needs a little more than one model, for its reply.

    python benchmarks/large_model.py [--quick] [--megabytes 600] [--logs DIR]
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np
from rich.console import Console
from rich.table import Table
from safetensors import safe_open

from common.large_app.large_fedavg import NAMES, initial, num_examples, trained
from common.real_sites import HUB, Deployment, call
from flwr_gossip.server_free.runs import MODEL
from support.commands import Operator
from support.local_servers import pairs
from support.workers import anonymous_bytes, peak_bytes

APP = Path(__file__).parent / "common" / "large_app"
SITES = ("a", "b", "c")
ROUNDS = 5
SAMPLE_S = 0.05
SAMPLES_PER_SEARCH = 10
TOLERANCE = 1e-5
STORE = "store"
PROGRAMS = {
    "flwr-clientapp": "ClientApp",
    "flwr-serverapp": "ServerApp",
    "peer": "peer",
    "supernode_main": "SuperNode",
    "superlink": "SuperLink",
    "relay": "relay",
}
"""A part of a command's first words -> the name of its program."""

Peaks = Counter[tuple[str, str]]
"""Machine and program -> bytes."""


def programs_of(machine: Operator) -> dict[int, str]:
    """Return process id -> the name of its program, for the programs that handle models."""
    found = {}
    for pid in machine.processes():
        with suppress(OSError):  # it has ended
            words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[:4]
            command = " ".join(Path(word).name for word in words)
            for part, name in PROGRAMS.items():
                if part in command:
                    found.setdefault(pid, name)
    return found


def store_bytes(machine: Operator) -> int:
    """Return the size of a site's store. A file with several names counts once."""
    sizes = {}
    with suppress(OSError):  # a folder has been deleted
        for file in machine.folder.glob(f"gossip/sites/*/{STORE}/**/*"):
            with suppress(OSError):
                status = file.stat()
                sizes[status.st_ino] = status.st_blocks * 512
    return sum(sizes.values())


@contextmanager
def sampled(machines: Mapping[str, Operator]) -> Iterator[tuple[Peaks, Peaks]]:
    """Yield the peaks of the own and of the resident memory, which grow until the block ends."""
    own, resident = Peaks(), Peaks()
    done = threading.Event()

    def sample(name: str, programs: Mapping[int, str]) -> None:
        own[name, STORE] = max(own[name, STORE], store_bytes(machines[name]))
        for pid, program in programs.items():
            with suppress(OSError):  # it has ended
                own[name, program] = max(own[name, program], anonymous_bytes(pid))
                resident[name, program] = max(resident[name, program], peak_bytes(pid))

    def watch() -> None:
        while not done.is_set():
            running = {name: programs_of(machine) for name, machine in machines.items()}
            for _ in range(SAMPLES_PER_SEARCH):
                for name, programs in running.items():
                    sample(name, programs)
                done.wait(SAMPLE_S)

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield own, resident
    finally:
        done.set()
        thread.join()


def largest_error(model_file: Path, array_size: int) -> float:
    """Return how far a number of the final model is from that of FedAvg, at most."""
    sites, errors = range(len(SITES)), []
    weights = list(map(num_examples, sites))
    with safe_open(model_file, "numpy") as model:
        for name in NAMES:
            exact = initial(name, array_size)
            for round in range(1, ROUNDS + 1):
                replies = [trained(exact, site, round) for site in sites]
                exact = np.average(replies, axis=0, weights=weights).astype(np.float32)
            errors.append(np.abs(model.get_tensor(name) - exact).max())
    return float(np.max(errors))


def measure(megabytes: float, logs: Path | None = None) -> tuple[Peaks, Peaks, float, float]:
    """Return the peaks of the own and the resident memory, the run's seconds, and its error."""
    array_size = int(megabytes * 1e6 / 4 / len(NAMES))
    config = {"array-size": array_size, "num-sites": len(SITES), "num-server-rounds": ROUNDS}
    with tempfile.TemporaryDirectory() as folder:
        with ExitStack() as stack:
            deployment = Deployment(stack, Path(folder), dict.fromkeys([HUB, *SITES]), logs)
            deployment.join(dict.fromkeys(SITES, ()))
            began = time.monotonic()
            with sampled({HUB: deployment.hub, **deployment.sites}) as (own, resident):
                call(deployment.hub, "run", str(APP), f"--run-config={pairs(config)}")
            seconds = time.monotonic() - began
        (model_file,) = deployment.hub.folder.glob(f"runs/*/{MODEL}")
        return own, resident, seconds, largest_error(model_file, array_size)


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help="only 20 MB")
    parser.add_argument("--megabytes", type=float, default=600, help="the size of the model")
    parser.add_argument("--logs", type=Path, help="a folder that gets all logs")
    options = parser.parse_args()
    megabytes = 20 if options.quick else options.megabytes
    own, resident, seconds, error = measure(megabytes, options.logs)
    table = Table("machine", "program", "own, in models", "resident, in models")
    for key, size in sorted((+own).items()):
        sizes = [f"{one / megabytes / 1e6:.1f}" if one else "" for one in (size, resident[key])]
        table.add_row(*key, *sizes)
    Console(width=None if sys.stdout.isatty() else 110).print(table)
    print(f"{ROUNDS} rounds of {megabytes:g} MB in {seconds:.0f} s, with an error of {error:.1e}.")
    if not error < TOLERANCE:
        sys.exit(f"The final model is wrong: the error must be below {TOLERANCE:g}.")


if __name__ == "__main__":
    main()
