"""Tied arrays in averages in parts: they travel once, and give the models of FedAvg."""

from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import ModelMetadata
from flwr_gossip.clients.exchange.model_parts import ModelParts
from flwr_gossip.server_free.arrays.models import num_bytes, signature, with_metadata
from flwr_gossip.server_free.arrays.roles import find_roles
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.types import ModelId
from flwr_gossip.strategies import Gossip
from support.apps import over_grpc, peers, play

pytestmark = pytest.mark.usefixtures("early_parts", "equal_lines")

NODES, ROUNDS = 4, 3
WEIGHT = np.random.default_rng(0).normal(size=(128, 160)).astype(np.float32)
UNTIED = {"embedding.weight": WEIGHT, "body.weight": -WEIGHT}
TIED = {**UNTIED, "head.weight": WEIGHT}


@pytest.fixture(scope="module")
def grid():
    with peers(NODES) as hosts:
        yield over_grpc(hosts)


def run(strategy, model, grid=None, unties=None, fails=None):
    """Train all arrays alike, except for the one that ``unties`` has for a node and a round."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg, context):
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        if (node, round) == fails:
            raise RuntimeError("out of memory")
        trained = {n: 0.9 * a + 0.1 * node for n, a in from_record(msg.content["arrays"]).items()}
        if name := (unties or {}).get((node, round)):
            trained[name] = trained[name] + 1
        metrics = MetricRecord({"num-examples": 1 + node})
        return Message(RecordDict({"arrays": to_record(trained), "metrics": metrics}), reply_to=msg)

    return play(strategy, app, NODES, ROUNDS, to_record(model), grid=grid)


def gossip(**options):
    return Gossip("complete", weighting="examples", fraction_evaluate=0.0, **options)


@pytest.fixture(scope="module")
def untied_run(grid):
    return cache(lambda codec: run(gossip(codec=codec), UNTIED, grid))


def assert_like_fedavg(result, model, error, rms=None, **faults):
    found = from_record(result.arrays)
    expected = run(FedAvg(fraction_evaluate=0.0, min_available_nodes=NODES), model, **faults)
    for name, array in from_record(expected.arrays).items():
        np.testing.assert_allclose(found[name], array, rtol=0, atol=error)
        assert np.sqrt(np.mean(np.square(found[name] - array))) <= (rms or error)
    return found


@pytest.mark.parametrize(
    ("codec", "error", "rms"),
    # The largest error of int4 depends on the random rounding: 0.18 to 0.24, at an RMS of 0.041.
    [("none", 1e-5, None), ("bf16", 0.2, None), ("update:int4", 0.3, 0.045)],
)
@pytest.mark.slow
def test_a_tied_array_costs_no_bytes(grid, untied_run, codec, error, rms):
    tied = run(gossip(codec=codec), TIED, grid)
    found = assert_like_fedavg(tied, TIED, error, rms)
    np.testing.assert_array_equal(found["head.weight"], found["embedding.weight"])
    untied = untied_run("none" if codec == "bf16" else codec)
    assert tied.traffic.bytes_between_clients < 1.05 * untied.traffic.bytes_between_clients


@pytest.mark.parametrize(
    ("codec", "error", "size"), [("none", 1e-5, 128), ("update:int8", 0.02, 10)]
)
@pytest.mark.slow
def test_an_array_that_one_node_unties_is_averaged_and_the_others_stay_tied(
    grid, codec, error, size
):
    model = dict.fromkeys(("a.weight", "b.weight", "c.weight"), WEIGHT[:size])
    model["body.weight"], unties = -WEIGHT, {(2, 1): "a.weight"}
    result = run(gossip(codec=codec), model, grid, unties, fails=(1, 2))
    found = assert_like_fedavg(result, model, error, unties=unties, fails=(1, 2))
    assert {one.kind for one in result.missing_models} == {"failed"}
    np.testing.assert_array_equal(found["b.weight"], found["c.weight"])


@pytest.mark.parametrize("note", ["", "x", "2=9", "2=-1", "3=0", "=" * 1000, "," * 1000])
def test_a_note_ties_only_arrays_of_the_model_that_can_be_equal(note):
    specs = signature({**TIED, "bias": WEIGHT[0]})
    assert ModelMetadata.of(with_metadata({}, tied=f"2=0,{note}"), 0, specs).tied == {
        "head.weight": "embedding.weight"
    }


def test_a_note_cannot_bring_the_infinities_of_a_mask_into_the_weights():
    model = {"mask": np.full_like(WEIGHT, -np.inf), **UNTIED}
    specs, roles = signature(model), find_roles(model, {})
    plan, options = gossip().plan(NODES, ROUNDS), ExchangeOptions(roles=roles, in_parts=True)
    in_parts, notes = (
        ModelParts(plan, specs, num_bytes(model)),
        ModelMetadata(tied={"body.weight": "mask"}),
    )
    sent = (in_parts.part(1, slot, of_slot=1).of(model) for slot in range(NODES))
    answers = (notes.attached_to(one, specs) for one in sent)
    link = SimpleNamespace(context=SimpleNamespace(node=0), fetch_each=lambda *_: answers)
    received = open_exchange(plan, link, specs, options).fetcher.fetch(ModelId(1, 1, 1))
    assert received.metadata == notes
    np.testing.assert_equal(received.model, model)
