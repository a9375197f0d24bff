"""Run some scenarios of ``tests/stress/faults.py``, with one seed each.

The stress test runs all scenarios with many seeds. For those left out here, the components that
they hit have tests of their own.
"""

from __future__ import annotations

import pytest

from support.fault_runs import run
from support.fault_scenarios import SCENARIOS

pytestmark = pytest.mark.slow

BY_NAME = {one.name: one for one in SCENARIOS}
LIMITS = {"deadline_s": 20.0, "struck_s": 2.5, "limit_s": 240.0}
"""A healthy process may get no processor time for seconds. Only nodes with a fault get a short
limit."""


@pytest.mark.parametrize(
    "name",
    [
        "client killed after it trained, before it published",
        "client killed during a transfer",
        "peer killed and restarted without its models",
        "a node and all its neighbours killed",
        "peer accepts connections but never answers",
        "Teleportation, k = 1: its holder killed",
    ],
)
def test_the_survivors_have_the_numbers_of_the_reference(name: str) -> None:
    assert run(BY_NAME[name], seed=1, **LIMITS).problems == ()


@pytest.mark.parametrize(
    "name", ["one bit flipped, once", "clocks of clients and peers a day apart"]
)
def test_a_harmless_fault_costs_no_model(name: str) -> None:
    assert run(BY_NAME[name], seed=1, **LIMITS | {"struck_s": None}).problems == ()


@pytest.mark.parametrize(
    "name", ["machine killed, back after 1 s", "two machines killed, one after the other"]
)
def test_dead_machines_are_noticed_without_error_replies_from_flower(name: str) -> None:
    """Flower 1.43 and later send none for nodes that are offline."""
    assert run(BY_NAME[name], seed=2, error_replies=False, **LIMITS).problems == ()


def test_a_node_whose_reply_is_always_cut_is_given_up_before_the_timeout() -> None:
    """With this seed, the node that is hit has to send the final model."""
    assert run(BY_NAME["half a model sent, always"], seed=3, **LIMITS).problems == ()
