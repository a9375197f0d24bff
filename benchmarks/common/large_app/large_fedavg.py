"""A project with a large model, whose training needs only its reply and a few arrays.

An update is not linear, and differs by site and round. So a model that is lost, or has the wrong
weight, changes the result.
"""

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import gossip_mod, serverless

NAMES = [str(index) for index in range(24)]

client_app = ClientApp(mods=[gossip_mod])
server_app = ServerApp()


def initial(name: str, size: int) -> np.ndarray:
    """Return one array of the initial model."""
    return np.random.default_rng(int(name)).standard_normal(size, np.float32)


def trained(array: np.ndarray, site: int, round: int) -> np.ndarray:
    """Return one array after a site's training."""
    error = np.float32(site - round / 2) - array
    return array + 0.1 * error / (1 + np.abs(error))


def num_examples(site: int) -> int:
    """Return the weight of a site."""
    return 100 * (site + 1)


@client_app.train()
def train(message: Message, context: Context) -> Message:
    """Take one step."""
    site, round = context.node_config["partition-id"], message.content["config"]["server-round"]
    given = message.content["arrays"].items()
    arrays = ArrayRecord({name: Array(trained(one.numpy(), site, round)) for name, one in given})
    metrics = MetricRecord({"num-examples": num_examples(site)})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


def evaluate_fn(round: int, arrays: ArrayRecord) -> MetricRecord:
    """Read the whole mean at the server, as most apps do in each round."""
    return MetricRecord({"sum": sum(float(array.numpy().sum()) for array in arrays.values())})


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Train all sites in each round."""
    config = context.run_config
    arrays = ArrayRecord({name: Array(initial(name, config["array-size"])) for name in NAMES})
    strategy = FedAvg(fraction_evaluate=0.0, min_available_nodes=config["num-sites"])
    serverless(strategy).start(grid, arrays, config["num-server-rounds"], evaluate_fn=evaluate_fn)
