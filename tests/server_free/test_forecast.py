"""The forecast of a run, compared with small cases by hand and with a dense recursion."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest

from flwr_gossip.server_free.forecast import (
    Forecast,
    MeasuredSpeed,
    SiteForecast,
    fetches,
    finish_times,
    holders,
)
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.topologies import from_spec

SITE = SiteForecast("partition-id 0", 10.0, 3_000_000, 4_000_000, 0, 80_000_000)


def gossip(spec: str, nodes: int) -> Plan:
    return Plan(from_spec(spec, nodes), AllActive(nodes), 100)


def test_a_slow_node_delays_its_neighbours_by_one_round_and_theirs_by_two() -> None:
    plan = gossip("ring", 6)
    speed = MeasuredSpeed([1.0] * 5 + [3.0], [1.0] * 5 + [3.0], [0.0] * 6)
    assert finish_times(plan, speed, 1, 1) == {0: 1, 1: 1, 2: 1, 3: 1, 4: 1, 5: 3}
    assert finish_times(plan, speed, 1, 2) == {0: 4, 1: 2, 2: 2, 3: 2, 4: 4, 5: 6}
    assert finish_times(plan, speed, 1, 3) == {0: 7, 1: 5, 2: 3, 3: 5, 4: 7, 5: 9}


def test_transfers_start_when_both_nodes_have_finished_their_round() -> None:
    plan = gossip("ring", 2)
    speed = MeasuredSpeed([1.0, 2.0], [1.0, 2.0], [0.0, 0.0], {(0, 1): 10.0, (1, 0): 20.0})
    assert finish_times(plan, speed, 1, 2) == {0: 2 + 10 + 1, 1: 2 + 20 + 2}
    # In a later message, the models of the round before it are there at once.
    assert finish_times(plan, speed, 5, 5) == {0: 11, 1: 22}


def test_the_first_round_of_a_message_and_evaluations_take_longer() -> None:
    speed = MeasuredSpeed([5.0], [1.0], [100.0])
    plan = gossip("alone", 1)
    assert finish_times(plan, speed, 1, 3) == {0: 7}
    assert finish_times(plan, speed, 1, 5, evaluate_every=2) == {0: 209}
    assert finish_times(plan, speed, 3, 3, evaluate_every=2) == {0: 105}


def test_nobody_waits_for_the_evaluation_of_an_idle_node() -> None:
    plan = Plan(from_spec("alone", 1), Teleport(100, 1, seed=0), 4)
    speed = MeasuredSpeed([1.0] * 100, [1.0] * 100, [10.0] * 100)
    assert list(finish_times(plan, speed, 1, 4, evaluate_every=2).values()) == [11, 12, 13, 14]
    assert max(finish_times(plan, replace(speed, sequential=True), 1, 4, 2).values()) == 34


def test_with_private_layers_the_next_holder_waits_for_that_evaluation() -> None:
    plan = Plan(from_spec("alone", 1), Teleport(100, 1, seed=0), 4)
    speed = MeasuredSpeed([1.0] * 100, [1.0] * 100, [10.0] * 100, postpones=False)
    assert list(finish_times(plan, speed, 1, 4, evaluate_every=2).values()) == [11, 22, 33, 34]


def test_one_node_after_another_takes_the_sum() -> None:
    speed = MeasuredSpeed([1.0, 2.0, 3.0], [1.0, 2.0, 3.0], [0.0] * 3, sequential=True)
    assert max(finish_times(gossip("ring", 3), speed, 1, 4).values()) == 24


def test_a_link_that_was_not_measured_is_as_slow_as_the_slower_line() -> None:
    links = {(0, 1): 1.0, (1, 2): 4.0, (2, 0): 1.0, (3, 2): 4.0, (2, 3): 1.0}
    speed = MeasuredSpeed([0.0] * 4, [0.0] * 4, [0.0] * 4, links)
    # Node 2 sends slowly, and 0 has shown that it receives fast.
    assert finish_times(gossip("complete", 4), speed, 2, 2)[0] == 4.0
    assert finish_times(gossip("complete", 4), speed, 2, 2)[2] == 1.0


@pytest.mark.parametrize("spec", ["ring", "one-peer-exponential", "complete", "directed-ring"])
def test_the_recursion_is_that_of_the_dense_matrices(spec: str) -> None:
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
    found = finish_times(plan, MeasuredSpeed(work, work, [0.0] * nodes, links), 1, rounds)
    np.testing.assert_allclose([found[node] for node in range(nodes)], finish)


def test_a_new_holder_also_fetches_the_model_of_its_slot() -> None:
    plan = Plan(from_spec("one-peer-exponential", 2), Teleport(50, 2, seed=1), 10)
    (a, b), (c, d) = plan.active(1), plan.active(2)
    assert len({a, b, c, d}) == 4
    assert fetches(plan, 1, holders(plan, 2)) == Counter([(c, a), (c, b), (d, a), (d, b)])


def test_the_text_begins_with_what_may_stop_the_run() -> None:
    now = time.time()
    sites = [SITE, replace(SITE, certificate_ends=now + 3600), replace(SITE, round_s=45.0)]
    forecast = Forecast(
        seconds=40 * 3600.0,
        num_rounds=2000,
        num_messages=190,
        sites=tuple(sites),
        links={(0, 1): 2.0, (1, 2): 2.0, (2, 0): 9.0},
        unreachable=(Unreachable(1, 2, "10.0.0.3:9400", "refused", "nobody listens"),),
        failures={2: "the disk is full"},
        savings={'codec="bf16"': 0.25},
        made=now,
    )
    assert forecast.expiring == [1]
    assert forecast.slowest_site == (2, 4.5)
    assert forecast.slowest_link == ((2, 0), 4.5)
    beginnings = [
        "The run will take about 40 h: 2000 rounds",
        "Node 2 (partition-id 0) failed: the disk is full",
        "No connection: node 1 cannot reach node 2 at 10.0.0.3:9400",
        "The certificate of node 1 (partition-id 0) expires on 20",
        "Slowest site: node 2 (partition-id 0) needs 45 s to train a round, 4.5 times",
        "Slowest link: a model from node 0 to node 2 takes 9 s, 4.5 times",
        'codec="bf16" would save about 25% of the time',
        "node  receives",
    ]
    for line, beginning in zip(str(forecast).splitlines(), beginnings, strict=False):
        assert line.startswith(beginning)


def test_sites_and_links_that_are_alike_are_not_named() -> None:
    forecast = Forecast(
        120.0, 9, 1, (SITE, replace(SITE, round_s=12.0)), {(0, 1): 1.0, (1, 0): 1.2}
    )
    assert forecast.slowest_site is forecast.slowest_link is None
    assert not forecast.expiring and "lowest" not in str(forecast)
    fast = replace(forecast, links={(0, 1): 0.1, (1, 0): 0.1, (1, 2): 0.5})
    assert fast.slowest_link is None  # nine times half a second in two minutes


def test_the_table_has_the_sites_with_the_most_traffic() -> None:
    sites = tuple(SiteForecast(f"site {n}", 1.0, 1000 * n, 0, 0, 0) for n in range(100))
    text = str(Forecast(60.0, 10, 1, sites))
    assert "  site 99" in text and "  site 70" in text and "  site 69" not in text
    assert text.endswith("70 more nodes have less traffic.")


def test_each_saving_has_a_sentence() -> None:
    forecast = Forecast(60.0, 2, 1, (SITE,), savings={"overlap=True": 0.3, "codec": 0.4})
    assert str(forecast).splitlines()[1:3] == [
        "codec would save about 40% of the time.",
        "overlap=True would save about 30% of the time.",
    ]
    assert str(replace(forecast, overlap_advice="Its own.")).splitlines()[2] == "Its own."
