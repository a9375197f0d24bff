"""The transfers that a forecast counts, and its summary."""

from __future__ import annotations

import time
from collections import Counter
from dataclasses import replace

from flwr_gossip.server_free.forecast import (
    Forecast,
    SiteForecast,
    fetches,
    holders,
)
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.schedules import Teleport
from flwr_gossip.server_free.topologies import from_spec

SITE = SiteForecast("partition-id 0", 10.0, 3_000_000, 4_000_000, 0, 80_000_000)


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


def test_a_deadline_is_advised_for_slow_training_but_not_for_a_slow_link() -> None:
    forecast = Forecast(120.0, 9, 1, (SITE,) * 3, {(0, 1): 1.0, (1, 2): 1.0, (2, 0): 9.0})
    assert "Slowest link" in str(forecast) and "same time" not in str(forecast)
    slow = replace(forecast, sites=(SITE, SITE, replace(SITE, round_s=45.0)))
    assert "end their local update after the same time" in str(slow).splitlines()[1]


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
