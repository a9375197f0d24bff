"""A small version of ``benchmarks/edge_clock.py``."""

from __future__ import annotations

import pytest

import edge_clock


@pytest.fixture(autouse=True)
def _runs(tmp_path, monkeypatch):
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))


@pytest.mark.slow
@pytest.mark.usefixtures("initial_from_server")  # as without leases
def test_the_simulated_times_are_near_those_of_real_supernodes():
    """The real times are of the default setting without leases; a message took 10.6 s."""
    real = {"FedAvg": 318.3, "Gossip": 102.5, "Teleportation": 114.6}
    # A tenth of the model on a tenth of the rates takes the same time.
    setting = edge_clock.Setting(parameters=150_000, rate=1.6, server_rate=1.2)
    simulated = edge_clock.simulate(setting, message_s=10.6)
    assert simulated == pytest.approx(real, rel=0.15)
