"""The runs of ``benchmarks/digests.py``: quadratics, with every algorithm and codec."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.strategies import Gossip, Teleportation

NODES = 4
ROUNDS = 6
SIZE = 80_000  # large enough to be averaged in parts

ALGORITHMS = ("d-sgd", "momentum", "exact-diffusion", "gradient-tracking", "push-sum")
CODECS = (
    "none",
    "fp16",
    "bf16",
    "block-int8:lossy",
    "choco:fp16",
    "choco:bf16",
    "choco:block-int8",
)
MOVING = "teleportation"
GRAPHS = ("chain", "complete", MOVING)

Setting = tuple[str, str, str]
"""The graph, the algorithm and the codec."""

FEW: list[Setting] = [
    ("complete", "d-sgd", "none"),
    (MOVING, "momentum", "block-int8:lossy"),
    ("chain", "exact-diffusion", "fp16"),
    (MOVING, "gradient-tracking", "bf16"),
    ("chain", "push-sum", "choco:fp16"),
    ("chain", "momentum", "choco:bf16"),
    ("chain", "d-sgd", "choco:block-int8"),
]
"""Each algorithm and each codec at least once, for the runtimes in which a run takes seconds."""

client = ClientApp(mods=[gossip_mod])
server = ServerApp()


def gap(msg: Message, context: Context) -> tuple[np.ndarray, np.ndarray, MetricRecord]:
    """Return the model, its distance to the node's optimum, and the metrics."""
    node = int(context.node_config["partition-id"])
    w = from_record(msg.content["arrays"])["w"]
    away = (w - np.random.default_rng(node).random(SIZE, np.float32)) * np.float32(1 + node)
    return w, away, MetricRecord({"loss": float(np.mean(away**2)), "num-examples": 1 + node})


@client.train()
def train(msg: Message, context: Context) -> Message:
    """Take one step towards the node's optimum, and count it."""
    w, away, metrics = gap(msg, context)
    steps = from_record(msg.content["arrays"])["steps"] + 1
    arrays = ArrayRecord({"w": Array(w - np.float32(0.1) * away), "steps": Array(steps)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)


@client.evaluate()
def evaluate(msg: Message, context: Context) -> Message:
    """Return the node's loss."""
    return Message(RecordDict({"metrics": gap(msg, context)[2]}), reply_to=msg)


def strategy_for(setting: Setting, **options: Any) -> Gossip | Teleportation:
    """Return the strategy of a setting; raises ``PlanError`` if its parts do not go together."""
    graph, algorithm, codec = setting
    options |= {"algorithm": algorithm, "codec": codec, "seed": 3}
    return Teleportation(3, "complete", **options) if graph == MOVING else Gossip(graph, **options)


def line(setting: Setting, *results: bytes) -> str:
    """Return the setting and the digest of its results."""
    return f"{' '.join(setting)}: {hashlib.sha256(b''.join(results)).hexdigest()[:16]}"


def play(grid: Grid, settings: list[Setting], **options: Any) -> Iterator[str]:
    """Run each setting, and yield the digest of its final model and all its metrics."""
    for setting in settings:
        strategy = strategy_for(setting, folder="", evaluate_every=3, **options)
        yield digest_of(setting, strategy.start(grid, initial(), ROUNDS))


def initial() -> ArrayRecord:
    """Return the first model of all runs."""
    arrays = {"w": Array(np.zeros(SIZE, np.float32)), "steps": Array(np.zeros(1, np.int64))}
    return ArrayRecord(arrays)


def digest_of(setting: Setting, result: Any) -> str:
    """Return the line for the final model and all metrics of a result."""
    histories = (result.train_metrics_clientapp, result.evaluate_metrics_clientapp)
    metrics = [sorted(one[round].items()) for one in histories for round in sorted(one)]
    return line(setting, result.digest.encode(), repr(metrics).encode())


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Print the digests of a few runs."""
    for text in play(grid, FEW, rounds_per_message=3):
        print(f"digest of {text}")
