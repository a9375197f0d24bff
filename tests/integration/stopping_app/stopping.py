"""An app that gets into the ``state`` of its run config, and stays while ``hold`` exists."""

import os
import time
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import gossip_mod, serverless

client = ClientApp(mods=[gossip_mod])
server = ServerApp()


@client.train()
def train(message: Message, context: Context) -> Message:
    folder = Path(str(context.run_config["folder"]))
    (folder / f"client-{os.getpid()}").touch()
    arrays = ArrayRecord([array + 1 for array in message.content["arrays"].to_numpy_ndarrays()])
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


@server.main()
def main(grid: Grid, context: Context) -> None:
    folder = Path(str(context.run_config["folder"]))

    def hold(state: str) -> None:
        while context.run_config["state"] == state and (folder / "hold").exists():
            (folder / "reached").touch()
            if state == "waiting":
                grid.get_node_ids()
            time.sleep(0.5)

    def evaluate(server_round: int, arrays: ArrayRecord) -> None:
        if server_round == 2:
            hold("evaluating")

    (folder / f"server-{os.getpid()}").touch()
    hold("waiting")
    hold("preparing")
    strategy = serverless(FedAvg(fraction_evaluate=0.0), folder=folder / "run")
    result = strategy.start(grid, ArrayRecord([np.zeros(1)]), 1000, evaluate_fn=evaluate)
    (folder / "result").write_text(str(result.arrays.to_numpy_ndarrays()[0][0]))
