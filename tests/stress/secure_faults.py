"""Kill a site at each step of a masked sum, and lose calls between peers.

Five sites with real peers and TLS run ``serverless``; their clients are threads. The modes:

``secure``
    FedAvg with ``secure=True``.
``masked``
    FedAvg with the default masks. The sites add up their updates right after the training.
``dropping``
    The default masks, and a strategy that drops a reply. The ServerApp orders each sum.

Each death has a run of three rounds, and comes in the second: before or after the site has sent its
message, of its client alone or of its peer too. Then one run loses a share of all calls between
peers, half of them before the peer has acted on them.

The command fails if sites get different models, if a model is not the weighted mean of a group, if
it has a dropped reply, if one death costs a round, or if lost calls cost one round in a hundred.

    python tests/stress/secure_faults.py [--modes masked] [--rounds 300] [--lost 0.01]
        [--only calls]
"""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections.abc import Iterable, Sequence
from itertools import product
from typing import Any

from flwr.app import Message
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table

from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.protocol import Step
from flwr_gossip.server_free.peers.server.host import PeerHost
from support.secure_stage import Death, dying, losing_calls, members_by_round, own_peers

SITES, DROPPED, VICTIM = 5, 0, 1
MODES = ("secure", "masked", "dropping")

STEPS = {
    Purpose.SURVEY: (Step.HELLO, Step.PARTS, Step.RELEASE),
    Purpose.UPDATE: (Step.PARTS, Step.SUMS, Step.ACK, Step.RELEASE),
}
"""Those of a sum without faults. A late release follows only a fault."""


class Dropping(FedAvg):
    """FedAvg without the reply of one site."""

    def aggregate_train(self, server_round: int, replies: Iterable[Message]) -> Any:
        """Average the other replies; a site has one example more than its number."""
        kept = [
            reply
            for reply in replies
            if reply.has_error() or reply.content["metrics"]["num-examples"] != DROPPED + 1
        ]
        return super().aggregate_train(server_round, kept)


def run(
    mode: str, hosts: Sequence[PeerHost], num_rounds: int, **options: Any
) -> list[tuple[int, ...]]:
    """Return the members of each round's mean."""
    kind = Dropping if mode == "dropping" else FedAvg
    rounds = members_by_round(hosts, num_rounds, kind, mode == "secure" or None, **options)
    if kind is Dropping and any(DROPPED in members for members in rounds):
        sys.exit(f"A mean has the dropped reply of node {DROPPED}: {rounds}")
    return rounds


def after(mode: str, death: Death, peer_timeout: float) -> tuple[int, float]:
    """Return the members of the round of a death, and the seconds of its run."""
    with own_peers(SITES) as hosts, dying([death], hosts) as pending:
        began = time.monotonic()
        rounds = run(mode, hosts, 3, peer_timeout=peer_timeout)
        seconds = time.monotonic() - began
    if pending or not (rounds[0] and rounds[2]):
        sys.exit(f"{death} has not happened, or has cost another round: {rounds}")
    return len(rounds[1]), seconds


def deaths(mode: str, peer_timeout: float) -> int:
    """Print the outcome of each death, and return how many have cost their round."""
    kinds = list(product((False, True), repeat=2))
    names = [
        f"{'site' if whole else 'client'}, {'after' if late else 'before'}" for whole, late in kinds
    ]
    title = f"{mode}: members of the round (the run's time)"
    table, skipped = Table("sum", "step", *names, title=title), 0
    for purpose, steps in STEPS.items():
        for step in steps:
            cases = (Death(VICTIM, 2, purpose, step, late, whole) for whole, late in kinds)
            found = [after(mode, death, peer_timeout) for death in cases]
            skipped += sum(not members for members, _ in found)
            cells = (f"{members or 'skipped'} ({seconds:.0f} s)" for members, seconds in found)
            table.add_row(purpose.name.lower(), step.name.lower(), *cells)
    Console().print(table)
    return skipped


def lost_calls(mode: str, share: float, num_rounds: int) -> int:
    """Print the outcome of a run with lost calls, and return how many rounds it has skipped."""
    with losing_calls(share) as calls, own_peers(SITES) as hosts:
        sizes = [len(members) for members in run(mode, hosts, num_rounds)]
    smaller = sum(0 < size < SITES - (mode == "dropping") for size in sizes)
    print(
        f"{mode}: {calls.lost:,} of {calls.total:,} calls were lost. Of {num_rounds} rounds, "
        f"{sizes.count(0)} were skipped, and {smaller} lacked a site."
    )
    return sizes.count(0)


def main() -> None:
    """Run both parts, or one, in each mode."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--rounds", type=int, default=300, help="of the run with lost calls")
    parser.add_argument("--lost", type=float, default=0.01, help="the share of lost calls")
    parser.add_argument("--peer-timeout", type=float, default=4.0, help="of the runs with deaths")
    parser.add_argument("--only", choices=("deaths", "calls"))
    options = parser.parse_args()
    logging.getLogger("flwr").setLevel(logging.CRITICAL)
    failures = []
    for mode in options.modes:
        by_deaths = deaths(mode, options.peer_timeout) if options.only != "calls" else 0
        by_calls = lost_calls(mode, options.lost, options.rounds) if options.only != "deaths" else 0
        if by_deaths or by_calls >= 0.01 * options.rounds:
            failures.append(f"{mode}: deaths have cost {by_deaths} rounds, lost calls {by_calls}.")
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
