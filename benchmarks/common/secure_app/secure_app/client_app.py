"""The ClientApp. SecAgg+ exists only for Flower's old API, so that side has an app within it."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.client import Client, NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from secure_app.task import examples, trained


class Site(NumPyClient):
    """The same training in the old API."""

    def __init__(self, node: int) -> None:
        self.node = node

    def fit(self, parameters: Any, config: Any) -> Any:
        """Train."""
        return [trained(parameters[0].astype("float32"), self.node)], examples(self.node), {}


def client_fn(context: Context) -> Client:
    """Return the site's client."""
    return Site(int(context.node_config["partition-id"])).to_client()


app = ClientApp(mods=[gossip_mod])


@app.train()
def train(msg: Message, context: Context) -> Message:
    """Train, and log the time and the bytes that this machine has sent so far."""
    if context.run_config["side"] == "secagg":
        return ClientApp(client_fn=client_fn, mods=[secaggplus_mod])(msg, context)
    node = int(context.node_config["partition-id"])
    with (Path(str(context.run_config["folder"])) / f"site-{node}.txt").open("a") as log:
        print(time.time(), sent_bytes(), file=log)
    arrays = ArrayRecord({"model": Array(trained(msg.content["arrays"]["model"].numpy(), node))})
    metrics = MetricRecord({"num-examples": examples(node)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)


def sent_bytes() -> int:
    """Return the bytes that have left this network namespace, with all headers."""
    rows = (line.split() for line in Path("/proc/net/dev").read_text().splitlines())
    return sum(int(row[9]) for row in rows if row[0] == "eth0:")
