"""FedAvg on a perceptron, with or without a server."""

import time
from functools import cache

import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from common.learning_data import Dataset
from flwr_gossip import gossip_mod
from flwr_gossip.strategies import serverless

from .model import initial_model, predictions, take_steps

client_app = ClientApp(mods=[gossip_mod])
server_app = ServerApp()


@cache
def read(path: str) -> tuple[Dataset, np.ndarray]:
    """Return the digits, and the site of each training example."""
    with np.load(path) as file:
        train, test = (file["x"], file["y"]), (file["x_test"], file["y_test"])
        return Dataset("digits", train, test), file["site"]


@client_app.train()
def train(msg: Message, context: Context) -> Message:
    """Take steps with batches that depend only on the seed, the site and the round."""
    config, site = context.run_config, int(context.node_config["partition-id"])
    ends = time.monotonic() + config["sleep"] * (config["slowdown"] if site == 0 else 1)
    data, sites = read(config["data"])
    rows = np.flatnonzero(sites == site)
    seed = (1000 * config["seed"] + site) * 100_000 + msg.content["config"]["server-round"]
    (trained,) = msg.content["arrays"].to_numpy_ndarrays()
    x, y = data.train
    rng = np.random.default_rng([seed, 0])
    for _ in range(config["work"] if site == 0 else 1):
        trained = take_steps(trained, x[rows], y[rows], rng)
    time.sleep(max(0.0, ends - time.monotonic()))
    metrics = MetricRecord({"num-examples": len(rows)})
    return Message(RecordDict({"arrays": ArrayRecord([trained]), "metrics": metrics}), reply_to=msg)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and test the model at the server after each round."""
    config = context.run_config
    data, sites = read(config["data"])
    x, y = data.test
    own_class = data.train[1][sites == 0][0]

    def test(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        is_right = predictions(arrays.to_numpy_ndarrays()[0], x) == y
        accuracy, recall = is_right.mean(), is_right[y == own_class].mean()
        return MetricRecord({"accuracy": float(accuracy), "recall": float(recall)})

    strategy = FedAvg(fraction_evaluate=0.0, min_available_nodes=int(sites.max()) + 1)
    if config["wait-for"]:  # below 1 it rules out masks, so the run that waits for all has none
        strategy = serverless(strategy, wait_for=config["wait-for"], secure=False)
    initial = ArrayRecord([initial_model(config["seed"])])
    strategy.start(grid, initial, config["rounds"], timeout=config["timeout"], evaluate_fn=test)
