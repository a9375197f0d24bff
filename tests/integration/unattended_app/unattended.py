"""An app that knows nothing of checkpoints. A round waits while its file ``hold-ROUND`` exists."""

import json
import logging
import os
import time
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, gossip_mod
from flwr_gossip.strategies import serverless

client = ClientApp(mods=[gossip_mod])
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    config, site = message.content["config"], int(context.node_config["partition-id"])
    folder = Path(str(context.run_config["folder"]))
    with (folder / f"trained-{site}").open("a") as file:
        print(config["server-round"], file=file)
    while (folder / f"hold-{config['server-round']}").exists():
        time.sleep(0.05)
    time.sleep(float(os.environ.get("ROUND_S", "0")))
    weights = message.content["arrays"]["w"].numpy()
    weights = weights - config.get("rate", 0.01) * (weights - site * config["server-round"])
    records = {"arrays": ArrayRecord({"w": Array(weights)}), "m": MetricRecord({"num-examples": 1})}
    return Message(RecordDict(records), reply_to=message)


@client.query()
def count(message: Message, context: Context) -> Message:
    queries = context.state.setdefault("queries", MetricRecord({"count": 0}))
    queries["count"] += 1
    return Message(RecordDict({"queries": queries}), reply_to=message)


class Decaying(FedAvg):
    rate = 0.5

    def configure_train(self, server_round, arrays, config, grid):
        # A resumed run repeats the query of its first round, which must still count once.
        queries = [Message(RecordDict(), node, "query") for node in grid.get_node_ids()]
        counts = [one.content["queries"]["count"] for one in grid.send_and_receive(queries)]
        assert counts == [server_round] * len(queries) != []
        config["rate"] = self.rate
        self.rate *= 0.9
        return super().configure_train(server_round, arrays, config, grid)


@server.main()
def main(grid: Grid, context: Context) -> None:
    config = context.run_config
    folder = Path(str(config["folder"]))
    (folder / "pid").write_text(str(os.getpid()))
    # Flower's own log ends with a stop.
    logging.getLogger("flwr").addHandler(logging.FileHandler(folder / f"{context.run_id}.log"))
    strategy = serverless(Decaying(fraction_evaluate=0.0), folder=folder / "run")
    if config["plain"]:
        strategy = Gossip("complete", fraction_evaluate=0.0, folder=folder / "run")
    result = strategy.start(grid, ArrayRecord({"w": Array(np.ones(3))}), int(config["rounds"]))
    (folder / "result.json").write_text(json.dumps(result.arrays["w"].numpy().tolist()))
