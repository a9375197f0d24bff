"""Rehearse a deployment whose sites accept no connections, in network namespaces.

One machine runs ``flwr-gossip coordinator``, and each site ``flwr-gossip join``. Site 0 has an open
port, sites 1 and 2 are behind a NAT, and site 3 reaches the world only through an HTTP proxy with a
password. Every run is recomputed, and the relay's link is searched for a marker that is in every
model. At the end, and after Ctrl-C, everything is stopped and removed. Needs root, iproute2,
nftables, tinyproxy and nginx.

Also with ``--all-closed``, ``--delay-ms 50`` and ``--events``, the sites miss no model and get the
result of a loop in numpy, and no model is readable on the relay's link.

    sudo PYTHONPATH=tests:examples .venv/bin/python -m support.closed_sites
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from flwr_gossip.server_free.plans import Plan
from harness.local_processes import LocalError, Program, private_folder, read, wait_until
from support import firewalls
from support.commands import ONLINE, READY, READY_S, Operator, place_site, wait_for
from support.local_servers import Value, pairs
from support.machines import Link, NoNamespaces, as_script, machines
from support.marked_app.marked_models import MARKER, SIZE, model, step
from support.sites import RELAY_PORT

APP = Path(__file__).resolve().with_name("marked_app")
STRATEGIES = ("gossip", "teleportation")
BEHIND_PROXY, REMOVED, LATE = 3, 1, 4
NAMES = [f"site-{number}" for number in range(LATE + 1)]


@dataclass(frozen=True, slots=True)
class Outcome:
    """A run's result; ``relayed`` maps (reader, holder) to bytes."""

    plan: Plan
    weights: np.ndarray
    faults: list[str]  # missing models, unreachable pairs and failed nodes
    direct: int
    relayed: dict[tuple[int, int], int]
    captured: int
    markers: int

    @property
    def difference(self) -> float:
        """The largest difference of a weight from the recomputed one."""
        return float(np.abs(recomputed(self.plan) - self.weights).max())

    @property
    def is_right(self) -> bool:
        """True if the run was exact, and the capture has all relayed bytes but no marker."""
        is_hidden = self.markers == 0 and self.captured >= 2 * sum(self.relayed.values()) > 0
        return self.difference < 1e-12 and not self.faults and is_hidden

    def __str__(self) -> str:
        return (
            f"{self.difference:.0e} from the recomputed model, "
            f"missing or failed: {self.faults or 'none'}, "
            f"{self.direct:,} bytes direct, {sum(self.relayed.values()):,} relayed, "
            f"{self.markers} markers in {self.captured:,} bytes on the relay's link"
        )


class Deployment:
    """The machines and their commands, which exist until ``stack`` ends."""

    def __init__(self, stack: ExitStack, all_closed: bool, delay_s: float = 0.0) -> None:
        if reason := firewalls.why_not():
            raise NoNamespaces(reason)
        self.stack = stack
        self.kinds = ["nat" if all_closed else "open", "nat", "nat", "proxy", "nat"]
        network = stack.enter_context(machines(["coordinator", *NAMES], Link(delay_s=delay_s)))
        self.folder = stack.enter_context(private_folder())
        self.results = self.folder / "results"  # of the latest run
        self.machine, *self.routers = network.all
        self.coordinator = Operator(self.folder / "coordinator", self.machine)
        words = ["coordinator", self.machine.address, "--sites", ",".join(NAMES[:LATE])]
        wait_for(stack.enter_context(self.coordinator.start(*words)), READY)
        self.sites: list[Operator] = []
        self.joins: list[Program] = []
        for number in range(LATE):
            self._join(number)
        for command in self.joins:
            wait_for(command, ONLINE)

    def restart_relay(self) -> None:
        """Kill the relay, which the coordinator starts again."""
        log = self.coordinator.folder / "gossip/coordinator/running/relay.log"
        starts = read(log).count("The relay listens")
        (pid,) = self.coordinator.processes("relay")
        os.kill(pid, signal.SIGKILL)
        if not wait_until(lambda: read(log).count("The relay listens") > starts, READY_S):
            raise LocalError("the relay was not started again")

    def add_site(self) -> None:
        """Invite and start a fifth site."""
        self.call("sites", "--add", NAMES[LATE])
        wait_for(self._join(LATE), ONLINE)

    def remove_site(self) -> None:
        """Remove a site from the run."""
        self.call("remove", NAMES[REMOVED], str(self.results / "run"))

    def call(self, *words: str, on_line: Callable[[str], None] = print) -> str:
        """Run a command of the coordinator's operator, and return its output."""
        code, output = self.coordinator.call(*words, on_line=on_line)
        if code:
            raise LocalError(f"flwr-gossip {words[0]} ended with code {code}.\n{output[-3000:]}")
        return output

    def train(self, strategy: str, events: bool, on_line: Callable[[str], None]) -> Outcome:
        """Run the app. For an event, one site pauses in the middle of a segment."""
        shutil.rmtree(self.results, ignore_errors=True)
        self.results.mkdir()
        config: dict[str, Value] = {"strategy": strategy, "folder": str(self.results)}
        actions: Mapping[int, Callable[[], None]] = {}
        if events:
            config |= {"num-rounds": 12, "rounds-per-message": 4}
            actions = {2: self.add_site, 3: self.restart_relay, 7: self.remove_site}
        for round in actions:
            (self.results / f"pause-{round}").touch()
        words = ["run", str(APP), "--run-config", pairs(config)]
        with firewalls.capture(self.machine, RELAY_PORT) as packets:
            pool = ThreadPoolExecutor(1)
            run = pool.submit(self.call, *words, on_line=on_line)
            pool.shutdown(wait=False)  # after Ctrl-C, the run ends with its coordinator
            for round, action in actions.items():
                paused = self.results / f"paused-{round}"
                while not paused.exists():
                    if run.done():
                        raise run.exception() or LocalError(f"no site has trained round {round}")
                    time.sleep(0.1)
                on_line(f"*** round {round}: {action.__name__.replace('_', ' ')}")
                action()
                paused.unlink()
            run.result()
        return _read_outcome(self.results / "result.json", packets)

    def markers_in_plain_text(self) -> int:
        """Send the start of a model to the relay without TLS, and count the captured markers."""
        with (
            firewalls.capture(self.machine, RELAY_PORT) as packets,
            self.routers[1].inside(),
            socket.create_connection((self.machine.address, RELAY_PORT), READY_S) as line,
        ):
            line.sendall(model(np.zeros(SIZE))["markers"].data[:1000])
            wait_until(lambda: MARKER in packets, READY_S)
        return packets.count(MARKER)

    def _join(self, number: int) -> Program:
        kind, router, name = self.kinds[number], self.routers[number], NAMES[number]
        machine, variables, options = place_site(kind, router, self.folder, self.stack)
        site = Operator(self.folder / name, machine, variables)
        command = site.start("join", site.receive(name, self.coordinator), "--any-app", *options)
        self.sites.append(site)
        self.joins.append(self.stack.enter_context(command))
        return command


def recomputed(plan: Plan) -> np.ndarray:
    """Return the final weights of a run with this plan, computed in one process."""
    mixed = np.zeros((plan.num_slots, SIZE))
    for round in range(1, plan.num_rounds + 1):
        sites = {slot: site for slot, site in enumerate(plan.active(round)) if site >= 0}
        trained = {slot: step(mixed[slot], site, round) for slot, site in sites.items()}
        for slot in range(plan.num_slots):
            mixed[slot] = sum(one.weight * trained[one.slot] for one in plan.row(slot, round))
    return mixed[list(sites)].mean(axis=0)


def _read_outcome(file: Path, packets: bytearray) -> Outcome:
    result = json.loads(file.read_text())
    relayed = {(reader, holder): size for reader, holder, size in result["relayed"]}
    return Outcome(
        plan=Plan.from_json(result["plan"]),
        weights=np.array(result["weights"]),
        faults=result["faults"],
        direct=result["bytes"] - sum(relayed.values()),
        relayed=relayed,
        captured=len(packets),
        markers=packets.count(MARKER),
    )


def main() -> bool:
    """Create the machines, train, and remove everything; return True if all runs were right."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all-closed", action="store_true", help="put site 0 behind a NAT too")
    parser.add_argument("--strategy", choices=STRATEGIES, help="default: both in turn")
    delay = "delay of each link; a round trip between two machines takes four times as long"
    parser.add_argument("--delay-ms", type=float, default=0.0, help=delay)
    events = "during one run, add a site, kill the relay, and remove a site"
    parser.add_argument("--events", action="store_true", help=events)
    options = parser.parse_args()
    strategies = [options.strategy] if options.strategy else STRATEGIES
    with ExitStack() as stack:
        deployment = Deployment(stack, options.all_closed, options.delay_ms / 1000)
        found = deployment.markers_in_plain_text()
        print(f"In 1,000 bytes of a model in plain text, the capture finds {found} markers.")
        is_right = found > 0
        for strategy in strategies[:1] if options.events else strategies:
            outcome = deployment.train(strategy, options.events, print)
            is_right &= outcome.is_right
            print(f"{strategy}: {outcome}.", flush=True)
    return is_right


if __name__ == "__main__":
    try:
        with as_script():
            sys.exit(0 if main() else 1)
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
