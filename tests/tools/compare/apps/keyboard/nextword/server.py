"""The server's side. It has no text of its own, so the phones evaluate."""

import numpy as np
from flwr.common import Context, ndarrays_to_parameters
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg

from .corpus import VOCAB


def weighted_accuracy(results):
    correct = sum(words * metrics["accuracy"] for words, metrics in results)
    return {"accuracy": correct / sum(words for words, _ in results)}


def server_fn(context: Context):
    settings = context.run_config

    def fit_config(server_round):
        lr = settings["lr"] * settings["lr-decay"] ** (server_round - 1)
        return {"round": server_round, "lr": lr}

    table = np.random.default_rng(0).standard_normal((VOCAB, VOCAB), np.float32)
    strategy = FedAvg(
        fraction_fit=0.3,
        fraction_evaluate=0.2,
        initial_parameters=ndarrays_to_parameters([table]),
        on_fit_config_fn=fit_config,
        evaluate_metrics_aggregation_fn=weighted_accuracy,
    )
    config = ServerConfig(num_rounds=settings["rounds"])
    return ServerAppComponents(strategy=strategy, config=config)


app = ServerApp(server_fn=server_fn)
