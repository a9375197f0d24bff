"""Test the collector of the devices' states, and the description of a network."""

from __future__ import annotations

from math import inf

import numpy as np
import pytest

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.runs.rows import parse_row, to_line
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.simulation.network.availability import OnlineTrace
from flwr_gossip.server_free.simulation.network.description import described
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.timeline import Timeline


def mean_shares(row):
    return {state: np.mean(shares) for state, shares in row.shares.items()}


def test_overlapping_states_count_once_and_absence_comes_from_the_network():
    network = Network(availability=OnlineTrace({0: [(0, 8)]}))
    states = DeviceStates(1, network.online)
    for state, start, end in [("training", 2, 4), ("transfer", 0, 5), ("transfer", 1, 5)]:
        states.add(0, state, start, end)
    row = states.row(10.0)
    assert parse_row(to_line(row).encode(), "") == row
    names, lengths = zip(*row.typical[0], strict=True)
    assert names == ("transfer", "training", "transfer", "waiting", "absent")
    assert np.divide(lengths, sum(lengths)) == pytest.approx([0.2, 0.2, 0.1, 0.3, 0.2], abs=0.005)


def test_rounds_shorter_than_the_resolution_keep_their_shares():
    states = DeviceStates(1)
    for round in range(4096):
        states.add(0, "training", round, round + 0.25)
    assert mean_shares(states.row(4096.0))["training"] == pytest.approx(0.25, abs=0.04)


def test_a_timeline_gives_its_training_transfers_and_waiting():
    network = Network(compute_s=[1, 3], upload_bytes_per_s=100)
    timeline = Timeline(network, Plan(topologies.complete(2), AllActive(2), num_rounds=1), 100)
    timeline.states = DeviceStates(2)
    timeline.play(1)
    row = timeline.states.row(timeline.finish().seconds)
    assert row.simulated_seconds == 4
    assert [name for name, _ in row.typical[0]] == ["training", "waiting", "transfer"]
    expected = {"training": 4 / 8, "transfer": 2 / 8, "waiting": 2 / 8, "absent": 0}
    assert mean_shares(row) == pytest.approx(expected, abs=0.01)


@pytest.mark.slow
def test_the_row_of_many_devices_is_small_and_has_the_slowest():
    states = DeviceStates(10_000)
    for node in range(10_000):
        states.add(node, "training", 0.0, 2.0 if node in (5, 77, 4000, 9999) else 1.0)
    row = states.row(2.0)
    assert set(row.slowest) == {5, 77, 4000, 9999}
    assert len(row.typical) == 12
    assert len(to_line(row)) < 10_000


def test_descriptions_differ_if_tables_or_traces_do():
    def network(speeds, until):
        return described(Network(compute_s=speeds, availability=OnlineTrace({0: [(0, until)]})))

    assert network([1, 2], inf) == network([1, 2], inf)
    assert network([1, 2], inf) != network([2, 1], inf)
    assert network([1, 2], inf) != network([1, 2], 5)
