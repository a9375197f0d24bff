"""Exact means on the clock, mostly in trees, with times that are worked out by hand.

With 17 nodes and one part, the cells are 0-2, 3-5, 6-9, 10-12 and 13-16, and their first nodes own
the part. Node 0 owns it in the top cell too.
"""

from __future__ import annotations

from collections import Counter
from itertools import pairwise, product
from math import inf
from typing import Any

import pytest

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import parts, trees
from flwr_gossip.server_free.arrays.mean_steps import AllReduce, AllToAll, MeanSteps, Member
from flwr_gossip.server_free.arrays.speeds import MIN_STREAMED_BYTES
from flwr_gossip.server_free.arrays.trees import edges
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.schedules import AllActive, Teleport
from flwr_gossip.server_free.simulation import Network, OnlineTrace, OnOff, Timeline
from flwr_gossip.server_free.simulation.network.clock import Clock
from flwr_gossip.server_free.simulation.network.exact_mean import ExactMean
from flwr_gossip.server_free.simulation.network.timeline import Step

SIZE, TWO_PARTS = 100, 2 * parts.MIN_PART_BYTES


def complete(nodes: int, rounds: int = 2) -> Plan:
    return Plan(topologies.complete(nodes), AllActive(nodes), rounds)


def played(network: Network, plan: Plan, size: int = SIZE, **options: Any) -> list[Step]:
    timeline = Timeline(network, plan, size, **{"whole_bytes": size, "timeout_s": 5.0, **options})
    return [*map(timeline.play, range(1, plan.num_rounds + 1)), timeline.finish()]


def leaving(node: int, at_s: float, nodes: int = 17) -> Network:
    """Return a network in which each transfer takes 1 s, and one node leaves for good."""
    online = {one: [(0.0, at_s if one == node else inf)] for one in range(nodes)}
    return Network(latency_s=0.5, availability=OnlineTrace(online))


def test_each_step_waits_only_for_its_inputs() -> None:
    # All models reach their owners at 2 s, and four sums reach node 0 at 3 s. It sends the average
    # to four owners and two members in 6 s. The other owners have two or three members.
    _, second, _ = played(Network(upload_bytes_per_s=SIZE), complete(17))
    assert second.start.tolist() == [3, 9, 9, 9, 11, 11, 9, 12, 12, 12, 9, 11, 11, 9, 12, 12, 12]
    assert second.bytes == 2 * 16 * SIZE
    assert (second.sent[0], second.sent[1], second.received[1]) == (6 * SIZE, SIZE, SIZE)


def test_each_model_of_an_average_has_a_time_of_arrival() -> None:
    _, second, _ = played(Network(upload_bytes_per_s=SIZE), complete(17))
    assert list(second.arrivals) == list(product(range(17), repeat=2))
    assert len(second.arrivals) == 17 * 17
    assert [second.arrivals[3, source] for source in (3, 4, 16)] == [9, 9, 9]
    assert (3, 17) not in second.arrivals


def test_sums_and_the_last_average_travel_without_the_codec() -> None:
    _, second, last = played(Network(), complete(17), SIZE // 2, whole_bytes=SIZE)
    assert second.bytes == 12 * 50 + 4 * 100 + 16 * 50
    assert last.bytes == 12 * 50 + 4 * 100 + 16 * 100


def test_the_last_models_travel_whole_if_the_graph_is_not_complete() -> None:
    plan = Plan(topologies.from_spec("groups:4", 16), AllActive(16), 2)
    _, second, last = played(Network(), plan, 10**6)
    assert (second.bytes, last.bytes) == (16 * 1.5e6, 16 * 3e6)


@pytest.mark.parametrize(("nodes", "num_parts"), [(16, 3), (40, 16), (300, 2)])
@pytest.mark.slow
def test_the_clock_plays_the_edges_of_the_trees(nodes: int, num_parts: int) -> None:
    sent = Counter[int]()
    for _, term, owner, count in edges(trees.tree((1.0,) * nodes, num_parts)):
        sent.update([term, owner] * count * (term != owner))
    size = num_parts * parts.MIN_PART_BYTES
    _, last = played(Network.home(), complete(nodes, 1), size)
    assert last.sent == {node: count * parts.MIN_PART_BYTES for node, count in sent.items()}
    assert last.bytes == 2 * (nodes - 1) * size


def test_a_node_that_leaves_while_it_trains_costs_only_the_timeout() -> None:
    # Node 4 is given up at 0.5 + 5 s. Its owner's sum and the mean then take three transfers.
    _, second, _ = played(leaving(4, 0.5), complete(17))
    assert second.start[[0, 1, 3, 5]].tolist() == [6.5, 7.5, 7.5, 8.5]
    assert second.missing == {(slot, 1, 4): "untrained" for slot in range(17) if slot != 4}
    assert second.bytes == 2 * 15 * SIZE


def test_a_node_that_leaves_with_a_part_unsent_costs_a_timeout_and_a_repetition() -> None:
    # Node 0 has part 0 of node 2. Node 1 owns part 1, and asks for it at 4 s, when node 2 has left.
    online = {node: [(0.0, 2.5 if node == 2 else inf)] for node in range(4)}
    network = Network(compute_s=[1, 3, 1, 1], latency_s=0.5, availability=OnlineTrace(online))
    _, second, _ = played(network, complete(4), TWO_PARTS, whole_bytes=10**6)
    assert second.missing == {(slot, 1, 2): "sender offline" for slot in (0, 1, 3)}
    # It is given up 5 s later. The means of the parts take 1 s, and the repetition 2 s.
    assert second.start[[0, 1, 3]].tolist() == [12, 12, 12]


@pytest.mark.parametrize("owner", [0, 3])
@pytest.mark.parametrize("last_s", [inf, 30.0])
def test_nobody_has_the_mean_before_all_have_trained(owner: int, last_s: float) -> None:
    # An owner leaves while it trains. Node 16 trains until 40 s, if it stays for so long.
    ends = {owner: 2.0, 16: last_s}
    trace = OnlineTrace({node: [(0.0, ends.get(node, inf))] for node in range(17)})
    compute_s = [40 if node in ends else 1 for node in range(17)]
    _, second, _ = played(Network(compute_s=compute_s, availability=trace), complete(17))
    assert second.start[[1, 4, 15]].tolist() == [min(40, last_s + 5)] * 3
    assert {slot for _, _, slot in second.missing} == {n for n in ends if ends[n] < inf}
    assert second.received[4] >= SIZE


def test_the_mean_is_settled_once_a_node_has_it() -> None:
    # Node 0 has the mean at 3 s, leaves while it trains, and is given up at 3.5 + 5 s.
    _, second, _ = played(leaving(0, 3.5), complete(17))
    assert second.start[[1, 3, 4]].tolist() == [8.5, 8.5, 9.5]
    assert not second.missing


def test_a_lost_part_is_sent_again() -> None:
    _, whole, _ = played(Network(), complete(8), 10**6)
    _, lossy, _ = played(Network(loss_probability=0.1), complete(8), 10**6)
    assert not lossy.missing and lossy.bytes > whole.bytes
    assert lossy.mixed_s >= whole.mixed_s + 5


def test_a_dropout_makes_only_its_group_repeat_an_exchange() -> None:
    # Each exchange takes 2 s. Node 0 is given up at 1 + 5 s, and its group then has larger parts.
    step = [AllToAll(group, SIZE, is_part=True, num_repeated=2) for group in ((0, 1, 2), (3, 4, 5))]
    online = {node: [(0.0, inf if node else 1.0)] for node in range(6)}
    network = Network(upload_bytes_per_s=SIZE, availability=OnlineTrace(online))
    clock, times = Clock(network, 5.0, lambda job: None), {}
    nodes = dict(enumerate(clock.nodes.get(range(6))))
    plan = MeanSteps([step], frozenset(nodes))
    mean = ExactMean(clock, 1, lambda *_: plan, nodes, lambda n: times.update({n: clock.now}))
    for node in nodes:
        mean.enter(node)
    while not mean.end:
        clock.advance()
    assert times == {1: 9, 2: 9, 3: 2, 4: 2, 5: 2}
    assert mean.end.holders == {1, 2, 3, 4, 5}


def test_the_description_has_the_traffic_that_the_clock_plays() -> None:
    members = [Member(node, node, TWO_PARTS) for node in range(17)]
    plan = AllReduce(members, 2, TWO_PARTS, TWO_PARTS).steps()
    assert played(Network(), complete(17), TWO_PARTS)[1].received == plan.received_bytes()


def test_a_node_that_returns_fetches_only_the_average() -> None:
    plan = complete(18).with_live(1, range(17)).with_live(2, range(18))
    _, second, _ = played(Network(latency_s=0.5), plan)
    assert (second.received[17], second.start[17], second.missing) == (SIZE, 5, {})


def test_the_models_of_a_cell_without_next_holders_count() -> None:
    _, second, _ = played(Network(), complete(17).with_live(2, range(3, 17)))
    assert not second.missing
    assert [second.sent[node] for node in range(3)] == [SIZE] * 3


@pytest.mark.parametrize("part_bytes", [MIN_STREAMED_BYTES, parts.MIN_PART_BYTES])
def test_a_slow_node_owns_nothing_once_it_was_timed(part_bytes: int) -> None:
    size = 16 * part_bytes
    network = Network(upload_bytes_per_s=[1e5] + [1e6] * 15)
    steps = played(network, complete(16, 3), size, replan_every=2)
    assert [step.sent[0] / size for step in steps[1:3]] == [1.875, 1.0]


@pytest.mark.parametrize(
    ("nodes", "spread_s"), [(4, 0.05), (4, 2.0), (8, 0.0), (8, 2.0), (18, 0.05)]
)
@pytest.mark.slow
def test_equal_lines_keep_equal_work_whoever_has_trained_first(nodes: int, spread_s: float) -> None:
    # Small parts are timed only by readers that come after them, so each reader times other ones.
    compute_s = [0.2 + spread_s * (7 * node % nodes) / nodes for node in range(nodes)]
    network = Network(compute_s=compute_s, upload_bytes_per_s=1e5, download_bytes_per_s=1e5)
    _, first, *later, _ = played(network, complete(nodes, 6), 300_000, replan_every=2)
    assert [step.sent for step in later] == [first.sent] * 4


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_every_round_ends_on_a_rough_network(seed: int) -> None:
    network = Network.mobile(availability=OnOff(20, 8), loss_probability=0.03, seed=seed)
    schedule = Teleport(30, 20, seed=seed) if seed % 2 else AllActive(20)
    plan = Plan(topologies.complete(20), schedule, 6)
    steps = played(network, plan, 3 * parts.MIN_PART_BYTES, slot_bytes=10, replan_every=2)
    assert any(step.missing for step in steps)
    for before, step in pairwise(steps):
        held = step.plan.active(before.round)
        untrained = [s for s, node in enumerate(before.active) if node == VACANT != held[s]]
        readers = [slot for slot, node in enumerate(step.active) if node != VACANT]
        assert {(r, before.round, s) for r in readers for s in untrained} <= step.missing.keys()
        with_mean = [slot for slot in readers if any(one == slot for one, _ in step.arrivals)]
        assert len({frozenset(step.missing.by_reader.get(slot, ())) for slot in with_mean}) <= 1
