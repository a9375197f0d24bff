"""FedScale's traces become files that the simulation reads, in its units."""

from __future__ import annotations

import pickle
import sys
from math import inf
from pathlib import Path

import numpy as np
import pytest
from fedscale import main

from flwr_gossip.server_free.simulation import read_availability, read_network


@pytest.mark.slow
def test_speeds_and_intervals_are_converted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    devices = {k: {"computation": np.float32(20 * k), "communication": 1024.0 * k} for k in (1, 2)}
    traces = {
        7: {"active": [0, 50, 40], "inactive": [10, 120, 60], "finish_time": 100},
        9: {"active": [], "inactive": [], "finish_time": 100},
    }
    (folder := tmp_path / "device_info").mkdir()
    (folder / "client_device_capacity").write_bytes(pickle.dumps(devices))
    (folder / "client_behave_trace").write_bytes(pickle.dumps(traces))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["fedscale.py", "device_info", "--seconds", "200"])
    main()

    trace = read_availability("availability.csv")
    network = read_network("network.csv", compute_per="example", availability=trace)
    nodes = np.array([0, 1, 999])
    assert network.compute(nodes, 1) == pytest.approx([0.06, 0.12, 0.12])
    assert network.rates(nodes)[0].tolist() == [131_072, 262_144, 262_144]
    for time, online, until in ((5, True, 10), (10, False, 40), (45, True, 110), (150, True, 200)):
        states, times = trace.online(nodes[:2], time)
        assert (states.tolist(), times.tolist()) == ([online, False], [until, inf])
