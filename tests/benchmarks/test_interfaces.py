"""``benchmarks/interfaces.py`` has every command, and a few of its cheap rows work."""

import pytest

import flwr_gossip.strategies
import interfaces
from flwr_gossip.server_free import simulation
from flwr_gossip.tools.cli.app import app

pytestmark = pytest.mark.slow

SCENARIOS = {name: scenario for scenario in interfaces.SCENARIOS for name in scenario.names}


def test_no_command_is_missing():
    assert {command.name for command in app.registered_commands} <= SCENARIOS.keys()


def test_no_function_of_the_strategies_or_the_simulations_is_missing():
    public = {*flwr_gossip.strategies.__all__, *simulation.__all__}
    assert {name for name in public if name.islower()} <= SCENARIOS.keys()


def test_a_strategy_stands_beside_fedavg():
    ((_, line),) = interfaces.lines_of(SCENARIOS["Teleportation"], is_quick=True)
    assert line.startswith("| `Teleportation` | 16 nodes |")
    assert "| FedAvg |" in line


def test_a_large_input_without_a_counterpart_in_flower_stands_beside_the_small_one():
    (_, small), (_, large) = interfaces.lines_of(SCENARIOS["from_spec"], is_quick=False)
    assert large.split(" | ")[4:7] == ["the small input", *small.split(" | ")[2:4]]


def test_the_cpu_time_of_a_command_is_counted():
    (row,) = interfaces.rows_of(SCENARIOS["convert"], 2).values()
    assert row.time.cpu_s > 0
