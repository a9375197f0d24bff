"""A slow computer that takes fewer steps, as in docs/go-faster.md."""

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, InProcessGrid, Network, Teleportation, gossip_mod, serverless

app = ClientApp(mods=[gossip_mod])


@app.train()
def train(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    steps = [10, 1][context.node_config["partition-id"]]
    metrics = MetricRecord({"num-examples": steps})
    content = RecordDict({"arrays": ArrayRecord([model + steps]), "metrics": metrics})
    return Message(content, reply_to=message)


@pytest.mark.parametrize(
    ("strategy", "weights", "warns"),
    [
        (lambda: Gossip("ring", fraction_evaluate=0), [1, 1], True),
        (lambda: Teleportation(2, fraction_evaluate=0), [10, 1], False),
        (lambda: serverless(FedAvg(fraction_evaluate=0)), [10, 1], False),
        (lambda: serverless(FedAvg(fraction_evaluate=0), weighting="equal"), [1, 1], False),
    ],
)
def test_fewer_steps_save_the_wait_and_may_cost_weight(strategy, weights, warns, caplog):
    network = Network(compute_s=[1, 10], compute_per="example")
    with InProcessGrid(app, 2, network=network) as grid:
        result = strategy().start(grid, ArrayRecord([np.zeros(1)]), num_rounds=2)
    assert result.simulated_seconds == pytest.approx(2 * 10)
    expected = 2 * np.average([10, 1], weights=weights)
    np.testing.assert_allclose(result.arrays.to_numpy_ndarrays(), expected)
    assert not str(result.verdict)
    assert ("have equal weight, because" in caplog.text) == warns
