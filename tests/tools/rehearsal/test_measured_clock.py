"""Measured times on the clock, compared with small cases by hand and with a dense recursion."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.tools.rehearsal import measured_clock
from flwr_gossip.tools.rehearsal.measured_clock import MeasuredSpeed, MeasuredTimeline, OrderTimes


def gossip(spec: str, nodes: int) -> Plan:
    return Plan(from_spec(spec, nodes), AllActive(nodes), 100)


def orders_s(
    plan: Plan, speed: MeasuredSpeed, *lasts: int, every: int | None = None
) -> list[float]:
    """Return the seconds of the orders that end with these rounds."""
    timeline = MeasuredTimeline(plan, speed)
    return [sum(timeline.simulate_order(last, every).rounds_s) for last in lasts]


def test_a_slow_node_delays_its_neighbours_by_one_round_and_theirs_by_two() -> None:
    speed = MeasuredSpeed([1.0] * 5 + [3.0], [1.0] * 5 + [3.0], [0.0] * 6)
    played = [MeasuredTimeline(gossip("ring", 6), speed).simulate_order(last) for last in (3, 4)]
    assert played == [([3, 3, 3], 3), ([3, 3, 3, 3], 6)]


def test_transfers_start_when_both_nodes_have_finished_their_round() -> None:
    speed = MeasuredSpeed([1.0, 2.0], [1.0, 2.0], [0.0, 0.0], {(0, 1): 10.0, (1, 0): 20.0})
    timeline = MeasuredTimeline(gossip("ring", 2), speed)
    assert timeline.simulate_order(2) == ([2, 20 + 2], 2 + 10 + 1)
    # In a later order, the models of the round before it are there at once.
    assert timeline.simulate_order(3) == ([22], 11)


def test_the_first_round_of_an_order_and_evaluations_take_longer() -> None:
    plan, speed = gossip("alone", 1), MeasuredSpeed([5.0], [1.0], [100.0])
    assert orders_s(plan, speed, 3) == [7]
    assert orders_s(plan, speed, 5, every=2) == [209]
    assert orders_s(plan, speed, 2, 3, every=2) == [6, 105]


def test_only_with_private_layers_does_the_next_holder_wait_for_an_idle_node() -> None:
    plan = Plan(from_spec("alone", 1), Teleport(100, 1, seed=0), 4)
    speed = MeasuredSpeed([1.0] * 100, [1.0] * 100, [10.0] * 100)
    assert orders_s(plan, speed, 4, every=2) == [14]
    assert orders_s(plan, speed, 1, 4, every=2) == [11, 13]
    assert orders_s(plan, replace(speed, postpones=False), 4, every=2) == [34]
    assert orders_s(plan, replace(speed, sequential=True), 4, every=2) == [34]


def test_overlap_hides_a_training_behind_a_transfer_but_no_evaluation() -> None:
    plan = Gossip(overlap=True).plan(2, 9)
    speed = MeasuredSpeed([1.0] * 2, [1.0] * 2, [2.0] * 2, {(0, 1): 10.0, (1, 0): 10.0})
    assert MeasuredTimeline(plan, speed).simulate_order(4, 2).rounds_s == [1, 10, 12, 10]


def test_one_node_after_another_takes_the_sum() -> None:
    speed = MeasuredSpeed([1.0, 2.0, 3.0], [1.0, 2.0, 3.0], [0.0] * 3, sequential=True)
    assert orders_s(gossip("ring", 3), speed, 4) == [24]
    assert orders_s(Gossip(overlap=True).plan(3, 4), speed, 4) == [24]


def test_a_link_that_was_not_measured_is_as_slow_as_the_slower_line() -> None:
    links = {(0, 1): 1.0, (1, 2): 4.0, (2, 0): 1.0, (3, 2): 4.0, (2, 3): 1.0}
    speed = MeasuredSpeed([0.0] * 4, [0.0] * 4, [0.0] * 4, links)
    # Node 2 sends slowly, and 0 has shown that it receives fast.
    assert speed.transfer_s(np.array([2, 1]), np.array([0, 2])).tolist() == [4.0, 1.0]


@pytest.mark.parametrize("spec", ["ring", "one-peer-exponential", "complete", "directed-ring"])
def test_the_times_are_those_of_the_dense_matrices(spec: str) -> None:
    nodes, rounds, random = 7, 9, np.random.default_rng(3)
    plan, work = gossip(spec, nodes), random.uniform(1, 9, nodes)
    transfer = random.uniform(1, 9, (nodes, nodes))
    np.fill_diagonal(transfer, 0.0)
    links = {(r, h): transfer[r, h] for r in range(nodes) for h in range(nodes) if r != h}
    finish = work.copy()
    for t in range(1, rounds):
        reads = (plan.topology.matrix(t) > 0) | np.eye(nodes, dtype=bool)
        arrivals = np.maximum(finish[:, None], finish[None, :]) + transfer
        finish = np.where(reads, arrivals, 0.0).max(axis=1) + work
    speed = MeasuredSpeed(work, work, [0.0] * nodes, links)
    rounds_s, earliest_s = MeasuredTimeline(plan, speed).simulate_order(rounds)
    assert (earliest_s, sum(rounds_s)) == pytest.approx((finish.min(), finish.max()))


@pytest.mark.slow
@pytest.mark.parametrize("every", [None, 7, 100])
@pytest.mark.parametrize("strategy", [Gossip("ring"), Teleportation(4)])
def test_rounds_that_are_not_played_take_as_long_as_those_of_their_kind(
    strategy: Gossip | Teleportation, every: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measured_clock, "_MAX_SIMULATED", 30)
    plan, lasts = strategy.plan(4, 120), range(10, 121, 10)
    links = {(node, (node + 1) % 4): 1.0 for node in range(4)}
    speed = MeasuredSpeed([9.0] * 4, [2.0] * 4, [50.0] * 4, links)
    times = OrderTimes(plan, speed, every)
    found = [times.order_s(last - 9, last) for last in lasts]
    assert found == pytest.approx(orders_s(plan, speed, *lasts, every=every), rel=0.1)


def test_the_slow_first_turns_of_idle_nodes_are_not_charged_to_all_later_rounds(monkeypatch):
    monkeypatch.setattr(measured_clock, "_MAX_SIMULATED", 8)
    plan = Teleportation(4, "complete").plan(20, 100)
    speed = MeasuredSpeed([5.0] * 20, [2.0] * 20, [0.0] * 20)
    (played,) = orders_s(plan, speed, 100)
    assert OrderTimes(plan, speed, None).order_s(1, 100) == pytest.approx(played, rel=0.02)
