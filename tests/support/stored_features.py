"""What version 0.14 stored with its defaults, and with features that later versions may remove.

    PYTHONPATH=tests python -m support.stored_features

Commit ed6d790 wrote ``ARCHIVE`` with this command, and it never changes. The sites differ in size,
so that a resumed run shows whether it has kept its weights. Never change a scenario.
"""

import json
import os
import pickle
import shutil
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free import topologies
from support.offices import Office
from support.stored_data import ROUNDS, SAVED, STORED, Death, about_run, peer, write_archive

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


def without_link_from_0_to_1(folder):
    """Return the options of four peers, of which the second does not know the CA of the first."""
    old, new = Office(folder / "old", "old"), Office(folder / "new", "new")
    both = folder / "both.pem"
    both.write_bytes(Path(old.ca).read_bytes() + Path(new.ca).read_bytes())
    for office, ca in ((new, both), (old, old.ca), (old, both), (old, both)):
        yield {"listen": "127.0.0.1:0", "tls": office.issue("127.0.0.1", ca=str(ca))}


@contextmanager
def automatic_peers(home):
    """Let the clients start peers in ``home``, and end these afterwards."""
    from flwr_gossip.server_free.peers.client.auto import is_running

    try:
        with patch.dict(os.environ, FLWR_HOME=str(home.absolute())):
            yield
    finally:
        for ready in list(home.glob("gossip/peers/*/ready")):
            ready.unlink()
            while is_running(ready.parent):
                time.sleep(0.05)


@contextmanager
def grid_of(scenario, folder):
    num_nodes = 4 if scenario.startswith(("deployed", "contacts")) else 12
    options = {}
    with ExitStack() as stack:
        if scenario == "deployed-auto":
            stack.enter_context(automatic_peers(folder))
            options = {"max_workers": num_nodes, "node_config": lambda _: {"gossip-peer": "auto"}}
        elif scenario.startswith("deployed"):
            settings = [{}] * num_nodes
            if scenario == "deployed-forward":
                settings = without_link_from_0_to_1(Path(stack.enter_context(TemporaryDirectory())))
            hosts = [stack.enter_context(peer(folder, n, **own)) for n, own in enumerate(settings)]
            options["max_workers"] = num_nodes
            options["node_config"] = lambda node: {"gossip-peer": hosts[node].local_address}
        yield stack.enter_context(InProcessGrid(client_app(), num_nodes, **options))


def train(scenario, place, dies=False, **options):
    """Run a scenario, with the stores of its peers in ``place``."""

    def evaluate_fn(round, arrays):
        if dies and round > SAVED:
            raise Death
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


def write_samples():
    """Write the samples into the current folder."""
    from flwr_gossip.tools.deploy.decisions import RECORD, Decision

    results = {}
    for name in SCENARIOS:
        with suppress(Death):
            train(name, f"{name}/peers", dies=True, checkpoint=f"{name}/checkpoint")
        result = train(name, f"finished/{name}", folder=f"runs/{name}")
        results[name] = about_result(result)
        Path(f"runs/{name}/result.pickle").write_bytes(pickle.dumps(result))
    shutil.rmtree("finished")
    for log in Path().rglob("peer.log"):
        log.unlink()

    with TemporaryDirectory() as stores:
        rehearsed = train("deployed-gossip", stores, rehearsal=True)
    Path("rehearsal.pickle").write_bytes(pickle.dumps(rehearsed))
    Path("contacts.payload").write_bytes(contacts().payload)
    Path("contacts.pickle").write_bytes(pickle.dumps(contacts()))
    Path("strategies.pickle").write_bytes(
        pickle.dumps({name: pickle.dumps(make()) for name, make in SCENARIOS.items()})
    )
    Decision(11, "abc", {"lr": 0.2}, unused=("notes.md",)).append_to(Path(RECORD), "abc")
    Decision(12, "def", objections=("it adds these files: a.py",)).append_to(Path(RECORD), "abc")
    expected = {
        "results": results,
        "runs": {folder.name: about_run(folder) for folder in Path("runs").iterdir()},
        "rehearsal": rehearsed.arrays["0"].numpy().tolist(),
        "contacts": [contacts().matrix(round).tolist() for round in range(1, 6)],
    }
    Path("expected.json").write_text(json.dumps(expected))


if __name__ == "__main__":
    write_archive(STORED.absolute() / f"{ARCHIVE}.tar.xz", write_samples)
