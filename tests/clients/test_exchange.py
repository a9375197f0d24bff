"""The values that an exchange returns, the notes in stored models, and the seam for averaging."""

from __future__ import annotations

import weakref
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import Exchange, HalfStep, Mixed, ModelMetadata
from flwr_gossip.clients.exchange.averaging import Averaging, MixingScope
from flwr_gossip.server_free.arrays.models import raw_metadata_of, signature, with_metadata
from flwr_gossip.server_free.messages import Arrived, ExchangeOptions, MissingModel
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.types import INITIAL, RunContext
from flwr_gossip.strategies import Gossip

SIGNATURE = signature({"a": np.zeros(2), "b": np.zeros(2)})
LOST = MissingModel(1, 2, 2, 1, 1, "gone", "away", "the other models")


def model(value: float) -> dict[str, np.ndarray]:
    return {"a": np.full(2, float(value)), "b": np.full(2, -float(value))}


@pytest.fixture
def node() -> Iterator[Any]:
    """Return a function that makes the exchange of one of three nodes."""
    plan = Gossip("complete").plan(3, 3)
    with InProcessPeer() as host:

        def exchange(node: int, arrived: Arrived | None = None, **options: Any) -> Exchange:
            context = RunContext("t", bytes(32), node, "s", (host.address,) * 3, first=1, last=3)
            link = connect(host.address, context)
            link.publish(INITIAL, model(0), ())
            return open_exchange(
                plan, link, SIGNATURE, ExchangeOptions(**options), "", True, arrived
            )

        yield exchange


def test_notes_have_the_keys_and_texts_that_stores_contain() -> None:
    stored = {
        "examples": "3.0",
        "untrained": "1",
        "failed": "no data",
        "round": "4",
        "names": '[["x","a"]]',
        "frozen": "01",
        "server-model": "abc",
        "missing": '[["away","the other models"],[[1,2,2,1,1,"gone",0,1]]]',
        "tied": "1=0",
        "integers": "1",
        "absent": "2,10",
        "failures": "10",
        "witnesses": "3,1",
    }
    notes = ModelMetadata(
        examples=3.0,
        is_trained=False,
        failure="no data",
        round=4,
        names=(("x", "a"),),
        frozen=frozenset({"b"}),
        start="abc",
        missing=(LOST,),
        tied={"b": "a"},
        needs_whole=True,
        failed_slots=(10,),
        witnesses=(3, 1),
        missing_slots=(2, 10),
    )
    assert ModelMetadata.of(with_metadata({}, **stored), 1, SIGNATURE) == notes
    assert raw_metadata_of(notes.attached_to({}, SIGNATURE)) == stored


@pytest.mark.parametrize(("text", "slots"), [("", ()), ("x", None), ("1,", None), ("-1", None)])
def test_an_average_with_an_invalid_note_has_unknown_models(text: str, slots: Any) -> None:
    assert ModelMetadata.of(with_metadata({}, absent=text), 1, SIGNATURE).missing_slots == slots


def test_a_mixing_returns_what_it_has_read_and_keeps_no_array(node: Any) -> None:
    reader, trainer, failing = (node(i, weighted_by="n") for i in range(3))
    reader.publish(0, 1, HalfStep(model(4), examples=1.0))
    trainer.publish(
        1, 1, HalfStep(model(8), examples=3.0, names=(("x", "a"),)), ModelMetadata(missing=(LOST,))
    )
    failing.publish_failure(2, 1, model(0), "no data")
    mixed = reader.mix(0, 1, trains=True)
    np.testing.assert_allclose(mixed.model["a"], 7.0)
    assert (
        mixed.received_metadata.trained_by,
        mixed.received_metadata.names,
        mixed.metadata.examples,
    ) == (
        {1},
        (("x", "a"),),
        1.0,
    )
    assert [(one.slot, one.kind) for one in mixed.missing] == [(2, "failed")]
    assert reader.missing == [LOST, *mixed.missing]
    array = weakref.ref(mixed.model["a"])
    mixed.model.clear()
    assert array() is None


def test_a_simulated_network_withholds_and_replaces_models(node: Any) -> None:
    for number in range(3):
        exchange = node(number)
        for round in (1, 2):
            exchange.publish(number, round, HalfStep(model(10 * round + number)))
    reader = node(0, Arrived(2, missing={1: "lost"}, older={2: 1}, fallback=None))
    np.testing.assert_allclose(reader.mix(0, 2).model["a"], (20 + 20 + 12) / 3)
    assert not reader.missing  # the ServerApp knows them


def test_an_older_failure_is_reported_for_its_own_round(node: Any) -> None:
    node(2).publish_failure(2, 1, model(0), "no data")
    for number in range(2):
        node(number).publish(number, 2, HalfStep(model(1)))
    reader = node(0, Arrived(2, missing={}, older={2: 1}, fallback=None))
    reader.mix(0, 2)
    (one,) = reader.missing
    assert (one.round, one.kind, one.reason) == (1, "failed", "node 2 has not trained: no data")


def test_a_simulated_network_never_withholds_the_initial_arrays(node: Any) -> None:
    reader = node(0, Arrived(0, missing={0: "untrained"}, older={}, fallback=None))
    np.testing.assert_equal(reader.mix(0, 0).model, model(0))


def test_only_the_averaging_publishes_and_reads_half_step_models(node: Any) -> None:
    exchange = node(0, codec="update:int8")
    start = exchange.mix(0, 0, trains=True)
    exchange.averaging = averaging = Mock(Averaging)
    averaging.publish.return_value = None, None
    averaging.average.return_value = Mixed(model(1), 2)
    exchange.peer_client.publish = exchange.peer_client.fetch = exchange.peer_client.fetch_each = (
        peer
    ) = Mock()
    exchange.publish(0, 1, HalfStep(model(1), private=model(2)), start.metadata)
    exchange.mix(0, 1, trains=True)
    exchange.mix(0, 2)
    calls = [call.args for call in averaging.average.call_args_list]
    assert calls == [(0, 1, MixingScope.NEXT_HOLDERS), (0, 2, MixingScope.ALONE)]
    assert averaging.publish.call_count == 1
    peer.assert_not_called()
