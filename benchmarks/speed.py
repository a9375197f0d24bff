"""Compare a deployed round with what a user could run instead. Linux only.

Four sites on loopback "train" by sleeping for 0.2 s. All systems use TLS. The SuperNodes are those
of ``flwr-gossip join``, with a store and an open port, and ``flwr-gossip run`` gives our strategies
a checkpoint. The systems are:

- gossip, teleportation (all four active), serverless, unmasked (the same with ``secure=False``):
  this package, on real SuperNodes;
- fedavg: plain FedAvg on the same SuperNodes, for two rounds, since each takes many seconds;
- start_server: FedAvg with Flower's deprecated ``start_server``, whose clients keep running;
- floor-pairs, floor-mean: one process for each site and lasting gRPC streams, with no server and no
  fault handling. They average in pairs, as Gossip does, or exactly, as ``serverless`` does.

With "+eval" after a name, the sites and the server also evaluate in each round; the floors cannot.
Gossip and Teleportation are then converted projects, with ``strategy=`` and ``average_every=1``.
"gossip+new" is the first run on these SuperNodes, in which the ServerApp knows none of their peers.
The systems take turns, and each figure is the median of the repeats. A run in which the sites do
not average their models is an error.

- The CPU time of a round is that of all the system's processes, without the training. The first
  five rounds and the last two do not count. A SuperNode and the SuperLink include their SuperExec.
  They poll all the time, so a second figure leaves them out. Neither has the commands that
  supervise them and the run.
- The gap is the median time from the end of a site's training to the start of its next. It means
  little on a busy machine.
- The first round has begun when all sites train. That time counts from ``flwr-gossip run``, with
  the SuperNodes already running, or from the start of the other systems' processes.
- Memory is the highest peak of a site's anonymous and shared memory in these rounds. The files of
  its store are beside it: the system keeps them in the page cache while it has room.

The SuperNodes and their peers run throughout. So their memory includes what they keep of earlier
runs, and their polling takes a little of the machine from the other systems.

The default takes about ten minutes on two idle cores. The exit code is 1 if a system fails or does
not average its models. The results are in docs/benchmarks.md.

    python benchmarks/speed.py [--quick] [--systems gossip+eval,...] [--repeats 3] [--rounds 30]
    python benchmarks/speed.py --parameters 5000000 --systems gossip,gossip+eval,floor-pairs
    python benchmarks/speed.py --parameters 25000000 --systems gossip,floor-pairs
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import product
from statistics import median
from unittest.mock import patch

from rich.console import Console
from rich.table import Table

from common.speed_app.speed_app.task import NUM_ARRAYS
from common.speed_trials import FLOORS, ON_SUPERNODES, PROGRAMS, Figures, deployment, measure
from flwr_gossip.server_free.runs.writer import RUNS_VARIABLE
from harness.local_processes import private_folder
from support.machines import as_script

SYSTEMS = (
    "gossip+new",
    *map("".join, product((*ON_SUPERNODES, "start_server"), ("", "+eval"))),
    *FLOORS,
)
DEFAULT = (
    "gossip+new,gossip,start_server,teleportation,floor-pairs,serverless,floor-mean,"
    "gossip+eval,serverless+eval,unmasked+eval,start_server+eval,fedavg"
)
QUICK = "gossip,start_server,floor-pairs"
PARAMETERS = 60_000
MIN_ROUNDS, MAX_ROUNDS = 10, 30
PARAMETERS_PER_RUN = 80_000_000
COLUMNS = {
    "cpu_ms": "CPU of a round, ms",
    "own_cpu_ms": "CPU without polling, ms",
    "gap_ms": "gap, ms",
    "first_round_s": "first round, s",
    "start_cpu_s": "CPU until then, s",
    "site_mb": "a site, MB",
    "store_mb": "its store, MB",
}
RATIOS = (
    ("cpu_ms", "gossip", "start_server"),
    ("cpu_ms", "teleportation", "start_server"),
    ("gap_ms", "gossip", "start_server"),
    ("gap_ms", "teleportation", "start_server"),
    ("cpu_ms", "serverless+eval", "start_server+eval"),
    ("own_cpu_ms", "serverless+eval", "unmasked+eval"),
    ("own_cpu_ms", "serverless", "unmasked"),
    ("own_cpu_ms", "gossip+eval", "start_server+eval"),
    ("own_cpu_ms", "gossip+eval", "floor-pairs"),
    ("own_cpu_ms", "gossip", "floor-pairs"),
    ("first_round_s", "gossip", "fedavg"),
    ("first_round_s", "gossip+new", "fedavg"),
)
"""A figure, a system, and the rival that it is compared with."""

Results = dict[str, list[Figures]]


def measure_all(systems: Sequence[str], parameters: int, rounds: int, repeats: int) -> Results:
    """Let the systems take turns, since the speed of a shared machine drifts."""
    results: Results = {name: [] for name in systems}
    with ExitStack() as stack:
        runs = stack.enter_context(private_folder())
        variables = {RUNS_VARIABLE: str(runs), "OMP_NUM_THREADS": "1"}
        stack.enter_context(patch.dict(os.environ, variables))
        deployed = None
        if any(name.startswith(ON_SUPERNODES) for name in systems):
            deployed = stack.enter_context(deployment())
        for repeat, name in product(range(1, repeats + 1), results):
            figures = measure(name, parameters, rounds, deployed)
            results[name].append(figures)
            cells = "; ".join(f"{COLUMNS[one]}: {getattr(figures, one):.1f}" for one in COLUMNS)
            print(f"{name}, {repeat} of {repeats}: {cells}", file=sys.stderr)
    return results


def values(runs: Sequence[Figures], figure: str) -> list[float]:
    """Return one figure of each repeat."""
    return [getattr(run, figure) for run in runs]


def figures_table(results: Results, title: str) -> Table:
    """Return the medians of each system."""
    table = Table("system", *COLUMNS.values(), title=title)
    for name, runs in results.items():
        table.add_row(name, *(f"{median(values(runs, figure)):,.1f}" for figure in COLUMNS))
    return table


def programs_table(results: Results) -> Table:
    """Return the medians of each program, over all sites together."""
    table = Table("system", *PROGRAMS, title="CPU of a round by program, ms")
    for name, runs in results.items():
        medians = [median(run.by_program[program] for run in runs) for program in PROGRAMS]
        table.add_row(name, *(f"{one:,.1f}" if one else "" for one in medians))
    return table


def ratios_table(results: Results) -> Table:
    """Return the ratios of the medians."""
    table = Table("figure", "system", "against", "ratio", "in single repeats")
    for figure, system, rival in RATIOS:
        if system not in results or rival not in results:
            continue
        ours = values(results[system], figure)
        theirs = values(results[rival], figure)
        ratio = median(ours) / median(theirs)
        singles = [one / other for one, other in zip(ours, theirs, strict=True)]
        label = COLUMNS[figure].partition(",")[0]
        spread = f"{min(singles):.2f} to {max(singles):.2f}"
        table.add_row(label, system, rival, f"{ratio:.2f}", spread)
    return table


def main() -> None:
    """Measure, and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help=f"one short run of {QUICK}")
    parser.add_argument("--systems", default=DEFAULT, help=f"some of {', '.join(SYSTEMS)}")
    parser.add_argument("--parameters", type=int, default=PARAMETERS)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--rounds", type=int, help=f"{MAX_ROUNDS}; large models get fewer")
    if parser.parse_args().quick:
        parser.set_defaults(systems=QUICK, repeats=1, rounds=MIN_ROUNDS)
    options = parser.parse_args()
    systems = options.systems.split(",")
    if not set(systems) <= set(SYSTEMS):
        parser.error(f"--systems must be among {', '.join(SYSTEMS)}, got {options.systems!r}")
    for name, least in (("parameters", NUM_ARRAYS), ("repeats", 1), ("rounds", MIN_ROUNDS)):
        value = getattr(options, name)
        if value is not None and value < least:
            parser.error(f"--{name} is {value}, but must be at least {least}")
    affordable = PARAMETERS_PER_RUN // options.parameters
    rounds = options.rounds or max(MIN_ROUNDS, min(MAX_ROUNDS, affordable))
    results = measure_all(systems, options.parameters, rounds, options.repeats)
    console = Console(width=None if sys.stdout.isatty() else 120)
    title = f"{options.parameters:,} parameters, {rounds} rounds, medians of {options.repeats}"
    console.print(figures_table(results, title), programs_table(results))
    ratios = ratios_table(results)
    if ratios.row_count:
        console.print(ratios)


if __name__ == "__main__":
    with as_script():
        main()
