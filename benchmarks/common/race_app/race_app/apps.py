"""The app in the Message API: converted to Gossip, or with FedAvgM for simulations."""

from __future__ import annotations

import json
import random
import time
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg, FedAvgM, Result

from flwr_gossip import Gossip, gossip_mod
from flwr_gossip.server_free.plans import auto_period

from .task import BATCH, Evaluator, Trial

client_app = ClientApp(mods=[gossip_mod])
server_app = ServerApp()
load = cache(Trial.load)


class Rival(FedAvgM):
    """FedAvgM with the samples of ``Task.sample``, as long as all sites are online."""

    def __init__(self, trial: Trial) -> None:
        super().__init__(
            fraction_train=1e-9,
            min_train_nodes=trial.setting.sampled,
            fraction_evaluate=0.0,
            server_learning_rate=trial.setting.server_rate,
            server_momentum=trial.setting.momentum,
        )
        self.trial = trial

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: Any, grid: Grid
    ) -> Iterable[Message]:
        """Sample by the seed, and do not wait for offline sites."""
        self.min_train_nodes = min(self.trial.setting.sampled, len(list(grid.get_node_ids())))
        random.seed(f"{self.trial.task.seed} {server_round}")
        return super().configure_train(server_round, arrays, config, grid)


def start(trial: Trial, grid: Grid, evaluator: Evaluator, **options: Any) -> Result:
    """Run the side that the trial's setting belongs to; ``options`` are for Gossip."""
    if trial.setting.sampled:
        strategy = Rival(trial)
    else:
        options = {
            "average_every": "auto",
            "evaluate_every": options.get("average_every", auto_period(trial.rounds)),
            "momentum": trial.setting.momentum,
            **options,
        }
        graph = "complete" if options.get("weighting") == "examples" else "one-peer-exponential"
        strategy = Gossip(graph, strategy=FedAvg(fraction_evaluate=0.0), **options)

    def evaluate(round: int, arrays: ArrayRecord) -> MetricRecord:
        evaluator.see(round, arrays.to_numpy_ndarrays())
        return MetricRecord({"accuracy": evaluator.curve[-1][1]})

    return strategy.start(grid, ArrayRecord(trial.initial()), trial.rounds, evaluate_fn=evaluate)


def reply(trial: Trial, message: Message, context: Context) -> Message:
    """Train the model of a message, and report the examples that the steps have used."""
    steps = int(context.node_config.get("steps", trial.setting.steps))
    arrays = trial.train(
        message.content["arrays"].to_numpy_ndarrays(),
        int(context.node_config["partition-id"]),
        int(message.content["config"]["server-round"]),
        steps,
    )
    metrics = MetricRecord({"num-examples": steps * BATCH})
    content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
    return Message(content, reply_to=message)


@client_app.train()
def train(message: Message, context: Context) -> Message:
    """Train at a deployed site, and note when it began its first round."""
    file = str(context.run_config["trial"])
    if message.content["config"]["server-round"] == 1:
        Path(file).with_suffix(".began").touch()
    return reply(load(file), message, context)


@server_app.main()
def main(grid: Grid, context: Context) -> None:
    """Run a deployed trial, and write its curve beside its file."""
    file = str(context.run_config["trial"])
    evaluator = Evaluator(load(file), time.time)
    start(load(file), grid, evaluator)
    Path(file).with_suffix(".json").write_text(json.dumps(evaluator.curve))
