"""Small programs whose whole results are recorded with each release.

    PYTHON_OF_THE_RELEASE tests/compatibility/small_programs.py VERSION

This writes ``results/VERSION.json``, without the programs that the release cannot run. Add
programs, but never change one. They use only public names.
"""

import dataclasses
import inspect
import json
import sys
from collections.abc import Mapping
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip import strategies
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation

RESULTS = Path(__file__).parent / "results"
NODES = 4
ROUNDS = 4


def client_app(returned, failing):
    app = ClientApp(mods=[gossip_mod])

    def look(msg, context):
        site = 1 + context.node_config["partition-id"]
        model = {name: array.numpy() for name, array in msg.content["arrays"].items()}
        gap = model["body"] + model["head"].sum() - site**2
        metrics = MetricRecord({"loss": float(np.mean(gap**2)), "num-examples": site})
        return site, model, gap, metrics

    @app.train()
    def train(msg, context):
        site, model, gap, metrics = look(msg, context)
        if (site, msg.content["config"]["server-round"]) == failing:
            raise RuntimeError("out of coffee")
        step = msg.content["config"].get("lr", 0.05) * site * gap
        trained = {"body": model["body"] - step, "head": model["head"] - step[:2]}
        arrays = ArrayRecord({name: Array(trained[name]) for name in returned})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg, context):
        return Message(RecordDict({"metrics": look(msg, context)[3]}), reply_to=msg)

    return app


def at_server(round, arrays):
    return MetricRecord({"sum": sum(float(array.numpy().sum()) for array in arrays.values())})


class Decaying(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] = 0.1 / server_round
        return super().configure_train(server_round, arrays, config, grid)


def run(strategy, evaluate_fn=None, returned=("body", "head"), failing=None):
    initial = ArrayRecord({"body": Array(np.arange(3.0)), "head": Array(np.zeros(2))})
    with InProcessGrid(client_app(returned, failing), NODES) as grid:
        return strategy.start(grid, initial, ROUNDS, evaluate_fn=evaluate_fn)


def serverless(strategy, **options):
    return strategies.serverless(strategy, folder="", **options)


PROGRAMS = {
    "ring": lambda: run(Gossip("ring", folder=""), at_server),
    "seldom evaluated": lambda: run(Gossip("complete", evaluate_every=2, folder="")),
    "teleportation": lambda: run(Teleportation(2, "ring", seed=3, folder=""), at_server),
    "fedavg": lambda: run(serverless(FedAvg())),
    "fedavg, evaluate_fn": lambda: run(serverless(FedAvg()), at_server),
    "fedavg, only evaluate_fn": lambda: run(serverless(FedAvg(fraction_evaluate=0.0)), at_server),
    "fedavg, seldom evaluated": lambda: run(serverless(FedAvg(), evaluate_every=2), at_server),
    "fedavg, ring": lambda: run(serverless(FedAvg(), topology="ring"), at_server),
    "fedavg, seed": lambda: run(serverless(FedAvg(fraction_train=0.5), seed=1), at_server),
    "fedavg, failure": lambda: run(serverless(FedAvg()), at_server, failing=(2, 2)),
    "fedadam": lambda: run(serverless(FedAdam()), at_server),
    "subclass": lambda: run(serverless(Decaying())),
    "subclass, ring": lambda: run(serverless(Decaying(), topology="ring")),
    "subclass, unevaluated": lambda: run(serverless(Decaying(fraction_evaluate=0.0))),
    "frozen body": lambda: run(serverless(FedAvg()), returned=["head"]),
    "frozen body, evaluate_fn": lambda: run(serverless(FedAvg()), at_server, returned=["head"]),
}


def contents(value):
    """Return all that a program can read of a value. Attributes get names with a leading dot."""
    if isinstance(value, Array):
        return {".dtype": value.dtype, ".numpy()": value.numpy().tolist()}
    if isinstance(value, Mapping):
        return {str(key): contents(one) for key, one in value.items()}
    if dataclasses.is_dataclass(value) or hasattr(value, "__struct_fields__"):
        public = {name: getattr(value, name) for name in dir(value) if not name.startswith("_")}
        found = {f".{n}": contents(one) for n, one in public.items() if not inspect.isroutine(one)}
        for name in public.keys() & {"active", "matrix"}:
            found[f".{name}()"] = [contents(public[name](t)) for t in range(1, ROUNDS + 1)]
        return found
    if isinstance(value, list | tuple | np.ndarray):
        return [contents(one) for one in value]
    if isinstance(value, set | frozenset):
        return sorted(value)
    return value if isinstance(value, int | float | str | None) else type(value).__name__


def result_of(name):
    result = PROGRAMS[name]()
    return contents(result) | {".class of the schedule": type(result.plan.schedule).__name__}


if __name__ == "__main__":
    lines = []
    for name in PROGRAMS:
        try:
            lines.append(f"{json.dumps(name)}: {json.dumps(result_of(name), sort_keys=True)}")
        except (AttributeError, KeyError) as error:
            print(f"This release cannot run {name!r}: {error!r}")
    (RESULTS / f"{sys.argv[1]}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")
