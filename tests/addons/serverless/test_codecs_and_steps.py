"""A codec keeps the result of Flower's own strategy, or the run stops and says why.

The clients return weights, changes or gradients, and the server may have an optimizer.
"""

import logging
import random
from collections.abc import Callable
from dataclasses import dataclass
from unittest.mock import patch

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdagrad, FedAdam, FedAvg, FedAvgM, FedYogi, Strategy

from flwr_gossip import Gossip, gossip_mod, serverless
from flwr_gossip.addons.serverless.server.step_watch import is_optimizer_step
from flwr_gossip.server_free.compression import Direct
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation import Network
from support import logs
from support.apps import over_grpc, play
from support.secure_sites import tls_peers

NODES, ROUNDS = 4, 6
PLAIN = {"fraction_evaluate": 0.0, "min_available_nodes": NODES}
WHOLE_MODEL_CODECS = ["bf16", "fp16", "block-int8:lossy"]


def warnings_in(caplog):
    """Return the warnings, without those about the skipped evaluation."""
    return [text for text in logs.warnings_in(caplog) if "fraction_evaluate" not in text]


def first_half(array):
    """Return the array with zeros in its second half."""
    return array * (np.arange(array.size) < array.size / 2)


def pad(node, array):
    """Return a mask that the app shares between a node and the next one."""
    return np.float32(30 * np.random.default_rng([7, node % NODES]).normal(size=array.size))


class Stepping(FedAvg):
    """Turns the mean reply into an update, and applies it, perhaps with its own Adagrad."""

    def __init__(self, reply, rate=None):
        super().__init__(**PLAIN)
        self.reply, self.rate, self.squares = reply, rate, {}

    def configure_train(self, server_round, arrays, config, grid):
        self.model = [array.numpy() for array in arrays.values()]
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        mean, metrics = super().aggregate_train(server_round, replies)
        stepped = []
        for index, (old, array) in enumerate(zip(self.model, mean.values(), strict=True)):
            new = array.numpy()
            update = {
                "weights": new - old,
                "masked": new - old,
                "changes": new,
                "gradients": -0.1 * new,
                "multiple": new / 10 - old,
                "fraction": new * 4 - old,
                "packed": new - first_half(old),
            }[self.reply]
            if self.rate:
                self.squares[index] = self.squares.get(index, 0) + update**2
                update = self.rate * update / (np.sqrt(self.squares[index]) + self.rate / 10)
            stepped.append(old + update)
        return ArrayRecord(stepped), metrics


class CountingAdam(FedAdam):
    def aggregate_train(self, server_round, replies):
        self.latest_round = server_round
        return super().aggregate_train(server_round, replies)


class Wrapper(Strategy):
    def __init__(self, inner):
        self.inner = inner

    def configure_train(self, *arguments):
        return self.inner.configure_train(*arguments)

    def aggregate_train(self, *arguments):
        return self.inner.aggregate_train(*arguments)

    def configure_evaluate(self, *arguments):
        return []

    def aggregate_evaluate(self, *arguments):
        return None

    def summary(self):
        pass


def adam(kind, scale):
    return kind(eta=scale / 10, tau=scale / 100, **PLAIN)


OPTIMIZERS = {
    "at the nodes": lambda case: adam(FedAdam, case.scale),
    "subclass": lambda case: adam(CountingAdam, case.scale),
    "wrapper": lambda case: Wrapper(Wrapper(adam(FedAdam, case.scale))),
    "wrapped momentum": lambda case: Wrapper(FedAvgM(server_momentum=0.9, **PLAIN)),
    "by hand": lambda case: Stepping(case.reply, rate=case.scale / 10),
}


@dataclass
class Case:
    """Fine-tuning: each site's best weights are about ``scale`` away from the pretrained ones."""

    reply: str = "weights"
    scale: float = 0.01
    optimizer: str | None = None
    sizes: tuple[int, ...] = (10_000, 300, 10)
    start: str = "random"
    make_strategy: Callable | None = None
    rounds: int = ROUNDS

    def pretrained(self):
        rng = np.random.default_rng(0)
        make = {"random": rng.standard_normal, "ones": np.ones, "zeros": np.zeros}[self.start]
        return [make(size).astype(np.float32) for size in self.sizes]

    def shifts(self, node):
        """Return how far a site's best weights are from the pretrained ones."""
        shared, local = np.random.default_rng(99), np.random.default_rng(node + 1)
        return [self.scale * (shared.normal(size=n) + local.normal(size=n)) for n in self.sizes]

    def optimum(self):
        shifts = [np.concatenate(self.shifts(node)) for node in range(NODES)]
        return np.average(shifts, axis=0, weights=range(1, NODES + 1))

    def app(self):
        app, pretrained = ClientApp(mods=[gossip_mod]), self.pretrained()

        @app.train()
        def train(message, context):
            node = context.node_config["partition-id"]
            given = message.content["arrays"].to_numpy_ndarrays()
            arrays = []
            for start, shift, weights in zip(pretrained, self.shifts(node), given, strict=True):
                gradient = weights - start - np.float32(shift)
                step = -0.1 * gradient
                replies = {
                    "weights": weights + step,
                    "changes": step,
                    "gradients": gradient,
                    "multiple": 10 * (weights + step),
                    "fraction": (weights + step) / 4,
                    "packed": first_half(weights) + step,
                    "masked": weights
                    + step
                    + (pad(node, start) - pad(node - 1, start)) / (node + 1),
                }
                arrays.append(replies[self.reply])
            metrics = MetricRecord({"num-examples": 10 * (node + 1)})
            content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
            return Message(content, reply_to=message)

        return app

    def learned(self, grid=None, **options):
        """Return what Flower's strategy has learned, or with options what ``serverless`` has."""
        strategy = OPTIMIZERS[self.optimizer](self) if self.optimizer else Stepping(self.reply)
        if self.make_strategy:
            strategy = self.make_strategy()
        if options:
            strategy = serverless(strategy, **options)
        pretrained = self.pretrained()
        self.result = play(
            strategy, self.app(), NODES, self.rounds, ArrayRecord(pretrained), grid=grid
        )
        return np.concatenate(self.result.arrays.to_numpy_ndarrays()) - np.concatenate(pretrained)

    def error(self, **options):
        expected = self.learned()
        return np.linalg.norm(self.learned(**options) - expected) / np.linalg.norm(expected)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed > 3)) for seed in range(60)]
)
def test_a_drawn_run_keeps_its_result_or_stops(seed, caplog):
    draw = random.Random(seed)
    reply = draw.choice(["weights", "changes", "gradients"])
    optimizers = list(OPTIMIZERS) if reply == "weights" else ["by hand"]
    case = Case(reply, 10 ** draw.uniform(-3, 0), draw.choice([None, draw.choice(optimizers)]))
    codec = draw.choice(["update:int8"] * 3 + ["update:int4", *WHOLE_MODEL_CODECS])
    secure = codec.startswith("update") and draw.random() < 0.3
    if case.optimizer and reply == "weights" and codec in WHOLE_MODEL_CODECS:
        with pytest.raises(PlanError, match="codec"):
            case.error(codec=codec, secure=secure)
        return
    error = case.error(codec=codec, secure=secure)
    assert not warnings_in(caplog)
    if codec != "update:int4":
        assert error < 0.05


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.slow] * (seed > 1)) for seed in range(24)]
)
@pytest.mark.parametrize("secure", [False, True])
def test_a_drawn_adaptive_optimizer_keeps_its_progress(seed, secure, caplog):
    draw = random.Random(seed)
    kind = [FedAdagrad, FedAdam, FedYogi][seed % 3]
    settings = draw.choice([{}, {"eta": 10 ** draw.uniform(-3, 0)}])
    wrap = draw.choice([lambda strategy: strategy, Wrapper])
    case = Case(
        scale=10 ** draw.uniform(-3, -1), make_strategy=lambda: wrap(kind(**settings, **PLAIN))
    )
    options = {"secure": True} if secure else {}
    exact, rounded = case.learned(), case.learned(codec="update:int8", **options)
    assert not warnings_in(caplog)
    # An optimizer that overshoots takes another path, which must not end further from the optimum.
    best = case.optimum()
    lost = np.linalg.norm(rounded - best) - np.linalg.norm(exact - best)
    assert lost < 0.05 * np.linalg.norm(exact)


@pytest.mark.parametrize("reply", ["multiple", "fraction", "packed", "masked"])
@pytest.mark.parametrize(("codec", "limit"), [("update:int8", 0.05), ("update:int4", 0.2)])
@pytest.mark.parametrize("options", [{}, {"secure": False}], ids=["masks", "no masks"])
def test_a_reply_that_hides_its_update_keeps_its_result(reply, codec, limit, options):
    case = Case(reply, sizes=(50_000, 300), rounds=3)
    assert case.error(codec=codec, **options) < limit


@pytest.mark.parametrize("reply", ["multiple", "fraction", "packed"])
def test_rounded_models_keep_the_update_in_a_multiple_of_the_weights(reply):
    assert Case(reply).error(codec="bf16", secure=False) < 0.05


@pytest.mark.parametrize(
    ("case", "options", "limit"),
    [
        (Case("changes", 1e-3), {"codec": "update:int8"}, 0.01),
        (Case("changes", sizes=(50, 20), start="ones"), {"codec": "update:int8"}, 0.01),
        (Case("gradients", 1e-3), {"codec": "update:int4", "secure": True}, 0.05),
    ],
    ids=["changes", "only short arrays", "secure"],
)
def test_a_reply_that_is_no_model_is_rounded_itself(case, options, limit):
    assert case.error(**options) < limit


@pytest.mark.slow
@pytest.mark.usefixtures("patient_probes")
@pytest.mark.parametrize("secure", [False, True])
def test_real_peers_round_changes_as_a_simulation_does(secure, small_parts, tmp_path, caplog):
    case = Case("changes", 1e-3)
    with tls_peers(NODES, tmp_path) as hosts:
        assert case.error(grid=over_grpc(hosts), codec="update:int8", secure=secure) < 0.01
    assert not warnings_in(caplog)


@pytest.mark.slow
@pytest.mark.parametrize("optimizer", list(OPTIMIZERS)[1:])
def test_an_optimizer_in_the_server_app_is_recognized(optimizer):
    case = Case(optimizer=optimizer)
    with pytest.raises(PlanError, match=r"as a server optimizer does.*Use codec='update:int8'"):
        case.learned(codec="bf16")

    slow_links = {"network": Network(compute_s=0.01, upload_bytes_per_s=1e4)}
    case.learned(grid=slow_links, codec="auto")
    assert set(case.result.codecs.values()) <= {"update:int8", "update:int4"}
    assert case.result.codecs


@pytest.mark.parametrize("optimizer", ["subclass", "by hand"])
def test_the_advice_for_an_optimizer_names_an_update_codec(optimizer, caplog):
    network = Network(compute_s=1.0, upload_bytes_per_s=6e4)
    with caplog.at_level(logging.INFO):
        Case(optimizer=optimizer).learned(grid={"network": network}, codec="none")
    assert 'codec="update:int' in caplog.text


@pytest.mark.parametrize(
    ("change", "is_step"),
    [
        (lambda old, mean: old + 1e-3 * np.sign(mean - old), True),
        (lambda old, mean: mean * (np.abs(mean) > 1), False),
        (lambda old, mean: np.clip(mean, -2, 2), False),
    ],
    ids=["signs", "pruned", "clamped"],
)
def test_a_step_is_told_from_other_changes_also_beside_large_statistics(change, is_step):
    rng = np.random.default_rng(0)
    weights, variances = rng.normal(size=1000), np.full(1000, 5.0)
    mean = weights + 1e-4 * rng.normal(size=1000)
    models = [weights, variances], [mean, variances + 1], [change(weights, mean), variances + 1]
    assert is_optimizer_step(*map(ArrayRecord, models)) == is_step


@pytest.mark.slow
def test_a_resumed_run_keeps_the_update_codec_of_an_observed_optimizer(tmp_path):
    def start(rounds, grid, **options):
        strategy = Stepping("weights", rate=1e-3)
        strategy.fraction_train = 0.75
        strategy = serverless(strategy, codec="auto", **options)
        return play(strategy, case.app(), NODES, rounds, ArrayRecord(case.pretrained()), grid=grid)

    case = Case()
    start(4, {"network": Network(upload_bytes_per_s=1e4)}, checkpoint=tmp_path)
    with patch.object(Direct, "encode", side_effect=AssertionError("a whole model is rounded")):
        result = start(6, {}, resume=tmp_path)
    assert not result.failures
    assert set(result.codecs.values()) <= {"update:int8", "update:int4"}


@pytest.mark.parametrize(
    ("before", "after"), [("bf16", "update:int8"), ("bf16", "none"), ("update:int8", "none")]
)
def test_a_run_resumes_with_the_codec_that_an_error_advises(before, after, tmp_path):
    Case(rounds=1).learned(codec=before, checkpoint=tmp_path)
    resumed = Case(rounds=2).learned(codec=after, resume=tmp_path)
    exact = Case(rounds=2).learned()
    assert np.linalg.norm(resumed - exact) < 0.02 * np.linalg.norm(exact)


@pytest.mark.parametrize("reply", ["weights", "changes"])
def test_a_sum_of_updates_from_zero_is_no_optimizer(reply, caplog):
    Case(reply, start="zeros").learned(codec="bf16")
    assert not warnings_in(caplog)


@pytest.mark.parametrize(
    ("wrap", "call"),
    [
        (serverless, r"serverless\("),
        (lambda tracker: Gossip(strategy=tracker), r"Gossip\(strategy="),
    ],
)
def test_a_wrapper_that_is_no_strategy_is_told_to_wrap_the_inner_one(wrap, call):
    class Tracker:
        def start(self, *arguments):
            return FedAvg().start(*arguments)

    with pytest.raises(PlanError, match=rf"wrap that inner strategy instead: Tracker\({call}"):
        wrap(Tracker())
