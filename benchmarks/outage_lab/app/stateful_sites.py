"""The app of ``outages.py``: unequal sites with a local Adam, and a layer that stays local (FedBN).

Each site appends its trainings to a ledger, of which the product knows nothing. The gradients
hardly pull the weights back, so the final model still shows a mistake of any earlier round.
"""

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.messages import OUTVOTED
from flwr_gossip.strategies import Gossip, serverless

EXAMPLES = (40, 160, 300, 500)
SIZE = 40_000  # enough for the sites to average in parts
HURRY, RESULT = "hurry", "result.json"

client = ClientApp(mods=[gossip_mod])
server = ServerApp()


@dataclass(frozen=True, slots=True)
class Local:
    """A site's own state: Adam's moments, its layer, and the rounds that have formed them."""

    first: np.ndarray
    second: np.ndarray
    norm: np.ndarray
    steps: int = 0
    round: int = 0

    @staticmethod
    def new(norm: np.ndarray) -> "Local":
        """Return the state before the first training."""
        return Local(np.zeros(SIZE), np.zeros(SIZE), norm)


def initial() -> dict[str, np.ndarray]:
    """Return the first model. The sites do not return ``norm``."""
    return {"weights": np.linspace(-1.0, 1.0, SIZE), "norm": np.full(SIZE, 0.5)}


def step(weights: np.ndarray, local: Local, site: int, round: int) -> tuple[np.ndarray, Local]:
    """Return the weights and the state after a step of Adam."""
    batch = np.random.default_rng([site, round]).normal(0.1 * (site - 2), 1.0, SIZE)
    norm = 0.99 * local.norm + 0.01 * batch
    gradient = 0.01 * weights + batch - 0.5 * norm
    first = 0.9 * local.first + 0.1 * gradient
    second = 0.999 * local.second + 0.001 * gradient**2
    steps = local.steps + 1
    direction = first / (1 - 0.9**steps) / (np.sqrt(second / (1 - 0.999**steps)) + 1e-8)
    return weights - 0.01 * direction, Local(first, second, norm, steps, round)


def digest(array: np.ndarray) -> list[float]:
    """Return the means of eight parts. Unlike a hash, they survive another order of additions."""
    return array.reshape(8, -1).mean(axis=1).tolist()


@client.train()
def train(message: Message, context: Context) -> Message:
    """Take one step, which lasts ``train-seconds`` until the file ``hurry`` appears."""
    began = time.time()
    folder = Path(str(context.run_config["folder"]))
    site = int(context.node_config["partition-id"])
    round = int(message.content["config"]["server-round"])
    arrays = message.content["arrays"]
    if "local" in context.state:
        kept = {name: array.numpy() for name, array in context.state["local"].items()}
        before = Local(**kept, **context.state["counts"])
    else:
        before = Local.new(initial()["norm"])
    weights, after = step(arrays["weights"].numpy(), before, site, round)
    if not (folder / HURRY).exists():
        time.sleep(float(context.run_config["train-seconds"]))
    kept = {"first": after.first, "second": after.second, "norm": after.norm}
    context.state["local"] = _record(kept)
    context.state["counts"] = MetricRecord({"steps": after.steps, "round": round})

    entry = {
        "site": site,
        "round": round,
        "state_of": before.round,
        "run": context.run_id,
        "began": began,
        "ended": time.time(),
        "digest": digest(arrays["weights"].numpy()),
    }
    with (folder / f"ledger-{site}.jsonl").open("a") as ledger:
        ledger.write(json.dumps(entry) + "\n")

    # The mean of these tells whose replies a round has counted.
    sites = [float(other == site) for other in range(len(EXAMPLES))]
    metrics = MetricRecord({"num-examples": EXAMPLES[site], "sites": sites})
    content = RecordDict({"arrays": _record({"weights": weights}), "metrics": metrics})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message: Message, context: Context) -> Message:
    """Return a loss."""
    loss = float(np.square(message.content["arrays"]["weights"].numpy()).mean())
    examples = EXAMPLES[int(context.node_config["partition-id"])]
    metrics = MetricRecord({"num-examples": examples, "loss": loss})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


def evaluate_fn(round: int, arrays: ArrayRecord) -> MetricRecord:
    """Read the mean at the server, as most apps do in each round."""
    return MetricRecord({"digest": digest(arrays["weights"].numpy())})


@server.main()
def main(grid: Grid, context: Context) -> None:
    """Train, and write the result."""
    config = context.run_config
    options = {"relay": config["relay"]} if config["relay"] else {}
    arguments = (grid, _record(initial()), int(config["num-rounds"]))
    if config["strategy"] == "gossip":
        result = Gossip("one-peer-exponential", unreturned="keep", **options).start(*arguments)
    else:
        result = serverless(FedAvg(), **options).start(*arguments, evaluate_fn=evaluate_fn)
    (Path(str(config["folder"])) / RESULT).write_text(json.dumps(_described(result)))


def _described(result: Any) -> dict[str, object]:
    trained, evaluated = result.train_metrics_clientapp, result.evaluate_metrics_serverapp
    # A site whose average was outvoted has taken the others' mean, so it lacks nothing of that.
    missing = [one for one in result.missing_models if one.used != OUTVOTED]
    return {
        "plan": result.plan.to_json(),
        "weights": result.arrays["weights"].numpy().tolist(),
        "served_slots": result.served_slots,
        "missing": [(one.reader, one.round, one.holder) for one in missing],
        "counted": {
            round: np.flatnonzero(metrics["sites"]).tolist() for round, metrics in trained.items()
        },
        "evaluated": {round: metrics["digest"] for round, metrics in evaluated.items()},
        "problems": result.problems(),
        "lost": [round for round, one in result.secure_sums.items() if one.lost],
    }


def _record(arrays: dict[str, np.ndarray]) -> ArrayRecord:
    return ArrayRecord({name: Array(array) for name, array in arrays.items()})
