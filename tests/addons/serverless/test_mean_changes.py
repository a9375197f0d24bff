"""With an update codec, the ServerApp gets the sites' own mean, and mostly in compressed form."""

import logging
from collections import Counter
from contextlib import ExitStack, contextmanager
from functools import partial

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM
from hypothesis import given
from hypothesis import strategies as st

from flwr_gossip import InProcessGrid, gossip_mod, serverless
from flwr_gossip.addons.serverless.server import mean_changes
from flwr_gossip.clients import assembly
from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.compression.changes import unpack_mean
from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.peers.client import local_calls as local_peer
from flwr_gossip.server_free.peers.client.grpc_client import PublishedMessages
from flwr_gossip.server_free.peers.client.node_peers import NodePeers
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.peers.stored_means import MAY_REPEAT_A_MEAN, ExcerptChunks
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import Network
from flwr_gossip.tools.compare.in_app.curves import curve_of
from support.apps import Crash, CrashingApp, by_flower, over_grpc, peers

NODES, ROUNDS = 4, 4


def initial():
    rng = np.random.default_rng(0)
    sizes = {"weight": (300, 400), "frozen": 20_000, "embedding": 30_000, "empty": (0, 2)}
    model = {name: rng.normal(size=size).astype(np.float32) for name, size in sizes.items()}
    others = {"head": model["embedding"], "bn.num_batches_tracked": np.array(0)}
    return to_record(model | others | {"half": rng.normal(size=5000).astype(np.float16)})


class Run:
    """Notes the digests of each round's mean, at the sites and at the ServerApp."""

    def __init__(self, during_training=lambda node, round: None, unread=()):
        self.at_sites, self.at_server = {}, {}
        self.during_training, self.unread = during_training, unread
        self.app = CrashingApp(mods=[gossip_mod])
        self.app.train()(self.train)
        self.app.evaluate()(self.evaluate)

    def received(self, message, rounds_before):
        model = from_record(message.content["arrays"])
        round = message.content["config"]["server-round"]
        self.at_sites.setdefault(round - rounds_before, set()).add(content_digest(model))
        return model, round

    def train(self, message, context):
        (model, round), node = self.received(message, 1), context.node_config["partition-id"]
        self.during_training(node, round)
        rng = np.random.default_rng([node, round])
        trained = {
            name: array + (0.01 * rng.normal(size=array.shape) if array.ndim else 1)
            for name, array in model.items()
        }
        trained = {name: np.asarray(trained[name], model[name].dtype) for name in model}
        trained |= {"head": trained["embedding"], "frozen": model["frozen"]}
        records = {
            "arrays": to_record(trained),
            "metrics": MetricRecord({"num-examples": node + 1}),
        }
        return Message(RecordDict(records), reply_to=message)

    def evaluate(self, message, context):
        self.received(message, 0)
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    def read(self, round, arrays):
        if round not in self.unread:
            self.at_server[round] = content_digest(from_record(arrays))

    def start(self, grid, kind=FedAvg, evaluates=0.0, rounds=ROUNDS, **options):
        inner = kind(fraction_evaluate=evaluates, min_available_nodes=NODES)
        strategy = serverless(inner, **{"codec": "update:int8", **options})
        with InProcessGrid(self.app, NODES, **grid) as opened:
            result = strategy.start(opened, initial(), rounds, timeout=100, evaluate_fn=self.read)
        for round in self.at_server.keys() & self.at_sites.keys():
            assert self.at_sites[round] == {self.at_server[round]}
        return result

    def deploy(self, **options):
        with peers(NODES) as hosts:
            return self.start(over_grpc(hosts), **options)


@pytest.fixture
def changes(monkeypatch):
    """The sizes of the changes that the ServerApp has got."""
    sizes = []
    monkeypatch.setattr(
        mean_changes,
        "unpack_mean",
        lambda change, *models: sizes.append(len(change)) or unpack_mean(change, *models),
    )
    return sizes


class Shrinks(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        model = from_record(arrays)
        return to_record({**model, "weight": model["weight"] * np.float32(0.99)}), metrics


def failing(error):
    def during_training(node, round):
        if (node, round) == (1, 2):
            raise error

    return during_training


@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "options", "count"),
    [
        ({}, {}, 4),
        ({}, {"codec": "update:int4"}, 4),
        ({}, {"evaluates": 1.0}, 3),
        ({}, {"kind": Shrinks}, 4),
        ({}, {"kind": partial(FedAvgM, server_momentum=0.6)}, 4),
        ({}, {"kind": partial(FedAvgM, server_momentum=0.6), "evaluates": 1.0}, 4),
        ({"unread": [2]}, {"kind": FedAdam}, 1),
        ({"unread": [2]}, {}, 2),
        ({"during_training": failing(ValueError())}, {}, 4),
        ({}, {"codec": "none"}, 0),
    ],
)
def test_a_change_gives_the_bits_of_the_whole_mean(run, options, count, changes, monkeypatch):
    result = (compressed := Run(**run)).deploy(**options)
    assert len(changes) == count and max(changes, default=0) < 0.3 * initial().count_bytes()
    monkeypatch.setattr(mean_changes, "has_mean_changes", lambda spec: False)
    assert (whole := Run(**run)).deploy(**options).digest == result.digest
    assert whole.at_server == compressed.at_server


@pytest.mark.slow
def test_it_also_travels_in_flowers_messages_and_after_a_crash(changes):
    with by_flower():
        Run().deploy()
    assert len(changes) == ROUNDS
    assert Run(failing(Crash())).deploy().failures.keys() == {1}


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage", [lambda sent: sent[:1000], lambda sent: sent[:-9000] + bytes(100) + sent[-8900:]]
)
def test_after_a_damaged_change_the_mean_comes_whole(damage, monkeypatch, caplog):
    expected, pack = Run().deploy().digest, assembly.pack_mean
    monkeypatch.setattr(assembly, "pack_mean", lambda mean, **more: damage(pack(mean, **more)))
    with caplog.at_level(logging.WARNING):
        assert Run().deploy().digest == expected
    assert caplog.text.count("cannot be used, so the server fetches it whole") == 1


@given(st.binary(max_size=200))
def test_any_other_bytes_are_refused(content):
    model = {"w": np.zeros(4, np.float32)}
    with pytest.raises(WireError):
        unpack_mean(content, model, model)


@pytest.mark.slow
def test_a_simulation_counts_the_change_too(monkeypatch):
    network = {"network": Network.sites(upload_bytes_per_s=1e5, compute_s=1.0)}
    real, simulated = Run().deploy(), Run().start({}, secure=False)  # its peers have no TLS
    timed = Run().start(network)
    through = real.traffic.bytes_through_server
    assert simulated.traffic.bytes_through_server == pytest.approx(through, rel=0.15)
    monkeypatch.setattr(mean_changes, "has_mean_changes", lambda spec: False)
    assert timed.simulated_seconds < 0.8 * Run().start(network).simulated_seconds


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["none", "update:int8"])
def test_a_site_reads_nothing_back_and_a_resume_has_the_same_model(codec, monkeypatch, tmp_path):
    read_back, fetch = Counter(), NodePeers.fetch

    def counting(self, wanted, *others):
        read_back[wanted.id.kind] += wanted.id.round and wanted.id.node == self._context.node
        return fetch(self, wanted, *others)

    monkeypatch.setattr(NodePeers, "fetch", counting)
    expected = Run().deploy(codec=codec).digest
    assert read_back and not read_back.total()
    with peers(NODES) as hosts:
        Run().start(over_grpc(hosts), rounds=2, codec=codec, checkpoint=tmp_path)
        assert Run().start(over_grpc(hosts), codec=codec, resume=tmp_path).digest == expected
    monkeypatch.setattr(PublishedMessages, "add", lambda *given: None)
    assert Run().deploy(codec=codec).digest == expected


class Killed(Run):
    """Its ServerApp dies in round 3, when the sites have stored their bases."""

    def read(self, round, arrays):
        if round == 3:
            raise Crash


@pytest.mark.slow
@pytest.mark.parametrize("evaluates", [0.0, 1.0])
def test_sites_write_each_mean_once_and_resume_from_their_disks(evaluates, monkeypatch, tmp_path):
    @contextmanager
    def restarted_peers():
        with ExitStack() as stack:
            stores = (Store(tmp_path / str(node)) for node in range(NODES))
            yield over_grpc([stack.enter_context(PeerHost(store=store)) for store in stores])

    written, write = [], Store.write

    def noting(self, training, stored):
        if stored.id.kind in MAY_REPEAT_A_MEAN and stored.id.round > 1 and stored.model.nbytes:
            written.append((stored.id, isinstance(stored.model.chunks, ExcerptChunks)))
        write(self, training, stored)

    monkeypatch.setattr(local_peer, "MIN_FILE_BYTES", 1)
    monkeypatch.setattr(Store, "write", noting)
    with restarted_peers() as grid, pytest.raises(Crash):
        Killed().start(grid, evaluates=evaluates, checkpoint=tmp_path / "checkpoint")
    whole = Counter((id.kind, id.node, id.slot) for id, is_excerpt in written if not is_excerpt)
    assert {kind for kind, _, _ in whole} == {Kind.ORDERED} and set(whole.values()) == {1}
    assert Kind.BASE in {id.kind for id, _ in written}
    with restarted_peers() as grid:
        resumed = Run().start(grid, evaluates=evaluates, resume=tmp_path / "checkpoint")
    assert resumed.digest == Run().deploy(evaluates=evaluates).digest


class Passes(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


class Reads(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        assert from_record(arrays)
        return arrays, metrics


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Passes, Reads])
@pytest.mark.parametrize("codec", ["none", "update:int8"])
def test_compare_has_the_time_of_a_run_that_ends_earlier(kind, codec, tmp_path):
    network = Network.sites(upload_bytes_per_s=1e5, compute_s=1.0)

    def train(rounds, **options):
        with InProcessGrid(Run().app, NODES, network=network) as grid:
            strategy = serverless(kind(fraction_evaluate=0.0), codec=codec, **options)
            return strategy.start(grid, initial(), rounds)

    train(4, folder=tmp_path)
    (point,) = curve_of(read_run(tmp_path), {2: {"loss": 1.0}}, network, initial().count_bytes())
    assert point.seconds == pytest.approx(train(2).simulated_seconds, rel=0.01)
