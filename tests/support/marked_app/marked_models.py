"""The app of ``closed_sites.py``: each site moves the model towards a point of its own."""

import json
import time
from contextlib import suppress
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

import flwr_gossip

SIZE = 1000
MARKER = b"SECRET!?"  # as a float64, an ordinary small number

client = ClientApp(mods=[flwr_gossip.gossip_mod])
server = ServerApp()


def step(weights: np.ndarray, site: int, round: int) -> np.ndarray:
    """Return the weights after a gradient step on a random quadratic."""
    return weights - 0.1 * (weights - np.random.default_rng([site, round]).normal(site, 1, SIZE))


def model(weights: np.ndarray) -> ArrayRecord:
    """Return the weights together with 64 kB of markers."""
    markers = np.frombuffer(MARKER * 8000, np.float64)
    return ArrayRecord({"weights": Array(weights), "markers": Array(markers)})


@client.train()
def train(message: Message, context: Context) -> Message:
    """Take one step. The first site to find this round's file ``pause`` waits until it is gone."""
    round = int(message.content["config"]["server-round"])
    folder = Path(str(context.run_config["folder"]))
    with suppress(FileNotFoundError):
        paused = (folder / f"pause-{round}").rename(folder / f"paused-{round}")
        while paused.exists():
            time.sleep(0.1)
    site = int(context.node_config["partition-id"])
    arrays = model(step(message.content["arrays"]["weights"].numpy(), site, round))
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and write what is needed to recompute the run."""
    config = context.run_config
    folder = Path(str(config["folder"]))
    options = {
        "folder": folder / "run",
        "checkpoint": folder / "checkpoint",  # so the peers keep models for intruders to ask for
        "admit_new_nodes": True,
        "rounds_per_message": config["rounds-per-message"],
        "fraction_evaluate": 0.0,
    }
    if config["strategy"] == "gossip":
        strategy = flwr_gossip.Gossip(topology="ring", **options)
    else:
        strategy = flwr_gossip.Teleportation(num_active=3, **options)
    result = strategy.start(grid, model(np.zeros(SIZE)), int(config["num-rounds"]))
    faults = [*result.missing_models, *result.unreachable, *result.failures.items()]
    outcome = {
        "plan": result.plan.to_json(),
        "weights": result.arrays["weights"].numpy().tolist(),
        "faults": [str(fault) for fault in faults],
        "bytes": result.traffic.bytes_between_clients,
        "relayed": [[*pair, size] for pair, size in result.relayed.items()],
    }
    (folder / "result.json").write_text(json.dumps(outcome))
