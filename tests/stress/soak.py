"""Run for a long time with random failures, and check that memory does not grow.

Teleportation with three active nodes runs on six machines, each with a peer process behind a
simulated network connection. One fault happens every ``--every`` rounds to an active node: its
client is killed, its machine is killed and restarted within a second, its network is silent or cut
for a while, or its train function raises an error. The peers of the first half of the machines are
never killed. The table shows their memory, threads and open files over time, which must not grow in
the last third. No slot may get lost (start again from the initial arrays), and the result must
equal that of the dense reference with the same models missing.

At the same time, the machines take part in other runs, one after another, as a ring with a seventh
member. This member is hostile: it answers each request in one of the ways of ``hostile.py``.

    python tests/stress/soak.py [--rounds N] [--every M] [--seed S]
"""

from __future__ import annotations

import argparse
import logging
import math
import os
import sys
import threading
import time
from collections.abc import Sequence
from functools import partial

import numpy as np
from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.settings import Options
from support.attacks.members import HostilePeer, any_behaviour
from support.fault_stage import Fault, difference, initial, make_app, replay, staged
from support.process_grid import Machine, ProcessGrid, machines, usage

NODES, ACTIVE, SEGMENT = 6, 3, 25
BESIDE, TIMEOUT_S = 50, 120.0
"""Rounds of each of the other runs, and the ``timeout`` of all."""
TOLERANCE = 1e-9
COMMON: Options = {
    "rounds_per_message": SEGMENT,
    "fraction_evaluate": 0.0,
    "peer_timeout": 0.8,
    "folder": "",
}
SAMPLES = 8
KINDS = (
    ("exit", 0.0),
    ("exit-soon", 0.02),
    ("raise", 0.0),
    ("mute", 0.3),
    ("mute", 1.5),
    ("cut", 0.3),
    ("kill-machine", 0.8),
)


def faults(plan: Plan, every: int, seed: int) -> tuple[Fault, ...]:
    """Return one fault for every ``every`` rounds; machines of the first half are not killed."""
    generator, drawn = np.random.default_rng(seed), []
    for start in range(2, plan.num_rounds - every, every):
        round = start + int(generator.integers(every))
        node = int(generator.choice(plan.active(round)))
        what, value = KINDS[int(generator.integers(len(KINDS) - (node < NODES // 2)))]
        drawn.append(Fault(node, round, what, value, after=bool(generator.integers(2))))
    return tuple(drawn)


def train_beside(
    honest: Sequence[Machine], ended: threading.Event, difference_of: list[float]
) -> None:
    """Train with a hostile member, again and again; add each run's difference to the reference."""
    hostile = partial(HostilePeer, any_behaviour)
    with machines(1, make_peer=hostile) as (folder, members):
        while not ended.is_set():
            with ProcessGrid([*honest, *members], make_app, (str(folder), ())) as grid:
                strategy = Gossip("ring", min_available_nodes=NODES + 1, **COMMON)
                result = strategy.start(grid, initial(), BESIDE, timeout=TIMEOUT_S)
            difference_of.append(difference(result, replay(result, BESIDE)))


COLUMNS = ("peer MB", "peer threads", "peer files", "own files", "own threads", "own MB")
LEAST_S = 20
"""If a third of the run is shorter than this, the comparison says nothing."""
FLAT = COLUMNS[:-1]  # the history of missing models is in this process, and grows


class Watch(threading.Thread):
    """Records the resources of this process and of the peers that are never killed."""

    def __init__(self, watched: list[Machine]) -> None:
        super().__init__(daemon=True)
        self._watched, self._ended = watched, threading.Event()
        self.notes: list[tuple[float, tuple[float, ...]]] = []

    def run(self) -> None:
        """Record the largest memory, threads and files of the peers, and those of this process."""
        began = time.monotonic()
        while not self._ended.wait(1.0):
            usages = [machine.usage for machine in self._watched]
            memory, *counts = (max(values) for values in zip(*usages, strict=True))
            own_memory, threads, files = usage(os.getpid())
            own = files, threads, own_memory / 1e6
            self.notes.append((time.monotonic() - began, (memory / 1e6, *counts, *own)))

    def end(self) -> None:
        """Stop recording."""
        self._ended.set()
        self.join()


def grown(notes: list[tuple[float, tuple[float, ...]]]) -> list[str]:
    """Return the resources that are always higher in the last third than in the second.

    Files of ended processes are closed in batches, so a few more or fewer of them mean nothing.
    """
    third = len(notes) // 3
    if third < LEAST_S:  # a fault keeps files open for seconds
        return []
    middle, last = (
        np.min([values for _, values in notes[start : start + third]], axis=0)
        for start in (third, 2 * third)
    )
    more = last > 1.05 * middle + 1
    return [name for name, is_more in zip(COLUMNS, more, strict=True) if is_more and name in FLAT]


def main() -> None:
    """Run the test and print a table; the exit status is 1 if it failed."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=2000)
    parser.add_argument("--every", type=int, default=20, help="rounds between two faults")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--quick", action="store_true", help="100 rounds")
    options = parser.parse_args()
    rounds = 100 if options.quick else options.rounds
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    strategy = Teleportation(
        ACTIVE,
        "ring",
        seed=options.seed,
        evaluate_every=rounds,
        min_available_nodes=NODES,
        **COMMON,
    )
    drawn = faults(strategy.plan(NODES, rounds), options.every, options.seed)
    with staged(NODES, drawn) as (stage, grid):
        watch, ended, beside = (
            Watch(list(stage.machines[: NODES // 2])),
            threading.Event(),
            list[float](),
        )
        other = threading.Thread(target=train_beside, args=(stage.machines, ended, beside))
        other.start()
        watch.start()
        began = time.monotonic()
        try:
            result = strategy.start(grid, initial(), rounds, timeout=TIMEOUT_S)
        finally:
            ended.set()
        seconds = time.monotonic() - began
        watch.end()
        other.join()
    off = difference(result, replay(result, rounds))
    lost = [one for one in result.missing_models if one.used == "initial arrays" and one.round > 1]
    more = grown(watch.notes)
    console = Console(width=None if sys.stdout.isatty() else 110)
    table = Table("after, s", *COLUMNS)
    steps = np.linspace(0, len(watch.notes) - 1, SAMPLES).astype(int)
    for when, values in (watch.notes[step] for step in steps):
        table.add_row(f"{when:.0f}", *(f"{value:.4g}" for value in values))
    console.print(table)
    console.print(
        f"{rounds} rounds in {seconds:.0f} s, {len(drawn)} faults, "
        f"{len(result.missing_models)} models missing, "
        f"slots lost: {len(lost)}, result of round {result.served_round}, difference to the "
        f"reference {off:.1e}, grown: {', '.join(more) or 'nothing'}; {len(beside)} other runs of "
        f"{BESIDE} rounds, difference {max(beside, default=math.nan):.1e}",
        *stage.errors,
        highlight=False,
    )
    is_right = beside and max([off, *beside]) < TOLERANCE and result.served_round == rounds
    sys.exit(bool(lost or more or stage.errors or not is_right))


if __name__ == "__main__":
    main()
