"""The ServerApp gets a sealed sum in parts while real peers add it up, and nothing but a mean."""

from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf
from unittest.mock import patch

import msgspec
import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM

from flwr_gossip import Network, gossip_mod, serverless
from flwr_gossip.addons.secure.client import means
from flwr_gossip.addons.secure.client.transport import Purpose
from flwr_gossip.addons.secure.protocol import Step
from flwr_gossip.addons.secure.sealed_sums import pack_part
from flwr_gossip.addons.serverless.server import mean_changes
from flwr_gossip.addons.serverless.server.model_store import ModelStore
from flwr_gossip.clients import assembly
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import PART_RECORD
from flwr_gossip.server_free.peers.client.node_peers import NodePeers
from flwr_gossip.server_free.peers.types import Kind
from flwr_gossip.server_free.simulation import OnlineTrace
from support.apps import CrashingApp, by_flower, over_grpc, play
from support.secure_stage import Death, dying

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES, SIZE = 4, 25_000


def run(grid, nodes=NODES, rounds=3, dtype="f4", inner=None, unread=(), idle=(), **options):
    """Return the result, and the models that the ServerApp has read and the sites have trained."""
    app, read, given = CrashingApp(mods=[gossip_mod]), {}, {}

    @app.train()
    def train(message, context):
        node, round = context.node_config["partition-id"], message.content["config"]["server-round"]
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        given.setdefault(round - 1, set()).add(model.tobytes())
        change = (
            1e-3 * (round not in idle) * np.random.default_rng([node, round]).standard_normal(SIZE)
        )
        metrics = MetricRecord({"num-examples": 1 + node})
        content = {"arrays": ArrayRecord([model + change.astype(dtype)]), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    def evaluate(round, arrays):
        if round not in unread:
            read[round] = {arrays["0"].numpy().tobytes()}

    strategy = serverless(inner or FedAvg(fraction_evaluate=0), folder="", **options)
    initial = ArrayRecord([np.random.default_rng(0).standard_normal(SIZE).astype(dtype)])
    result = play(strategy, app, nodes, rounds, initial, grid=grid, evaluate_fn=evaluate)
    assert all(given[round] == read[round] for round in range(rounds) if round not in unread)
    return result


@contextmanager
def arrivals():
    """Yield round -> what the ServerApp has got of its mean: models, parts, and keys."""
    found, add_answers = {}, ModelStore.add_answers

    def note(store, ref, order, answers, **options):
        for reported in answers.reports.values():
            for name in ("model", "part", "change"):
                if getattr(reported, name) is not None:
                    found.setdefault(answers.last, []).append(name)
                    found[answers.last].sort()
        add_answers(store, ref, order, answers, **options)

    with patch.object(ModelStore, "add_answers", note):
        yield found


def in_parts(count):
    return ["change", *["part"] * count]


@pytest.mark.parametrize("codec", ["none", "update:int8", "update:int4"])
@pytest.mark.parametrize("kind", [partial(FedAvgM, server_momentum=0.6), FedAdam])
def test_with_an_optimizer_the_server_takes_the_step_from_the_parts(hosts, kind, codec, caplog):
    with arrivals() as found:
        real = run(over_grpc(hosts), inner=kind(fraction_evaluate=0), codec=codec)
    assert found == dict.fromkeys((1, 2, 3), in_parts(NODES))
    assert "cannot be used" not in caplog.text
    assert real.digest == run({}, inner=kind(fraction_evaluate=0), codec=codec).digest


def test_a_round_without_any_change_keeps_the_server_in_step(hosts, caplog):
    with arrivals() as found:
        run(over_grpc(hosts), inner=FedAvgM(server_momentum=0.6, fraction_evaluate=0), idle=[2])
    assert found == {1: in_parts(NODES), 2: in_parts(0), 3: in_parts(NODES)}
    assert "cannot be used" not in caplog.text


def test_after_an_unread_step_the_server_gets_whole_models(hosts, caplog):
    inner = partial(FedAvgM, server_momentum=0.6, fraction_evaluate=0)
    with arrivals() as found:
        real = run(over_grpc(hosts), rounds=5, inner=inner(), unread=(2, 3))
    assert [found.get(round) for round in (3, 4, 5)] == [None, ["model"], ["model"]]
    assert "cannot be used" not in caplog.text
    assert real.digest == run({}, rounds=5, inner=inner()).digest


def test_a_step_that_differs_from_the_nodes_is_not_used(hosts, caplog):
    inner = partial(FedAvgM, server_momentum=0.6, fraction_evaluate=0)
    with patch.object(means, "pack_part", lambda part: pack_part([ring + 9 for ring in part])):
        real = run(over_grpc(hosts), inner=inner())
    assert caplog.text.count("the step does not give the node's model") == 1
    assert real.digest == run({}, inner=inner()).digest


def test_a_simulated_optimizer_reads_the_compressed_mean():
    def through(rounds):
        inner, grid = FedAvgM(fraction_evaluate=0), {"network": Network()}
        result = run(grid, rounds=rounds, inner=inner, codec="update:int4")
        return result.traffic.bytes_through_server

    assert through(4) - through(3) == pytest.approx(SIZE, rel=0.1)


def on(**options):
    return {"network": Network(**{"server_bytes_per_s": inf, **options})}


@pytest.mark.parametrize("codec", ["none", "update:int8"])
@pytest.mark.parametrize("has_leases", [True, False])
def test_the_server_reads_a_mean_in_parts(hosts, codec, has_leases):
    ahead, send = [], assembly.send_interim

    def note(metadata, content):
        ahead.append(PART_RECORD in content and send(metadata, content))
        return ahead[-1]

    with (
        nullcontext() if has_leases else by_flower(),
        patch.object(assembly, "send_interim", note),
        arrivals() as found,
    ):
        result = run(over_grpc(hosts), codec=codec)
    assert found == {1: ["change"], 2: in_parts(NODES), 3: in_parts(NODES)}
    assert ahead == [has_leases] * 2 * NODES
    for grid in ({}, on()):
        simulated = run(grid, codec=codec)
        assert simulated.digest == result.digest
        through = simulated.traffic.bytes_through_server  # without the orders' certificates
        assert 0 < result.traffic.bytes_through_server - through < 4 * SIZE


def test_a_site_reads_no_start_back_from_its_own_peer(hosts):
    own, fetch = set(), NodePeers.fetch

    def note(peers, wanted, *others):
        if wanted.id.round and wanted.id.node == peers._context.node:
            own.add((wanted.id.round, wanted.id.kind))
        return fetch(peers, wanted, *others)

    with patch.object(NodePeers, "fetch", note):
        run(over_grpc(hosts))
    # In round 1, the ServerApp has asked for the sum in an order of its own.
    assert own == {(1, Kind.SEALED)}


def test_the_parts_give_all_kinds_of_arrays_also_after_the_server_has_changed_the_model(hosts):
    app, rng = CrashingApp(mods=[gossip_mod]), np.random.default_rng(0)
    weights, frozen, variance = rng.standard_normal((3, SIZE), np.float32)
    first = {"w": weights, "tied": weights, "frozen": frozen, "running_var": variance[:9] ** 2}
    first["num_batches_tracked"] = np.array(0)

    @app.train()
    def train(message, context):
        node, model = context.node_config["partition-id"], from_record(message.content["arrays"])
        model["w"] = model["tied"] = model["w"] + np.float32(1e-3 * node) * frozen
        model["running_var"] = model["running_var"] * np.float32(1 + node)
        model["num_batches_tracked"] = np.array(model["num_batches_tracked"] + node)
        content = {"arrays": to_record(model), "metrics": MetricRecord({"num-examples": 1 + node})}
        return Message(RecordDict(content), reply_to=message)

    class Shrinking(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            model = dict(reversed(from_record(arrays).items()))
            model["w"] = model["tied"] = model["w"] / 2
            return to_record(model) if server_round == 2 else arrays, metrics

    def digest(grid):
        strategy = serverless(Shrinking(fraction_evaluate=0), folder="")
        return play(strategy, app, NODES, 4, to_record(first), grid=grid).digest

    with arrivals() as found:
        real = digest(over_grpc(hosts))
    assert found == dict.fromkeys((1, 2, 3, 4), in_parts(NODES))
    assert real == digest({})


@pytest.mark.parametrize(("codec", "share"), [("none", 1), ("update:int8", 0.5)])
def test_a_simulation_counts_the_bytes_of_the_parts(codec, share):
    for grid in ({}, on()):
        two, three = (run(grid, rounds=n, codec=codec).traffic.bytes_through_server for n in (2, 3))
        assert 0 < three - two - share * 4 * SIZE < 20_000  # the orders and reports


@pytest.mark.parametrize("dtype", ["f2", "f8"])
def test_other_floats_are_sealed_too(hosts, dtype):
    with arrivals() as found:
        result = run(over_grpc(hosts), rounds=2, dtype=dtype)
    assert found == {1: ["change"], 2: in_parts(NODES)}
    assert result.digest == run({}, rounds=2, dtype=dtype).digest


def test_a_site_sends_its_start_if_the_server_has_another_one(hosts):
    usual = run(over_grpc(hosts), rounds=2)
    with patch("flwr_gossip.addons.serverless.server.mean_changes.quick_digest", lambda _: "other"):
        result = run(over_grpc(hosts), rounds=2)
    assert result.digest == usual.digest
    further = result.traffic.bytes_through_server - usual.traffic.bytes_through_server
    assert further == pytest.approx(2 * 4 * SIZE, rel=0.05)


@pytest.mark.parametrize(
    "damage",
    [
        lambda part: part[:-1] + bytes([part[-1] ^ 1]),
        lambda part: part[:-1],
        lambda part: msgspec.msgpack.encode([(4, bytes(8))]),
        lambda part: msgspec.msgpack.encode([]),
    ],
    ids=["a bit", "cut", "short", "empty"],
)
def test_after_a_wrong_part_the_server_fetches_the_mean(hosts, damage, caplog):
    pack_part = means.pack_part
    with patch.object(means, "pack_part", lambda p: damage(pack_part(p))), arrivals() as found:
        run(over_grpc(hosts))
    assert found[2] == ["change", *in_parts(NODES)]
    assert caplog.text.count("so the server fetches it whole") == 1


def test_the_server_gets_the_keys_of_the_last_attempt_only(hosts):
    openings, unpack = [], mean_changes.unpack_sum

    def note(*arguments, **options):
        sealed, start = unpack(*arguments, **options)
        openings.append(set(sealed.header.own_masks))
        return sealed, start

    # All four have sent their parts of the first attempt by then.
    death = Death(3, 2, Purpose.UPDATE, Step.ACK, has_sent=False)
    with dying([death], hosts), patch.object(mean_changes, "unpack_sum", note):
        run(over_grpc(hosts), rounds=2)
    assert openings == [{0, 1, 2, 3}, {0, 1, 2}]


def test_the_server_fetches_the_mean_if_a_site_dies_with_its_part(hosts):
    death = Death(3, 2, Purpose.UPDATE, Step.RELEASE, has_sent=False)
    with dying([death], hosts), arrivals() as found:
        run(over_grpc(hosts))
    assert found[2].count("change") == 2


def test_reading_a_mean_costs_each_site_one_more_part():
    two, three = (run(on(upload_bytes_per_s=4 * SIZE), rounds=n) for n in (2, 3))
    seconds = three.simulated_seconds - two.simulated_seconds
    assert seconds == pytest.approx(1 + 3 / 4 + 4 / 4, abs=0.1)


def test_a_simulated_server_fetches_the_mean_if_the_site_with_the_keys_leaves():
    def leaving(at_s):
        trace = OnlineTrace({node: [(0, inf if node else at_s)] for node in range(NODES)})
        return run(on(availability=trace, upload_bytes_per_s=4 * SIZE), rounds=2)

    whole = leaving(inf)
    cut = leaving(whole.simulated_seconds - 1.5)
    assert {(one.round, one.holder) for one in cut.missing_models} == {(2, 0)}
    assert cut.traffic.bytes_through_server == pytest.approx(
        whole.traffic.bytes_through_server, rel=0.02
    )
