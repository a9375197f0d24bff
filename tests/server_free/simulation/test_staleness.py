"""``Gossip(max_staleness=...)`` in simulated time: who waits, and which models are mixed."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.algorithms import State
from flwr_gossip.server_free.messages import StaleModel
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.simulation import (
    LogNormal,
    Network,
    OnOff,
    SimulationResult,
    Timeline,
    simulate,
)
from flwr_gossip.server_free.simulation.network.timeline import Step
from flwr_gossip.strategies import Gossip
from support.points import Point, half_square
from support.reference import weights, with_stale

pytestmark = pytest.mark.slow  # needs torch


N, RATE = 8, 0.4
TARGETS = np.random.default_rng(0).normal(size=(N, 3))
X0 = np.arange(3.0)
SLOW = [1.0] * 2 + [7.3] + [1.0] * (N - 3)
ONE_IS_SLOW = Network(compute_s=SLOW)
ALL_DIFFER = Network(compute_s=LogNormal(1.0, 1.0), upload_bytes_per_s=50.0, latency_s=0.1)


def run(strategy: Gossip, num_rounds: int, **settings: object) -> SimulationResult:
    data = [(np.zeros((1, 1)), TARGETS[i : i + 1]) for i in range(N)]
    settings |= {"num_rounds": num_rounds, "learning_rate": RATE}
    return simulate(Point(x=X0), half_square, data, strategy, **settings)


def played(timeline: Timeline) -> list[Step]:
    """Return all rounds, and the final exchange."""
    return [*(timeline.play(t) for t in range(1, timeline.plan.num_rounds + 1)), timeline.finish()]


def trained_rounds(steps: list[Step], node: int) -> list[int]:
    return [step.round for step in steps[:-1] if step.active[node] != VACANT]


# --- by hand ----------------------------------------------------------------------------------


def test_a_slow_node_skips_rounds_and_nobody_waits_for_it() -> None:
    plan = Plan(topologies.complete(4), AllActive(4), 14)
    steps = played(Timeline(Network(compute_s=[1, 1, 1, 5]), plan, 0, max_staleness=10))
    # All wait for its first model, which is there at 5 s, and it for nobody.
    assert [step.start[0] for step in steps[:-1]] == [0, *range(5, 18)]
    assert trained_rounds(steps, 3) == [1, 2, 7, 12, 14]
    assert [steps[t - 1].start[3] for t in (1, 2, 7, 12, 14)] == [0, 5, 10, 15, 20]
    # The last round is trained by all, and its models are all mixed.
    assert (steps[-1].mixed_s, steps[-1].missing, steps[-1].stale) == (25, {}, {})
    # Up to 10 s the others use its model of round 1, and then that of round 2.
    used = {when: step.stale[0, when, 3] for when, step in enumerate(steps) if when in range(2, 12)}
    assert used == dict.fromkeys(range(2, 6), 1) | dict.fromkeys(range(6, 11), 2) | {11: 7}


def test_a_node_that_is_too_far_behind_is_waited_for() -> None:
    plan = Plan(topologies.complete(4), AllActive(4), 30)
    steps = played(Timeline(Network(compute_s=[1, 1, 1, 50]), plan, 0, max_staleness=4))
    # With its model of round t, the others train up to round t + 5.
    assert trained_rounds(steps, 3)[:6] == [1, 2, 7, 8, 13, 14]
    assert [step.start[0] for step in steps[:8]] == [0, 50, 51, 52, 53, 54, 100, 150]


def test_a_training_with_slow_nodes_ends_in_time() -> None:
    # As above, the slow node joins rounds 2, 7 and 12, at 5, 10 and 15 s. All train the last one.
    network = Network(compute_s=[1.0] * (N - 1) + [5.0])
    strategy = Gossip("complete", max_staleness=10)
    for max_seconds, rounds, seconds in ((19.9, 7, 15.0), (20.0, 12, 20.0)):
        history = run(strategy, 100, network=network, max_seconds=max_seconds).history
        assert (len(history), history[-1]["seconds"]) == (rounds, seconds)


# --- the models -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("topology", "replan_every", "network"),
    [
        ("ring", None, ONE_IS_SLOW),
        ("one-peer-exponential", 7, ONE_IS_SLOW),
        ("one-peer-exponential", None, ALL_DIFFER),
        ("complete", 7, ALL_DIFFER),
        ("groups:4", None, ONE_IS_SLOW),
        ("star", 7, ALL_DIFFER),
    ],
)
def test_models_are_those_of_the_reference(
    topology: str, replan_every: int | None, network: Network
) -> None:
    rounds, strategy = 30, Gossip(topology, max_staleness=6)
    plan = strategy.plan(N, rounds)
    result = run(strategy, rounds, network=network, replan_every=replan_every)
    steps = played(Timeline(network, plan, X0.nbytes, max_staleness=6, replan_every=replan_every))
    stale = [
        StaleModel(reader, when, slot, used, next_round=when + 1)
        for step in steps
        for (reader, when, slot), used in step.stale.items()
    ]
    assert stale and not any(step.missing or step.offline for step in steps)

    def train(z: np.ndarray, node: int, round: int) -> np.ndarray:
        assert steps[round - 1].active[node] == node
        return z - RATE * (z - TARGETS[node])

    expected = with_stale(plan, X0, train, rounds, stale)
    np.testing.assert_allclose(result.models.numpy(), expected, rtol=0, atol=1e-12)
    trained = [len(trained_rounds(steps, node)) for node in range(N)]
    assert min(trained) < rounds
    assert trained == [result.nodes[node].rounds for node in range(N)]
    assert sum(trained) == sum(record["active"] for record in result.history)
    seconds = [record["seconds"] for record in result.history]
    assert seconds == sorted(seconds)


@pytest.mark.parametrize(
    ("topology", "seed"), [("ring", 1), ("one-peer-exponential", 4), ("complete", 1)]
)
def test_on_a_bad_network_and_with_momentum(topology: str, seed: int) -> None:
    network = Network(
        compute_s=LogNormal(1.0, 1.0),
        availability=OnOff(12.0, 4.0),
        loss_probability=0.05,
        seed=seed,
    )
    strategy = Gossip(topology, max_staleness=3, momentum=0.9)
    result = run(strategy, 25, network=network, peer_timeout=2.0)
    plan = strategy.plan(N, 25)
    steps = played(Timeline(network, plan, X0.nbytes, timeout_s=2.0, max_staleness=3))
    missing = {edge for step in steps for edge in step.missing}
    stale = {edge: used for step in steps for edge, used in step.stale.items()}
    assert missing and stale
    states = [plan.algorithm.init(X0) for _ in range(N)]
    h = {(slot, 0): X0 for slot in range(N)}
    newest = [0] * N
    for step in steps[:-1]:
        before = [h[slot, newest[slot]] for slot in range(N)]
        for slot in np.flatnonzero(np.array(step.active) != VACANT):
            z, kept = plan.algorithm.before_training(states[slot])
            states[slot] = plan.algorithm.after_training(z - RATE * (z - TARGETS[slot]), kept)
            h[slot, step.round], newest[slot] = states[slot].model, step.round
        for slot, row in enumerate(weights(plan, step.round, missing)):
            models = [h[r, stale.get((slot, step.round, r), newest[r])] for r in range(N)]
            mixed = row @ np.array(models) if row.any() else before[slot]
            states[slot] = State(mixed, own=states[slot].own)
    expected = np.array([state.model for state in states])
    np.testing.assert_allclose(result.models.numpy(), expected, rtol=0, atol=1e-12)


@pytest.mark.parametrize("topology", ["one-peer-exponential", "complete", "star"])
def test_with_equally_fast_nodes_nothing_changes(topology: str) -> None:
    network = Network(compute_s=0.3)
    waiting = run(Gossip(topology), 20, network=network)
    ready = run(Gossip(topology, max_staleness=5), 20, network=network)
    assert torch.equal(waiting.models, ready.models)
    assert waiting.history == ready.history
