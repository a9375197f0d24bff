"""A small version of ``benchmarks/overlap.py``, with data loaders that fork during transfers."""

from __future__ import annotations

import numpy as np
import pytest

import overlap
from support import reference
from support.apps import to_vector

PARAMETERS, ROUNDS = 250_000, 4


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_forks_cost_no_model_and_no_transfer_starts_again(monkeypatch):
    monkeypatch.setattr(overlap, "NODES", 2)
    timed = overlap.measure(overlap.Case("complete", 1.0, forks=True), True, PARAMETERS, 1, ROUNDS)
    final_model = 4 * PARAMETERS  # the ServerApp gets it from a peer, over the same line
    assert timed.sent - final_model < 1.02 * timed.result.traffic.bytes_between_clients
    x0 = np.random.default_rng(0).normal(size=PARAMETERS)
    z = reference.overlap(timed.result.plan, x0, lambda s, node, _: 0.9 * s + node, ROUNDS)
    np.testing.assert_allclose(to_vector(timed.result.arrays), z[0], atol=1e-5)
