"""An invalid field in a reply is a failure that names node and field, and the run continues."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Message, MetricRecord

from flwr_gossip.server_free.messages import RECORD, MissingModel, StaleModel, missing_to_table
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from support.apps import play, quadratic_app
from support.message_fields import fields_of, set_fields

NODES, ROUNDS = 4, 4
MISSING = MissingModel(1, 0, 0, 2, 2, "silent", "no sign of life", "own model")


def tampered(change: Any, node: int = 1, strategy: Any = None) -> GossipResult:
    """Run with ``change`` done to the content of each report of ``node``."""

    class Grid(InProcessGrid):
        def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
            replies = list(super().pull_messages(message_ids))
            for reply in replies:
                record = reply.content.config_records[RECORD]
                if reply.metadata.src_node_id == 1000 + node and record["kind"] == "report":
                    change(reply.content)
            return replies

    strategy = strategy or Gossip("ring", fraction_evaluate=0.0)
    return play(strategy, quadratic_app(), NODES, ROUNDS, grid_type=Grid)


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("rounds", "1"), ("rounds", [1, 1]), ("rounds", [0]), ("rounds", [99])),
        *(
            ("missing_models", []),
            ("missing_models", "{"),
            ("missing_models", [[], [[1, 2]]]),
            ("missing_models", [[], [[1, 0, 0, 2, 2, "silent", 0, 0]]]),
            ("stale_models", [[1, 2]]),
            ("stale_models", [StaleModel(1, 1, 99, 1, 2)]),
            ("stale_models", [StaleModel(2, 0, 1, 1, 1)]),
        ),
        *(("probed", {"reached": [math.inf]}), ("probed", {"reached": [9]}), ("probed", [1])),
        *(("seconds", math.nan), ("seconds", math.inf), ("seconds", -1.0)),
        *(("bytes_fetched", -1), ("bytes_published", -1), ("relayed", {0: -1})),
        *(("measured", [1]), ("measured", {"links": {9: [1, 0.5]}})),
        *(("measured", {"rounds_s": [-1]}), ("measured", {"links": {2: [0, 0.5]}})),
        ("measured", {"links": {0: [2**64 - 1, 1]}}),
        ("privacy", {"x": []}),
        *(("odd_metrics", odd) for odd in ([], 7, {"loss": 1}, {"loss": {"x": 1.0}})),
        *(("odd_metrics", {"loss": {1: value}}) for value in ("high", {}, [[1.0]])),
        *(("sketches", {4: b"abc"}), ("sketches", {99: b""}), ("evaluated", [0])),
    ],
    ids=lambda value: str(value)[:40],
)
@pytest.mark.slow
def test_a_field_that_cannot_be_is_the_failure_of_its_node(field: str, value: Any) -> None:
    def change(content: Any) -> None:
        set_fields(content, **{field: value})

    result = tampered(change)
    assert list(result.failures) == [1]
    assert "the report of node 1" in result.failures[1][0] and field in result.failures[1][0]
    assert result.served_round == ROUNDS
    assert 1 not in result.served_slots
    assert sorted(result.train_metrics_clientapp) == [1, 2, 3, 4]


@pytest.mark.parametrize(
    "content",
    [b"", b"\xc1", b"\x07", b"\x81\x80\x00", b"\x81\xa1x" + b"\x91" * 100_000, "text", 7],
    ids=lambda content: repr(content)[:20],
)
@pytest.mark.slow
def test_a_report_that_cannot_be_decoded_is_the_failure_of_its_node(content: Any) -> None:
    result = tampered(lambda reply: reply[RECORD].update(fields=content))
    assert list(result.failures) == [1]
    assert "the report of node 1 is invalid" in result.failures[1][0]
    assert result.served_round == ROUNDS


@pytest.mark.parametrize("by_round", [{99: 1.0}, {1: 2**64 - 1}, {1: [1, 0.5]}])
@pytest.mark.slow
def test_metrics_that_cannot_be_are_noted_and_cost_nothing_else(by_round: Any) -> None:
    def change(content: Any) -> None:
        if fields_of(content).get("rounds") == [1]:
            set_fields(content, odd_metrics={"loss": by_round})

    result = tampered(change)
    assert list(result.failures) == [1]
    (reason,) = result.failures[1]
    assert reason.startswith("metrics of node 1: they do not fit its 1 completed rounds: ")
    losses = [metrics["loss"] for metrics in result.train_metrics_clientapp.values()]
    everybody, others = (np.average(n, weights=np.add(n, 1)) for n in ([0, 1, 2, 3], [0, 2, 3]))
    assert losses == pytest.approx([others + 1, everybody + 2, everybody + 3, everybody + 4])
    assert result.served_slots == (0, 1, 2, 3)


@pytest.mark.parametrize("column", [1.0, [1.0, 2.0, 3.0]])
def test_metrics_of_another_number_of_rounds(column: Any) -> None:
    def change(content: Any) -> None:
        content["metrics"] = MetricRecord({"loss": column})

    result = tampered(change)
    assert "they do not fit its 1 completed rounds" in result.failures[1][0]
    others = np.average([0, 2, 3], weights=[1, 3, 4])
    assert result.train_metrics_clientapp[ROUNDS]["loss"] == pytest.approx(others + ROUNDS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "model",
    [{"w": np.zeros(3)}, {"w": np.zeros((2, 3)), "b": np.array([0, 1, 2, math.nan])}],
    ids=["another", "another with NaN"],
)
def test_a_model_that_is_none_of_the_training_is_fetched_from_another_node(model: Any) -> None:
    def change(content: Any) -> None:
        if content.array_records:
            content["arrays"] = ArrayRecord({k: Array(a) for k, a in model.items()})

    result = tampered(change, node=0)
    assert "field 'arrays' in the report of node 0: a model with other" in result.failures[0][0]
    assert result.served_slots == (0, 1, 2, 3)


@pytest.mark.parametrize("data", [b"", b"PK\x03\x04", b"\x93NUMPY", b"0" * 100])
@pytest.mark.slow
def test_a_tensor_that_cannot_be_read_is_the_failure_of_its_node(data: bytes) -> None:
    def change(content: Any) -> None:
        if content.array_records:
            array = next(iter(content["arrays"].values()))
            odd = Array(dtype=array.dtype, shape=array.shape, stype=array.stype, data=data)
            content["arrays"] = ArrayRecord(dict.fromkeys(content["arrays"], odd))

    result = tampered(change, node=0)
    assert "field 'arrays' in the report of node 0: a tensor cannot be" in result.failures[0][0]
    assert result.served_slots == (0, 1, 2, 3)


def test_clipped_nodes_are_ignored_in_a_run_that_clips_nothing() -> None:
    strategy = Teleportation(2, "ring", fraction_evaluate=0.0)
    result = tampered(lambda content: set_fields(content, clipped=[1]), 3, strategy)
    assert (result.failures, result.clipped) == ({}, {})


def test_a_model_that_nobody_asked_for_is_ignored() -> None:
    def change(content: Any) -> None:
        if fields_of(content).get("rounds"):
            content["arrays"] = ArrayRecord({"w": Array(np.zeros(3))})

    result = tampered(change)
    assert (result.failures, result.served_slots) == ({}, (0, 1, 2, 3))


def test_metrics_of_earlier_rounds_stay_as_they_are() -> None:
    def change(content: Any) -> None:
        if fields_of(content).get("rounds") == [3]:
            set_fields(content, rounds=[1])

    result = tampered(change)
    assert "field 'rounds' in the report of node 1: [1] has more than" in result.failures[1][0]
    assert (
        result.train_metrics_clientapp[1]["loss"]
        == np.average([0, 1, 2, 3], weights=[1, 2, 3, 4]) + 1
    )


@pytest.mark.slow
@pytest.mark.parametrize("field", ["failure", "evaluation_failure"])
def test_a_reason_is_cut_to_one_printable_line(field: str) -> None:
    def change(content: Any) -> None:
        set_fields(content, **{field: "\x1b[2J\n" * 100_000})

    (reason, *_) = tampered(change).failures[1]
    assert reason.isprintable()
    assert len(reason) < 10_000


def test_losses_that_cannot_be_are_left_out(caplog: pytest.LogCaptureFixture) -> None:
    """The node may only have passed on what the holder of a model reported."""
    odd = [
        MissingModel(1, 0, 99, 2, 2, *"abc"),
        MissingModel(99, 0, 0, 2, 2, *"abc"),
        MissingModel(1, 0, 0, -1, 2, *"abc"),
        MissingModel(1, 0, 0, 2, NODES, *"abc"),
        MissingModel(1, NODES, 0, 2, 2, *"abc"),
        MissingModel(1, 0, 0, 2, 2, *"abc", untrained_slot=NODES),
        MissingModel(1, 0, 0, 2, 2, *"abc", used_node=NODES, used_round=1),
        MissingModel(1, 0, 0, 2, 2, *"abc", used_node=1, used_round=2),
        MissingModel(1, 0, 0, 2, 2, *"abc", used_node=1),
        MissingModel(1, 0, 0, 2, 2, *"abc", used_round=1),
    ]

    def change(content: Any) -> None:
        set_fields(content, missing_models=missing_to_table([MISSING, *odd]))

    with caplog.at_level(logging.WARNING, "flwr"):
        result = tampered(change)
    assert (result.missing_models, result.failures) == ([MISSING], {})
    assert "Skipped 10 invalid entries in node 1's missing models." in caplog.text
