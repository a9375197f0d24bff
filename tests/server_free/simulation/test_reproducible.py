"""Runs are reproducible bit for bit: in this process, in another, and whatever the chunks."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch

from flwr_gossip.server_free.simulation import LogNormal, Network, OnOff, simulate
from flwr_gossip.strategies import Gossip, Teleportation

pytestmark = pytest.mark.slow  # needs torch


def digests(*chunks: int | None) -> list[list[str]]:
    """Return the digests of four runs, once for each given size of chunks."""
    torch.set_num_threads(1)
    draw = np.random.default_rng(0)
    data = [(draw.normal(size=(m, 40)), draw.integers(0, 5, m)) for m in [6] * 3 + [12] * 18]
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(40, 33), torch.nn.ReLU(), torch.nn.Linear(33, 5))
    bad = Network(
        compute_s=LogNormal(1.0, 0.5),
        latency_s=0.05,
        upload_bytes_per_s=1e5,
        availability=OnOff(8.0, 3.0),
        loss_probability=0.1,
        seed=3,
    )

    def bits(strategy: Any, **settings: Any) -> str:
        result = simulate(
            model,
            torch.nn.functional.cross_entropy,
            data,
            strategy,
            num_rounds=14,
            learning_rate=0.1,
            momentum=0.9,
            batch_size=8,
            test_data=data[0],
            seed=5,
            **settings,
        )
        found = hashlib.sha256(result.models.numpy().tobytes())
        found.update(repr(result.history).encode())
        found.update(repr(sorted(result.nodes.items())).encode())
        found.update(b"".join(values.tobytes() for values in result.slot_metrics.values()))
        return found.hexdigest()

    runs = [
        partial(bits, strategy, **settings)
        for strategy in (Gossip("ring"), Teleportation(18, seed=1))
        for settings in ({}, {"network": bad, "peer_timeout": 2.0, "replan_every": 5})
    ]
    return [[run(chunk_nodes=size) for run in runs] for size in chunks]


def test_the_same_seed_gives_the_same_bits(request: pytest.FixtureRequest) -> None:
    request.addfinalizer(partial(torch.set_num_threads, torch.get_num_threads()))
    first, again, chunked = digests(None, None, 16)
    assert first == again == chunked
    assert len(set(first)) == 4
    environment = {**os.environ, "PYTHONHASHSEED": "random"}  # so not that of this process
    command = [sys.executable, __file__]
    done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=250)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == first


if __name__ == "__main__":
    print(*digests(None)[0])
