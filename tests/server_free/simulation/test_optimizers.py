"""Where momentum buffers lie between rounds."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from flwr_gossip.server_free.simulation.vectorized.sgd import Momenta

pytestmark = pytest.mark.slow  # needs torch


def visit(momenta: Momenta, owners: list[int]) -> list[float]:
    """Add 1 to some buffers, and return what they were."""
    with momenta.rows(np.array(owners)) as rows:
        before: list[float] = rows[:, 0].tolist()
        rows += 1
    return before


@pytest.mark.parametrize("at_first", [1, 10])
def test_a_buffer_waits_for_its_owner(at_first: int) -> None:
    momenta = Momenta(10, torch.zeros(at_first, 4))
    assert visit(momenta, [7, 3, 9]) == [0, 0, 0]
    assert visit(momenta, [3, 0, 7]) == [1, 0, 1]
    assert visit(momenta, [0, 9, 7, 3, 1]) == [1, 1, 2, 2, 0]


def test_memory_is_that_of_the_nodes_seen() -> None:
    momenta = Momenta(1000, torch.zeros(1, 4))
    for first in range(0, 40, 4):
        visit(momenta, list(range(first, first + 4)))
    assert 40 <= len(momenta._rows) <= 80
