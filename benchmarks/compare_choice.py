"""Check the answers of ``flwr-gossip compare`` against exhaustive runs with new seeds.

The cases are the four projects in ``compare_apps``, on ``home`` and ``mobile``, with 20 and 100
devices. After the command, eight of its candidates run on three new draws: the project's own
strategy, the recommended one, and the others that count and that the command has ranked first.
Nothing is dropped. Each gets the simulated time of the own strategy's slowest run, and up to twice
its rounds. All of these are evaluated.

``choice`` is the median time of the recommended candidate, divided by the best one without a
deadline, since none is advised. An answer is false if the other side is at least as fast there as
the table's first row. ``CPU`` is that of the command with all its processes, divided by that of the
exhaustive run. The answers are estimates from three draws, so a false one misses an aim, and does
not fail the script.

    python benchmarks/compare_choice.py [--apps sensors] [--networks home] [--nodes 500]

With ``--starter``, it only times the command on the app of ``flwr-gossip new`` with 50 devices.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing
from dataclasses import dataclass
from itertools import product
from math import inf
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from common.aims import aim, at_most
from flwr_gossip.tools.cli.network_flags import NetworkFlags
from flwr_gossip.tools.compare.project import AppFlags, copy_project
from flwr_gossip.tools.compare.runners import LocalRunner, num_cores
from flwr_gossip.tools.compare.trials import FinishedTrial, Trials
from flwr_gossip.tools.compare.values import OWN, Entrant, Goal, Trial

APPS = Path(__file__).parent / "compare_apps"
COMMAND = [sys.executable, "-m", "flwr_gossip.tools.cli"]
SEEDS = (100, 101, 102)
NUM_CANDIDATES = 8
WITHIN = 1.15

SCRIPTS = {
    "sensors": ("calibrate.py --num-clients {}", None),
    "clinics": ("server.py", "client.py --partition-id {{partition-id}} --num-partitions {}"),
}


class Silent:
    """Shows no progress."""

    def add(self, finished: FinishedTrial) -> None:
        """Ignore a result."""

    def show(self, num_open: int) -> None:
        """Show nothing."""


@dataclass(frozen=True)
class Checked:
    """The answer of one case beside the exhaustive run."""

    verdict: str
    choice: float
    is_false: bool
    cpu_s: float
    exhaustive_cpu_s: float


def cpu_seconds() -> float:
    """Return the CPU time of this process and of the children that have ended."""
    return sum(os.times()[:4])


def app_flags(app: str, nodes: int) -> AppFlags:
    """Return the flags that run a project with so many nodes."""
    server, client = (one and one.format(nodes) for one in SCRIPTS.get(app, (None, None)))
    return AppFlags(nodes, [], [], server, [client] if client else [])


def answer_of(project: Path, flags: AppFlags, network: str, out: Path) -> dict[str, Any]:
    """Return the answer of the command."""
    words = [str(project), "--nodes", str(flags.nodes), "--network", network, "--out", str(out)]
    words += ["--server", flags.server] if flags.server else []
    words += [word for one in flags.clients for word in ("--client", one)]
    done = subprocess.run([*COMMAND, "compare", *words, "--json"], capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stderr)
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer


def exhaustive(
    project: Path,
    flags: AppFlags,
    network: str,
    entrants: list[Entrant],
    answer: dict[str, Any],
    scratch: Path,
) -> dict[Entrant, float]:
    """Return each entrant's median time to the goal on new draws."""
    goal = msgspec.convert(answer["target"], Goal)
    results = scratch / "exhaustive"
    results.mkdir()
    (scratch / "copy").mkdir()
    copy = copy_project(project, scratch / "copy", flags, NetworkFlags(network), results)
    with closing(LocalRunner(copy.folder, copy.libraries, num_cores())) as runner:
        trials = Trials(results, copy.digest, runner, Silent())
        setup = msgspec.structs.replace(copy.setup, least=answer["least_nodes"])
        never = Goal("no metric", 0.0, is_loss=False)
        common = {"setup": setup, "goal": never}
        runs = trials.run([Trial(entrant=OWN, seed=seed, **common) for seed in SEEDS])
        common |= {
            "max_seconds": max(one.result.seconds for one in runs),
            "num_rounds": 2 * max(one.result.curve[-1].round for one in runs),
        }
        pairs = product((one for one in entrants if one != OWN), SEEDS)
        runs += trials.run([Trial(entrant=one, seed=seed, **common) for one, seed in pairs])
    return {
        entrant: median(one.finish(goal).seconds for one in runs if one.trial.entrant == entrant)
        for entrant in entrants
    }


def check(app: str, network: str, nodes: int) -> Checked:
    """Run one case, and print its times."""
    flags = app_flags(app, nodes)
    with tempfile.TemporaryDirectory() as name:
        began = cpu_seconds()
        answer = answer_of(APPS / app, flags, network, Path(name, "compare"))
        cpu_s = cpu_seconds() - began
        rows = {msgspec.convert(row["settings"], Entrant): row for row in answer["rows"]}
        winner = next(one for one in rows if rows[one]["name"] == answer["winner"])
        ranked = [one for one in rows if rows[one]["counts"]]
        entrants = list(dict.fromkeys([OWN, winner, *ranked]))[:NUM_CANDIDATES]
        times = exhaustive(APPS / app, flags, network, entrants, answer, Path(name))
        exhaustive_cpu_s = cpu_seconds() - began - cpu_s
    first = ranked[0]
    rivals_s = [times[one] for one in times if one.has_server != first.has_server]
    is_false = answer["verdict"] != "no-clear-difference" and min(rivals_s) <= times[first]
    choice = times[winner] / min(times[one] for one in times if not one.deadline_s)
    print(
        f"{app}, {network}, {nodes}: {answer['verdict']}{' (FALSE)' if is_false else ''}, choice "
        f"{choice:.2f}, CPU {cpu_s:.0f} of {exhaustive_cpu_s:.0f} s, load {os.getloadavg()[0]:.1f}"
    )
    for one, seconds in sorted(times.items(), key=lambda pair: pair[1]):
        said = rows[one]["median_seconds"] or inf
        mark = "*" if one == winner else " "
        print(
            f"  {mark} {rows[one]['name']:55} {seconds:7.1f} s; compare {said:7.1f} s", flush=True
        )
    return Checked(answer["verdict"], choice, is_false, cpu_s, exhaustive_cpu_s)


def time_starter() -> None:
    """Print the real time of the command on the starter app."""
    for network in ("home", "mobile"):
        with tempfile.TemporaryDirectory() as name:
            subprocess.run([*COMMAND, "new", "starter"], cwd=name, check=True, capture_output=True)
            began = time.monotonic()
            flags = AppFlags(50, [], [], None, [])
            answer = answer_of(Path(name, "starter"), flags, network, Path(name, "out"))
            seconds, load = time.monotonic() - began, os.getloadavg()[0]
            print(f"{network}: {answer['verdict']} after {seconds:.0f} s, load {load:.1f}")


def main() -> None:
    """Run the cases, and print their summary."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    names = sorted(one.name for one in APPS.iterdir() if one.is_dir())
    parser.add_argument("--apps", nargs="+", default=names, choices=names)
    parser.add_argument("--networks", nargs="+", default=["home", "mobile"])
    parser.add_argument("--nodes", nargs="+", type=int, default=[20, 100])
    parser.add_argument("--starter", action="store_true")
    parser.add_argument("--quick", action="store_true", help="one project, with 20 devices at home")
    arguments = parser.parse_args()
    if arguments.quick:
        arguments.apps, arguments.networks, arguments.nodes = ["sensors"], ["home"], [20]
    if arguments.starter:
        time_starter()
        return
    cases = product(arguments.nodes, arguments.apps, arguments.networks)
    checked = [check(app, network, nodes) for nodes, app, network in cases]
    good = sum(one.choice <= WITHIN for one in checked)
    false = sum(one.is_false for one in checked)
    share = sum(one.cpu_s for one in checked) / sum(one.exhaustive_cpu_s for one in checked)
    worst = max(one.cpu_s / one.exhaustive_cpu_s for one in checked)
    enough = aim("seven in eight", good >= 7 / 8 * len(checked))
    print(f"Within 15 % of the best: {good} of {len(checked)}{enough}")
    print(f"False answers: {false}{aim('none', not false)}")
    print(f"Answers: {dict(Counter(one.verdict for one in checked))}")
    print(f"CPU, as a share of the exhaustive runs: {at_most(share, 0.5)}; worst case {worst:.2f}")


if __name__ == "__main__":
    main()
