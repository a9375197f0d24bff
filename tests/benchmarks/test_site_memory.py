"""A small version of ``benchmarks/site_memory.py``, with peers that have little room."""

import sys
from functools import partial

import pytest

import site_memory

PARAMETERS = 24 * 30_000


@pytest.mark.slow
@pytest.mark.usefixtures("equal_lines")
@pytest.mark.skipif(sys.platform != "linux", reason="reads the memory from /proc")
@pytest.mark.parametrize(
    "topology, weighting, start", [("complete", "examples", 2), ("ring", "equal", 1)]
)
def test_a_peer_holds_four_models_and_the_start_of_its_order(
    monkeypatch, topology, weighting, start
):
    """A repeated order begins with the trained model, and with its average if that was stored."""
    limit = {"max_bytes": int((4.1 + start) * 4 * PARAMETERS)}
    monkeypatch.setattr(site_memory, "Machine", partial(site_memory.Machine, options=limit))
    models = site_memory.measure(topology, PARAMETERS, weighting=weighting)  # raises after a fault
    assert (models.max(axis=0) > 2).all()
