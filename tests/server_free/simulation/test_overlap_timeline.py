"""The timeline with overlap: in closed form, by hand, and against a plain recursion."""

from __future__ import annotations

from math import inf
from typing import Any

import numpy as np
import pytest

from flwr_gossip.server_free.algorithms.overlap import Overlap
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.runs.devices import DeviceStates
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.simulation import LogNormal, Network, OnlineTrace, Step, Timeline
from flwr_gossip.server_free.topologies import from_spec

SIZE = 1 << 20
ALWAYS = [(0, inf)]


def overlapping(spec: str, nodes: int, rounds: int, beta: float = 0.0) -> Plan:
    return Plan(from_spec(spec, nodes), AllActive(nodes), rounds, algorithm=Overlap(beta))


def played(network: Network, plan: Plan, size: int = SIZE, **options: Any) -> list[Step]:
    timeline = Timeline(network, plan, size, **options)
    return [*map(timeline.play, range(1, plan.num_rounds + 1)), timeline.finish()]


@pytest.mark.parametrize("training_s", [0.0, 1.0, 2.5, 7.0])
def test_a_round_takes_the_longer_of_training_and_transfer(training_s: float) -> None:
    network = Network(compute_s=training_s, latency_s=0.25, upload_bytes_per_s=SIZE / 2)
    steps = played(network, overlapping("one-peer-exponential", 8, 5))
    round_s = max(training_s, 2.5)
    for earlier, step in enumerate(steps[1:-1]):
        began = training_s + earlier * round_s
        assert step.start == pytest.approx([began] * 8)
        assert step.finish == pytest.approx([began + training_s] * 8)
        assert (step.mixed_s, step.seconds) == pytest.approx((began + 2.5, began + round_s))
    assert steps[-1].mixed_s == pytest.approx(training_s + 4 * round_s + 2.5)
    assert [step.bytes for step in steps] == [0] + 5 * [8 * SIZE]


@pytest.mark.parametrize(("beta", "exchange_s"), [(0.0, 0.75 + 0.75), (0.9, 0.75 + 1.5)])
@pytest.mark.parametrize("training_s", [0.5, 1.0, 4.0])
def test_both_phases_of_parts_are_hidden(training_s: float, beta: float, exchange_s: float) -> None:
    # A codec halves the parts. With momentum, their averages are not compressed.
    network = Network(compute_s=training_s, upload_bytes_per_s=SIZE / 2)
    steps = played(network, overlapping("complete", 4, 4, beta), SIZE // 2, whole_bytes=SIZE)
    assert steps[3].seconds == pytest.approx(training_s + 3 * max(training_s, exchange_s))
    assert steps[4].seconds == pytest.approx(steps[3].seconds + 0.75 + 1.5)  # an exact average


def test_a_segment_begins_with_both_the_training_and_the_transfers() -> None:
    network = Network(compute_s=[1, 3], upload_bytes_per_s=SIZE / 2)
    steps = played(network, overlapping("complete", 2, 4), replan_every=2, segment_s=10.0)
    assert [step.start.tolist() for step in steps[:4]] == [[10, 10], [11, 13], [26, 26], [28, 29]]
    assert [step.seconds for step in steps] == [13, 16, 29, 32, 34]


def test_the_wait_for_a_lost_model_passes_during_the_training() -> None:
    network = Network(compute_s=5.0, upload_bytes_per_s=SIZE, loss_probability=1 - 1e-9)
    for timeout_s, round_s in ((3.0, 5.0), (10.0, 11.0)):
        steps = played(network, overlapping("complete", 2, 3), timeout_s=timeout_s)
        assert steps[2].seconds == 5 + 2 * round_s
        assert set(steps[2].missing.values()) == {"lost"}


@pytest.mark.parametrize(("training_s", "finish"), [(1.0, 2.0), (3.0, 8.0), (6.0, 14.0)])
def test_an_outage_pauses_the_training_and_the_transfer(training_s: float, finish: float) -> None:
    # Node 0 is away for 2 s, from 1.5 s after the start of round 2. A transfer takes 4 s.
    trace = OnlineTrace({0: [(0, training_s + 1.5), (training_s + 3.5, inf)], 1: ALWAYS})
    network = Network(compute_s=training_s, upload_bytes_per_s=SIZE / 4, availability=trace)
    _, step, _ = played(network, overlapping("complete", 2, 2))
    assert step.finish.tolist() == [finish, 2 * training_s]
    assert (step.mixed_s, step.seconds) == (training_s + 6, max(finish, training_s + 6))


def test_a_node_that_has_missed_a_round_waits_for_the_models_once() -> None:
    trace = OnlineTrace({0: [(0, 5), (7.5, inf)], 1: ALWAYS})
    network = Network(compute_s=4.0, upload_bytes_per_s=SIZE, availability=trace)
    steps = played(network, overlapping("complete", 2, 4), timeout_s=2.0)
    assert steps[1].active == (VACANT, 1)
    assert [step.start.tolist() for step in steps[2:4]] == [[9, 8], [13, 12]]


@pytest.mark.parametrize("spec", ["one-peer-exponential", "complete", "torus:2x3"])
def test_uneven_nodes_follow_the_recursion(spec: str) -> None:
    plan, network = overlapping(spec, 6, 12), Network(compute_s=LogNormal(1, 0.5), latency_s=0.6)
    training = network.compute(np.arange(6), 1)
    published = training
    for step in played(network, plan)[1:-1]:
        edges = (plan.topology.matrix(step.round - 1) > 0) & ~np.eye(6, dtype=bool)
        arrived = (edges * (np.maximum.outer(published, published) + 1.2)).max(axis=1)
        assert step.start == pytest.approx(published)
        published = np.maximum(published + training, arrived)
        assert np.maximum(step.finish, step.mixed) == pytest.approx(published)


@pytest.mark.parametrize(("transfer_s", "training"), [(1.0, 10 / 11), (2.0, 10 / 21)])
def test_a_hidden_transfer_counts_as_training(transfer_s: float, training: float) -> None:
    network = Network(compute_s=1.0, upload_bytes_per_s=SIZE / transfer_s)
    timeline = Timeline(network, overlapping("complete", 2, 10), SIZE)
    timeline.states = DeviceStates(2)
    assert timeline.rounds_within(inf) == 10
    shares = timeline.states.row(10 / training).shares
    assert np.mean(shares["training"]) == pytest.approx(training, abs=0.015)
    assert np.add(shares["training"], shares["transfer"]) == pytest.approx(1, abs=1e-4)
