"""Run FedAvg on all meters, and test each round's model centrally."""

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from .task import cross_entropy, forward, init_weights, load_test_set

app = ServerApp()


def global_evaluate(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    x, y = load_test_set()
    _, probs = forward(arrays.to_numpy_ndarrays(), x)
    accuracy = float((probs.argmax(axis=1) == y).mean())
    return MetricRecord({"accuracy": accuracy, "loss": cross_entropy(probs, y)})


@app.main()
def main(grid: Grid, context: Context) -> None:
    strategy = FedAvg(fraction_train=1.0, fraction_evaluate=0.0)
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(init_weights()),
        train_config=ConfigRecord({"lr": context.run_config["learning-rate"]}),
        num_rounds=context.run_config["num-server-rounds"],
        evaluate_fn=global_evaluate,
    )

    print("Saving the final model to final_model.npz")
    np.savez("final_model.npz", *result.arrays.to_numpy_ndarrays())
