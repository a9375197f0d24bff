"""Runs on real peers that version 0.15 left in the middle of an order, with the peers' stores.

The package of commit 488844f wrote ``ARCHIVE``, with this module as it was in commit 143b1f43. The
archive never changes. Never change a scenario.

The sites differ in size, and keep a counter in ``Context.state`` that steers their training. The
power fails in round ``CUT``, at the ServerApp and all sites. Without an ``evaluate_fn``, that is
the third round of an order of four. "before" means that all sites have trained that round, but
have not begun its sum; "after", that they have its mean, but the ServerApp has not recorded it.
"""

from contextlib import ExitStack
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod, serverless
from support.stored_data import NODES, peer

ARCHIVE = "0.15.0+488844f-orders"
ROUNDS, CUT = 10, 7
SHAPES = {"weight": (40, 50), "bias": (5,)}

STRATEGIES = {
    "gossip": lambda **k: Gossip(average_every=5, **k),
    "ring": lambda **k: Gossip("ring", **k),
    "teleportation": lambda **k: Teleportation(3, "ring", seed=5, **k),
    "masked": lambda **k: serverless(FedAvg(), **k),
    "secure": lambda **k: serverless(FedAvg(), secure=True, **k),
    "int8-momentum": lambda **k: serverless(FedAvgM(server_momentum=0.5), codec="update:int8", **k),
    "int8-adam": lambda **k: serverless(FedAdam(tau=0.1), codec="update:int8", **k),
}
SCENARIOS = [
    *(f"{name}.unread.training" for name in ("gossip", "ring", "teleportation")),
    *(
        f"{name}.{reading}.{moment}"
        for name, reading in [
            ("masked", "unread"),
            ("masked", "read"),
            ("secure", "unread"),
            ("secure", "read"),
            ("int8-momentum", "unread"),
            ("int8-adam", "read"),
        ]
        for moment in ("before", "after")
    ),
]
"""The strategy, whether an ``evaluate_fn`` reads its means, and the moment of the power cut."""


def client_app(before_train):
    app = ClientApp(mods=[gossip_mod])

    def gaps(msg, context):
        site = 1 + context.node_config["partition-id"]
        found = {
            name: array.numpy() - np.resize([1.0, -2.0, 0.3, 0.7, 1.9], array.shape) * site
            for name, array in msg.content["arrays"].items()
        }
        return found, MetricRecord({"loss": np.mean(found["bias"] ** 2), "num-examples": site**2})

    @app.train()
    def train(msg, context):
        own = context.state.setdefault("own", MetricRecord({"calls": 0}))
        own["calls"] += 1
        before_train(msg.content["config"]["server-round"])
        rate = (0.2 + context.node_config["partition-id"] / 20) / own["calls"] ** 0.5
        gap, metrics = gaps(msg, context)
        arrays = {n: Array(a.numpy() - rate * gap[n]) for n, a in msg.content["arrays"].items()}
        content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
        return Message(content, reply_to=msg)

    @app.evaluate()
    def evaluate(msg, context):
        return Message(RecordDict({"metrics": gaps(msg, context)[1]}), reply_to=msg)

    return app


def train(scenario, place, before_train, **options):
    """Run a scenario, with the stores of its peers in ``place``."""

    def evaluate_fn(round, arrays):
        return MetricRecord({"first": float(arrays["bias"].numpy()[0])})

    name, reading, _ = scenario.split(".")
    common = {"folder": "", "peer_timeout": 120.0}
    if reading == "unread":
        common |= {"rounds_per_message": 4, "evaluate_every": 4}
    strategy = STRATEGIES[name](**common | options)
    initial = ArrayRecord({name: Array(np.ones(shape)) for name, shape in SHAPES.items()})
    with ExitStack() as stack:
        hosts = [stack.enter_context(peer(Path(place), n, own_key=True)) for n in range(NODES)]
        grid = InProcessGrid(
            client_app(before_train),
            NODES,
            max_workers=NODES,
            node_config=lambda node: {"gossip-peer": hosts[node].local_address},
        )
        reader = {"evaluate_fn": evaluate_fn} if reading == "read" else {}
        return strategy.start(stack.enter_context(grid), initial, ROUNDS, timeout=480, **reader)


def about_result(result):
    return {
        "model": [x for array in result.arrays.values() for x in array.numpy().flat[:5].tolist()],
        "train": [one["loss"] for one in result.train_metrics_clientapp.values()],
        "server": [one["first"] for one in result.evaluate_metrics_serverapp.values()],
        "evaluated": sorted(result.evaluate_metrics_clientapp),
        "missing": len(result.missing_models),
    }
