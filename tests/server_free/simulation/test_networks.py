"""Networks: what each node costs, whoever asks, and which descriptions cannot be."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable
from math import inf, nan
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy import stats

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.simulation.network.availability import OnlineTrace, OnOff
from flwr_gossip.server_free.simulation.network.distributions import (
    Choice,
    Exponential,
    LogNormal,
    Uniform,
)
from flwr_gossip.server_free.simulation.network.networks import Network, Stragglers

RARE = 1e-3
ALL = np.arange(3)
MANY = np.arange(20_000)
RANDOM = Network(
    compute_s=LogNormal(1, 1),
    latency_s=Uniform(0, 1),
    upload_bytes_per_s=Exponential(5),
    download_bytes_per_s=Choice([1, 2]),
    compute_jitter=LogNormal(1, 0.1),
    latency_jitter=LogNormal(1, 0.1),
    stragglers=Stragglers(0.3, 5, each_round=True),
    availability=OnOff(10, 10),
    loss_probability=0.3,
    seed=4,
)


def answers(network: Network, nodes: np.ndarray, round: int = 3) -> list[np.ndarray]:
    """Return all that a network says about nodes, and about transfers to them from node 1."""
    ones = np.ones_like(nodes)
    return [
        network.compute(nodes, round),
        network.latency(ones, nodes, round),
        *network.rates(nodes),
        network.lost(ones, nodes, round),
        *network.online(nodes, 55.0),
    ]


# --- who has which numbers --------------------------------------------------------------------


def test_by_default_a_round_takes_one_second_and_transfers_none() -> None:
    compute, latency, upload, download, lost, online, until = answers(Network(), ALL)
    assert (compute == 1).all() and (latency == 0).all() and not lost.any()
    assert (upload == inf).all() and (download == inf).all()
    assert online.all() and (until == inf).all()


def test_a_number_is_every_nodes_and_a_sequence_has_one_each() -> None:
    network = Network(compute_s=[1, 2, 3], upload_bytes_per_s=np.array([5, 6, inf]))
    assert network.compute(np.array([2, 0, 2]), 1).tolist() == [3, 1, 3]
    assert network.rates(ALL)[0].tolist() == [5, 6, inf]
    assert Network(compute_s=np.int64(7)).compute(ALL, 1).tolist() == [7, 7, 7]


def test_a_network_copies_its_arguments() -> None:
    given_s = np.array([1.0, 2.0])
    network = Network(compute_s=given_s)
    given_s[:] = 9
    assert network.compute(np.arange(2), 1).tolist() == [1, 2]


def test_latency_is_the_sum_of_both_ends() -> None:
    network = Network(latency_s=[1, 20, 300])
    assert network.latency(np.array([0, 1, 2]), np.array([1, 2, 0]), 1).tolist() == [21, 320, 301]
    assert Network(latency_s=0.5).latency(ALL, ALL[::-1], 1).tolist() == [1.0] * 3


def test_latency_by_pair_is_the_whole() -> None:
    table = [[0, 5], [7, 0]]
    senders, receivers = np.array([0, 1]), np.array([1, 0])
    by_table = Network(latency_s=table)
    by_function = Network(latency_s=lambda s, r: np.where(s < r, 5.0, 7.0))
    assert by_table.latency(senders, receivers, 1).tolist() == [5, 7]
    assert by_function.latency(senders, receivers, 1).tolist() == [5, 7]


def test_a_distribution_is_drawn_once_per_node() -> None:
    network = Network(compute_s=LogNormal(2, 0.5), upload_bytes_per_s=LogNormal(2, 0.5))
    compute, (upload, _) = network.compute(MANY, 1), network.rates(MANY)
    np.testing.assert_array_equal(compute, network.compute(MANY, 2))
    assert stats.kstest(compute, stats.lognorm(0.5, scale=2).cdf).pvalue > RARE
    assert abs(np.corrcoef(np.log(compute), np.log(upload))[0, 1]) < 4 / len(MANY) ** 0.5


def test_jitter_is_drawn_for_each_node_and_round() -> None:
    network = Network(compute_s=3.0, compute_jitter=LogNormal(1, 0.2))
    rounds = [network.compute(MANY, round) / 3 for round in (1, 2)]
    assert abs(np.corrcoef(*np.log(rounds))[0, 1]) < 4 / len(MANY) ** 0.5
    assert stats.kstest(rounds[0], stats.lognorm(0.2).cdf).pvalue > RARE


def test_latency_jitter_is_drawn_for_each_transfer() -> None:
    network = Network(latency_s=1.0, latency_jitter=Uniform(0, 1))
    senders, receivers = np.array([0, 1, 0, 0, 2]), np.array([1, 0, 2, 1, 1])
    first, second = (network.latency(senders, receivers, round) for round in (1, 2))
    assert len({*first, *second}) == 8 and first[0] == first[3]
    assert min(first) > 0 and max(first) < 2


def test_stragglers_are_the_same_nodes_always() -> None:
    network = Network(compute_s=2.0, stragglers=Stragglers(0.1, 10))
    slow = network.compute(MANY, 1)
    assert set(slow) == {2.0, 20.0}
    assert stats.binomtest(int((slow == 20).sum()), len(MANY), 0.1).pvalue > RARE
    np.testing.assert_array_equal(slow, network.compute(MANY, 9))


def test_occasional_stragglers_are_others_in_every_round() -> None:
    network = Network(stragglers=Stragglers(0.1, 10, each_round=True))
    twice = (network.compute(MANY, 1) == 10) & (network.compute(MANY, 2) == 10)
    assert stats.binomtest(int(twice.sum()), len(MANY), 0.01).pvalue > RARE


def test_transfers_are_lost_with_the_stated_probability() -> None:
    network = Network(loss_probability=0.2)
    lost = network.lost(np.zeros_like(MANY), MANY, 1)
    assert stats.binomtest(int(lost.sum()), len(MANY), 0.2).pvalue > RARE
    also = lost & network.lost(np.ones_like(MANY), MANY, 1) & network.lost(0 * MANY, MANY, 2)
    assert stats.binomtest(int(also.sum()), len(MANY), 0.2**3).pvalue > RARE
    assert Network(loss_probability=1).lost(ALL, ALL + 1, 1).all()


@given(
    nodes=st.lists(st.integers(0, 2**32 - 1), min_size=1, max_size=4),
    round=st.integers(1, 10**6),
)
@pytest.mark.slow
def test_values_of_a_node_do_not_depend_on_the_other_nodes_asked_for(
    nodes: list[int], round: int
) -> None:
    together = answers(RANDOM, np.array(nodes), round)
    alone = zip(*(answers(RANDOM, np.array([node]), round) for node in nodes), strict=True)
    for expected, found in zip(together, alone, strict=True):
        np.testing.assert_array_equal(expected, np.concatenate(found))


def test_another_seed_is_another_network() -> None:
    other = Network(compute_s=LogNormal(1, 1), seed=5)
    assert not np.isclose(
        Network(compute_s=LogNormal(1, 1)).compute(ALL, 1), other.compute(ALL, 1)
    ).any()


def test_sixteen_of_a_billion_nodes_take_no_memory_for_the_others() -> None:
    nodes = np.arange(16) * 60_000_000
    tracemalloc.start()
    RANDOM.check(10**9)
    answers(RANDOM, nodes)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 1_000_000


@pytest.mark.parametrize("example", [Network.lan, Network.sites, Network.home, Network.mobile])
def test_the_examples_can_be_changed(example: Callable[..., Network]) -> None:
    network = example(compute_s=5.0, compute_jitter=None, seed=3)
    assert network.compute(ALL, 1).tolist() == [5] * 3 and network.seed == 3
    assert np.isfinite(network.rates(ALL)).all() and (network.latency(ALL, ALL, 1) > 0).all()


def test_home_lines_have_the_stated_medians() -> None:
    upload, download = Network.home().rates(MANY)
    assert np.median(upload) == pytest.approx(20e6 / 8, rel=0.03)
    assert np.median(download) == pytest.approx(100e6 / 8, rel=0.03)


# --- what cannot be ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("given_", "named"),
    [
        ({"compute_s": -1}, "compute_s must be a finite number of at least 0, got -1.0"),
        ({"compute_s": inf}, "compute_s must be .*, got inf"),
        ({"compute_s": [1, nan, 2]}, "compute_s of node 1 must be .*, got nan"),
        ({"compute_s": "fast"}, "compute_s must be a number, one number per node.*, got 'fast'"),
        ({"compute_s": None}, "compute_s must be a number.*, got None"),
        ({"compute_s": []}, r"compute_s must have shape \(n,\) with n >= 1, got \(0,\)"),
        ({"compute_s": [[1, 2], [3, 4]]}, r"compute_s must have shape .*, got \(2, 2\)"),
        ({"compute_s": len}, "compute_s must be a number.*, got <built-in function len>"),
        ({"latency_s": [[1, 2, 3], [4, 5, 6]]}, r"shape \(n,\) or \(n, n\) .*, got \(2, 3\)"),
        ({"latency_s": [[0, 1], [-2, 0]]}, "latency_s of node 1 must be .*, got -2.0"),
        ({"upload_bytes_per_s": 0}, "upload_bytes_per_s must be above 0 bytes per second, got 0.0"),
        ({"download_bytes_per_s": [3, -2]}, "download_bytes_per_s of node 1 must be .*, got -2.0"),
        ({"compute_jitter": 0.1}, r"compute_jitter must be .*LogNormal\(1, 0.2\), got 0.1"),
        ({"latency_jitter": 1}, "latency_jitter must be .*, got 1"),
        ({"loss_probability": 1.5}, "loss_probability must be between 0 and 1, got 1.5"),
        ({"loss_probability": nan}, "loss_probability must be .*, got nan"),
        ({"seed": -1}, "seed must be .*, got -1"),
    ],
    ids=str,
)
def test_an_impossible_description_is_refused_by_name(given_: dict[str, Any], named: str) -> None:
    with pytest.raises(PlanError, match=named):
        Network(**given_)


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: Stragglers(1.5, 2), "share must be .*, got 1.5"),
        (lambda: Stragglers(0.5, 0.5), "factor must be a finite number of at least 1, got 0.5"),
        (lambda: Stragglers(0.5, inf), "factor must be .*, got inf"),
    ],
)
def test_impossible_stragglers_are_refused(make: Callable[[], object], named: str) -> None:
    with pytest.raises(PlanError, match=named):
        make()


def test_an_example_has_the_parameters_of_a_network() -> None:
    with pytest.raises(TypeError, match="speed"):
        Network.lan(speed=3)


def test_a_bad_draw_names_the_node() -> None:
    network = Network(upload_bytes_per_s=Choice([0]))
    with pytest.raises(PlanError, match=r"upload_bytes_per_s of node 7 must be .*, got 0"):
        network.rates(np.array([7]))


@pytest.mark.parametrize(
    ("network", "named"),
    [
        (Network(compute_s=[1, 2]), "compute_s has values for 2 nodes, but there are 3"),
        (Network(latency_s=[[0, 1], [1, 0]]), "latency_s has values for 2 nodes"),
        (
            Network(availability=OnlineTrace({0: [(0, 1)], 2: []})),
            r"trace lacks 1 of 3 nodes, first node 1; give it an interval, \(0, inf\)",
        ),
    ],
    ids=["compute", "pairs", "trace"],
)
def test_a_table_that_is_too_short_is_refused(network: Network, named: str) -> None:
    with pytest.raises(PlanError, match=named):
        network.check(3)
    network.check(1)


@pytest.mark.parametrize(
    ("per", "seconds"), [("call", [2, 3]), ("example", [20, 60]), ("measured", [1, 1.5])]
)
def test_training_time_is_per_call_per_example_or_measured(per, seconds):
    network = Network(compute_s=[2, 3], compute_per=per)
    assert network.training_seconds(np.arange(2), 1, [10, 20], 0.5).tolist() == seconds


def test_time_per_example_needs_the_number_of_examples():
    with pytest.raises(PlanError, match="node 1 reported no valid number of examples"):
        Network(compute_per="example").training_seconds(np.arange(2), 1, [10, np.nan], 0.5)


@pytest.mark.parametrize(
    ("name", "value"), [("compute_per", "step"), ("message_s", -1), ("server_bytes_per_s", 0)]
)
def test_invalid_costs_of_an_app_are_refused(name, value):
    with pytest.raises(PlanError, match=rf"{name} must be .*, got {value!r}"):
        Network(**{name: value})
