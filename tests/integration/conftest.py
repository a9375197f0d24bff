"""The SuperLink that the tests of Flower's simulation share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from support.local_flower import SuperLink, simulation_superlink


@pytest.fixture(scope="session")
def simulation() -> Iterator[Callable[[int], SuperLink]]:
    """A function that returns the SuperLink, set to simulate the given number of nodes."""
    with simulation_superlink(1) as link:
        yield lambda num_nodes: replace(link, num_supernodes=num_nodes)
