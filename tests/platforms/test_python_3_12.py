"""Python 3.12 begins with frozen objects in its garbage collector."""

from __future__ import annotations

from functools import partial
from unittest.mock import Mock

import pytest
from flwr.clientapp import ClientApp

from flwr_gossip.server_free.simulation import InProcessGrid, in_process
from flwr_gossip.server_free.support import garbage


@pytest.mark.slow
@pytest.mark.parametrize(("frozen", "calls"), [(0, 1), (375, 1), (5000, 0)])
def test_the_grid_freezes_objects_unless_the_program_has(
    frozen: int, calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    garbage.gc.collect()  # closes the grids that other tests have dropped
    collector = Mock(get_freeze_count=lambda: frozen)
    monkeypatch.setattr(garbage, "gc", collector)
    # Another object has a count of its own, so grids that are still open do not matter.
    monkeypatch.setattr(in_process, "_change_process", partial(in_process._change_process))
    with InProcessGrid(ClientApp(), 1):
        assert collector.freeze.call_count == calls
    assert collector.unfreeze.call_count == calls
