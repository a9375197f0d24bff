"""Compare the forecast of a rehearsal with the run itself, in a deployment with slow lines.

A SuperLink and four sites run in network namespaces, as in ``examples/multi_machine``. Site 3 has a
slow line, which sets the pace, and site 1 trains three times as long as the others. For each
strategy, a rehearsal and the run take turns. The last column is the forecast divided by what was
measured. At the end, a run with codec="bf16" shows how well its effect was forecast. Needs root.

The results are in benchmarks/README.md.

    sudo python benchmarks/rehearsal.py [--quick] [--repeats N]
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from pathlib import Path
from statistics import median
from typing import Any

from rich.console import Console
from rich.table import Table

from support.local_flower import SuperLink, run_app
from support.machines import Link, Machines, as_script, machines
from support.sites import deployed

APP = Path(__file__).parent / "common" / "timed_app"
SITES = ("site-0", "site-1", "site-2", "site-3")
LINE, SLOW_LINE = Link("80mbit"), Link("20mbit")
TOPOLOGIES = {"gossip": "ring", "teleportation": "one-peer-exponential"}
PARAMETERS = 500_000
TRAIN_S = 0.2
LIMIT_S = 1200.0


def measure(
    link: SuperLink,
    network: Machines,
    strategy: str,
    rounds: int,
    codec: str = "none",
    rehearsal: bool = False,
) -> dict[str, Any]:
    """Run the app once and return what its ServerApp has saved."""
    file = link.home / "measured.json"
    config: dict[str, str | int | float | bool] = {
        "strategies": strategy.capitalize(),
        "topology": TOPOLOGIES[strategy],
        "rounds": rounds,
        "num-parameters": PARAMETERS,
        "evaluate": True,
        "train-seconds": TRAIN_S,
        "slow-node": 1,
        "codec": codec,
        "rehearsal": rehearsal,
        "result-file": str(file),
    }
    with network.all[0].inside():
        output = run_app(APP, link, config, timeout_s=LIMIT_S)
    if rehearsal:
        print(output.text[output.text.index("The run will take") :])
    found: dict[str, Any] = json.loads(file.read_text())["runs"][strategy.capitalize()]
    return found


def main() -> None:
    """Start the deployment, measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--quick", action="store_true", help="one short run with Gossip")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--strategies", nargs="+", choices=TOPOLOGIES, default=list(TOPOLOGIES))
    options = parser.parse_args()
    strategies, repeats, rounds = options.strategies, options.repeats, 40
    if options.quick:
        strategies, repeats, rounds = ["gossip"], 1, 20
    table = Table("strategy", "", "forecast", "measured", "ratio")
    ratios: dict[tuple[str, str], list[float]] = {}

    def add(strategy: str, what: str, expected: float, found: float, unit: str) -> None:
        ratios.setdefault((strategy, what), []).append(expected / found)
        cells = f"{expected:.1f} {unit}", f"{found:.1f} {unit}", f"{expected / found:.3f}"
        table.add_row(strategy, what, *cells)
        print(strategy, what, *cells, flush=True)

    with (
        machines(["superlink", *SITES], LINE, {SITES[-1]: SLOW_LINE}) as network,
        deployed(network) as link,
    ):
        for strategy in strategies:
            for _ in range(repeats):
                forecast = measure(link, network, strategy, rounds, rehearsal=True)
                real = measure(link, network, strategy, rounds)
                add(strategy, "time", forecast["forecast_seconds"], real["seconds"], "s")
                expected, found = forecast["forecast_bytes"], real["between_clients"]
                add(strategy, "traffic", expected / 1e6, found / 1e6, "MB")
            if saved := forecast["savings"].get('codec="bf16"'):
                expected = (1.0 - saved) * forecast["forecast_seconds"]
                found = measure(link, network, strategy, rounds, codec="bf16")["seconds"]
                add(strategy, "time with bf16", expected, found, "s")
    console = Console(width=None if sys.stdout.isatty() else 110)
    console.print(table)
    for (strategy, what), found in ratios.items():
        console.print(f"{strategy}, {what}: median ratio {median(found):.3f}", highlight=False)
    console.print(f"{os.cpu_count()} cores", highlight=False)


if __name__ == "__main__":
    with as_script():
        main()
