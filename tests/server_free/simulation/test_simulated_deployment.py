"""``simulate`` on a network gives the numbers of a deployment, also where rounding matters."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.simulation import InProcessGrid, Network, simulate
from flwr_gossip.strategies import Gossip, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import over_grpc, peers
from support.points import Point, half_square

pytestmark = pytest.mark.slow  # needs torch


N, ROUNDS, RATE = 6, 5, 0.4
SHAPES = {"w": (20, 30), "b": (7,)}
X0, *TARGETS = np.random.default_rng(0).normal(size=(N + 1, 607))


def tensors(vector: np.ndarray) -> dict[str, np.ndarray]:
    return {"w": vector[:600].reshape(20, 30).copy(), "b": vector[600:].copy()}


def final_model(strategy: Decentralized) -> np.ndarray:
    """Train over gRPC, with a thread and a peer for each node, and return the final model."""
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        z = {name: array.numpy() for name, array in msg.content["arrays"].items()}
        target = tensors(TARGETS[int(ctxt.node_config["partition-id"])])
        h = {name: Array(z[name] - RATE * (z[name] - target[name])) for name in z}
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": ArrayRecord(h), "metrics": metrics}), reply_to=msg)

    initial = ArrayRecord({name: Array(array) for name, array in tensors(X0).items()})
    with peers(N) as hosts, InProcessGrid(app, N, **over_grpc(hosts)) as grid:
        result = strategy.start(grid, initial, num_rounds=ROUNDS)
    assert not (result.missing_models or result.failures)
    return np.concatenate([result.arrays[name].numpy().ravel() for name in SHAPES])


INT8 = "block-int8:lossy"


@pytest.mark.usefixtures("equal_lines")
@pytest.mark.parametrize(
    "strategy",
    [
        Gossip("groups:3", codec="bf16", seed=3, fraction_evaluate=0.0),
        Gossip("complete", codec=INT8, momentum=0.9, rounds_per_message=4, fraction_evaluate=0.0),
        Teleportation(
            4, "complete", codec=INT8, momentum=0.9, rounds_per_message=4, fraction_evaluate=0.0
        ),
        Teleportation(3, "ring", codec="bf16", momentum=0.9, seed=3, fraction_evaluate=0.0),
    ],
    ids=lambda strategy: strategy.describe(),
)
def test_averages_in_parts_and_momentum_with_a_codec(
    strategy: Decentralized, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "MIN_PART_BYTES", X0.nbytes // 4)  # four parts, also for six nodes
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 1)
    data = [(np.zeros((1, 1)), target[None]) for target in TARGETS]
    simulated = simulate(
        Point(**tensors(X0)),
        half_square,
        data,
        strategy,
        num_rounds=ROUNDS,
        learning_rate=RATE,
        network=Network(),
    )
    final = final_model(strategy)
    np.testing.assert_allclose(simulated.models.mean(dim=0), final, rtol=0, atol=1e-12)
