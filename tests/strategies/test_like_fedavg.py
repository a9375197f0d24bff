"""Generated apps give the model of Flower's FedAvg, in one process and over real peers.

A seed determines an app: its client API, its arrays, the sizes of its nodes, the rounds in which
they fail, and its configs. Set ``SEEDS=200`` in the environment to try more than CI does.
"""

import os
from contextlib import ExitStack
from dataclasses import dataclass, replace

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.connectivity.backoff import PATIENCE
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.strategies import Gossip
from support.apps import over_grpc, peers, play

pytestmark = pytest.mark.usefixtures("early_parts")

ROUNDS = 6
SEEDS = range(int(os.environ.get("SEEDS", "12")))
NAMES = {
    "weight": "layer.weight",
    "tied": "head.weight",
    "complex": "fourier.weight",
    "variance": "norm.running_var",
    "counter": "norm.num_batches_tracked",
    "frozen": "backbone.weight",
    "thawing": "late.weight",
    "mask": "attention.mask",
}
EXACT = ("frozen", "mask")


@dataclass(frozen=True)
class App:
    kinds: dict  # name -> kind of the array
    dtype: str
    width: int
    sizes: list
    failures: frozenset  # of (node, round)
    has_schedule: bool
    returns_frozen: bool
    rounds: int = ROUNDS

    @staticmethod
    def of(seed):
        rng = np.random.default_rng(seed)
        kinds = ["weight", *(kind for kind in list(NAMES)[1:] if rng.random() < 0.6)]
        is_named = rng.random() < 0.5
        sizes = rng.choice([1, 7, 60, 2000], rng.integers(2, 6)).tolist()
        # The last node never fails: FedAvg has no model after a round without a reply.
        turns = [(node, t) for node in range(len(sizes) - 1) for t in range(2, ROUNDS + 1)]
        app = App(
            kinds={NAMES[kind] if is_named else str(i): kind for i, kind in enumerate(kinds)},
            dtype=rng.choice(["float32", "float64"]).item(),
            width=rng.choice([3, 30_000]).item(),  # large models are averaged in parts
            sizes=sizes,
            failures=frozenset(turn for turn in turns if rng.random() < 0.12),
            has_schedule=rng.random() < 0.5,
            returns_frozen=not is_named or rng.random() < 0.7,
        )
        if rng.random() < 0.5:
            return app
        # One node fails for long enough to pause in another topology, and then recovers.
        node, first, length = rng.integers([0, 1, PATIENCE], [len(sizes) - 1, 3, PATIENCE + 2])
        outage = {(int(node), t) for t in range(first, first + length)}
        return replace(app, failures=app.failures | outage, rounds=int(first + length))

    def initial(self):
        weight = np.linspace(-1.0, 1.0, self.width).astype(self.dtype)
        first = {
            "complex": np.full(2, 1 + 1j, np.result_type(self.dtype, np.complex64)),
            "variance": np.ones(3, self.dtype),
            "counter": np.array(0),
            "frozen": np.array([0.1, 1 / 3, 7.0], self.dtype),
            "mask": np.array([0.0, -np.inf], self.dtype),
            "thawing": np.ones(2, self.dtype),
        }
        return ArrayRecord(
            {name: Array(first.get(kind, weight)) for name, kind in self.kinds.items()}
        )

    def trained(self, kind, array, node, config):
        if kind in EXACT or (kind == "thawing" and config["server-round"] < 4):
            return array
        if kind == "counter":  # FedAvg turns it into a float, and PyTorch turns it back
            return np.array(round(float(array)) + 1)
        if kind == "variance":
            return 0.9 * array + 0.1 * 10.0**-node
        return array - config["lr"] * (1 + node % 2) * (array - node)

    def client(self):
        app = ClientApp(mods=[gossip_mod])

        @app.train()
        def train(msg, context):
            node, config = context.node_config["partition-id"], msg.content["config"]
            if (node, config["server-round"]) in self.failures:
                raise RuntimeError("out of memory")
            arrays = {
                name: Array(np.asarray(self.trained(self.kinds[name], array, node, config)))
                for name, array in from_record(msg.content["arrays"]).items()
                if self.returns_frozen or self.kinds[name] not in EXACT
            }
            metrics = MetricRecord({"num-examples": self.sizes[node], "lr": config["lr"]})
            content = RecordDict({"arrays": ArrayRecord(arrays), "metrics": metrics})
            return Message(content, reply_to=msg)

        return app

    def run(self, base, grid, **options):
        class Scheduled(base):
            def configure_train(self, server_round, arrays, config, grid):
                if server_round % 2 == 0:
                    config["lr"] *= 0.5
                return super().configure_train(server_round, arrays, config, grid)

        nodes = len(self.sizes)
        kind = Scheduled if self.has_schedule else base
        strategy = kind(fraction_evaluate=0.0, min_available_nodes=nodes, **options)
        start = {"grid": grid, "train_config": ConfigRecord({"lr": 0.3})}
        return play(strategy, self.client(), nodes, self.rounds, self.initial(), **start)


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "over_peers"), [(seed, seed % 6 == 3) for seed in SEEDS])
def test_a_generated_app_gives_the_model_of_fedavg(seed, over_peers):
    app = App.of(seed)
    expected = from_record(app.run(FedAvg, {}).arrays)
    options = {"weighting": "examples", "peer_timeout": 60.0, "unreturned": "keep"}
    with ExitStack() as stack:
        grid = {}
        if over_peers:
            grid = over_grpc(stack.enter_context(peers(len(app.sizes))))
            # A hook is called for each round, so it decides the length of the segments itself.
            options |= {} if app.has_schedule else {"rounds_per_message": app.rounds}
        result = app.run(Gossip, grid, **options)
    assert sorted(result.train_metrics_clientapp) == list(range(1, app.rounds + 1)), app
    found, initial = from_record(result.arrays), from_record(app.initial())
    by_kind = {kind: found[name] for name, kind in app.kinds.items()}
    for name, kind in app.kinds.items():
        assert found[name].dtype == initial[name].dtype, (name, app)
        if kind in EXACT:
            assert found[name].tobytes() == initial[name].tobytes(), (name, app)
        else:
            close = 1e-5 if app.dtype == "float32" else 1e-11
            np.testing.assert_allclose(found[name], expected[name], close, close, err_msg=str(app))
    np.testing.assert_array_equal(by_kind.get("tied", by_kind["weight"]), by_kind["weight"])


def small_app(change, records):
    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg, context):
        given = from_record(msg.content["arrays"])
        arrays = ArrayRecord({name: Array(one + change[name]) for name, one in given.items()})
        metrics = {name: MetricRecord(values) for name, values in records.items()}
        return Message(RecordDict({"arrays": arrays, **metrics}), reply_to=msg)

    return app


@pytest.mark.slow
def test_arrays_that_begin_equal_and_stay_close_are_not_tied():
    steps = {"w": np.float32(1), "a.weight": np.float16(2**-9), "b.weight": np.float16(2**-10)}
    first = {name: np.ones(30_000 if name == "w" else 16, one.dtype) for name, one in steps.items()}
    arrays = ArrayRecord({name: Array(one) for name, one in first.items()})
    app = small_app(steps, {"metrics": {"num-examples": 1}})
    with peers(4) as hosts:
        strategy = Gossip("complete", fraction_evaluate=0.0, peer_timeout=60.0)
        found = from_record(play(strategy, app, 4, 4, arrays, grid=over_grpc(hosts)).arrays)
    for name, step in steps.items():
        np.testing.assert_array_equal(found[name], first[name] + 4 * step)


@pytest.mark.parametrize("first", ["metrics", "train"])
def test_aggregation_functions_get_the_records_as_they_were_sent(first):
    def aggregated(records, key):
        (one, _) = records
        assert {name: dict(values) for name, values in one.metric_records.items()} == sent
        return MetricRecord({"a": one["extra"]["acc"]})

    sent = {first: {"num-examples": 1}, "extra": {"acc": 0.5}}
    strategy = Gossip(fraction_evaluate=0.0, train_metrics_aggr_fn=aggregated)
    result = play(
        strategy, small_app({"w": 1.0}, sent), 2, 1, ArrayRecord({"w": Array(np.ones(2))})
    )
    assert dict(result.train_metrics_clientapp[1]) == {"a": 0.5}
