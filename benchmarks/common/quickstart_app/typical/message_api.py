"""FedAvg with an evaluation at the nodes in each round, and at the server if that is asked for."""

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from . import task

client_app = ClientApp()
server_app = ServerApp()


@client_app.train()
def train(msg: Message, context: Context) -> Message:
    """Train the model."""
    arrays, examples = task.train(msg.content["arrays"].to_numpy_ndarrays(), context)
    metrics = MetricRecord({"train-loss": task.loss(arrays), "num-examples": examples})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=msg)


@client_app.evaluate()
def evaluate(msg: Message, context: Context) -> Message:
    """Evaluate the model."""
    loss = task.loss(msg.content["arrays"].to_numpy_ndarrays())
    metrics = MetricRecord({"loss": loss, "num-examples": 20})
    return Message(RecordDict({"metrics": metrics}), reply_to=msg)


def evaluate_at_server(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Read the whole model, as a test set would."""
    return MetricRecord({"loss": task.loss(arrays.to_numpy_ndarrays())})


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and save the result."""
    config = context.run_config
    strategy = FedAvg(min_train_nodes=config["nodes"], min_available_nodes=config["nodes"])
    result = strategy.start(
        grid=grid,
        initial_arrays=ArrayRecord(task.initial(context)),
        train_config=ConfigRecord({"lr": 0.1}),
        num_rounds=config["rounds"],
        evaluate_fn=evaluate_at_server if config["evaluate-fn"] else None,
    )
    task.save(context, result.arrays.to_numpy_ndarrays())
