"""Try ``Teleportation.for_devices`` where its rules might fail, beside FedAvg and the paper's rule.

The data are those of ``device_race.py``, on ``Network.mobile`` with 0.3 MB. All three methods train
the same number of devices in each of 30 rounds; FedAvg has no network, and misses no update. The
learning rates are a third of FedAvg's best one, that rate, and three times as much. Cells are the
final accuracy on digits, with a "!" if the run has warned that its loss does not fall.

    python benchmarks/device_stress.py [--cases batchnorm adam] [--seeds 3]
"""

from __future__ import annotations

import argparse
import logging
import os
import random
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from logging.handlers import BufferingHandler
from statistics import fmean
from typing import NamedTuple

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("FLWR_GOSSIP_RUNS", "")

import numpy as np
import torch
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from rich.console import Console
from rich.table import Table
from torch import nn

from common.device_tasks import BATCH, SAMPLES, STEPS, Task, network
from flwr_gossip import Teleportation, gossip_mod
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.simulation import InProcessGrid

ROUNDS = 30
METHODS = ("FedAvg", "Teleportation", "for_devices")


class Case(NamedTuple):
    """``rate`` is FedAvg's best one, in steps of a factor of 2."""

    rate: float
    nodes: int = 100
    has_batchnorm: bool = False
    has_adam: bool = False
    is_unequal: bool = False
    """If true, a device has 16 to 1,024 samples, and takes one step for each 16."""


CASES = {
    "mlp": Case(0.8),
    "batchnorm": Case(0.2, has_batchnorm=True),
    "adam": Case(0.04, has_adam=True),
    "unequal": Case(0.8, is_unequal=True),
    "8": Case(0.4, nodes=8),
    "1000": Case(0.4, nodes=1000),
}


def new_model(case: Case) -> nn.Module:
    """Return an MLP, or a CNN with BatchNorm."""
    if not case.has_batchnorm:
        return nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    first = nn.Unflatten(1, (1, 8, 8)), nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.ReLU()
    second = nn.Conv2d(8, 16, 3), nn.BatchNorm2d(16), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), nn.Linear(256, 10))


def client(case: Case, task: Task, rate: float) -> ClientApp:
    """Return an app that makes a new optimizer in each turn, as Flower's examples do."""
    app, model = ClientApp(mods=[gossip_mod]), new_model(case)
    x, y = torch.tensor(task.x[:, :-1]), torch.tensor(task.y)

    @app.train()
    def train(message: Message, context: Context) -> Message:
        node, round = context.node_config["partition-id"], message.content["config"]["server-round"]
        count = BATCH * 4 ** (node % 4) if case.is_unequal else SAMPLES
        batches = task.rows(node, count).reshape(-1, BATCH)
        model.load_state_dict(message.content["arrays"].to_torch_state_dict())
        kind = torch.optim.Adam if case.has_adam else torch.optim.SGD
        optimizer, losses = kind(model.parameters(), lr=rate), []
        for step in range(len(batches) if case.is_unequal else STEPS):
            rows = batches[(round + step) % len(batches)]
            loss = nn.functional.cross_entropy(model(x[rows]), y[rows])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        metrics = MetricRecord({"num-examples": count, "train_loss": fmean(losses)})
        content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
        return Message(content, reply_to=message)

    return app


def trial(method: str, case: Case, rate: float, seed: int) -> tuple[float, list[str]]:
    """Return the final accuracy and the warnings."""
    logger, said = logging.getLogger("flwr"), BufferingHandler(10**6)
    logger.handlers, logger.propagate = [said], False
    logger.setLevel(logging.WARNING)
    np.seterr(all="ignore")
    torch.manual_seed(seed)
    random.seed(seed)
    task, model = Task("digits", seed), new_model(case)
    initial = ArrayRecord(model.state_dict())
    net = network("mobile", initial.count_bytes(), 0.3, 1000, seed)
    active = Teleportation.for_devices().plan(case.nodes, 1).num_slots
    if method == "FedAvg":
        strategy, net = FedAvg(1e-9, 0.0, active), None
    else:
        published = partial(Teleportation, topology="one-peer-exponential")
        make = Teleportation.for_devices if method == "for_devices" else published
        strategy = make(active, fraction_evaluate=0.0, weighting="equal", seed=seed)
    try:
        with InProcessGrid(
            client(case, task, rate), case.nodes, network=net, progress=False
        ) as grid:
            model.load_state_dict(
                strategy.start(grid, initial, ROUNDS).arrays.to_torch_state_dict()
            )
    except NoNodesLeft as error:
        return 0.1, [str(error)]
    guesses = model.eval()(torch.tensor(task.test_x[:, :-1])).argmax(dim=1).numpy()
    return float(np.mean(guesses == task.test_y)), [one.getMessage() for one in said.buffer]


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    table = Table("case", "rate", *METHODS)
    with ProcessPoolExecutor() as pool:
        for name in options.cases:
            case = CASES[name]
            for rate in (case.rate / 3, case.rate, 3 * case.rate):
                runs = [
                    pool.map(partial(trial, method, case, rate), range(options.seeds))
                    for method in METHODS
                ]
                cells = (" ".join(_cell(*one) for one in found) for found in runs)
                table.add_row(name, f"{rate:.2g}", *cells)
    Console().print(table)


def _cell(accuracy: float, warnings: list[str]) -> str:
    return f"{accuracy:.0%}" + "!" * any("learning rate" in one for one in warnings)


if __name__ == "__main__":
    main()
