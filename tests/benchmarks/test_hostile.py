"""Test that a run survives a hostile member or stranger, with attacks of the stress test."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from stress.hostile import FALSE_INITIAL, STRATEGIES, run
from support.attacks.members import BEHAVIOURS
from support.attacks.orders import MIDDLEMEN
from support.attacks.strangers import STRANGERS

pytestmark = pytest.mark.usefixtures("running_clock")

SLOW = {
    "accepts requests and never answers",
    "says forever that its client is working",
    "says forever that it waits for other nodes",
    "sends heartbeats without a pause",
    "says that all other nodes are missing",
    "names missing nodes with a reason of 4 MB each",
}
"""Left out here, because their readers wait as long as the run allows. The stress test has them."""
PEER_TIMEOUT_S = 10.0
"""Generous, because honest nodes may get no processor time for some seconds."""


@pytest.fixture(autouse=True)
def _small_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """A member turns hostile in round 3, and round 4 begins another segment."""
    monkeypatch.setattr("stress.hostile.NODES", 5)
    monkeypatch.setattr("stress.hostile.ROUNDS", 4)


@pytest.mark.parametrize("behaviour", sorted(BEHAVIOURS.keys() - SLOW))
@pytest.mark.slow
def test_only_the_models_of_the_hostile_member_are_missing(behaviour: str) -> None:
    seed = sorted(BEHAVIOURS).index(behaviour)
    strategy = list(STRATEGIES)[seed % len(STRATEGIES)]
    assert run(behaviour, strategy, seed, PEER_TIMEOUT_S).problems == ()


@pytest.mark.slow
def test_no_node_trains_a_false_initial_model() -> None:
    assert run(FALSE_INITIAL, "Teleportation, k = 4", 0, PEER_TIMEOUT_S).problems == ()


@pytest.mark.usefixtures("patient_probes")
@pytest.mark.skipif(not Path("/proc/self/status").exists(), reason="memory is read from /proc")
@pytest.mark.parametrize(
    "behaviour",
    [
        "opens 1,000 connections and says nothing",
        "sends half a TLS handshake",
        "opens requests and cancels them at once",
        "sends megabytes behind its request",
        "guesses tokens",
        "repeats a recorded request",
    ],
)
@pytest.mark.slow
def test_a_stranger_costs_no_model(behaviour: str) -> None:
    seed = sorted(STRANGERS).index(behaviour)
    strategy = list(STRATEGIES)[seed % len(STRATEGIES)]
    # A stranger takes processor time, as other programs do, so only the stress test limits the
    # duration. A peer that it has stalled shows here as a missing model.
    outcome = run(behaviour, strategy, seed, 2 * PEER_TIMEOUT_S, limit_s=math.inf)
    assert outcome.problems == ()
    assert outcome.grown_bytes < 200e6


@pytest.mark.parametrize("behaviour", MIDDLEMEN)
@pytest.mark.slow
def test_a_man_in_the_middle_changes_no_order_and_no_report(
    behaviour: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flwr_gossip.server_free.peers.orders.stream.HEARTBEAT_S", 0.02)
    assert run(behaviour, "ring", seed=len(behaviour)).problems == ()
