"""Nodes that return start from the current model of the others, however fast these are."""

from __future__ import annotations

import time
from threading import Event
from typing import Any

import numpy as np
import pytest

from flwr_gossip.clients.exchange.fallback import Fallback
from flwr_gossip.server_free.peers.types import ModelId
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.nodes import arrivals
from support.apps import (
    Calls,
    Crash,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    quadratic_app,
    to_vector,
)
from support.reference import dense

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes", "running_clock")]

ROUNDS, CRASH = 6, 3
PATIENCE_S = 100.0
X0 = initial("float64")


def test_a_node_further_away_keeps_its_model_while_it_runs_ahead(monkeypatch: Any) -> None:
    """Nodes 2 and 3 of a chain crash in the last round of a segment, and return together."""
    replacement, poll, has_waited = Fallback.replacement, arrivals.Arrivals.poll, Event()

    def crash(node: int, round: int) -> None:
        if node > 1 and round == CRASH:
            raise Crash("no power")

    def when_both_have_replied(self: Any, plan: Any, first: int | None) -> Any:
        deadline = time.monotonic() + PATIENCE_S
        while first == CRASH + 1 and len(replied) < 2:
            assert time.monotonic() < deadline
            self.watch()
            time.sleep(0.05)
        return poll(self, plan, first)

    def when_node_1_is_ahead(self: Fallback, *arguments: Any) -> Any:
        deadline, training = time.monotonic() + PATIENCE_S, self.peer_client.context.training
        while ModelId(CRASH + 2, 1, 1) not in hosts[1].mailbox.stored_ids(training):
            assert time.monotonic() < deadline
            time.sleep(0.05)
        has_waited.set()
        return replacement(self, *arguments)

    replied, read_reply = set(), arrivals.read_join_reply
    monkeypatch.setattr(
        arrivals, "read_join_reply", lambda r: replied.add(r.metadata.src_node_id) or read_reply(r)
    )
    monkeypatch.setattr(arrivals.Arrivals, "poll", when_both_have_replied)
    monkeypatch.setattr(Fallback, "replacement", when_node_1_is_ahead)
    calls, strategy = Calls(), Gossip("chain", fraction_evaluate=0.0, rounds_per_message=CRASH)
    with peers(4) as hosts:
        app = quadratic_app(calls, before_train=crash)
        result = play(strategy, app, 4, ROUNDS, X0, grid=over_grpc(hosts), timeout=1000.0)

    assert has_waited.is_set()
    nearest = local_update(calls.given[1, CRASH], 1, CRASH)
    np.testing.assert_allclose(calls.given[3, CRASH + 1], nearest, atol=1e-12)
    reported = result.missing_models
    missing = {(one.reader_slot, one.round, one.slot) for one in reported}
    z = dense(result.plan, to_vector(X0), local_update, ROUNDS, missing, reported=reported)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-12)
