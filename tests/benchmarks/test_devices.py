"""A small version of ``benchmarks/device_race.py``."""

import logging

import pytest

import device_race


@pytest.mark.slow
def test_a_server_and_for_devices_reach_a_low_target(monkeypatch, caplog):
    caplog.set_level(logging.INFO, logger="flwr")  # restores the level, which the race changes
    monkeypatch.setitem(device_race.TARGETS, "digits", 0.3)
    for method in ("FedAvg", "for_devices"):
        found = device_race.arrival(method, "digits", 0.3, device_race.Setting(0.4, 8), "home", 0)
        assert 1 < found.rounds < found.seconds < 5 * found.rounds < 100
