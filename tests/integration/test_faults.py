"""Run some scenarios of ``benchmarks/faults.py``, with one seed each.

The benchmark runs all scenarios with many seeds. For those left out here, the components that they
hit have tests of their own.
"""

from __future__ import annotations

import pytest

from faults import run
from support.fault_scenarios import SCENARIOS, Scenario

CHOSEN = (
    "client killed before it trains",
    "client killed after it trained, before it published",
    "client killed during a transfer",
    "peer killed and restarted without its models",
    "machine killed, back after 1 s",
    "two machines killed, one after the other",
    "a node and all its neighbours killed",
    "peer accepts connections but never answers",
    "half a model sent, always",
    "one bit flipped, once",
    "clocks of clients and peers a day apart",
    "Teleportation, k = 1: its holder killed",
)

LIMITS = {"deadline_s": 20.0, "struck_s": 2.5, "limit_s": 240.0}
"""A healthy process may get no processor time for seconds. Only nodes with a fault get a short
limit."""
MACHINES_DOWN = ("machine killed", "two machines killed", "a node and all its neighbours killed")


@pytest.mark.parametrize(
    "scenario", [one for one in SCENARIOS if one.name in CHOSEN], ids=lambda one: one.name
)
@pytest.mark.slow
def test_the_survivors_have_the_numbers_of_the_reference(scenario: Scenario) -> None:
    assert run(scenario, seed=1, **LIMITS).problems == ()


@pytest.mark.parametrize(
    "scenario",
    [one for one in SCENARIOS if one.name in CHOSEN and one.name.startswith(MACHINES_DOWN)],
    ids=lambda one: one.name,
)
@pytest.mark.slow
def test_dead_machines_are_noticed_without_error_replies_from_flower(scenario: Scenario) -> None:
    """Flower 1.43 and later send none for nodes that are offline."""
    assert run(scenario, seed=2, error_replies=False, **LIMITS).problems == ()


@pytest.mark.slow
def test_a_node_whose_reply_is_always_cut_is_given_up_before_the_timeout() -> None:
    """With this seed, the node that is hit has to send the final model."""
    [scenario] = (one for one in SCENARIOS if one.name == "half a model sent, always")
    assert run(scenario, seed=3, **LIMITS).problems == ()


def test_the_chosen_scenarios_exist() -> None:
    assert {one.name for one in SCENARIOS} >= set(CHOSEN)
