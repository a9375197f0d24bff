"""The ClientApp: trains the quadratic of ``task``, with the faults that the train config lists."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from gossip_cases.task import PROBE, Vector, local_update, to_record, to_vector

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train for one step, and report a probe of the model that was received."""
    node, config = int(context.node_config["partition-id"]), msg.content["config"]
    round = int(config["server-round"])
    z = to_vector(msg.content["arrays"])
    time.sleep(float(config.get("pause", 0.0)))
    while "holds" in config and Path(str(config["holds"]), f"{node}-{round}").exists():
        time.sleep(0.1)
    h = to_record(local_update(z, node, round))
    for what in faults(config, node, round):
        h = commit(what, h)
    metrics = MetricRecord({"num-examples": node + 1, "node": node, "round": round, **probe(z)})
    return Message(RecordDict({"arrays": h, "metrics": metrics}), reply_to=msg)


@app.evaluate()
def evaluate(msg: Message, context: Context) -> Message:
    """Report a probe of the model that was received."""
    node, round = int(context.node_config["partition-id"]), msg.content["config"]["server-round"]
    z = to_vector(msg.content["arrays"])
    metrics = MetricRecord({"num-examples": node + 1, "node": node, "round": round, **probe(z)})
    return Message(RecordDict({"metrics": metrics}), reply_to=msg)


def probe(z: Vector) -> dict[str, float]:
    """Return the first elements of a model as metrics."""
    return {f"z{place:02}": float(value) for place, value in enumerate(z[:PROBE])}


def faults(config: ConfigRecord, node: int, round: int) -> list[str]:
    """Return the faults of this node and round; the config has ``FAULT:NODE:ROUND ...``."""
    wanted = [fault.split(":") for fault in str(config.get("faults", "")).split()]
    return [what for what, where, when in wanted if (int(where), int(when)) == (node, round)]


def commit(what: str, h: ArrayRecord) -> ArrayRecord:
    """Cause a fault: raise an error, kill this process, or return a damaged model."""
    if what == "raise":
        raise RuntimeError("the disk is full")
    if what == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if what == "nan":
        return ArrayRecord({**h, "scale": Array(np.array(np.nan, np.float32))})
    if what == "shape":
        return ArrayRecord({**h, "matrix": Array(np.zeros((3, 2), np.float32))})
    if what == "no-arrays":
        return ArrayRecord({})
    raise ValueError(f"there is no fault {what!r}")
