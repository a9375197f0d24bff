"""The ServerApp: FedAvg with all sites, and a test of each global model."""

from functools import partial

import torch
from flwr.app import ArrayRecord, Context, MetricRecord
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from fashion import data, task

app = ServerApp()


@app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and save the final model."""
    config = context.run_config
    images, labels = data.load("t10k", config["data-dir"])
    count = config["test-images"]
    strategy = FedAvg(fraction_evaluate=0.0)
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(task.pretrained(config["weights"])),
        num_rounds=config["num-server-rounds"],
        evaluate_fn=partial(evaluate, images[:count], labels[:count]),
    )
    torch.save(result.arrays.to_torch_state_dict(), "final_model.pt")


def evaluate(
    images: torch.Tensor, labels: torch.Tensor, server_round: int, arrays: ArrayRecord
) -> MetricRecord:
    """Test a global model on images that no site trains on."""
    model = task.model_with(arrays.to_torch_state_dict())
    loss, accuracy = task.test(model, images, labels)
    print(f"Round {server_round}: accuracy {accuracy:.1%}")
    return MetricRecord({"loss": loss, "accuracy": accuracy})
