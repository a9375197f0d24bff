"""The aim of ``benchmarks/time_to_accuracy.py``."""

from __future__ import annotations

import pytest

import time_to_accuracy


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
