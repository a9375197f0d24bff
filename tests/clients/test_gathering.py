"""Validation in the exchange: it accepts finite models with the signature of the run."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.clients.exchange.fetcher import initial_arrays
from flwr_gossip.server_free import topologies
from flwr_gossip.server_free.arrays import models
from flwr_gossip.server_free.arrays.serialization import decode, encode
from flwr_gossip.server_free.compression import compress, get_quantizer
from flwr_gossip.server_free.errors import ModelError, PeerError
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
from flwr_gossip.server_free.peers.types import INITIAL, FetchTimeouts, Missing, ModelId, RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive

SMALL = {"w": np.ones(3, np.float32)}
LARGE = {"w": np.ones(4, np.float32)}


class Link:
    """A peer client that returns the same model object to all nodes, as within one process."""

    context: RunContext

    def __init__(self, model: models.Model) -> None:
        self.model = decode(encode(model))
        self.known_missing: dict[int, str] = {}

    def fetch(self, wants: Any, timeouts: FetchTimeouts) -> list[Any]:
        return [LARGE if id == INITIAL else self.model for id in wants]

    def fetch_each(self, wants: Any, timeouts: FetchTimeouts, *_: Any) -> Any:
        return iter(self.fetch(wants, timeouts))

    def report_missing(self, missing: Any) -> None:
        raise NotImplementedError


def exchange(link: Link, expected: models.Model, node: int = 0, **options: Any) -> Exchange:
    plan = Plan(topologies.complete(2), AllActive(2), 3)
    link.context = RunContext("t", b"k" * 32, node, "s", ("a", "b"), first=1, last=8)
    return open_exchange(plan, link, models.signature(expected), ExchangeOptions(**options))


def fetched(link: Link, expected: models.Model) -> Any:
    id = ModelId(round=1, slot=1, node=1)
    return exchange(link, expected).fetcher.fetch(id)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_a_model_that_is_not_finite_is_refused_by_every_reader(value: float) -> None:
    link = Link({"w": np.array([1, value, 1], np.float32)})
    for _ in range(3):
        answer = fetched(link, SMALL)
        assert isinstance(answer, Missing)
        assert answer.kind == "refused"


def test_a_model_that_was_good_for_another_training_is_refused() -> None:
    link = Link(SMALL)
    assert fetched(link, SMALL).model is link.model
    with pytest.raises(ModelError, match=r"this model has 'w' of shape \(3,\)"):
        exchange(link, LARGE).validator.check(link.model, "this model")
    assert fetched(link, SMALL).model is link.model


def test_a_peer_that_lost_the_initial_arrays_is_told_what_would_have_kept_them() -> None:
    hasty = FetchTimeouts(silence_s=0.1, start_s=0.1, ceiling_s=0.1)
    with InProcessPeer() as host:
        membership = RunContext("t", b"k" * 32, 0, "s", (host.address,))
        with connect(host.local_address, membership) as link:
            says = r"own peer does not hold the initial arrays .*the store that it had"
            with pytest.raises(PeerError, match=says):
                initial_arrays(link, hasty)


def test_a_coded_model_of_another_signature_is_refused_before_it_is_decoded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    link = Link(compress({"w": np.ones(1000, np.float32)}, get_quantizer("bf16")))
    assert np.array_equal(fetched(link, {"w": np.ones(1000, np.float32)}).model["w"], np.ones(1000))

    def decode_nothing(*args: Any) -> Any:
        raise AssertionError("it was decoded")

    monkeypatch.setattr("flwr_gossip.server_free.compression.half.BFloat16.decode", decode_nothing)
    answer = fetched(Link(link.model), SMALL)
    assert isinstance(answer, Missing)
    assert (answer.kind, "other names, shapes or dtypes" in answer.reason) == ("refused", True)


def test_a_coded_model_that_lies_is_damaged() -> None:
    message = compress({"w": np.ones(1000, np.float32)}, get_quantizer("bf16"))
    message["w"] = message["w"][:-1]
    answer = fetched(Link(message), SMALL)
    assert isinstance(answer, Missing)
    assert answer.kind == "damaged"


@pytest.mark.parametrize("stated", ["1", "9", "-3", "x", "9" * 99])
def test_a_model_of_a_round_that_was_not_asked_for_is_refused(stated: str) -> None:
    link = Link(models.with_metadata(SMALL, round=stated))
    mixed = exchange(link, SMALL, max_staleness=2).mix(0, 4)
    assert [(one.slot, one.kind) for one in mixed.missing] == [(0, "refused"), (1, "refused")]
    assert all("must be between 2 and 8" in one.reason for one in mixed.missing)
    assert not mixed.stale


def test_good_models_are_mixed_for_every_reader() -> None:
    link = Link(SMALL)
    for node in (0, 1):
        np.testing.assert_array_equal(
            exchange(link, SMALL, node).mix(node, 1).model["w"], SMALL["w"]
        )
