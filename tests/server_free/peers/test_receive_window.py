"""The receive window: a reader gets all models, holds few large ones at a time, never deadlocks."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import numpy as np
import pytest

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.arrays import serialization as codecs
from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client import receive
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive

pytestmark = pytest.mark.usefixtures("running_clock")

KEY = b"k" * 32
NUM_NODES = 6
NUMBERS = 400_000
NBYTES = 4 * NUMBERS
MOST_HELD = 3
"""The own model, the one that is being added, and one that arrived before its turn."""
PATIENT = FetchTimeouts(silence_s=10, start_s=20, ceiling_s=20)
HASTY = FetchTimeouts(silence_s=30, start_s=1, ceiling_s=2)


def model_of(node: int) -> dict[str, np.ndarray]:
    return {"w": np.random.default_rng(node).random(NUMBERS, np.float32), "n": np.array(node)}


@pytest.fixture
def links() -> Iterator[list[PeerClient]]:
    """One peer, and a client for each node."""
    with ExitStack() as stack:
        host = stack.enter_context(PeerHost())
        yield [
            stack.enter_context(
                connect(host.local_address, RunContext("t", KEY, node, "s", (host.address,)))
            )
            for node in range(NUM_NODES)
        ]


@pytest.fixture
def most_held(monkeypatch: pytest.MonkeyPatch) -> Callable[[], int]:
    """Return a function for the largest number of models held in memory at the same time."""
    monkeypatch.setattr(receive, "WINDOW_BYTES", NBYTES // 2)
    buffers: dict[int, weakref.ref[Any]] = {}
    counts = [0]
    feed = codecs.Decoder.feed

    def counted(self: Any, chunk: codecs.Chunk) -> None:
        feed(self, chunk)
        buffers[id(self._buffer)] = weakref.ref(self._buffer)
        counts.append(sum(buffer() is not None for buffer in buffers.values()))

    monkeypatch.setattr(codecs.Decoder, "feed", counted)
    return lambda: max(counts)


def publish(links: list[PeerClient], nodes: list[int]) -> None:
    for node in nodes:
        links[node].publish(ModelId(1, node, node), model_of(node), readers=[0])


def exchange(link: PeerClient, timeouts: FetchTimeouts) -> Exchange:
    plan = Plan(topologies.complete(NUM_NODES), AllActive(NUM_NODES), 3)
    options = ExchangeOptions(
        silence_s=timeouts.silence_s, start_s=timeouts.start_s, ceiling_s=timeouts.ceiling_s
    )
    return open_exchange(plan, link, models.signature(model_of(0)), options)


def test_of_many_sources_three_are_held_at_most_and_the_mix_is_that_of_all(
    links: list[PeerClient], most_held: Callable[[], int]
) -> None:
    publish(links, list(range(NUM_NODES)))
    mixed = exchange(links[0], PATIENT).mix(0, 1).model
    everyone = {node: model_of(node) for node in range(NUM_NODES)}
    weights = {
        source.slot: source.weight for source in exchange(links[0], PATIENT).fetcher.plan.row(0, 1)
    }
    expected = mix(everyone, weights, local_slot=0)
    assert all(mixed[name].tobytes() == expected[name].tobytes() for name in expected)
    assert most_held() <= MOST_HELD


@pytest.mark.slow
def test_a_source_that_never_comes_keeps_the_others_from_nothing(
    links: list[PeerClient], most_held: Callable[[], int]
) -> None:
    there = [0, 2, 3, 5]
    publish(links, there)
    gathering = exchange(links[0], HASTY)
    mixed = gathering.mix(0, 1).model
    expected = mix(
        {n: model_of(n) for n in there}, dict.fromkeys(there, 1 / NUM_NODES), local_slot=0
    )
    assert mixed["w"].tobytes() == expected["w"].tobytes()
    assert [(one.holder, one.used) for one in gathering.missing] == [
        (1, "the slot's own model"),
        (4, "the slot's own model"),
    ]
    assert most_held() <= MOST_HELD


def test_a_source_that_comes_late_is_let_in_before_those_that_wait(
    links: list[PeerClient],
    most_held: Callable[[], int],
    in_background: Callable[[Callable[[], Any]], Callable[[], Any]],
) -> None:
    publish(links, [2, 3, 4])
    wants = [ModelId(1, node, node) for node in (1, 2, 3, 4)]
    result = in_background(lambda: [float(m["n"]) for m in links[0].fetch_each(wants, PATIENT)])
    publish(links, [1])
    assert result() == [1, 2, 3, 4]
    assert most_held() <= 3


def test_a_fetch_that_is_closed_early_frees_its_memory(links: list[PeerClient]) -> None:
    publish(links, [1, 2])
    wants = [ModelId(1, node, node) for node in (1, 2, 3)]
    each = links[0].fetch_each(wants, PATIENT)
    assert not isinstance(next(each), Missing)
    each.close()
    [again] = links[0].fetch_each([wants[1]], PATIENT)
    assert again["n"] == 2
