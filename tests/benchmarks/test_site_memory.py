"""A small version of ``benchmarks/site_memory.py``, with peers that have little room."""

import sys
from functools import partial

import pytest

import site_memory

PARAMETERS = 24 * 30_000


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
@pytest.mark.skipif(sys.platform != "linux", reason="reads the memory from /proc")
@pytest.mark.parametrize("topology, weighting", [("complete", "examples"), ("ring", "equal")])
def test_a_peer_needs_room_for_five_models(monkeypatch, topology, weighting):
    """Without a checkpoint, one of them is the model from which an order would be repeated."""
    limit = {"max_bytes": int(5.1 * 4 * PARAMETERS)}
    monkeypatch.setattr(site_memory, "Machine", partial(site_memory.Machine, options=limit))
    models = site_memory.measure(topology, PARAMETERS, weighting=weighting)  # raises after a fault
    assert (models.max(axis=0) > 2).all()
