"""A small version of ``benchmarks/time_to_accuracy.py``, without SuperNodes."""

from __future__ import annotations

import json

import pytest

import time_to_accuracy
from flwr_gossip.server_free.simulation.app_folder import run_flower_app


@pytest.mark.slow
def test_the_app_learns_alike_with_all_methods(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "runs"))
    time_to_accuracy.write_data(tmp_path, nodes=4)
    config = f"folder='{tmp_path}' num-nodes=4 width=200 rounds=30"
    run_flower_app(time_to_accuracy.APP, 4, [config])
    results = json.loads((tmp_path / "results.json").read_text())
    accuracy = {method: one["accuracy"] for method, one in results.items()}
    assert accuracy["FedAvg"] > 0.2  # twice that of guessing
    assert accuracy["none"] == pytest.approx(accuracy["FedAvg"], abs=0.002)
    assert accuracy["update:int4"] == pytest.approx(accuracy["FedAvg"], abs=0.01)


@pytest.mark.parametrize(
    ("seconds", "accuracy", "misses"),
    [(99.0, 0.495, False), (101.0, 0.5, True), (99.0, 0.48, True)],
)
def test_the_aim_needs_the_time_and_the_accuracy(seconds, accuracy, misses):
    results = {
        "FedAvg": {"seconds": 1000.0, "accuracy": 0.5},
        "update:int4": {"seconds": seconds, "accuracy": accuracy},
    }
    assert time_to_accuracy.misses_aim(results) is misses
