"""FedAvg as a Flower app that knows nothing of flwr-gossip."""

from __future__ import annotations

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, Strategy

from . import task

client_app = ClientApp()
server_app = ServerApp()


def trial_of(context: Context) -> task.Trial:
    """Return the trial in the run's config."""
    return task.Trial.from_json(str(context.run_config["trial"]))


def train(msg: Message, context: Context) -> Message:
    """Train the model."""
    site = int(context.node_config["partition-id"])
    arrays = task.train(trial_of(context), site, msg.content["arrays"].to_numpy_ndarrays())
    metrics = MetricRecord({"num-examples": 100, "loss": 1.0})
    return Message(RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics}), reply_to=msg)


def evaluate(msg: Message, context: Context) -> Message:
    """Evaluate the model at a site."""
    return Message(RecordDict({"metrics": metrics_of(0, msg.content["arrays"])}), reply_to=msg)


def metrics_of(server_round: int, arrays: ArrayRecord) -> MetricRecord:
    """Read the whole model, as a test set would."""
    return MetricRecord({"num-examples": 100, "loss": task.loss(arrays.to_numpy_ndarrays())})


def strategy_of(trial: task.Trial) -> FedAvg:
    """Return FedAvg with all sites."""
    return FedAvg(
        fraction_evaluate=float(trial.evaluates),
        min_train_nodes=task.SITES,
        min_available_nodes=task.SITES,
    )


def run(strategy: Strategy, grid: Grid, trial: task.Trial) -> None:
    """Run the rounds of a trial."""
    evaluate_fn = metrics_of if trial.evaluates else None
    strategy.start(grid, ArrayRecord(task.initial(trial)), trial.rounds, evaluate_fn=evaluate_fn)


client_app.train()(train)
client_app.evaluate()(evaluate)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run FedAvg."""
    trial = trial_of(context)
    run(strategy_of(trial), grid, trial)
