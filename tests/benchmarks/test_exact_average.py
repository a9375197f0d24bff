"""Small versions of ``benchmarks/exact_average.py``."""

from __future__ import annotations

import pytest

import exact_average
from flwr_gossip.server_free.simulation import Network


def test_many_nodes_with_a_small_model_send_two_models() -> None:
    mean, most = exact_average.models_sent(20, 100_000)
    assert mean == pytest.approx(2 * 19 / 20, rel=1e-3)
    assert mean < most < exact_average.models_sent_before(20, 100_000) == 19


@pytest.mark.slow
def test_all_sides_are_timed() -> None:
    # A model takes 1 s to upload. In parts, each of four nodes sends 1.5, and one the mean.
    network = Network(upload_bytes_per_s=exact_average.MODEL_BYTES, server_bytes_per_s=1e12)
    times = [
        exact_average.simulated_s(network, 4, 4, 2, **side)
        for side in ({"has_server": True}, {}, {"reads_mean": False})
    ]
    assert times == pytest.approx([2 * 2, 2 * 3.5, 2 * 2.5 + 1], abs=0.02)
