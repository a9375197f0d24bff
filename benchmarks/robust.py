"""Measure how false models of two of 16 nodes affect the others, with and without ``robust``.

    python benchmarks/robust.py [--rounds R] [--seeds S] [--quick]

All nodes train a small network on handwritten digits, with a fixed learning rate. The table shows
the test accuracy of the models that the honest nodes have in the end. Each node has four
neighbours. benchmarks/README.md has the main results. With alpha 1 and only honest nodes, the
accuracy is 99.0 % without ``robust`` and 98.7 % with it. If the two have mixed-up labels, it is
97.9 % and 98.5 %.
"""

from __future__ import annotations

import argparse
import logging
import sys
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.nn.functional import cross_entropy

from common.learning_data import by_dirichlet, load
from common.networks import mlp
from common.teleportation_tables import spread
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip

NODES, FALSE = 16, (3, 11)
LEARNING_RATE, BATCH, LOCAL_STEPS = 0.3, 16, 5
LIES = {
    "are honest too": "",
    "have mixed-up labels": "labels",
    "send random numbers": "noise",
    "send the negated mean of the honest models": "negated",
}


def main() -> None:
    """Train with each kind of false model, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--rounds", type=int, default=100)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--quick", action="store_true", help="one seed and 20 rounds")
    options = parser.parse_args()
    rounds, seeds = (20, 1) if options.quick else (options.rounds, options.seeds)
    logging.getLogger("flwr").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    strategies: dict[str, dict[str, Any]] = {
        "random-regular:4": {"topology": "random-regular:4"},
        "robust=1": {"robust": 1},
    }
    title = f"test accuracy in % of the honest nodes after {rounds} rounds, {seeds} seeds"
    table = Table("Dirichlet", "the other two", *strategies, title=title)
    cases = [(1.0, text, lie) for text, lie in LIES.items()] + [(0.1, next(iter(LIES)), "")]
    for alpha, text, lie in cases:
        cells = [
            spread([accuracy(alpha, lie, seed, rounds, own) for seed in range(seeds)])
            for own in strategies.values()
        ]
        table.add_row(f"{alpha:g}", text, *cells)
    Console(width=None if sys.stdout.isatty() else 120).print(table)


def accuracy(alpha: float, lie: str, seed: int, rounds: int, options: dict[str, Any]) -> float:
    """Return the mean test accuracy over the honest nodes, from 0 to 1."""
    app = make_app(alpha, lie, seed)
    first = ArrayRecord(mlp(load("digits").num_features, seed).state_dict())
    strategy = Gossip(
        **options,
        seed=seed,
        evaluate_every=rounds,
        evaluate_metrics_aggr_fn=honest_mean,
        folder="",
    )
    with InProcessGrid(app, NODES) as grid:
        result = strategy.start(grid, first, rounds)
    return float(result.evaluate_metrics_clientapp[rounds]["accuracy"])


def honest_mean(replies: list[RecordDict], _: str) -> MetricRecord:
    """Return the mean accuracy over the replies of honest nodes."""
    metrics = [reply["metrics"] for reply in replies]
    found = [float(one["accuracy"]) for one in metrics if one["node"] not in FALSE]
    return MetricRecord({"accuracy": float(np.mean(found))})


def make_app(alpha: float, lie: str, seed: int) -> ClientApp:
    """Return an app in which two nodes lie, unless ``lie`` is empty."""
    app, data = ClientApp(mods=[gossip_mod]), load("digits")
    x, y = (torch.tensor(array) for array in data.train)
    x_test, y_test = map(torch.from_numpy, data.test)
    parts = by_dirichlet(data.train[1], NODES, alpha, seed)
    for node in FALSE if lie == "labels" else ():
        y[parts[node]] = y[np.random.default_rng([seed, node]).permutation(parts[node])]
    model = mlp(data.num_features, seed)
    honest: dict[int, dict[str, Tensor]] = {}  # node -> the model that it has trained last

    def reply(msg: Message, metrics: dict[str, float], **records: ArrayRecord) -> Message:
        return Message(RecordDict({**records, "metrics": MetricRecord(metrics)}), reply_to=msg)

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node = int(ctxt.node_config["partition-id"])
        rng = np.random.default_rng([seed, node, int(msg.content["config"]["server-round"])])
        given: dict[str, Tensor] = msg.content["arrays"].to_torch_state_dict()
        if node in FALSE and lie in ("noise", "negated"):
            sent = {
                name: torch.from_numpy(rng.normal(size=w.shape)).float()
                if lie == "noise"
                else -torch.stack([trained[name] for trained in honest.values()]).mean(dim=0)
                for name, w in given.items()
            }
            return reply(msg, {}, arrays=ArrayRecord(sent))
        model.load_state_dict(given)
        optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
        for _ in range(LOCAL_STEPS):
            batch = rng.choice(parts[node], min(BATCH, len(parts[node])), replace=False)
            optimizer.zero_grad()
            cross_entropy(model(x[batch]), y[batch]).backward()
            optimizer.step()
        honest[node] = {name: w.clone() for name, w in model.state_dict().items()}
        return reply(msg, {}, arrays=ArrayRecord(honest[node]))

    @app.evaluate()
    def evaluate(msg: Message, ctxt: Context) -> Message:
        model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
        with torch.no_grad():
            right = (model(x_test).argmax(dim=1) == y_test).double().mean()
        node = int(ctxt.node_config["partition-id"])
        return reply(msg, {"accuracy": float(right), "node": node, "num-examples": len(y_test)})

    return app


if __name__ == "__main__":
    main()
