"""Writes a sample of everything that this version stores, for all later versions to open.

    PYTHONPATH=tests python -m support.stored_data

This writes ``compatibility/stored/VERSION.tar.xz`` and an entry in ``versions.json`` beside it,
anew until the version is released.

The archive's ``expected.json`` has the right results, as computed by the version that wrote it.
Its keys belong to runs that existed only for this purpose. Add scenarios, but never change one:
the samples of earlier versions are resumed with them.
"""

import ast
import hashlib
import inspect
import json
import os
import socket
import sys
import tarfile
import tempfile
from contextlib import ExitStack, chdir, contextmanager, suppress
from dataclasses import astuple
from functools import cache
from pathlib import Path
from unittest.mock import patch

import msgspec
import numpy as np
from flwr.app import ArrayRecord, Error, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAvg

import flwr_gossip
from flwr_gossip import Gossip, Teleportation, gossip_mod
from flwr_gossip.server_free import simulation, topologies
from flwr_gossip.server_free.arrays.roles import small_size
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.strategies import serverless
from own_rules_kit import Bent, at_random

STORED = Path(__file__).parents[1] / "compatibility" / "stored"
NODES = 4
SAVED = 4
"""The round of the checkpoints. Their runs die in the segment after it."""
ROUNDS = 8
HOME = "/home/example/.flwr"
"""Stands for ``FLWR_HOME`` in the one file that has an absolute path."""


def graph():
    return topologies.from_matrix(
        np.array([[2, 1, 0, 1], [1, 2, 1, 0], [0, 1, 2, 1], [1, 0, 1, 2]]) / 4
    )


class Decaying(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        config["lr"] = 0.2 / server_round
        return super().configure_train(server_round, arrays, config, grid)


class Remembering(FedAvg):
    """Keeps a number, a list, an array and a generator, each of which steers the next round."""

    def __init__(self):
        super().__init__()
        self.lr = 0.1
        self.rates = []
        self.table = np.zeros(3)
        self.generator = np.random.default_rng(0)

    def configure_train(self, server_round, arrays, config, grid):
        self.lr *= 0.9
        self.rates.append(self.lr)
        self.table += self.generator.random(3)
        config["lr"] = self.lr + float(sum(self.rates) + self.table[0]) / 100
        return super().configure_train(server_round, arrays, config, grid)


SCENARIOS = {
    "default": lambda **k: Gossip(**k),
    "own-graph": lambda **k: Gossip(graph(), **k),
    "teleportation": lambda **k: Teleportation(2, "ring", seed=5, **k),
    "int8": lambda **k: Gossip("ring", codec="block-int8:lossy", **k),
    "choco": lambda **k: Gossip("ring", codec="choco:bf16", **k),
    "travelling": lambda **k: Gossip("ring", travelling=["velocity"], **k),
    "failure": lambda **k: Teleportation(3, "complete", codec="fp16", **k),
    "deployed-ring": lambda **k: Gossip("ring", **k),
    "deployed-large": lambda **k: Gossip("complete", **k),  # up to 0.8, it was sent in parts
    "noise": lambda **k: Gossip("ring", **k),
    "momentum": lambda **k: Teleportation(2, "ring", momentum=0.5, **k),
    "diffusion": lambda **k: Gossip("ring", algorithm="exact-diffusion", **k),
    "crash": lambda **k: Teleportation(3, "complete", **k),
    "examples": lambda **k: Gossip("ring", weighting="examples", **k),
    "serverless-subclass": lambda **k: serverless(Decaying(), **k),
    "serverless-sampled": lambda **k: serverless(FedAvg(fraction_train=0.5), seed=1, **k),
    "unreturned-needed": lambda **k: serverless(FedAvg(), **k),
    "unreturned-optional": lambda **k: serverless(FedAvg(), **k),  # up to 0.8, it was handed out
    "serverless-state": lambda **k: serverless(Remembering(), **k),
    "deployed-state": lambda **k: serverless(Remembering(), **k),
    "own-rules": lambda **k: at_random(Teleportation, seed=3)(3, mixer=Bent(0.5), **k),
    "deployed-averages": lambda **k: Teleportation(3, "ring", average_every=2, **k),
    "deployed-bf16": lambda **k: Gossip("complete", codec="bf16", **k),
}


class Death(Exception):
    """The ServerApp dies."""


class App(ClientApp):
    """Answers for a client whose process has ended, as a SuperNode does."""

    def __call__(self, message, context):
        try:
            return super().__call__(message, context)
        except SystemExit as error:
            return Message(Error(0, str(error)), reply_to=message)


def client_app(scenario):
    app = App(mods=[gossip_mod])

    def gradient(msg, context):
        x, *frozen = msg.content["arrays"].to_numpy_ndarrays()
        gap = (
            x - np.resize([1.0, -2.0, 0.3], x.size) * (1 + context.node_config["partition-id"]) ** 2
        )
        if frozen or scenario == "unreturned-needed":
            gap = gap + frozen[0].sum()
        # Each node has its own curvature, or else all topologies would give the same mean.
        slope = gap * (1 + context.node_config["partition-id"])
        return x, slope, MetricRecord({"loss": float(np.mean(gap**2)), "num-examples": 1})

    @app.train(mods=[LocalDpMod(1.0, 2.0, 1.0, 1e-5)] if scenario == "noise" else [])
    def train(msg, context):
        turn = (context.node_config["partition-id"], msg.content["config"]["server-round"])
        if scenario == "failure" and turn == (1, 3):
            raise RuntimeError("out of coffee")
        if scenario == "crash" and turn == (0, 4):
            raise SystemExit("killed")
        x, step, metrics = gradient(msg, context)
        content = RecordDict({"metrics": metrics})
        if scenario == "travelling":
            if "velocity" in msg.content:
                step = step + 0.5 * msg.content["velocity"].to_numpy_ndarrays()[0]
            content["velocity"] = ArrayRecord([step])
        if scenario.endswith("-state"):
            own = context.state.setdefault("own", MetricRecord({"calls": 0}))
            own["calls"] += 1
            step = step / own["calls"]
        content["arrays"] = ArrayRecord([x - msg.content["config"].get("lr", 0.1) * step])
        return Message(content, reply_to=msg)

    @app.evaluate()
    def evaluate(msg, context):
        return Message(RecordDict({"metrics": gradient(msg, context)[2]}), reply_to=msg)

    return app


def peer(folder, node, **options):
    return PeerHost(store=Store(folder / f"store-{node}"), save_models=folder / "models", **options)


@contextmanager
def grid_of(scenario, folder):
    options = {"max_workers": NODES}
    with ExitStack() as stack:
        if scenario.startswith("deployed"):
            hosts = [stack.enter_context(peer(folder, node)) for node in range(NODES)]
            options["node_config"] = lambda node: {"gossip-peer": hosts[node].local_address}
        elif scenario in ("failure", "crash"):
            options = {}  # one node after another, so that it is certain when the node returns
        yield stack.enter_context(simulation.InProcessGrid(client_app(scenario), NODES, **options))


def train(scenario, place, rounds=ROUNDS, dies=False, **options):
    """Run a scenario, with the stores of its peers in ``place``."""

    def evaluate_fn(round, arrays):
        if dies and round > SAVED:
            raise Death
        return MetricRecord({"first": float(arrays["0"].numpy()[0])})

    common = {"folder": "", "rounds_per_message": 2, "evaluate_every": 2, "peer_timeout": 120.0}
    strategy = SCENARIOS[scenario](**common | options)
    initial = ArrayRecord([np.zeros(9000 if scenario == "deployed-large" else 6)])
    if scenario.startswith("unreturned"):
        initial = ArrayRecord([np.zeros(6), np.ones(2)])
    with grid_of(scenario, Path(place)) as grid:
        return strategy.start(grid, initial, rounds, timeout=480, evaluate_fn=evaluate_fn)


@contextmanager
def insisting_sites(folder):
    """Yield a function that counts the members of a secure sum among sites that keep a ledger."""

    def num_summed(num_sites, start):
        def config(node):
            return {"gossip-peer": hosts[node].local_address, "gossip-min-group": 3}

        strategy = serverless(FedAvg(fraction_evaluate=0.0), secure=True, folder="")
        options = {"max_workers": num_sites, "node_config": config}
        with simulation.InProcessGrid(client_app(""), num_sites, **options) as grid:
            try:
                result = strategy.start(grid, ArrayRecord([np.full(6, start)]), 1)
            except NoNodesLeft:
                return 0
        return len(result.secure_sums[1].members)

    with ExitStack() as stack:
        tls = {"advertise": "127.0.0.1:0", "own_key": True}  # the ledger knows sites by their keys
        hosts = [stack.enter_context(peer(folder, node, **tls)) for node in range(NODES)]
        yield num_summed


@contextmanager
def submitted(home):
    """Yield the record of a call of ``flwr-gossip run``, and work on its training."""
    from flwr_gossip.addons.resume.supervised.training import working_on
    from flwr_gossip.tools.supervisor.submission import TrainingKey, open_submission

    key = TrainingKey("/home/example/app", "hospitals", "files", "options")
    with (
        patch.dict(os.environ, FLWR_HOME=str(home)),
        open_submission(key) as submission,
        working_on(submission.content.training),
    ):
        yield submission


def write_home(home):
    """Write an interrupted training of ``flwr-gossip run``."""
    with submitted(home) as submission, suppress(Death):
        submission.update(run_id="12")
        train("default", home, dies=True)
    (note,) = home.glob("gossip/trainings/*/training.json")
    note.write_text(note.read_text().replace(str(home), HOME))


def write_coordinator(folder):
    """Write the record of a coordinator, and the invitation of its second site."""
    from flwr_gossip.server_free.sites.invited import CoordinatorRecord, InvitedSite
    from flwr_gossip.tools.deploy import certificates, invitations

    folder.mkdir()
    certificates.create_authority(folder)
    addresses = "10.0.0.1:8000", "10.0.0.1:9443"
    sites = {"a": InvitedSite(0, 2, 7, is_revoked=True), "b": InvitedSite(1, 2, 8)}
    CoordinatorRecord(*addresses, sites).write(folder / "coordinator.json")
    key, ca = invitations.new_key()[0], (folder / "ca.pem").read_text()
    (folder / "b.invite").write_text(
        invitations.Invitation("b", 1, 2, 8, key, *addresses, ca).text()
    )


def missing_of(result):
    return result.missing_models


def about_result(result):
    return {
        "model": result.arrays["0"].numpy().tolist(),
        "topology": result.plan.topology.spec,
        "train": [one["loss"] for one in result.train_metrics_clientapp.values()],
        "server": [one["first"] for one in result.evaluate_metrics_serverapp.values()],
        "evaluated": sorted(result.evaluate_metrics_clientapp),
        "missing": sorted([one.round, one.holder, one.reader] for one in missing_of(result)),
        "failed": sorted(result.failures),
        "epsilon": max(getattr(result, "epsilon", {}).get("LocalDpMod", {0: 0}).values()),
    }


def distances_of(segment):
    return segment.consensus_distances


def about_run(folder):
    run = read_run(folder)
    plan = run.config.plan
    about = {
        "config": [run.config.status, run.config.strategy, run.config.nodes, run.config.started],
        "plan": [plan.topology.spec, plan.num_rounds, plan.live, plan.active(2)],
        "rounds": [[one.round, one.seconds, one.train] for one in run.rounds],
        "segments": [[one.last, one.node_bytes, distances_of(one)] for one in run.segments],
        "evaluations": [[one.round, one.metrics, one.nodes] for one in run.evaluations],
        "server": [[one.round, one.metrics] for one in run.server_evaluations],
        # The later fields are derived from the last of these if a folder lacks them.
        "missing": [astuple(one)[:8] for one in missing_of(run)],
        "simulated": run.simulated,
        "end": [run.end.round, run.end.status],
    }
    return json.loads(json.dumps(about), parse_constant=str)


@patch.object(small_size, "__defaults__", (0, 0.0))  # so that the tiny samples have rounded arrays
def write_samples():
    """Write the samples into the current folder."""
    import torch

    results = {}
    for name in SCENARIOS:
        with suppress(Death):
            train(name, name, dies=True, checkpoint=f"{name}/checkpoint")
        folder = f"runs/{name}" if name in ("default", "failure", "crash", "deployed-ring") else ""
        results[name] = about_result(train(name, f"finished/{name}", folder=folder))
    write_home(Path("home").absolute())
    write_coordinator(Path("coordinator"))
    with insisting_sites(Path("ledger")) as num_summed:
        assert num_summed(NODES, start=7.0) == NODES
    x = torch.arange(32.0).reshape(16, 2) / 32
    y = torch.arange(16) % 2
    data = simulation.NodeData.from_partition(x, y, np.arange(16).reshape(NODES, -1))
    simulated = simulation.simulate(
        torch.nn.Linear(2, 2),
        torch.nn.functional.cross_entropy,
        data,
        Gossip("ring"),
        num_rounds=3,
        learning_rate=0.1,
        test_data=(x, y),
        folder="runs/vectorized",
    )
    simulated.to_jsonl("history.jsonl")
    Path("graph.payload").write_bytes(graph().payload)
    runs = {folder.name: about_run(folder) for folder in Path("runs").iterdir()}
    expected = {"results": results, "runs": runs, "history": list(simulated.history)}
    Path("expected.json").write_text(json.dumps(expected))


def all_formats():
    """Return the formats of all stored data."""
    from flwr_gossip.addons.resume.migrations import CHECKPOINT
    from flwr_gossip.server_free.migrations import formats

    return [CHECKPOINT, *(one for one in vars(formats).values() if isinstance(one, formats.Format))]


def _fields_in(kind, path=()):
    """Yield the stored names in a type of ``msgspec.inspect``, the inner ones as PARENT.NAME."""
    if isinstance(kind, msgspec.inspect.Field):
        path += (kind.encode_name,)
        yield ".".join(path[-2:])
        if path.count(kind.encode_name) < 3:  # a type may contain itself
            yield from _fields_in(kind.type, path)
    elif isinstance(kind, msgspec.inspect.Type):
        yield from _fields_in(msgspec.structs.astuple(kind), path)
    elif isinstance(kind, tuple):
        for one in kind:
            yield from _fields_in(one, path)


def declared_fields():
    """Return format -> the fields of the classes that it stores, at any depth."""
    from flwr_gossip.addons.resume.client import state_store as shelf
    from flwr_gossip.addons.resume.own_state import state_files
    from flwr_gossip.addons.resume.server import journal, summed_round
    from flwr_gossip.addons.resume.supervised import notes
    from flwr_gossip.addons.secure.client import ledger
    from flwr_gossip.server_free.arrays import model_files
    from flwr_gossip.server_free.peers import late_models
    from flwr_gossip.server_free.peers.server import store
    from flwr_gossip.server_free.plans import serialization as plan_content
    from flwr_gossip.server_free.runs import reader, rows, saved_models
    from flwr_gossip.server_free.sites import invited
    from flwr_gossip.tools.deploy import invitations
    from flwr_gossip.tools.supervisor import submission

    # The plan in a run folder has its own format.
    config = msgspec.defstruct("Config", list(reader.RunConfig.__dataclass_fields__))
    stored = {
        "checkpoint": [journal.RunHeader, journal.Entry, summed_round.SavedRound],
        "run folder": [config, rows.Row],
        "saved model": [saved_models.ModelInfo],
        "model file": [model_files._Header, model_files._Layout, store._About],
        "store": [store.StoredTraining],
        "awaited model": [late_models.AwaitedModel],
        "supervised training": [notes.Note, submission.Submission],
        "strategy state": [state_files.StoredState, state_files._Edits],
        "ledger of secure sums": [ledger._Stored],
        "saved state": [shelf.Index],
        "coordinator": [invited.CoordinatorRecord],
        "invitation": [invitations.Invitation],
        "plan": [plan_content.PlanContent],
    }
    return {
        name: " ".join(sorted(set(_fields_in(msgspec.inspect.multi_type_info(classes)))))
        for name, classes in stored.items()
    }


def numbers():
    """Return the numbers of all formats and protocols, with their fields or a digest of them."""
    from flwr_gossip.addons.resume import section
    from flwr_gossip.server_free import messages, reachability
    from flwr_gossip.server_free.arrays import roles
    from flwr_gossip.server_free.messages import leases as lease_messages
    from flwr_gossip.server_free.messages import reports, requests
    from flwr_gossip.server_free.peers import peer_pb2, types
    from flwr_gossip.server_free.plans import serialization as plan_content
    from flwr_gossip.server_free.sections import model_orders as ordered_models
    from flwr_gossip.server_free.sections import secure_sums

    def digest(content):
        return hashlib.sha256(content).hexdigest()[:16]

    def declared(module):
        """Return the fields of a class or a module's classes, with their types and defaults."""
        classes = [
            one
            for one in ast.parse(inspect.getsource(module)).body
            if isinstance(one, ast.ClassDef)
        ]
        return [
            ast.unparse(line)
            for one in classes
            for line in one.body
            if isinstance(line, ast.AnnAssign)
        ]

    fields = [*declared(messages), *declared(reachability), *declared(plan_content.PlanContent)]
    further = (roles.Roles, requests, reports, lease_messages, ordered_models, secure_sums, section)
    fields += [field for one in further for field in declared(one)]
    known = all_formats()
    return {
        "formats": {one.name: one.number for one in known},
        # The samples lack the fields of the options that they do not use.
        "fields": declared_fields(),
        "protocols": {
            "PROTOCOL": [messages.PROTOCOL, digest(repr(fields).encode())],
            "WIRE_VERSION": [types.WIRE_VERSION, digest(peer_pb2.DESCRIPTOR.serialized_pb)],
        },
    }


def write_archive(path, write=write_samples):
    socket.gethostname = lambda: "example"
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write()
        with tarfile.open(path, "w:xz") as archive:
            for file in sorted(filter(Path.is_file, Path().rglob("[!.]*.*"))):
                member = tarfile.TarInfo(file.as_posix())  # without the name of a user
                member.size = file.stat().st_size
                with file.open("rb") as content:
                    archive.addfile(member, content)


@cache
def _files(version):
    """Return path -> content of the samples of a version."""
    with tarfile.open(STORED / f"{version}.tar.xz") as archive:
        return {member.name: archive.extractfile(member).read() for member in archive}


def unpack(version, folder, only=""):
    """Write the samples of a version whose paths begin with ``only``; return the right results."""
    files = _files(version)
    names = [name for name in files if name.startswith(only) and name != "expected.json"]
    for parent in sorted({parent for name in names for parent in Path(name).parents}):
        (folder / parent).mkdir(0o700, exist_ok=True)
    for name in names:
        (folder / name).write_bytes(files[name])
    return json.loads(files["expected.json"])


def recorded():
    """Return version -> its :func:`numbers` and scenarios, the oldest version first."""
    return json.loads((STORED / "versions.json").read_text())


if __name__ == "__main__":
    version = flwr_gossip.__version__
    changelog = (STORED.parents[2] / "CHANGELOG.md").read_text()
    if f"## [{version}] - unreleased" not in changelog:
        sys.exit(f"Version {version} is released. Raise it in CHANGELOG.md and pyproject.toml.")
    write_archive((STORED / f"{version}.tar.xz").absolute())
    versions = recorded() | {version: numbers() | {"scenarios": " ".join(SCENARIOS)}}
    (STORED / "versions.json").write_text(json.dumps(versions, indent=1) + "\n")
