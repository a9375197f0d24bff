"""Both apps. The training sleeps, so that nodes on the same cores do not slow each other."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from numpy.typing import NDArray

from flwr_gossip import Teleportation, gossip_mod

NODES, SLOTS, PARAMETERS, TRAIN_S = 12, 6, 250_000, 0.5
CHECKED = 100
"""The numbers of the final model that are saved."""

client = ClientApp(mods=[gossip_mod])
server = ServerApp()


def initial() -> NDArray[np.float32]:
    """Return the first model."""
    return np.random.default_rng(0).standard_normal(PARAMETERS, dtype=np.float32)


def update(model: NDArray[Any], node: int, round: int) -> NDArray[Any]:
    """Move a model towards a number that depends on node and round."""
    return model - 0.1 * (model - node - round % 3)


@client.train()
def train(message: Message, context: Context) -> Message:
    """Train, and report when that began. All nodes share this machine's clock."""
    config = message.content["config"]
    metrics = MetricRecord({"num-examples": 1, "began": time.monotonic()})
    time.sleep(float(config["seconds"]))
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    model = update(model, int(context.node_config["partition-id"]), int(config["server-round"]))
    return Message(
        RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=message
    )


def run(grid: Grid, name: str, rounds: int, seconds: float, **hooks: Any) -> Any:
    """Run plain Teleportation, or for any other name ``for_devices``."""
    make = Teleportation if name == "plain" else Teleportation.for_devices
    strategy = make(SLOTS, fraction_evaluate=0.0, min_available_nodes=NODES)
    config = ConfigRecord({"seconds": seconds})
    return strategy.start(grid, ArrayRecord([initial()]), rounds, train_config=config, **hooks)


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Save a file for each run, and touch one for each round."""
    folder = Path(str(context.run_config["folder"]))
    for text in str(context.run_config["runs"]).split():
        name, rounds = text.split(":")

        def touch(round: int, _: object, name: str = name) -> None:
            (folder / f"{name}-{round}").touch()

        result = run(grid, name, int(rounds), TRAIN_S, on_round=touch)
        found = {
            "plan": result.plan.to_json(),
            "model": result.arrays.to_numpy_ndarrays()[0][:CHECKED].tolist(),
            "began": [one["began"] for _, one in sorted(result.train_metrics_clientapp.items())],
            "missing": len(result.missing_models),
        }
        (folder / f"{name}.json").write_text(json.dumps(found))
