"""Step counters and bools under the default masks, compared with Flower's own mean."""

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.strategies import serverless
from support.apps import over_grpc, play

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("running_clock", "patient_probes")]

NODES = 3
FIRST = {
    "w": np.linspace(1, 2, 8),
    "bn.num_batches_tracked": np.array(0),
    "step": np.array([5], np.int32),
    "seen": np.zeros(NODES + 1, bool),
    "causal": np.array([True, False]),
}
COUNTERS = [name for name in FIRST if name != "w"]


class Directed(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


def run(strategy, rounds, **start):
    """Return the final model, and the models that the sites have evaluated last."""
    app, evaluated = ClientApp(mods=[gossip_mod]), {}

    @app.train()
    def train(msg, ctxt):
        node, given = int(ctxt.node_config["partition-id"]), from_record(msg.content["arrays"])
        trained = given | {
            "w": given["w"] + node / 100,
            "bn.num_batches_tracked": given["bn.num_batches_tracked"] + 3 * node + 1,
            "step": given["step"] + 7 * node,
            "seen": np.arange(NODES + 1) <= node,
        }
        # A framework casts what it loads to its own dtypes.
        arrays = to_record({name: np.asarray(a, FIRST[name].dtype) for name, a in trained.items()})
        metrics = MetricRecord({"num-examples": 2 * node + 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    @app.evaluate()
    def evaluate(msg, ctxt):
        evaluated[ctxt.node_id] = from_record(msg.content["arrays"])
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 1})}), reply_to=msg)

    result = play(strategy, app, NODES, rounds, to_record(FIRST), **start)
    return [from_record(result.arrays), *evaluated.values()]


@pytest.fixture(params=["simulated", "deployed"])
def start(request, hosts):
    return {"grid": over_grpc(hosts)} if request.param == "deployed" else {}


@pytest.mark.parametrize("kind", [FedAvg, Directed])
@pytest.mark.parametrize("codec", ["none", "update:int8"])
def test_counters_and_bools_get_flowers_mean(kind, codec, start):
    expected = run(kind(), 3)[0]
    unmasked = run(serverless(kind(), folder="", codec=codec, secure=False), 3)[0]
    models = run(serverless(kind(), folder="", codec=codec), 3, **start)
    assert len(models) == 1 + NODES
    for model in models:
        for name in COUNTERS:
            np.testing.assert_allclose(model[name], expected[name], rtol=1e-14, err_msg=name)
            assert model[name].dtype == unmasked[name].dtype


@pytest.mark.parametrize("kind", [FedAvg, Directed])
def test_arrays_that_the_user_calls_counters_get_that_mean_in_their_own_dtype(kind, start):
    expected = run(kind(), 1)[0]
    roles = dict.fromkeys(COUNTERS, "counters")
    for model in run(serverless(kind(), folder="", roles=roles), 1, **start):
        for name in COUNTERS:
            rounded = np.rint(expected[name]).astype(FIRST[name].dtype)
            np.testing.assert_array_equal(model[name], rounded, name, strict=True)
