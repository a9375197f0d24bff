"""Compare the simulated time of an app with its time on real SuperNodes with slow links.

A SuperLink and SuperNodes with peers run in network namespaces, as in ``examples/multi_machine``.
They run FedAvg, Gossip and Teleportation with an app whose training sleeps. Then the same app runs
on the simulated clock. Nothing is fitted to the times that are compared: the simulation gets the
rates of the links, the time of the sleep, and the cost of a Flower message. That cost is measured
between the strategies, as a round of FedAvg with one parameter and no training. Needs root.

The results are in benchmarks/README.md. An empty round probably overstates a message: Flower looks
for replies only every 3 s, and all nodes start their processes at once.

    sudo python benchmarks/edge_clock.py [--nodes 8] [--parameters 5000000] [--codec bf16]
"""

from __future__ import annotations

import argparse
import json
import os
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import TypedDict

from rich.console import Console
from rich.table import Table

from flwr_gossip.server_free.simulation import Network
from flwr_gossip.server_free.simulation.app_folder import run_flower_app
from support.local_flower import Value, run_app
from support.machines import Link, as_script, machines
from support.sites import deployed

APP = Path(__file__).parent / "common" / "timed_app"
EMPTY_ROUNDS = 3
TIMEOUT_S = 7200.0

BYTES_PER_MBIT = 125_000 * 1448 / 1514
"""A link's rate counts whole Ethernet frames of 1,514 bytes, of which TCP carries 1,448."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The app and the links. Each field is an option of the command; rates are in Mbit/s."""

    nodes: int = 4
    active: int = 2
    topology: str = "one-peer-exponential"
    codec: str = "none"
    parameters: int = 1_500_000
    rounds: int = 7
    train_seconds: float = 3.0
    rate: float = 16.0
    server_rate: float = 12.0
    strategies: str = "FedAvg,Gossip,Teleportation"

    def run_config(self, result_file: Path) -> dict[str, Value]:
        """Return the app's run config."""
        return {
            "result-file": str(result_file),
            "strategies": self.strategies,
            "num-nodes": self.nodes,
            "num-active": self.active,
            "topology": self.topology,
            "codec": self.codec,
            "num-parameters": self.parameters,
            "rounds": self.rounds,
            "train-seconds": self.train_seconds,
        }


class Times(TypedDict):
    """The seconds of each strategy, and several measurements of a Flower message."""

    seconds: dict[str, float]
    messages: list[float]


def read_times(file: Path) -> Times:
    """Return the times that the app has saved."""
    saved = json.loads(file.read_text())
    seconds = {name: run["seconds"] for name, run in saved["runs"].items()}
    return {"seconds": seconds, "messages": saved["messages"]}


def line(mbits: float) -> Link:
    """Return a link with Linux's default TCP that saves up at most 50 ms while it is idle.

    With more, a slow link would send a small model in the time of the training before it.
    """
    burst = max(4096, round(0.05 * 125_000 * mbits))
    return Link(f"{mbits:g}mbit", tcp="cubic", burst=f"{burst}b")


def deploy(setting: Setting) -> Times:
    """Run the app on SuperNodes."""
    names = ["superlink", *(f"node-{node}" for node in range(setting.nodes))]
    server = {"superlink": line(setting.server_rate)}
    with (
        machines(names, line(setting.rate), server) as network,
        deployed(network) as link,
        network.all[0].inside(),
    ):
        file = link.home / "times.json"
        config = setting.run_config(file) | {"empty-rounds": EMPTY_ROUNDS}
        run_app(APP, link, config, timeout_s=TIMEOUT_S, on_line=print)
        return read_times(file)


def simulate(setting: Setting, message_s: float) -> dict[str, float]:
    """Run the app on the simulated clock, and return the seconds of each strategy."""
    network = Network(
        compute_s=setting.train_seconds,
        upload_bytes_per_s=setting.rate * BYTES_PER_MBIT,
        download_bytes_per_s=setting.rate * BYTES_PER_MBIT,
        server_bytes_per_s=setting.server_rate * BYTES_PER_MBIT,
        message_s=message_s,
    )
    with TemporaryDirectory() as folder:
        file = Path(folder) / "times.json"
        config = setting.run_config(file) | {"train-seconds": 0.0}  # the clock has that time
        pairs = " ".join(f"{key}={json.dumps(value)}" for key, value in config.items())
        run_flower_app(APP, setting.nodes, [pairs], network=network)
        return read_times(file)["seconds"]


def main() -> None:
    """Run both, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    for one in fields(Setting):
        flag = f"--{one.name.replace('_', '-')}"
        parser.add_argument(flag, type=type(one.default), default=one.default, help="%(default)s")
    parser.add_argument(
        "--keep", type=Path, help="file for the real times; if it exists, only simulate its setting"
    )
    options = vars(parser.parse_args())
    kept: Path | None = options.pop("keep")
    if kept is not None and kept.exists():
        measured = json.loads(kept.read_text())
    else:
        measured = {"times": deploy(Setting(**options)), "setting": options}
        if kept is not None:
            kept.write_text(json.dumps(measured))
    setting = Setting(**measured["setting"])
    real, messages = measured["times"]["seconds"], measured["times"]["messages"]
    simulated = simulate(setting, fmean(messages))
    table = Table("strategy", "real, s", "simulated, s", "difference")
    for name, seconds in real.items():
        difference = f"{simulated[name] / seconds - 1:+.1%}"
        table.add_row(name, f"{seconds:.1f}", f"{simulated[name]:.1f}", difference)
    Console().print(asdict(setting), table)
    order = ", ".join(sorted(simulated, key=simulated.__getitem__))
    print(f"simulated order: {order}")
    print(f"a message: {fmean(messages):.1f} s ({min(messages):.1f} to {max(messages):.1f})")


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")  # for the nodes, which share the cores
    with as_script():
        main()
