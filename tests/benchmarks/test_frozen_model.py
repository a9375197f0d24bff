"""A small version of ``benchmarks/frozen_model.py``."""

import sys

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord

import frozen_model


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads the memory from /proc")
def test_both_sides_train_the_same_model_and_count_their_bytes():
    rng = np.random.default_rng(0)
    shapes = {"weight": (200, 250), "bias": (250,)}
    initial = ArrayRecord({n: Array(rng.random(s, dtype=np.float32)) for n, s in shapes.items()})
    fedavg, gossip = (frozen_model.measure(initial, server, 4, 2) for server in (True, False))
    for run in (fedavg, gossip):
        assert run.trained_change == pytest.approx(2 * 0.015, abs=1e-6)
    assert gossip.frozen_change == 0
    assert fedavg.through_server == pytest.approx(2 * 2 * 4 * initial.count_bytes(), rel=0.01)
    assert fedavg.between_clients == 0 < gossip.between_clients
    assert frozen_model.table_of(fedavg, gossip).row_count == 5
    assert gossip.between_clients <= 1.05 * gossip.trained_alone
