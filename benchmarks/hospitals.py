"""Simulate eight hospitals: one loses its network for six minutes, one is 20 times slower.

In a real consortium, runs ended after 15 and 17 hours because the VPN of one site dropped for six
minutes (MediSwarm #346), or because a slow site ran into a timeout (#339). Here eight machines
train with Gossip on a ring, each with a peer process behind a simulated network connection. Time is
scaled: a minute takes ``--minute`` seconds. A round takes 6 seconds at a normal site and two
minutes at the slow one. A peer that is silent for a quarter of the outage counts as dead. The table
shows what the result reports, and compares it with the dense reference with the same models missing
(float64).

    python benchmarks/hospitals.py [--minute S] [--rounds N]
"""

from __future__ import annotations

import argparse
import logging
import sys
import time

from rich.console import Console
from rich.table import Table

from flwr_gossip.strategies import Gossip
from support.fault_stage import Fault, difference, initial, replay, staged

SITES, CUT_OFF, SLOW = 8, 5, 2
ROUND_MINUTES, SLOWER, OUTAGE_MINUTES = 0.1, 20, 6


def main() -> None:
    """Run the scenario and print a table; the exit status is 1 if the result is not as expected."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--minute", type=float, default=0.5, help="seconds")
    parser.add_argument("--rounds", type=int, default=24)
    parser.add_argument("--quick", action="store_true", help="8 rounds")
    options = parser.parse_args()
    minute, rounds = options.minute, 8 if options.quick else options.rounds
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    usual, outage = ROUND_MINUTES * minute, OUTAGE_MINUTES * minute
    faults = [
        Fault(node, round, "sleep", usual * (SLOWER if node == SLOW else 1))
        for node in range(SITES)
        for round in range(1, rounds + 1)
    ]
    drop = rounds // 3
    faults.append(Fault(CUT_OFF, drop, "mute", outage))
    strategy = Gossip(
        "ring",
        rounds_per_message=rounds // 4,
        evaluate_every=rounds,
        fraction_evaluate=0.0,
        min_available_nodes=SITES,
        peer_timeout=outage / 4,
    )
    with staged(SITES, faults) as (_, grid):
        began = time.monotonic()
        result = strategy.start(grid, initial(), rounds, timeout=600.0)
        seconds = time.monotonic() - began
    off = difference(result, replay(result, rounds))
    missed = sorted({one.round for one in result.missing_models})
    named = {one.holder for one in result.missing_models}
    taken_back = bool(missed) and max(missed) < result.served_round
    table = Table("", "", title="Eight hospitals in a ring", show_header=False)
    for name, value in {
        "rounds": f"{rounds}, the result is of round {result.served_round}",
        "time": f"{seconds:.1f} s, of which the slow site trains {rounds * usual * SLOWER:.1f} s",
        "outage": f"site {CUT_OFF} from round {drop}, {outage:.1f} s",
        "named as missing": f"{sorted(named)}",
        "missing models": f"{len(result.missing_models)}, of rounds {missed}",
        "taken back": f"yes, from round {max(missed) + 1} on" if taken_back else "no",
        "failures": f"{result.failures}",
        "largest difference to the reference": f"{off:.1e}",
    }.items():
        table.add_row(name, value)
    Console(width=None if sys.stdout.isatty() else 110).print(table)
    sys.exit(named != {CUT_OFF} or not taken_back or off > 1e-9 or result.served_round != rounds)


if __name__ == "__main__":
    main()
