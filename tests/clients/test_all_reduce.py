"""Averages in parts: the numbers are those of whole models, for less traffic."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from flwr_gossip.clients.assembly import open_exchange
from flwr_gossip.clients.exchange import Exchange, HalfStep
from flwr_gossip.clients.exchange.omissions import OmittingPeerClient
from flwr_gossip.clients.exchange.validator import ModelValidator
from flwr_gossip.server_free.arrays import models, parts
from flwr_gossip.server_free.arrays.mixing import mix
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.roles import ALL_WEIGHTS
from flwr_gossip.server_free.arrays.serialization import Decoder
from flwr_gossip.server_free.compression import Base, Codec, Direct
from flwr_gossip.server_free.messages import ExchangeOptions
from flwr_gossip.server_free.peers.client.connect import connect
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.types import INITIAL, Kind, Missing, ModelId, RunContext
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.schedules import AllActive, Schedule, Teleport
from flwr_gossip.server_free.topologies import from_spec

pytestmark = pytest.mark.usefixtures("small_parts")

KEY = b"k" * 32
TIMEOUTS = {"silence_s": 120.0, "start_s": 120.0, "ceiling_s": 240.0}
"""No test waits for these. All nodes share one event loop, in which their heartbeats queue up."""


def model(seed: int) -> Model:
    """Return a model with all kinds of tensors, which are not cut at their borders."""
    rng = np.random.default_rng(seed)
    return {
        "wide": rng.normal(size=(7, 300)).astype(np.float32),
        "steps": np.array(seed),
        "half": rng.normal(size=(50, 3)).astype(np.float16).T,
        "none": np.empty((0, 2), np.float32),
        "scalar": np.array(rng.normal()),
        "double": rng.normal(size=901),
        "mask": rng.random(5) < 0.5,
    }


FOREIGN = {"wide": np.ones(9_000, np.float32)}
NUM_BYTES = models.num_bytes(model(0))


@pytest.fixture(scope="module")
def hosts() -> Iterator[list[PeerHost]]:
    with ExitStack() as stack:
        yield [stack.enter_context(PeerHost()) for _ in range(9)]


def crash_after_two(publish_all: Any, publications: Any, keep: bool) -> None:
    publish_all(publications[:2], keep=keep)
    raise SystemExit


def one_round(
    hosts: list[PeerHost],
    plan: Plan,
    name: str,
    *,
    dead: Collection[int] = (),
    codec: str = "none",
    crashes: int = -1,
    foreign: int = -1,
    cut: Collection[int] = (),
    model_of: Callable[[int], Model] = model,
) -> tuple[dict[int, Any], dict[int, Exchange]]:
    """Let all nodes publish a model in round 1 and mix in round 2.

    The ``dead`` nodes take no part, and one ``crashes`` after its first two messages. The
    ``foreign`` one has a model with other shapes. Two nodes ``cut`` cannot connect to each other.
    Returns slot -> mixed model, and node -> its exchange.
    """
    live = [node for node in range(plan.num_nodes) if node not in dead]
    addresses = tuple(host.address for host in hosts[: plan.num_nodes])
    known = dict.fromkeys(dead, "it is dead")
    with ExitStack() as stack:
        exchanges = {}
        for node in live:
            others = dict.fromkeys(set(cut) - {node}, "no connection") if node in cut else {}
            rounds = {"first": 1, "last": 2}
            lost = {"known": known, "cut": others, "unread_by": frozenset(others)}
            context = RunContext(name, KEY, node, "s", addresses, **rounds, **lost)
            link = stack.enter_context(connect(hosts[node].local_address, context, timeout_s=120))
            signature = models.signature(model_of(0) if node != foreign else FOREIGN)
            options = ExchangeOptions(codec=codec, in_parts=True, **TIMEOUTS)
            if codec != "none":
                link.publish(
                    INITIAL, {name: np.zeros_like(a) for name, a in model_of(0).items()}, ()
                )
            exchanges[node] = open_exchange(plan, link, signature, options)
        for node in live:
            if (slot := plan.slot(node, 1)) is None:
                continue
            h = model_of(slot) if node != foreign else FOREIGN
            link = exchanges[node].peer_client
            if node == crashes:
                link.publish_all = partial(crash_after_two, link.publish_all)
            try:
                exchanges[node].publish(slot, 1, HalfStep(h))
            except SystemExit:
                link.close("it crashed")

        def mixed(node: int) -> Any:
            return exchanges[node].mix(plan.slot(node, 2) or 0, 1, trains=True).model

        active = [node for node in live if node != crashes and plan.slot(node, 2) is not None]
        with ThreadPoolExecutor(len(active)) as pool:
            results = dict(zip(active, pool.map(mixed, active), strict=True))
    return {plan.slot(node, 2): found for node, found in results.items()}, exchanges


def expected(plan: Plan, slot: int, missing: Collection[int] = ()) -> Model:
    weights = {source.slot: source.weight for source in plan.row(slot, 1)}
    present = {r: w for r, w in weights.items() if r not in missing}
    return mix({r: model(r) for r in present}, present, local_slot=slot)


def assert_same(found: Mapping[str, Any], wanted: Model, rtol: float = 1e-6) -> None:
    assert list(found) == list(wanted)
    for name, array in wanted.items():
        assert (found[name].shape, found[name].dtype) == (array.shape, array.dtype), name
        tolerance = max(rtol, 2e-3) if array.dtype == np.float16 else rtol
        np.testing.assert_allclose(found[name], array, rtol=tolerance, atol=tolerance)


@pytest.mark.parametrize(
    ("topology", "schedule"),
    [
        ("complete", AllActive(3)),
        ("groups:4", AllActive(9)),
        ("groups:2", AllActive(4)),
        ("base-graph:3", AllActive(8)),
        ("complete", Teleport(9, 4, seed=1)),
    ],
)
@pytest.mark.slow
def test_the_numbers_are_those_of_whole_models(
    hosts: list[PeerHost], topology: str, schedule: Schedule
) -> None:
    plan = Plan(from_spec(topology, schedule.num_slots), schedule, 2)
    found, exchanges = one_round(hosts, plan, f"{topology} {schedule}")
    assert sorted(found) == list(range(plan.num_slots))
    for slot, mixed in found.items():
        assert_same(mixed, expected(plan, slot))
    assert not any(exchange.missing for exchange in exchanges.values())


@pytest.mark.slow
def test_each_node_receives_less_than_two_models(hosts: list[PeerHost]) -> None:
    plan = Plan(from_spec("complete", 8), AllActive(8), 2)
    found, exchanges = one_round(hosts, plan, "traffic")
    for slot in range(8):
        assert_same(found[slot], expected(plan, slot))
    for exchange in exchanges.values():
        traffic = exchange.peer_client.traffic
        assert traffic.fetches == 14
        assert exchange.traffic.fetches == 7  # as the plan says
        assert traffic.bytes_fetched == pytest.approx(2 * 7 / 8 * NUM_BYTES, rel=0.02)


@pytest.mark.slow
def test_a_pair_that_cannot_connect_costs_less_than_whole_models(hosts: list[PeerHost]) -> None:
    plan = Plan(from_spec("complete", 8), AllActive(8), 2)
    found, exchanges = one_round(hosts, plan, "cut", cut=(1, 2))
    for slot, mixed in found.items():
        missing = {1: [2], 2: [1]}.get(slot, [])
        assert_same(mixed, expected(plan, slot, missing=missing))
    received = [one.peer_client.traffic.bytes_fetched / NUM_BYTES for one in exchanges.values()]
    assert np.median(received) < 4


@pytest.mark.slow
def test_a_missing_member_counts_as_the_own_model(hosts: list[PeerHost]) -> None:
    """Nobody averages its part for the others, so they do it themselves."""
    plan = Plan(from_spec("complete", 5), AllActive(5), 2)
    found, exchanges = one_round(hosts, plan, "dead", dead=[2])
    assert sorted(found) == [0, 1, 3, 4]
    for slot, mixed in found.items():
        assert_same(mixed, expected(plan, slot, missing=[2]))
        (one,) = exchanges[slot].missing
        assert (one.reader_slot, one.round, one.slot, one.used) == (
            slot,
            1,
            2,
            "the slot's own model",
        )
        assert exchanges[slot].peer_client.traffic.bytes_fetched < 3 * NUM_BYTES


def test_parts_that_never_came_are_not_subtracted_from_the_fetches(hosts: list[PeerHost]) -> None:
    plan = Plan(from_spec("complete", 4), AllActive(4), 2)
    context = RunContext("lost", KEY, 0, "s", ("a:1",) * 4, cut=dict.fromkeys((1, 2, 3), "cut"))
    with connect(hosts[0].local_address, context, timeout_s=120) as link:
        options = ExchangeOptions(in_parts=True, **TIMEOUTS)
        exchange = open_exchange(plan, link, models.signature(model(0)), options)
        exchange.publish(0, 1, HalfStep(model(0)))
        exchange.mix(0, 1, trains=False)
        assert (len(exchange.missing), exchange.traffic.fetches) == (3, 0)


@pytest.mark.slow
def test_a_model_that_only_some_have_is_missing_for_all(hosts: list[PeerHost]) -> None:
    plan = Plan(from_spec("complete", 5), AllActive(5), 2)
    found, exchanges = one_round(hosts, plan, "crash", crashes=3)
    assert sorted(found) == [0, 1, 2, 4]
    for slot, mixed in found.items():
        assert_same(mixed, expected(plan, slot, missing=[3]))
        (one,) = exchanges[slot].missing
        assert (one.reader_slot, one.round, one.slot) == (slot, 1, 3)


@pytest.mark.parametrize("codec", ["bf16", "block-int8:lossy"])
@pytest.mark.slow
def test_compressed_parts_give_all_nodes_the_same_model(hosts: list[PeerHost], codec: str) -> None:
    plan = Plan(from_spec("complete", 4), AllActive(4), 2)
    found, exchanges = one_round(hosts, plan, codec, codec=codec)
    for slot, mixed in found.items():
        for name in mixed.keys() - {"steps", "mask"}:
            np.testing.assert_array_equal(mixed[name], found[0][name])
        assert_same(mixed, expected(plan, slot), rtol=0.05)
        assert exchanges[slot].peer_client.traffic.bytes_fetched < 0.6 * 2 * 3 / 4 * NUM_BYTES


def large_model(seed: int) -> Model:
    """Return a model whose four parts have several chunks, and whose mean is not rounded."""
    numbers = np.random.default_rng(seed).integers(1000, size=300_001).astype(np.float32)
    return {"odd": numbers[:100_001], "rest": numbers[100_001:].reshape(400, 500)}


@pytest.mark.slow
@pytest.mark.parametrize("is_invalid", [False, True])
def test_averages_are_received_in_their_places(
    hosts: list[PeerHost], monkeypatch: Any, is_invalid: bool
) -> None:
    publish, choose, buffers = OmittingPeerClient.publish, Decoder._choose_memory, []

    def publish_nan(
        link: OmittingPeerClient, id: ModelId, message: Model, *rest: Any, keep: bool
    ) -> None:
        if is_invalid and (id.kind, id.node) == (Kind.AVERAGE, 1):
            arrays = {name: np.full_like(array, np.nan) for name, array in message.items()}
            message = models.with_metadata(arrays, **models.raw_metadata_of(message))
        publish(link, id, message, *rest, keep=keep)

    def counted(self: Decoder) -> None:
        choose(self)
        if not self._is_in_place:
            buffers.append(self.nbytes)

    monkeypatch.setattr(OmittingPeerClient, "publish", publish_nan)
    monkeypatch.setattr(Decoder, "_choose_memory", counted)
    plan = Plan(from_spec("complete", 4), AllActive(4), 2)
    found, _ = one_round(hosts, plan, f"in place {is_invalid}", model_of=large_model)
    mean = mix({slot: large_model(slot) for slot in range(4)}, dict.fromkeys(range(4), 0.25), 0)
    for slot in range(4):
        assert_same(found[slot], mean, rtol=0.0)
    # Only the parts of models need buffers. Three nodes fetch four more if they replace an average.
    assert len(buffers) == 4 * 3 + (3 * 4 if is_invalid else 0)


@pytest.mark.slow
def test_a_node_that_returns_reads_the_parts_of_all_models(hosts: list[PeerHost]) -> None:
    plan = Plan(from_spec("complete", 5), AllActive(5), 2)
    plan = plan.with_live(1, [0, 1, 2, 3]).with_live(2, range(5))
    found, exchanges = one_round(hosts, plan, "return")
    assert sorted(found) == [0, 1, 2, 3, 4]
    for slot, mixed in found.items():
        assert_same(mixed, expected(plan, slot))
        assert not exchanges[slot].missing


@pytest.mark.slow
def test_a_part_of_another_model_is_refused(hosts: list[PeerHost]) -> None:
    """A foreign model costs its sender only its own model, as a whole one would."""
    plan = Plan(from_spec("complete", 4), AllActive(4), 2)
    found, exchanges = one_round(hosts, plan, "foreign", foreign=1)
    for slot in (0, 2, 3):
        assert_same(found[slot], expected(plan, slot, missing=[1]))
        (one,) = exchanges[slot].missing
        assert (one.slot, one.kind) == (1, "refused")


@pytest.mark.parametrize("codec", ["none", "fp16"])
def test_a_part_without_floats_must_be_empty(codec: str) -> None:
    """Of a model with integers only, each part is empty, and so is its signature."""
    whole = models.signature({"n": np.zeros(9, np.int8)})
    coder = Direct(Codec(codec).quantizer)
    message = coder.encode(
        1,
        1,
        {"w": np.ones(9, np.float32)},
        whole=True,
        handling=ALL_WEIGHTS,
        base=Base("initial", {}),
    ).message
    part = parts.Part(whole, count=3, index=1).signature()
    answer = ModelValidator(whole, coder).accept(ModelId(1, 1, 1), message, part)
    assert isinstance(answer, Missing)
    assert answer.kind == "refused"


@pytest.mark.slow
def test_a_node_does_not_fetch_its_own_part(hosts: list[PeerHost], monkeypatch: Any) -> None:
    asked = []
    for host in hosts[:3]:
        monkeypatch.setattr(host.mailbox, "peek", peek := Mock(wraps=host.mailbox.peek))
        asked.append(peek)
    one_round(hosts, Plan(from_spec("complete", num_nodes=3), AllActive(3), 5), "own part")
    readers = [{call.args[2] for call in peek.call_args_list} for peek in asked]
    assert readers == [{1, 2}, {0, 2}, {0, 1}]
