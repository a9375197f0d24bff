"""Run ``Teleportation.for_devices`` on twelve SuperNodes whose uplinks differ tenfold.

The SuperLink and each site have a network namespace. Uplinks have 3 to 30 Mbit/s, and downlinks
50. Six slots train a model of 1 MB, in a sleep of 0.5 s. There are three runs:

1. ``for_devices``, whose model must be that of the dense reference, computed from ``result.plan``.
2. Plain Teleportation. The simulated clock gets only the rates and the time of the sleep, and
   should agree with the rounds of both runs within 20 %.
3. ``for_devices``, while one site loses its line for 20 s. Later, another one loses its power too,
   and is started again after 20 s.

A round's time is that between the mean beginnings of its trainings and the next round's, from round
10 on. A stall is the longest round in excess of the mean one. Needs root, and takes 15 minutes.

The exit code is 1 if the model is not the reference's, or if a site does not return.

    sudo python benchmarks/device_peers.py [--keep FOLDER]
"""

from __future__ import annotations

import argparse
import json
import logging
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
os.environ.setdefault("FLWR_GOSSIP_RUNS", "")

import numpy as np

from common.aims import aim, within
from common.device_app.device_app import apps
from edge_clock import BYTES_PER_MBIT, line
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from harness.local_processes import private_folder, wait_until
from support import reference
from support.local_flower import Program, run_app
from support.machines import as_script, machines
from support.sites import certificates, site, superlink_on

APP = Path(__file__).parent / "common" / "device_app"
UPLINKS, DOWNLINK = np.geomspace(3, 30, apps.NODES).round(1).tolist(), 50
ROUNDS = {"devices": 36, "plain": 36, "outage": 75}
SETTLED, AWAY_S = 10, 20.0
OUTAGES = {"line": (4, 12), "power": (7, 36)}
"""What is lost -> the node, and the round after which that happens."""


def deploy(results: Path) -> None:
    """Make the runs, which write their files into ``results``."""
    links = {
        f"node-{node}": replace(line(mbits), down=line(DOWNLINK))
        for node, mbits in enumerate(UPLINKS)
    }
    with ExitStack() as stack:
        beside = stack.enter_context(ThreadPoolExecutor(1))
        network = stack.enter_context(machines(["superlink", *links], line(200), links))
        first, *places = network.all
        folder = stack.enter_context(private_folder())
        link = stack.enter_context(superlink_on(first, folder))
        files = [certificates(folder, place) for place in places]

        def start(node: int, name: str) -> Program:
            place = replace(places[node], name=name)
            with place.inside():
                return stack.enter_context(site(link, place, files[node], node, apps.NODES))

        def train() -> None:
            runs = " ".join(f"{name}:{rounds}" for name, rounds in ROUNDS.items())
            config = {"folder": str(results), "runs": runs}
            with first.inside():
                run_app(APP, link, config, timeout_s=3600.0, on_line=print)

        sites = [start(node, place.name) for node, place in enumerate(places)]
        training = beside.submit(train)
        events = {}
        for lost, (node, round) in OUTAGES.items():
            file = results / f"outage-{round}"
            wait_until(lambda file=file: training.done() or file.exists(), 3600.0)
            events[f"loses its {lost}"] = time.monotonic()
            network.unplug(places[node])
            if lost == "power":
                sites[node].stop(grace_s=0.0)
            time.sleep(AWAY_S)
            network.plug_in(places[node])
            events[f"has its {lost} again"] = time.monotonic()
            if lost == "power":
                start(node, "again")
        training.result()
    (results / "times.json").write_text(json.dumps({"events": events, "load": os.getloadavg()}))


def simulated_round_s(name: str) -> float:
    """Return the time of a round on the clock, from two runs of different lengths."""
    logging.getLogger("flwr").setLevel(logging.ERROR)
    network = Network(
        compute_s=apps.TRAIN_S,
        upload_bytes_per_s=[mbits * BYTES_PER_MBIT for mbits in UPLINKS],
        download_bytes_per_s=DOWNLINK * BYTES_PER_MBIT,
    )
    seconds = []
    for rounds in (SETTLED, ROUNDS[name]):
        with InProcessGrid(apps.client, apps.NODES, network=network, progress=False) as grid:
            seconds.append(apps.run(grid, name, rounds, 0.0).simulated_seconds)
    return (seconds[1] - seconds[0]) / (ROUNDS[name] - SETTLED)


def reference_error(found: dict[str, Any]) -> float:
    """Return the largest difference between the final model and the dense reference's."""
    plan, first = Plan.from_json(found["plan"]), apps.initial()[: apps.CHECKED]
    models = reference.for_devices(plan, first, apps.update, plan.num_rounds, 0.8)
    return float(np.abs(models.mean(axis=0) - found["model"]).max())


def report(results: Path) -> list[str]:
    """Print the figures, and return what is wrong."""
    found = {
        name: json.loads((results / f"{name}.json").read_text()) for name in [*ROUNDS, "times"]
    }
    rounds_s = {name: np.diff(found[name]["began"][SETTLED - 1 :]) for name in ROUNDS}
    error, usual_s = reference_error(found["devices"]), rounds_s["devices"].mean()
    print(f"difference from the reference: {error:.1g}; load: {found['times']['load'][1]:.1f}")
    errors = [] if error < 1e-4 else ["The model is not the reference's."]
    for name in ("devices", "plain"):
        real, clock = rounds_s[name].mean(), simulated_round_s(name)
        longest, missing = rounds_s[name].max(), found[name]["missing"]
        print(
            f"{name}: a round takes {real:.2f} s, at most {longest:.1f}, and {clock:.2f} on the "
            f"clock: {within(clock / real - 1, 0.2)}; {missing} missing models"
        )
    ratio = usual_s / rounds_s["plain"].mean()
    print(f"a round of devices takes {ratio:.2f} plain ones{aim('under 1', ratio < 1)}")
    events = found["times"]["events"]
    latest = np.searchsorted([*events.values()], found["outage"]["began"][SETTLED:]) - 1
    for place, event in enumerate(events):
        stall_s = rounds_s["outage"][latest == place].max(initial=0.0) - usual_s
        stall = f"a site {event}: a stall of {stall_s:.1f} s, or {stall_s / usual_s:.1f} rounds"
        if event.endswith("again"):
            stall += aim("at most 2", stall_s <= 2 * usual_s)
        print(stall)
    plan = Plan.from_json(found["outage"]["plan"])
    # A site that had stayed away would have been out of the plan after a dozen rounds.
    if plan.live and len(plan.live[-1][1]) != apps.NODES:
        errors.append("A site has not returned.")
    return errors


def main() -> None:
    """Deploy unless the results are there, and print them."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--keep", type=Path, help="folder for the results; a new one starts a run")
    kept = parser.parse_args().keep
    with private_folder() as folder:
        results = (kept or folder / "results").resolve()
        if not results.exists():
            results.mkdir()
            deploy(results)
        if errors := report(results):
            sys.exit("\n".join(errors))


if __name__ == "__main__":
    with as_script():
        main()
