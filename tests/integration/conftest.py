"""The SuperLinks and SuperNodes that tests share.

The servers of Flower and Ray poll all the time, so if many of them slow each other down, they also
use more processor time. Each file that starts some therefore names one of three ``xdist_group``s,
whose tests run one after another: "supernodes", "simulation" and "sites". Shared servers
start when a test first asks for them, and end with its group.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import cache

import pytest

from integration.cases import SHARED_NODES
from support.local_flower import SuperLink, simulation_superlink, superlink, supernodes

_servers = ExitStack()


@cache
def _simulation() -> SuperLink:
    _servers.callback(_simulation.cache_clear)
    return _servers.enter_context(simulation_superlink(1))


@cache
def _deployment() -> SuperLink:
    _servers.callback(_deployment.cache_clear)
    with ExitStack() as stack:
        link = stack.enter_context(superlink())
        stack.enter_context(supernodes(link, SHARED_NODES, peers=True))
        _servers.push(stack.pop_all())
    return link


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    group = item.get_closest_marker("xdist_group")
    if nextitem is None or nextitem.get_closest_marker("xdist_group") != group:
        _servers.close()


@pytest.fixture(scope="session", autouse=True)
def _no_servers_after_an_interrupt() -> Iterator[None]:
    with _servers:
        yield


@pytest.fixture(scope="session")
def simulation() -> Callable[[int], SuperLink]:
    """A function that returns the SuperLink, set to simulate the given number of nodes."""
    return lambda num_nodes: replace(_simulation(), num_supernodes=num_nodes)


@pytest.fixture(scope="module")
def deployment() -> SuperLink:
    """A SuperLink with ``SHARED_NODES`` SuperNodes and their peers, which no test may end."""
    return _deployment()
