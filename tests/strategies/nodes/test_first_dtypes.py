"""A run takes the wider floats of its first training, as FedAvg does, or stops."""

from collections import Counter

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.clientapp.mod import LocalDpMod
from flwr.serverapp.strategy import FedAvg, FedAvgM

from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.arrays.layouts import check_wider
from flwr_gossip.server_free.arrays.models import signature
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.strategies import Gossip, Teleportation, serverless

from ...addons.bridge.test_reply_forms import NODES, QUIET, app_of, final, grid_of

pytestmark = pytest.mark.usefixtures("early_parts")

SLOW = pytest.mark.slow
HALF = {"w": np.ones(20_000, "f2"), "head": np.full(2, 3, "f2"), "ids": np.arange(3)}
STEP = np.float32(1e-4)  # a tenth of the gap between two float16 numbers near 1


class Own(FedAvg):
    def aggregate_train(self, server_round, replies):
        arrays, metrics = super().aggregate_train(server_round, replies)
        arrays.to_numpy_ndarrays()
        return arrays, metrics


def fine_tuning(given, node, round, state):
    return given | {name: given[name].astype("f4") + STEP * (1 + node) for name in ("w", "head")}


def as_float32(model):
    return model | {name: model[name].astype("f4") for name in ("w", "head")}


RUNS = {
    "serverless": lambda: serverless(FedAvg(**QUIET)),
    "directed": lambda: serverless(Own(**QUIET)),
    "codec": lambda: serverless(Own(**QUIET), codec="update:int8"),
    "optimizer": lambda: serverless(FedAvgM(server_momentum=0.5, **QUIET)),
    "strategy": lambda: Gossip("ring", strategy=FedAvg(**QUIET)),
    "teleportation": lambda: Teleportation(2, "ring", seed=1, rounds_per_message=4, **QUIET),
    "momentum": lambda: Gossip("ring", momentum=0.5, rounds_per_message=4, **QUIET),
    "tracking": lambda: Gossip("ring", algorithm="gradient-tracking", **QUIET),
    "choco": lambda: Gossip("ring", codec="choco:block-int8", **QUIET),
    "private": lambda: Gossip("ring", private=["head"], **QUIET),
    "robust": lambda: Gossip("complete", robust=1, **QUIET),
}
ON_PEERS = ["serverless", "codec", "optimizer", "teleportation", "momentum", "tracking"]


@pytest.mark.parametrize(
    ("name", "deployed"),
    [
        *((name, False) for name in RUNS),
        *(pytest.param(name, True, marks=SLOW) for name in ON_PEERS),
    ],
)
def test_a_run_trains_as_if_the_wider_dtype_had_been_given(name, deployed):
    calls = Counter()

    def update(given, node, round, state):
        calls[node, round] += 1
        return fine_tuning(given, node, round, state)

    with grid_of(app_of(update), deployed) as grid:
        result = RUNS[name]().start(grid, to_record(HALF), 4)
    assert (set(calls.values()), result.failures, result.missing_models) == ({1}, {}, [])
    right = final(RUNS[name](), fine_tuning, as_float32(HALF))
    assert signature(from_record(result.arrays)) == signature(right)
    for key, array in from_record(result.arrays).items():
        np.testing.assert_allclose(array, right[key], atol=STEP / 20)


def test_each_array_gets_the_widest_dtype_of_any_node():
    def update(given, node, round, state):
        return given | {"w": given["w"].astype("f8" if node == 2 else "f4") + STEP}

    found = final(serverless(FedAvg(**QUIET)), update, HALF)
    assert [array.dtype.name for array in found.values()] == ["float64", "float16", "int64"]
    assert found["w"] == pytest.approx(1 + 4 * STEP, abs=1e-6)


def test_gossip_leaves_float32_if_that_would_lose_the_update():
    def update(given, node, round, state):
        return {"w": given["w"].astype("f8") + 1e-9}

    found = final(Gossip("ring", **QUIET), update, {"w": np.ones(3, "f4")})
    assert found["w"] == pytest.approx(1 + 4e-9, abs=1e-12)


def test_a_number_that_hardly_changes_at_one_node_is_no_reason_to_leave_float32():
    def update(given, node, round, state):
        return {"w": given["w"] + np.full(9, 0.1), "bias": given["bias"] + np.full(1, 1e-9 * node)}

    initial = {"w": np.ones(9, "f4"), "bias": np.ones(1, "f4")}
    assert signature(final(Gossip("ring", **QUIET), update, initial)) == signature(initial)


def test_a_resumed_run_keeps_the_wider_dtype(tmp_path):
    with grid_of(app_of(fine_tuning)) as grid:
        serverless(FedAvg(**QUIET), checkpoint=tmp_path).start(grid, to_record(HALF), 2)
        result = serverless(FedAvg(**QUIET), resume=tmp_path).start(grid, to_record(HALF), 4)
    right = final(FedAvg(**QUIET), fine_tuning, HALF)
    np.testing.assert_allclose(from_record(result.arrays)["w"], right["w"], atol=STEP / 20)


@pytest.mark.parametrize(
    ("options", "is_wide"),
    [
        ({"secure": True}, lambda node, round: True),
        ({"secure": True}, lambda node, round: node == 1),
        ({"overlap": True}, lambda node, round: True),
        ({"topology": "ring"}, lambda node, round: round > 1),
    ],
    ids=["secure", "secure, one node", "overlap", "later on a ring"],
)
def test_a_run_that_cannot_take_the_dtype_stops(options, is_wide):
    def update(given, node, round, state):
        return fine_tuning(given, node, round, state) if is_wide(node, round) else given

    with pytest.raises(
        ModelError, match=r"returns 'w' and 'head' in float32.*initial arrays as float32"
    ):
        final(serverless(FedAvg(**QUIET), **options), update, HALF)


@pytest.mark.parametrize(
    ("strategy", "value"),
    [(serverless(FedAvg(**QUIET)), np.nan), (Gossip("complete", robust=1, **QUIET), 1 + STEP)],
    ids=["diverged", "robust"],
)
def test_a_faulty_node_with_wider_floats_only_fails(strategy, value):
    def update(given, node, round, state):
        return given | {"w": np.full(20_000, value, "f4") if node == 1 else given["w"]}

    with grid_of(app_of(update)) as grid:
        result = strategy.start(grid, to_record(HALF), 2)
    assert list(result.failures) == [1]
    assert signature(from_record(result.arrays)) == signature(HALF)


def test_the_noise_of_a_reply_that_is_kept_for_the_restart_counts():
    def epsilons(initial):
        app = ClientApp(mods=[gossip_mod, LocalDpMod(1.0, 1.0, 5.0, 1e-5)])

        @app.train()
        def train(msg, context):
            arrays = to_record({"w": msg.content["arrays"]["w"].numpy().astype("f4") + STEP})
            metrics = MetricRecord({"num-examples": 1})
            return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

        with grid_of(app) as grid:
            result = serverless(FedAvg(**QUIET)).start(grid, to_record({"w": initial}), 2)
        assert from_record(result.arrays)["w"].dtype != np.float16
        return [result.privacy[node].epsilon["LocalDpMod"] for node in range(NODES)]

    spent = epsilons(np.ones(3, "f2"))
    assert np.isfinite(spent).all() and spent == epsilons(np.ones(3, "f8"))


@pytest.mark.parametrize(
    "dtypes", [{"x": "float32"}, {"w": "float16"}, {"w": "O"}, {"ids": "float64"}]
)
def test_a_report_of_impossible_dtypes_is_refused(dtypes):
    with pytest.raises(ValueError, match="is narrower than"):
        check_wider(dtypes, signature(HALF))
