"""Shows one app with and without a server, to compare their times on a simulated network.

The ServerApp trains with the strategy that the run config names.
"""

import random

import torch
from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from edge.task import make_net, test
from flwr_gossip.strategies import Gossip, Teleportation, serverless

TOPOLOGY = "one-peer-exponential"  # naming one avoids global averages, for which phones wait

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and print the accuracy of the final model."""
    settings = context.run_config
    rounds = settings["num-server-rounds"]
    result = train(grid, settings, rounds, evaluate_fn=evaluator(settings["width"]))
    last = max(result.evaluate_metrics_serverapp)
    print(f"accuracy after round {last}: {result.evaluate_metrics_serverapp[last]['accuracy']:.3f}")


def train(grid, settings, rounds, **hooks):
    """Train for a number of rounds, and return the result."""
    random.seed(settings["seed"])  # FedAvg draws its devices with it
    torch.manual_seed(settings["seed"])
    arrays = ArrayRecord(make_net(settings["width"]).state_dict())
    strategy = choose(settings["strategy"], settings["num-active"], settings["seed"])
    return strategy.start(grid=grid, initial_arrays=arrays, num_rounds=rounds, **hooks)


def choose(name, num_active, seed):
    """Return a strategy. Only the ServerApp evaluates, so the devices need no test images."""
    if name == "gossip":
        return Gossip(TOPOLOGY, fraction_evaluate=0.0, evaluate_every=1, seed=seed)
    if name == "teleportation":
        return Teleportation(
            num_active, TOPOLOGY, fraction_evaluate=0.0, evaluate_every=1, seed=seed
        )
    if name == "devices":  # it pauses for each evaluation, so it has fewer of them
        return Teleportation.for_devices(
            num_active, fraction_evaluate=0.0, evaluate_every=2, seed=seed
        )
    # FedAvg takes the larger of fraction and minimum, but with a fraction of 0 it does not train.
    fedavg = FedAvg(fraction_train=1e-9, min_train_nodes=num_active, fraction_evaluate=0.0)
    if name == "serverless":
        return serverless(fedavg)
    if name == "fedavg":
        return fedavg
    allowed = "fedavg, devices, serverless, teleportation, gossip"
    raise ValueError(f"strategy must be one of {allowed}, got {name!r}.")


def evaluator(width):
    """Return the function that tests the model after a round."""
    net = make_net(width)

    def evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
        net.load_state_dict(arrays.to_torch_state_dict())
        return MetricRecord({"accuracy": test(net)})

    return evaluate
