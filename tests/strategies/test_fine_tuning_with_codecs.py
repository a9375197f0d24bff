"""A codec that rounds whole models keeps what fine-tuning learns, and ends with an exact mean."""

from contextlib import nullcontext

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip import Gossip, Teleportation, gossip_mod, serverless
from flwr_gossip.server_free.compression.codec import CODECS
from flwr_gossip.server_free.simulation import Network
from support.apps import over_grpc, peers, play

NODES, ROUNDS, STOP = 4, 4, 2
PRETRAINED, *SHIFTS = np.random.default_rng(0).normal(size=(NODES + 1, 5000))
SLOW = pytest.mark.slow

STRATEGIES = {
    "ring": lambda **k: Gossip("ring", **k),
    "complete": lambda **k: Gossip("complete", **k),
    "periodic": lambda **k: Gossip("ring", average_every=2, momentum=0.6, **k),
    "overlap": lambda **k: Gossip("complete", overlap=True, **k),
    "teleportation": lambda **k: Teleportation(3, "complete", seed=1, **k),
    "of a strategy": lambda **k: Gossip("ring", strategy=FedAvg(), **k),
    "serverless": lambda **k: serverless(FedAvg(), **k),
    "ordered means": lambda **k: serverless(Subclass(), **k),
}
WITH_PLAIN_MEAN = [name for name in STRATEGIES if name not in ("periodic", "overlap")]


class Subclass(FedAvg):
    def aggregate_train(self, server_round, replies):
        return super().aggregate_train(server_round, replies)


def fine_tune(name, codec, runtime="simulated", **start):
    """Return what the run has learned, and round -> what each training of it has."""
    app, trained = ClientApp(mods=[gossip_mod]), {}
    metrics = MetricRecord({"num-examples": 10})

    @app.train()
    def train(message, context):
        (weights,) = message.content["arrays"].to_numpy_ndarrays()
        best = PRETRAINED + 1e-4 * (1 + SHIFTS[context.node_config["partition-id"]])
        weights = weights + 0.2 * (best - weights)
        round = message.content["config"]["server-round"]
        trained.setdefault(round, []).append(weights - PRETRAINED)
        content = RecordDict({"arrays": ArrayRecord([weights]), "metrics": metrics})
        return Message(content, reply_to=message)

    @app.evaluate()
    def evaluate(message, context):
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    strategy, initial = STRATEGIES[name](codec=codec), ArrayRecord([PRETRAINED])
    with peers(NODES) if runtime == "deployed" else nullcontext() as hosts:
        grid = {"network": Network()} if runtime == "clock" else hosts and over_grpc(hosts)
        result = play(strategy, app, NODES, ROUNDS, initial, grid=grid, **start)
    assert not (result.failures or result.missing_models)
    return result.arrays.to_numpy_ndarrays()[0] - PRETRAINED, trained


def error(learned, expected):
    return np.linalg.norm(learned - expected) / np.linalg.norm(expected)


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize(
    ("name", "codec", "runtime"),
    [
        ("ring", "bf16", "simulated"),
        pytest.param("complete", "fp16", "simulated", marks=SLOW),
        pytest.param("ring", "block-int8:lossy", "simulated", marks=SLOW),
        *(pytest.param(name, "bf16", "deployed", marks=SLOW) for name in STRATEGIES),
    ],
)
def test_the_errors_are_small_beside_what_was_learned(name, codec, runtime):
    learned, trained = fine_tune(name, codec, runtime)
    assert 1e-5 < error(learned, fine_tune(name, "none")[0]) < 0.02
    if name in WITH_PLAIN_MEAN:
        assert error(learned, np.mean(trained[ROUNDS], axis=0)) < 1e-9


@pytest.mark.usefixtures("small_parts")
@pytest.mark.parametrize(
    ("name", "runtime"),
    [
        ("ring", "simulated"),
        ("ordered means", "simulated"),
        pytest.param("complete", "simulated", marks=SLOW),
        pytest.param("teleportation", "clock", marks=SLOW),
        pytest.param("ordered means", "clock", marks=SLOW),
        *(pytest.param(name, "deployed", marks=SLOW) for name in WITH_PLAIN_MEAN),
    ],
)
def test_a_run_that_stops_early_ends_with_the_mean_of_exact_models(name, runtime):
    learned, trained = fine_tune(
        name,
        "bf16",
        runtime,
        evaluate_fn=lambda round, arrays: MetricRecord({"first": float(arrays["0"].numpy()[0])}),
        should_stop=lambda round, result: round >= STOP,
    )
    assert max(trained) < ROUNDS
    assert error(learned, np.mean(trained[max(trained)], axis=0)) < 1e-9


@pytest.mark.parametrize("codec", [codec for codec in CODECS if codec != "none"])
@pytest.mark.parametrize("sizes", [(4096,), (80, 4000, 20_000)], ids=["small model", "large model"])
def test_no_codec_rounds_the_smallest_arrays(codec, sizes):
    def trained(codec):
        initial = ArrayRecord([np.random.default_rng(0).normal(size=size) for size in sizes])
        strategy = Gossip("complete", codec=codec, fraction_evaluate=0.0)
        return play(strategy, app, 3, 3, initial).arrays.to_numpy_ndarrays()

    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(message, context):
        node = context.node_config["partition-id"]
        arrays = [a + np.sin(node + 9 * a) for a in message.content["arrays"].to_numpy_ndarrays()]
        content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": MetricRecord()})
        return Message(content, reply_to=message)

    for size, coded, exact in zip(sizes, trained(codec), trained("none"), strict=True):
        assert np.allclose(coded, exact, rtol=0, atol=1e-12) == (size <= 4096 or codec == "auto")
