"""``make demo``: compare five strategies on 16 simulated nodes, in a few minutes.

Runs examples/quickstart in Flower's simulation with Teleportation, Gossip, every node alone, and
Flower's FedAvg, and then in one process with ``serverless(FedAvg)``. All use the same data and the
same number of local updates, of five SGD steps each.
Topologies and algorithms are the defaults of the strategies.

The learning rates are the best of .2 .4 .6 .8 1.2 on the nodes' own test data, over the seeds 1 to
5: 0.6 for Teleportation, 0.8 for Gossip and FedAvg. Nodes alone use 0.8 too. docs/accuracy.md has
the results.

In the simulation of ``serverless``, one node computes each mean, and the others fetch it. Real
peers average large models in parts, which spreads that traffic over all nodes.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import time
from pathlib import Path

from harness.demo_report import Progress, console, say, table
from harness.local_flower import LocalError, Value, program_path, run_app, simulation_superlink
from harness.local_servers import pairs

APP = Path(__file__).parent / "quickstart"
NUM_NODES = 16
NUM_ACTIVE = 4
LOCAL_UPDATES = 800
LIMIT_S = 600.0

METHODS = {
    "teleportation": f"Teleportation, {NUM_ACTIVE} active",
    "gossip": "Gossip",
    "alone": "every node alone",
    "fedavg": "FedAvg",
    "serverless": "serverless(FedAvg)",
}

LESSONS = """\
What this shows:
- serverless(FedAvg) gives FedAvg's result. Only the initial and the final models go through the
  server, and all others directly from client to client.
- Gossip needs about half its traffic between the clients, and Teleportation about as much.
- Teleportation's final model is as accurate as FedAvg's, after the same number of local updates.
  Gossip is some points behind on such uneven data; Gossip(momentum=0.9) makes up for most of that.
What this does not show:
- That FedAvg needs more updates. With 4 nodes per round it does as well as Teleportation, which
  saves traffic through the server, not updates.
A node that trains alone is good on the few digits that it has, and poor on the common test set,
which has all ten."""


def main() -> None:
    """Run the comparison and print its table."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # to stop everything that was started
    began = time.monotonic()
    output = console()
    say(
        output,
        f"{NUM_NODES} nodes with a few of the ten digits each, {LOCAL_UPDATES} local updates for "
        "each method, in Flower's simulation, which takes 20 s to start.",
    )
    config: dict[str, Value] = {
        "strategy": ",".join(name for name in METHODS if name != "serverless"),
        "num-nodes": NUM_NODES,
        "num-active": NUM_ACTIVE,
        "local-updates": LOCAL_UPDATES,
    }
    with simulation_superlink(NUM_NODES) as link:
        file = link.home / "result.json"
        config["result-file"] = str(file)
        run_app(APP, link, config, timeout_s=LIMIT_S, on_line=Progress(output))
        summaries = json.loads(file.read_text())
        say(output, "serverless: in one process, which is much faster than Flower's simulation")
        simulate(config | {"strategy": "serverless"}, link.home)
        summaries += json.loads(file.read_text())
    title = f"{NUM_NODES} nodes, Dirichlet(0.1), {time.monotonic() - began:.0f} s"
    output.print(table(title, METHODS, summaries))
    say(output, LESSONS)


def simulate(config: dict[str, Value], folder: Path) -> None:
    """Run the app with ``flwr-gossip simulate``, which writes its run folder into ``folder``."""
    command = [program_path("flwr-gossip"), "simulate", str(APP.resolve()), "--quiet"]
    command += ["--nodes", str(NUM_NODES), "--run-config", pairs(config)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    if done.returncode:
        raise LocalError(done.stderr)


if __name__ == "__main__":
    try:
        main()
    except LocalError as error:
        sys.exit(f"The demo failed: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
