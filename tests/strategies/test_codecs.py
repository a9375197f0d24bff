"""Runs with a codec equal the dense reference, in this process and over gRPC."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord, Message

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.messages.reports import Measured
from flwr_gossip.server_free.peers import in_process_peer as memory
from flwr_gossip.server_free.peers.types import Missing, ModelId
from flwr_gossip.server_free.simulation import InProcessGrid, Network
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, TeleportationSearch
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import (
    SHAPES,
    Calls,
    Vector,
    by_flower,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    quadratic_app,
    shifting_app,
    to_vector,
)
from support.coded import reference
from support.logs import warnings_in
from support.message_fields import fields_of, set_fields
from support.reference import evaluated

pytestmark = pytest.mark.usefixtures("wide_model")

CLOSE = {"rtol": 1e-12, "atol": 1e-12}
PLAIN = ("fp16", "bf16", "block-int8:lossy")
CHOCO = ("choco:fp16", "choco:bf16", "choco:block-int8")
ROUNDS = 7


def tensors(vector: Vector) -> Mapping[str, Vector]:
    sizes = [int(np.prod(shape)) for shape in SHAPES.values()]
    pieces = np.split(vector, np.cumsum(sizes)[:-1])
    return {name: p.reshape(SHAPES[name]) for name, p in zip(SHAPES, pieces, strict=True)}


def expected(strategy: Decentralized, result: GossipResult, rounds: int) -> Vector:
    assert result.plan is not None
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    x0, given = to_vector(initial("float64")), strategy.settings
    return reference(
        *(result.plan, x0, local_update, rounds, missing),
        codec=given.codec,
        seed=given.seed,
        tensors=tensors,
        changes=result.codecs,
    )


def check(strategy: Decentralized, result: GossipResult, calls: Calls, rounds: int) -> None:
    """Compare the final models and all models that were trained or evaluated."""
    final = expected(strategy, result, rounds)[list(result.served_slots)]
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)
    assert result.plan is not None
    known = [expected(strategy, result, t) for t in range(rounds + 1)]
    for (node, t), z in calls.given.items():
        np.testing.assert_allclose(z, known[t - 1][result.plan.active(t).index(node)], **CLOSE)
    for (node, t), z in calls.evaluated.items():
        np.testing.assert_allclose(z, evaluated(result.plan, known[t], node, t), **CLOSE)


def run(strategy: Decentralized, num_nodes: int, **options: Any) -> tuple[GossipResult, Calls]:
    calls = Calls()
    app = quadratic_app(calls, **options.pop("app", {}))
    rounds = options.pop("rounds", ROUNDS)
    return play(strategy, app, num_nodes, rounds, initial("float64"), **options), calls


@pytest.mark.parametrize("codec", [*PLAIN, *CHOCO, "auto"])
@pytest.mark.slow
def test_gossip_one_client_after_another(codec: str) -> None:
    strategy = Gossip("ring", codec=codec, evaluate_every=3, seed=4)
    result, calls = run(strategy, 4, rounds=4)
    assert not result.missing_models
    check(strategy, result, calls, 4)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["fp16", "block-int8:lossy"])
def test_teleportation_one_client_after_another(codec: str) -> None:
    strategy = Teleportation(3, "ring", codec=codec, evaluate_every=3, seed=4)
    result, calls = run(strategy, 6, rounds=4)
    assert not result.missing_models
    check(strategy, result, calls, 4)


@pytest.mark.slow
@pytest.mark.parametrize(("topology", "rounds_per_message"), [("exponential", 2), ("star", ROUNDS)])
def test_where_segments_end_does_not_change_the_copies(
    rounds_per_message: int, topology: str
) -> None:
    strategy = Gossip(
        topology,
        codec="choco:block-int8",
        rounds_per_message=rounds_per_message,
        evaluate_every=ROUNDS,
    )
    result, calls = run(strategy, 5, grid={"max_workers": 5})
    assert not result.missing_models
    check(strategy, result, calls, ROUNDS)


@pytest.mark.parametrize(
    "strategy",
    [
        Gossip("ring", codec="choco:block-int8", rounds_per_message=3),
        Teleportation(3, "ring", codec="block-int8:lossy", seed=3, rounds_per_message=3),
    ],
    ids=lambda strategy: f"{type(strategy).__name__}-{strategy.settings.codec}",
)
@pytest.mark.slow
def test_over_grpc_the_numbers_are_the_same(strategy: Decentralized) -> None:
    with peers(4) as hosts:
        result, calls = run(strategy, 4, rounds=5, grid=over_grpc(hosts))
    assert not result.missing_models
    check(strategy, result, calls, 5)


class SlowTransfers(InProcessGrid):
    """All nodes report that they train for a second, and that transfers take as long as given."""

    transfer_s = (2.0, 1.0, 0.1, 9.0)  # in each segment of three rounds

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        replies = list(super().pull_messages(message_ids))
        for reply in replies:
            if rounds := fields_of(reply.content).get("rounds"):
                links = {0: (1, self.transfer_s[(rounds[0] - 1) // 3])}
                set_fields(reply.content, measured=Measured(rounds_s=[1.0], links=links))
        return replies


@pytest.mark.slow
def test_the_codec_follows_the_speed_of_the_network(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Models from before a change are read after it, also in a run that is resumed."""
    options: dict[str, Any] = {"num_active": 3, "codec": "auto", "seed": 3, "rounds_per_message": 3}
    options |= {"topology": "one-peer-exponential", "evaluate_every": 3}
    with peers(4) as hosts, by_flower():  # the grid changes the replies
        deployed = {"grid": over_grpc(hosts), "grid_type": SlowTransfers}
        run(Teleportation(**options, checkpoint=tmp_path / "checkpoint"), 4, rounds=6, **deployed)
        resumed = Teleportation(**options, resume=tmp_path / "checkpoint")
        result, calls = run(resumed, 4, rounds=12, **deployed)
    assert not (result.missing_models or result.failures)
    assert result.codecs == {4: "bf16", 10: "none"}
    result.codecs |= {6: "none", 7: "bf16"}  # the first run has sent its last round exactly
    check(resumed, result, calls, 12)
    says = (
        "The slowest node trains for 1 s, and a transfer takes 2 s: from round 4 on, the codec is"
    )
    assert f"{says} bf16." in caplog.text


@pytest.mark.slow
def test_compression_is_recommended_once(caplog: pytest.LogCaptureFixture) -> None:
    with peers(2) as hosts, by_flower():
        strategy = Gossip(rounds_per_message=3, fraction_evaluate=0.0)
        result, _ = run(strategy, 2, rounds=12, grid=over_grpc(hosts), grid_type=SlowTransfers)
    assert caplog.text.count('a transfer takes 2 s: codec="auto" would choose bf16.') == 1
    assert caplog.text.count("would choose") == 1
    assert not result.codecs


@pytest.mark.parametrize("rounds_per_message", [1, 3])
@pytest.mark.slow
def test_a_node_that_comes_back_sends_a_whole_copy_first(rounds_per_message: int) -> None:
    """The client of node 1 raises once; its neighbours read it again when it is back."""

    def before_train(node: int, round: int) -> None:
        if (node, round) == (1, 2):
            raise RuntimeError("the disk is full")

    strategy = Gossip(
        "ring",
        codec="choco:block-int8",
        rounds_per_message=rounds_per_message,
        fraction_evaluate=0.0,
    )
    app = {"before_train": before_train}
    result, calls = run(strategy, 4, rounds=9, grid={"max_workers": 4}, app=app)
    assert list(result.failures) == [1]
    assert max(t for node, t in calls.trained if node == 1) == 9
    check(strategy, result, calls, 9)


class _Losing(memory.InProcessPeerClient):
    """Node 0 does not get node 1's model of round 2."""

    def fetch_each(self, wants: Sequence[ModelId], *arguments: Any) -> Any:
        answers = list(super().fetch_each(wants, *arguments))
        lost = ModelId(round=2, slot=1, node=1)
        if self.context.node == 0 and lost in wants:
            answers[wants.index(lost)] = Missing(lost, "damaged", "lost on the way")
        return iter(answers)


@pytest.mark.slow
def test_after_a_lost_difference_a_model_is_missing_until_a_whole_copy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(memory, "InProcessPeerClient", _Losing)
    strategy = Gossip(
        "ring", codec="choco:bf16", rounds_per_message=5, fraction_evaluate=0.0, evaluate_every=10
    )
    result, calls = run(strategy, 4, rounds=10, grid={"max_workers": 4})
    assert [(one.round, one.reader, one.holder, one.kind) for one in result.missing_models] == [
        (2, 0, 1, "damaged"),
        (3, 0, 1, "no-base"),
        (4, 0, 1, "no-base"),
    ]
    assert "its model of round 2 is missing" in result.missing_models[1].reason
    check(strategy, result, calls, 10)


@pytest.mark.slow
def test_a_long_segment_sends_whole_copies_now_and_then(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flwr_gossip.server_free.compression.choco.WHOLE_EVERY", 4)
    monkeypatch.setattr(memory, "InProcessPeerClient", _Losing)
    strategy = Gossip("ring", codec="choco:bf16", rounds_per_message=10, fraction_evaluate=0.0)
    result, _ = run(strategy, 3, rounds=10, grid={"max_workers": 3})
    assert [one.round for one in result.missing_models] == [2, 3]
    final = expected(strategy, result, 10)
    np.testing.assert_allclose(to_vector(result.arrays), final.mean(axis=0), **CLOSE)


@pytest.mark.slow
def test_fewer_bytes_travel() -> None:
    def fetched(codec: str) -> int:
        # Without a mean over several nodes, whose models are not compressed.
        options = {"rounds_per_message": 20, "fraction_evaluate": 0.0, "fetch_models": 1}
        strategy = Gossip("ring", codec=codec, **options)
        big = {"w": np.zeros((64, 64), np.float32)}
        return bytes_between(strategy, big)

    exact = fetched("none")
    # 19 differences and one whole copy
    assert fetched("bf16") == pytest.approx(exact * (19 / 2 + 1) / 20, rel=0.02)
    assert fetched("block-int8:lossy") == pytest.approx(exact * (19 / 3.94 + 1) / 20, rel=0.02)
    assert fetched("choco:block-int8") == pytest.approx(exact * (19 / 3.94 + 1) / 20, rel=0.02)


def bytes_between(strategy: Decentralized, model: Mapping[str, Any]) -> int:
    from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    from flwr_gossip.clients import gossip_mod

    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        content = {"arrays": msg.content["arrays"], "metrics": MetricRecord()}
        return Message(RecordDict(content), reply_to=msg)

    arrays = ArrayRecord({name: Array(array) for name, array in model.items()})
    result = play(strategy, app, 2, 20, arrays, grid={"max_workers": 2})
    return result.traffic.bytes_between_clients


@pytest.mark.slow
def test_error_feedback_survives_a_segment_also_if_records_travel() -> None:
    """The error of the last round goes to the next segment, whatever travels beside the model."""
    from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    from flwr_gossip.clients import gossip_mod

    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        node = int(ctxt.node_config["partition-id"])
        w = msg.content["arrays"]["w"].numpy()
        content = {
            "arrays": ArrayRecord({"w": Array(w - 0.1 * (w - np.float32(np.sin(node))))}),
            "optimizer": ArrayRecord({"step": Array(np.zeros(7, np.float32))}),
            "metrics": MetricRecord(),
        }
        return Message(RecordDict(content), reply_to=msg)

    def final(rounds_per_message: int) -> np.ndarray:
        options: Any = {"travelling": ["optimizer"], "rounds_per_message": rounds_per_message}
        strategy = Gossip("ring", codec="choco:block-int8", fraction_evaluate=0.0, **options)
        start = ArrayRecord({"w": Array(np.linspace(0, 1, 300, dtype=np.float32))})
        result = play(strategy, app, 4, 6, start, grid={"max_workers": 4})
        return result.arrays["w"].numpy()

    np.testing.assert_array_equal(final(1), final(6))


@pytest.mark.slow
def test_integers_stay_exact() -> None:
    from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
    from flwr.clientapp import ClientApp

    from flwr_gossip.clients import gossip_mod

    app = ClientApp(mods=[gossip_mod])

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        (record,) = msg.content.array_records.values()
        steps = record["steps"].numpy() + 1
        arrays = ArrayRecord({"w": record["w"], "steps": Array(np.asarray(steps))})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord()}), reply_to=msg)

    model = {"w": Array(np.ones(300, np.float32)), "steps": Array(np.array(2**40))}
    for codec in (*PLAIN, *CHOCO):
        strategy = Gossip("ring", codec=codec, fraction_evaluate=0.0)
        result = play(strategy, app, 3, 3, ArrayRecord(model))
        assert result.arrays["steps"].numpy() == 2**40 + 3


@pytest.mark.parametrize("codec", ["bf16", "fp16"])
@pytest.mark.slow
@pytest.mark.usefixtures("small_parts")
def test_small_arrays_are_exact_in_parts_and_on_the_clock(codec: str) -> None:
    arrays = [np.linspace(1, 2, size) * (-1) ** np.arange(size) for size in (64, 1000, 1)]

    def trained(codec: str, grid: dict[str, Any]) -> GossipResult:
        strategy = Gossip("complete", codec=codec, fraction_evaluate=0.0)
        return play(strategy, shifting_app(shift=0.1), 3, 2, ArrayRecord(arrays), grid=grid)

    with peers(3) as hosts:
        results = [trained(codec, grid) for grid in (over_grpc(hosts), {"network": Network()})]
    exact = trained("none", {}).arrays.to_numpy_ndarrays()
    coded_bytes, exact_bytes = 8 * 65 + 2 * 1000, 8 * 1065
    for result in results:
        found = zip(result.arrays.to_numpy_ndarrays(), exact, strict=True)
        assert [np.allclose(*pair, **CLOSE) for pair in found] == [True, False, True]
    # The models and the averages of the last round are not compressed.
    between = results[1].traffic.bytes_between_clients
    assert between == pytest.approx(2 * (2 * coded_bytes + 2 * exact_bytes), rel=0.02)


@pytest.mark.parametrize(
    ("options", "array", "is_useless"),
    [
        ({"codec": "bf16"}, np.ones(64), True),
        ({"codec": "bf16"}, np.ones(65), False),
        ({"codec": "fp16"}, np.ones(1000, "f2"), True),
        ({"codec": "update:int8"}, np.linspace(-12, 12, 200), True),
        ({"codec": "update:int8"}, np.tile([3, -3.0], 100), False),  # even changes are rounded
        ({"codec": "choco:bf16"}, np.ones(8), False),
        ({"codec": "update:int8", "secure": True}, np.linspace(-1, 1, 200), False),
    ],
)
@pytest.mark.slow
def test_a_codec_that_saves_almost_nothing_says_so_once(
    options: dict[str, Any], array: Vector, is_useless: bool, caplog: pytest.LogCaptureFixture
) -> None:
    strategy = Gossip("complete", fraction_evaluate=0.0, **options)
    play(strategy, shifting_app(shift=1), 3, 3, ArrayRecord([array]))
    said = f"The codec {options['codec']!r} saves almost nothing"
    assert sum(line.startswith(said) for line in warnings_in(caplog)) == is_useless


def test_numbers_too_large_for_the_codec_are_named() -> None:
    def update(z: Vector, node: int, round: int) -> Vector:
        return np.full_like(z, 3.4e38)

    app = {"update": update}
    strategy = Gossip("ring", codec="fp16", fraction_evaluate=0.0)
    with pytest.raises(Exception, match=r"'w' has numbers above 3\.38e38.*Leave codec out"):
        run(strategy, 3, app=app)


@pytest.mark.parametrize(
    ("codec", "says"),
    [
        (
            "int4",
            "codec must be one of none, fp16, bf16, block-int8:lossy, choco:fp16.*, got 'int4'",
        ),
        ("choco:none", "codec must be .*, got 'choco:none'"),
        (None, "codec must be .*, got None"),
        ("block-int8", r"error floor.*codec='choco:block-int8'.*codec='block-int8:lossy'"),
    ],
)
def test_a_codec_that_cannot_be_is_refused(codec: Any, says: str) -> None:
    for make in (Gossip, Teleportation, TeleportationSearch):
        with pytest.raises(PlanError, match=says):
            make(codec=codec)


def test_error_feedback_needs_readers_that_stay() -> None:
    with pytest.raises(
        PlanError, match=r"Teleportation has other active nodes.*codec='block-int8:lossy'"
    ):
        Teleportation(4, codec="choco:block-int8")
    with pytest.raises(PlanError, match=r"active nodes.*codec='bf16'"):
        TeleportationSearch(codec="choco:bf16")
    for topology in ("one-peer-exponential", "random-regular:2"):
        with pytest.raises(PlanError, match=rf"{topology}.* has other neighbours each round"):
            Gossip(topology, codec="choco:bf16").plan(8, 3)
    assert Gossip("ring", codec="choco:bf16").plan(8, 3).num_slots == 8
