"""Whole runs in this process with one gRPC peer per node, some of which fail.

The clients are threads; everything between them goes through real gRPC peers on loopback, as
in a deployment.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import networkx as nx
import numpy as np
import pytest

from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.topologies import from_networkx
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from running_clock import RunningClock
from support.apps import (
    TIMEOUT_S,
    Calls,
    deployed,
    initial,
    local_update,
    peers,
    to_vector,
)
from support.reference import dense, momentum, weights, with_stale

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")

CLOSE = {"rtol": 1e-12, "atol": 1e-12}
NODES = 8

# Node 0 has four readers, and most others have two.
DIRECTED = from_networkx(
    nx.DiGraph(
        [*((i, (i + step) % NODES) for i in range(NODES) for step in (1, 2)), (0, 4), (0, 6)]
    )
)


def expected(result: GossipResult, rounds: int) -> np.ndarray:
    """Return the final models of the reference, given the missing models of the result."""
    assert result.plan is not None
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    return dense(result.plan, to_vector(initial("float64")), local_update, rounds, missing)


def stopping(host: PeerHost, node: int, round: int) -> Callable[[int, int], None]:
    """Return a hook that stops the peer of ``node`` while its client trains in ``round``."""

    def before_train(at: int, now: int) -> None:
        if (at, now) == (node, round):
            host.stop()

    return before_train


@pytest.mark.parametrize(
    ("strategy", "nodes", "rounds"),
    [
        (Gossip(DIRECTED, rounds_per_message=2, evaluate_every=3), NODES, 4),
        (Teleportation(3, "ring", seed=3, rounds_per_message=4, evaluate_every=6), NODES, 7),
        (Gossip("ring", rounds_per_message=4), 1, 6),
    ],
    ids=lambda value: value.describe() if isinstance(value, Decentralized) else str(value),
)
@pytest.mark.slow
def test_the_numbers_are_those_of_the_reference(
    strategy: Decentralized, nodes: int, rounds: int
) -> None:
    calls = Calls()
    with peers(nodes) as hosts:
        result = deployed(strategy, hosts, calls, rounds)
    assert not result.missing_models
    assert not result.failures
    served = expected(result, rounds)[list(result.served_slots)]
    np.testing.assert_allclose(to_vector(result.arrays), served.mean(axis=0), **CLOSE)
    assert result.plan is not None
    x0 = to_vector(initial("float64"))
    for (node, t), z in calls.given.items():
        known = dense(result.plan, x0, local_update, t - 1)
        np.testing.assert_allclose(z, known[result.plan.active(t).index(node)], **CLOSE)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_one_death_in_a_ring_of_eight_costs_one_deadline_and_only_its_own_rows() -> None:
    calls = Calls()
    strategy = Gossip("ring", rounds_per_message=10, fraction_evaluate=0.0, peer_timeout=5.0)
    with peers(NODES) as hosts:
        hook = stopping(hosts[5], 5, 4)
        result = deployed(strategy, hosts, calls, 10, before_train=hook)
    assert list(result.failures) == [5]
    assert {one.holder for one in result.missing_models} == {5}
    in_rounds = [one for one in result.missing_models if one.reader == one.reader_slot]
    assert {one.reader for one in in_rounds} == {4, 6}
    for reader in (4, 6):
        kinds = [one.kind for one in in_rounds if one.reader == reader]
        # One of the two waits for the deadline; afterwards both know.
        assert set(kinds[1:]) == {"known"}
        assert kinds[0] in ("unreachable", "silent", "gone", "known")
    assert in_rounds == result.missing_models
    assert result.served_slots == tuple(node for node in range(NODES) if node != 5)
    final = expected(result, 10)[list(result.served_slots)]
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_the_only_slot_outlives_its_holder() -> None:
    calls = Calls()
    strategy = Teleportation(
        1, "alone", seed=1, rounds_per_message=12, fraction_evaluate=0.0, peer_timeout=5.0
    )
    plan = strategy.plan(NODES, 12)
    (victim,) = plan.active(6)
    later = {node for t in range(7, 13) for node in plan.active(t)}
    assert later != {victim}
    with peers(NODES) as hosts:
        hook = stopping(hosts[victim], victim, 6)
        result = deployed(strategy, hosts, calls, 12, before_train=hook)
    assert list(result.failures) == [victim]
    first = min(result.missing_models, key=lambda one: one.round)
    assert (first.round, first.holder) == (6, victim)
    (before,) = plan.active(5)
    if before != victim:
        assert first.used == f"slot 0 of round 5 from node {before}"
    assert np.isfinite(to_vector(result.arrays)).all()
    assert not np.allclose(to_vector(result.arrays), to_vector(initial("float64")))


def test_a_peer_that_is_full_is_a_failure_that_says_what_to_raise() -> None:
    strategy = Gossip("ring", rounds_per_message=3, fraction_evaluate=0.0)
    with ExitStack() as stack:
        limits = [None, None, 200, None]
        options: list[dict[str, int]] = [
            {} if one is None else {"max_bytes": one} for one in limits
        ]
        hosts = [stack.enter_context(PeerHost(**one)) for one in options]
        result = deployed(strategy, hosts, Calls(), 3)
    (reason,) = result.failures[2]
    assert re.match(
        r"round 2: the peer holds \d+ bytes of its limit of 200, so a model of ", reason
    )
    assert "Raise the limit with the option --max-memory of flwr-gossip join" in reason
    assert list(result.failures) == [2]
    assert {one.holder for one in result.missing_models} == {2}
    final = expected(result, 3)[list(result.served_slots)]
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)


@pytest.mark.slow
def test_a_slow_node_is_waited_for(running_clock: RunningClock) -> None:
    """One of its rounds takes longer than the deadline for silent peers."""
    rounds, deadline_s = 3, 10.0

    def before_train(node: int, round: int) -> None:
        if (node, round) == (2, 2):
            running_clock.sleep(1.2 * deadline_s)

    strategy = Gossip("ring", rounds_per_message=3, fraction_evaluate=0.0, peer_timeout=deadline_s)
    with peers(4) as hosts:
        result = deployed(strategy, hosts, Calls(), rounds, before_train=before_train)
    assert (result.missing_models, result.failures) == ([], {})
    np.testing.assert_allclose(
        to_vector(result.arrays), expected(result, rounds).mean(axis=0), **CLOSE
    )


@pytest.mark.slow
def test_nobody_waits_for_a_node_that_is_at_most_so_many_rounds_behind(
    running_clock: RunningClock,
) -> None:
    """Node 2 trains round 8, the first of a segment, until another node is three rounds ahead."""
    rounds, staleness, slow_round = 14, 3, 8
    is_ahead, began = threading.Event(), running_clock()

    def before_train(node: int, round: int) -> None:
        if round == slow_round + staleness:
            is_ahead.set()
        if (node, round) == (2, slow_round):
            assert is_ahead.wait(TIMEOUT_S), "the others wait for node 2"
            # It takes longer than everything before, so node 2 notices that it is the slow one.
            running_clock.sleep(running_clock() - began)

    strategy = Gossip("one-peer-exponential", max_staleness=staleness, rounds_per_message=7)
    calls = Calls()
    with peers(5) as hosts:
        result = deployed(strategy, hosts, calls, rounds, before_train=before_train)
    assert (result.missing_models, result.failures) == ([], {})
    assert any(one.slot == 2 and one.used < one.round for one in result.stale_models)
    assert all(one.used >= one.round - staleness for one in result.stale_models)
    skipped = set(range(1, rounds + 1)) - {round for node, round in calls.trained if node == 2}
    assert slow_round + 1 in skipped
    assert rounds not in skipped
    assert result.plan is not None
    x0 = to_vector(initial("float64"))
    final = with_stale(result.plan, x0, local_update, rounds, result.stale_models)
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)


@pytest.mark.slow
def test_staleness_warns_of_segments_in_which_no_round_can_be_skipped(caplog):
    with peers(2) as hosts:
        deployed(Gossip(max_staleness=3, rounds_per_message=1), hosts, Calls(), 5)
    assert caplog.text.count("have waited for the slowest one 3 times in 3 rounds") == 1


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (
            lambda: Gossip(max_staleness=-1),
            "max_staleness must be an integer of at least 0, got -1",
        ),
        (lambda: Gossip(max_staleness=2, robust=1), "Byzantine client could make a node skip"),
        (lambda: Gossip(max_staleness=2, codec="choco:fp16"), "codec 'choco:fp16'; error feedback"),
        (lambda: Gossip(max_staleness=2, algorithm="gradient-tracking"), "leave one of them out"),
        (lambda: Teleportation(2, max_staleness=2), "slot's newest model, so it has to wait"),
    ],
)
def test_options_that_need_the_models_of_all_rounds_are_refused(make: Any, message: str) -> None:
    with pytest.raises(PlanError, match=message):
        make()


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_graph_that_falls_apart_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    """Without its middle, a grid of 3x1 nodes has two ends that exchange nothing."""
    strategy = Gossip("grid:3x1", rounds_per_message=3, fraction_evaluate=0.0, peer_timeout=5.0)
    with peers(3) as hosts:
        result = deployed(strategy, hosts, Calls(), 9, before_train=stopping(hosts[1], 1, 2))
    assert list(result.failures) == [1]
    says = "Without node 1, the topology grid:3x1 falls into 2 parts that exchange no models."
    assert caplog.text.count(says) == 1
    final = expected(result, 9)[list(result.served_slots)]
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_survivors_count_alike_after_a_machine_has_died() -> None:
    """The rounds without it keep the mean of the others, so none of them gains weight."""
    strategy = Gossip(
        "one-peer-exponential", rounds_per_message=3, fraction_evaluate=0.0, peer_timeout=5.0
    )
    with peers(5) as hosts:
        result = deployed(strategy, hosts, Calls(), 9, before_train=stopping(hosts[2], 2, 2))
    assert list(result.failures) == [2]
    survivors = [0, 1, 3, 4]
    for round in (7, 8, 9):
        among_them = weights(result.plan, round)[np.ix_(survivors, survivors)]
        np.testing.assert_allclose(among_them.sum(axis=0), 1.0, **CLOSE)
    final = expected(result, 9)[survivors]
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)


@pytest.mark.parametrize(
    "strategy",
    [
        Gossip("groups:4", rounds_per_message=2, momentum=0.9),
        Teleportation(4, "complete", seed=3, rounds_per_message=2, evaluate_every=3),
    ],
    ids=lambda strategy: strategy.describe(),
)
@pytest.mark.slow
def test_averages_in_parts_give_the_numbers_of_the_reference(
    strategy: Decentralized, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    calls = Calls()
    with peers(NODES) as hosts:
        result = deployed(strategy, hosts, calls, 3)
    assert not (result.missing_models or result.failures)
    assert result.plan is not None
    x0, beta = to_vector(initial("float64")), getattr(result.plan.algorithm, "beta", 0.0)
    for (node, t), z in calls.given.items():
        known = momentum(result.plan, x0, local_update, t - 1, beta)
        np.testing.assert_allclose(z, known[result.plan.active(t).index(node)], **CLOSE)


@pytest.mark.slow
@pytest.mark.usefixtures("patient_fetches")
def test_a_death_in_a_group_that_averages_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    strategy = Gossip("complete", rounds_per_message=4, fraction_evaluate=0.0, peer_timeout=5.0)
    with peers(5) as hosts:
        hook = stopping(hosts[3], 3, 3)
        result = deployed(strategy, hosts, Calls(), 6, before_train=hook)
    assert list(result.failures) == [3]
    assert {one.holder for one in result.missing_models} == {3}
    final = expected(result, 6)[list(result.served_slots)]
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)
