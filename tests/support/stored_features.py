"""What version 0.14 stored with its defaults, and with features that later versions may remove.

The package of commit ed6d790 wrote ``ARCHIVE``, with this module as it was in commit 1a25eae5. The
archive never changes. The sites differ in size, so that a resumed run shows whether it has kept its
weights. Never change a scenario.
"""

from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from flwr_gossip.tools.cli.flags import PeerOptions
from support.stored_data import ROUNDS, peer

ARCHIVE = "0.14.0+ed6d790-features"
MODEL_SIZE = 200
"""The codec "bf16" rounds no array of up to 64 numbers."""
CONTACTS = [(0, "a", "b"), (0, "c", "d"), (10, "b", "c"), (20, "a", "d"), (30, "b", "d")]


def contacts():
    return topologies.from_contacts(CONTACTS, window_s=10)


SCENARIOS = {
    "gossip": lambda **k: Gossip(**k),
    "gossip-of-strategy": lambda **k: Gossip(strategy=FedAvg(), **k),
    "gossip-weighted": lambda **k: Gossip(weighting="examples", **k),
    "ring-of-strategy": lambda **k: Gossip("ring", strategy=FedAvg(), **k),
    "teleportation": lambda **k: Teleportation(**k),
    "teleportation-of-strategy": lambda **k: Teleportation(4, strategy=FedAvg(), **k),
    "serverless": lambda **k: serverless(FedAvg(), **k),
    "bf16": lambda **k: Gossip(codec="bf16", **k),
    "contacts": lambda **k: Gossip(contacts(), **k),
    "deployed-gossip": lambda **k: Gossip(**k),
    "deployed-serverless": lambda **k: serverless(FedAvg(), **k),
    "deployed-bf16": lambda **k: Gossip(codec="bf16", **k),
    "deployed-forward": lambda **k: Gossip("ring", unreachable="forward", **k),
    "deployed-auto": lambda **k: Gossip(**k),
}


def client_app():
    app = ClientApp(mods=[gossip_mod])

    def gradient(msg, context):
        site = 1 + context.node_config["partition-id"]
        (x,) = msg.content["arrays"].to_numpy_ndarrays()
        gap = x - np.linspace(1.0, 2.0, x.size) * site
        metrics = MetricRecord({"loss": float(np.mean(gap**2)), "num-examples": site**2})
        return x, gap * (0.2 + site / 20), metrics

    @app.train()
    def train(msg, context):
        x, step, metrics = gradient(msg, context)
        content = RecordDict({"arrays": ArrayRecord([x - step]), "metrics": metrics})
        return Message(content, reply_to=msg)

    @app.evaluate()
    def evaluate(msg, context):
        return Message(RecordDict({"metrics": gradient(msg, context)[2]}), reply_to=msg)

    return app


def peer_of(scenario, folder, node):
    """Return a peer on the store that this node had."""
    if scenario == "deployed-auto":  # as the error about gossip-peer="auto" advises
        store = sorted(folder.glob("gossip/peers/*/store"))[node]
        return PeerOptions("127.0.0.1:0", store=str(store)).host()
    # Nodes 0 and 1 of "deployed-forward" could not connect. Now no site has an open port.
    return peer(folder, node, own_key=scenario == "deployed-forward")


@contextmanager
def grid_of(scenario, folder):
    num_nodes = 4 if scenario.startswith(("deployed", "contacts")) else 12
    options = {}
    with ExitStack() as stack:
        if scenario.startswith("deployed"):
            hosts = [stack.enter_context(peer_of(scenario, folder, n)) for n in range(num_nodes)]
            options["max_workers"] = num_nodes
            options["node_config"] = lambda node: {"gossip-peer": hosts[node].local_address}
        yield stack.enter_context(InProcessGrid(client_app(), num_nodes, **options))


def train(scenario, place, **options):
    """Run a scenario, with the stores of its peers in ``place``."""

    def evaluate_fn(round, arrays):
        return MetricRecord({"first": float(arrays["0"].numpy()[0])})

    common = {"folder": "", "rounds_per_message": 2, "peer_timeout": 120.0}
    strategy = SCENARIOS[scenario](**common | options)
    initial = ArrayRecord([np.ones(MODEL_SIZE)])
    with grid_of(scenario, Path(place)) as grid:
        return strategy.start(grid, initial, ROUNDS, timeout=480, evaluate_fn=evaluate_fn)


def about_result(result):
    plan = result.plan
    return {
        "model": result.arrays["0"].numpy().tolist(),
        "topology": plan.topology.spec,
        "active": [list(plan.active(round)) for round in range(1, ROUNDS + 1)],
        "missing": len(result.missing_models),
    }
