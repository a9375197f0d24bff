"""The ServerApp checks each field of a report against the request."""

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, RecordDict
from msgspec.structs import replace

from flwr_gossip.server_free.arrays.models import TensorSpec
from flwr_gossip.server_free.arrays.sketches import sent_buckets
from flwr_gossip.server_free.errors import ModError, PlanError
from flwr_gossip.server_free.messages import StaleModel
from flwr_gossip.server_free.messages.requests import Mix
from flwr_gossip.strategies.nodes.replies import allowed_keys_of, per_round, read_reply
from support.apps import SIZE, initial, to_record
from support.scripted_nodes import NODES, ROUNDS, report, request_to


def test_a_reply_needs_a_report():
    with pytest.raises(ModError, match="has no report"):
        read_reply(request_to(1), RecordDict())


@pytest.mark.parametrize(
    ("field", "value", "reason"),
    [
        ("rounds", [ROUNDS + 1], "more than was asked"),
        ("rounds", [1, 1], "not ascending"),
        ("failed_rounds", {0: "no data"}, "more than was asked"),
        ("evaluated", [2], "more than was asked"),
        ("averaged", [0], "more than was asked"),
        ("sketches", {3: b""}, "more than was asked"),
        ("mixer_metrics", {1: {}}, "more than was asked"),
        ("secure_sums", {1: {"members": [1]}}, "more than was asked"),
        ("probed", {"reached": [NODES]}, "it probed nodes"),
        ("probed", {"reached": [1]}, "it probed nodes"),
        ("relayed", {NODES: 1}, "a route to node 4"),
        ("is_relayed", {NODES: True}, "a route to node 4"),
        ("indirect", [NODES], "a route to node 4"),
        ("measured", {"links": {NODES: [1, 0.5]}}, "a link to node 4"),
        ("measured", {"rates": {NODES: 1.0}}, "a link to node 4"),
        ("measured", {"peak_rates": {NODES: 1.0}}, "a link to node 4"),
        ("stale_models", [StaleModel(2, 2, 0, 1, 3)], "is impossible"),
        ("returned", [("x", "x")], "no further array"),
        ("form", ("arrays", [("w", "float32", [2**60], 8)]), "impossible shape"),
        ("shapes", [TensorSpec("w", (2**60,), "float32")], "impossible shape"),
        ("train_records", {1: {"m": ("metrics", {"loss": 2**63})}}, "64 bits"),
        ("evaluate_records", {1: {"m": ("metrics", {"loss": [2**63]})}}, "64 bits"),
    ],
)
def test_an_impossible_field_is_refused(field, value, reason):
    with pytest.raises(PlanError, match=f"report of node 1: .*{reason}"):
        read_reply(request_to(1), report(**{field: value}))


@pytest.mark.parametrize("summed", [{"members": [NODES]}, {}, {"members": [1], "skipped": "late"}])
def test_a_sum_has_either_members_of_the_run_or_a_reason(summed):
    request = request_to(1)
    asked = {**allowed_keys_of(request), "secure_sums": [1]}
    read_reply(request, report(secure_sums={1: {"members": [0, 1]}}), asked)
    with pytest.raises(PlanError, match="secure_sums"):
        read_reply(request, report(secure_sums={1: summed}), asked)


@pytest.mark.parametrize(
    ("extra", "value", "reason"), [(1, 0, "bytes, expected"), (0, np.nan, "NaN")]
)
def test_a_sketch_has_the_agreed_size_and_finite_values(extra, value, reason):
    request = request_to(1, mix=Mix(sketch=True))
    size = len(sent_buckets(request.run.model_bytes, request.run.options.seed))
    sketch = np.full(size + extra, value, "<f4").tobytes()
    with pytest.raises(PlanError, match=reason):
        read_reply(request, report(sketches={ROUNDS: sketch}))


def collected(arrays):
    content = report()
    content["arrays"] = arrays
    return read_reply(request_to(1, mix=Mix(collect=True)), content).model


@pytest.mark.parametrize(
    ("arrays", "reason"),
    [
        (initial("float64"), "other names, shapes or dtypes"),
        (to_record(np.full(SIZE, np.nan), "float32"), "NaN"),
        (ArrayRecord({"w": Array("float32", (2, 3), "numpy.ndarray", b"")}), "cannot be read"),
    ],
)
def test_an_invalid_model_is_refused(arrays, reason):
    with pytest.raises(PlanError, match=reason):
        collected(arrays)


def test_an_empty_record_is_no_model():
    assert collected(ArrayRecord()) is None
    assert list(collected(initial())) == list(initial())


@pytest.mark.parametrize("odd", [{2: 1.0}, {1: 2**63}])
def test_metrics_of_another_round_or_beyond_64_bits_are_refused(odd):
    with pytest.raises(PlanError, match="do not fit"):
        per_round([1], {}, {"loss": odd})


def test_a_traceback_is_cut_to_a_few_printable_lines():
    content = report(traceback=("\x1b" + "x" * 1000 + "\n") * 50)
    lines = read_reply(request_to(1), content).report.traceback.splitlines()
    assert len(lines) == 12
    assert all(line.isprintable() and len(line) < 400 for line in lines)


def test_an_invalid_number_of_examples_has_no_weight():
    reported = read_reply(request_to(1), report())
    sizes = [7, -1, np.nan, np.inf, "7"]
    assert [replace(reported, sizes=(one,)).examples for one in sizes] == [7, 0, 0, 0, 0]
