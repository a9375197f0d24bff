"""Rehearse a deployment whose sites accept no connections, in network namespaces.

The coordinator is as in docs/coordinator.md: a SuperLink with TLS and node authentication behind
nginx, and a relay. Site 0 has an open port, sites 1 and 2 are behind a NAT, and site 3 reaches the
world only through an HTTP proxy with a password. Each runs a stock flower-supernode. Every run is
recomputed, and the relay's link is searched for a marker that is in every model. At the end, and
after Ctrl-C, everything is stopped and removed. Needs root, iproute2, nftables, tinyproxy, nginx,
openssl and ssh-keygen.

With ``--starts 4``, also with ``--all-closed``, ``--delay-ms 50`` and ``--events``, the sites miss
no model and get the result of a loop in numpy, and no model is readable on the relay's link.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from app.marked_models import MARKER, SIZE, model, step
from flwr_gossip.server_free.plans import Plan
from harness import firewalls
from harness.local_flower import LocalError, Program, Value, run_app
from harness.local_processes import private_folder, program_path, read, start, wait_until
from harness.local_servers import ONE_PORT, READY_S, environment
from harness.machines import Link, Machine, NoNamespaces, as_script, machines
from harness.services import Services, create_auth_key, issue
from harness.sites import PEER_PORT

HERE = Path(__file__).resolve().parent
STRATEGIES = ("gossip", "teleportation")
PUBLIC_PORT, RELAY_PORT = 8000, 9443
BEHIND_PROXY, REMOVED, LATE = 3, 1, 4
LIMIT_S = 600.0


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
    """The machines and their programs, which exist until ``stack`` ends."""

    def __init__(self, stack: ExitStack, all_closed: bool, delay_s: float = 0.0) -> None:
        if reason := firewalls.why_not():
            raise NoNamespaces(reason)
        self.stack, self.all_closed = stack, all_closed
        names = ["superlink", *(f"site-{n}" for n in range(5))]
        network = stack.enter_context(machines(names, Link(delay_s=delay_s)))
        self.folder = stack.enter_context(private_folder())
        self.results = self.folder / "results"  # of the latest run
        self.coordinator, *self.routers = network.all
        self.services = Services(self.folder, f"{self.coordinator.address}:{PUBLIC_PORT}")
        self.link = self.services.link
        issue(self.services.keys, "superlink", self.coordinator.address, "localhost", "127.0.0.1")
        with self.coordinator.inside():
            if ONE_PORT:
                stack.enter_context(self.services.proxy())
            stack.enter_context(self.services.superlink())
        self.relay_address = f"{self.coordinator.address}:{RELAY_PORT}"
        self.relay = self._start_relay()
        self.open_peer = stack.enter_context(ExitStack())
        with ThreadPoolExecutor() as pool:
            self.sites = list(pool.map(self._start_site, range(4)))

    def new_peers(self) -> None:
        """End all peers and delete their keys. The closed sites start new ones by themselves."""
        folders = list(self.link.home.glob("site-*/gossip/peers/*"))
        for folder in folders:
            (folder / "ready").unlink(missing_ok=True)
        if not wait_until(lambda: not any(map(_has_peer, folders)), READY_S):
            raise LocalError(f"a peer in {folders} does not end")
        for folder in folders:
            shutil.rmtree(folder)
        self.open_peer.close()
        if not self.all_closed:
            home = self.folder / "peer"
            self.open_peer.callback(shutil.rmtree, home)
            options = ["--listen", f"{self.routers[0].address}:{PEER_PORT}"]
            options += ["--local", f"unix:{home}/socket"]
            self.open_peer.enter_context(_start_peer(self.routers[0], home, *options))

    def restart_relay(self) -> None:
        """Kill the relay, and start it again."""
        self.relay.process.kill()
        self.relay.process.wait()
        self.relay = self._start_relay()

    def add_site(self) -> None:
        """Start a fifth site."""
        self.sites.append(self._start_site(LATE))

    def remove_site(self) -> None:
        """Remove a site from the run, as its operator would."""
        command = [program_path("flwr-gossip"), "remove", str(REMOVED), str(self.results / "run")]
        subprocess.run(command, timeout=READY_S, check=True)

    def train(self, strategy: str, events: bool, on_line: Callable[[str], None]) -> Outcome:
        """Run the app with new peers. For an event, one site pauses in the middle of a segment."""
        self.new_peers()
        shutil.rmtree(self.results, ignore_errors=True)
        self.results.mkdir()
        config: dict[str, Value] = {"strategy": strategy, "relay": self.relay_address}
        config["folder"] = str(self.results)
        actions: Mapping[int, Callable[[], None]] = {}
        if events:
            config |= {"num-rounds": 12, "rounds-per-message": 4}
            actions = {2: self.add_site, 3: self.restart_relay, 7: self.remove_site}
        for round in actions:
            (self.results / f"pause-{round}").touch()

        def run_to_end() -> None:
            with self.coordinator.inside():
                run_app(HERE / "app", self.link, config, timeout_s=LIMIT_S, on_line=on_line)

        with firewalls.capture(self.coordinator, RELAY_PORT) as packets:
            pool = ThreadPoolExecutor(1)
            run = pool.submit(run_to_end)
            pool.shutdown(wait=False)  # after Ctrl-C, the run ends with its SuperLink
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
            firewalls.capture(self.coordinator, RELAY_PORT) as packets,
            self.sites[1].inside(),
            socket.create_connection((self.coordinator.address, RELAY_PORT), READY_S) as line,
        ):
            line.sendall(model(np.zeros(SIZE))["markers"].data[:1000])
            wait_until(lambda: MARKER in packets, READY_S)
        return packets.count(MARKER)

    def _start_relay(self) -> Program:
        with self.coordinator.inside():
            return self.stack.enter_context(self.services.relay())

    def _start_site(self, number: int) -> Machine:
        place, peer, env = self.routers[number], "auto", {}
        if number == 0 and not self.all_closed:
            peer = f"unix:{self.folder}/peer/socket"
        elif number == BEHIND_PROXY:
            place = self.stack.enter_context(firewalls.behind(place, self.folder / "proxy"))
            env = {"https_proxy": firewalls.PROXY, "no_proxy": "127.0.0.1,localhost"}
        else:
            place = self.stack.enter_context(firewalls.behind(place))
        create_auth_key(self.services.keys, place.name)
        with self.coordinator.inside():
            self.services.register(place.name)
        with place.inside():
            node = self.services.stock_site(place.name, number, max(4, number + 1), peer, env)
            self.stack.enter_context(node)
        return place


def _has_peer(folder: Path) -> bool:
    """Return whether a peer still runs in its folder, in which it locks a file."""
    with (folder / ".lock").open() as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _start_peer(place: Machine, home: Path, *options: str) -> Program:
    """Start a peer on a machine, and wait until it is ready."""
    with place.inside():
        command = [program_path("flwr-gossip"), "peer", *options]
        program = start("peer", command, home, environment(home))
    program.wait_ready(lambda: "peer ready" in read(program.log), READY_S)
    return program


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
    runs = parser.add_mutually_exclusive_group()
    runs.add_argument("--starts", type=int, default=1, help="number of runs, each with new peers")
    events = "during the run, add a site, kill and restart the relay, and remove a site"
    runs.add_argument("--events", action="store_true", help=events)
    options = parser.parse_args()
    right = 0
    with ExitStack() as stack:
        deployment = Deployment(stack, options.all_closed, options.delay_ms / 1000)
        found = deployment.markers_in_plain_text()
        print(f"In 1,000 bytes of a model in plain text, the capture finds {found} markers.")
        for number in range(options.starts):
            strategy = options.strategy or STRATEGIES[number % 2]
            outcome = deployment.train(strategy, options.events, print)
            right += outcome.is_right
            print(f"Start {number + 1}, {strategy}: {outcome}.", flush=True)
    print(f"{right} of {options.starts} starts were right.")
    return found > 0 and right == options.starts


if __name__ == "__main__":
    try:
        with as_script():
            sys.exit(0 if main() else 1)
    except LocalError as error:
        sys.exit(f"The deployment failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
