"""A failed training costs one round, and a node that keeps failing harms nobody."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import gossip_mod
from flwr_gossip.clients.exchange import Exchange
from flwr_gossip.server_free.algorithms import ExactDiffusion, GradientTracking
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.arrays.models import SEPARATOR, Model
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.strategies import Gossip, Teleportation
from support.apps import (
    Calls,
    Crash,
    Vector,
    initial,
    local_update,
    over_grpc,
    peers,
    play,
    quadratic_app,
    to_record,
    to_vector,
)
from support.reference import with_algorithm

pytestmark = pytest.mark.usefixtures("running_clock")

NODES = 4


@pytest.fixture(params=["sequential", "threads"])
def grid(request: pytest.FixtureRequest) -> Iterator[dict[str, Any]]:
    with peers(NODES if request.param == "peers" else 0) as hosts:
        workers = 1 if request.param == "sequential" else NODES
        yield over_grpc(hosts) if hosts else {"max_workers": workers}


def raising(fails: Callable[[int, int], bool], error: type[BaseException] = RuntimeError) -> Any:
    def before_train(node: int, round: int) -> None:
        if fails(node, round):
            raise error("out of memory")

    return before_train


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "grid"),
    [
        (Gossip("ring", momentum=0.5), "threads"),
        (Gossip("one-peer-exponential"), "sequential"),
        (Teleportation(3, "ring"), "peers"),
    ],
    ids=["momentum", "directed", "teleportation"],
    indirect=["grid"],
)
def test_an_exception_costs_one_round(strategy: Gossip, grid: dict[str, Any]) -> None:
    plan, calls, x0 = strategy.plan(NODES, 8), Calls(), initial("float64")
    failed = {(plan.active(round)[slot], round) for slot, round in [(0, 1), (1, 4), (1, 5), (2, 8)]}
    app = quadratic_app(calls, before_train=raising(lambda *turn: turn in failed))
    result = play(strategy, app, NODES, 8, x0, grid=grid)
    assert set(calls.trained) == {(n, t) for t in range(1, 9) for n in plan.active(t)} - failed
    missing = [(one.reader_slot, one.round, one.slot) for one in result.missing_models]
    assert len(missing) == len(set(missing))
    assert {(one.holder, one.round) for one in result.missing_models} == failed
    assert {one.kind for one in result.missing_models} == {"failed"}  # nobody has waited
    assert sum(map(len, result.failures.values())) == len(failed)
    expected = with_algorithm(plan, to_vector(x0), local_update, 8, missing).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_parts", "grid"),
    [(False, "threads"), (True, "sequential"), (True, "peers")],
    indirect=["grid"],
)
def test_failed_rounds_give_the_model_of_fedavg(
    in_parts: bool, grid: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    if in_parts:
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    app = quadratic_app(before_train=raising(lambda n, t: t in (3, 4, 8) or (n, t) == (1, 6)))
    x0 = initial("float64")
    expected = play(FedAvg(fraction_evaluate=0.0), app, NODES, 8, x0)  # type: ignore[arg-type]
    result = play(Gossip("complete", weighting="examples"), app, NODES, 8, x0, grid=grid)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-12)
    assert list(result.train_metrics_clientapp) == [1, 2, 5, 6, 7]


@pytest.mark.parametrize("grid", ["sequential", "threads", "peers"], indirect=True)
def test_a_mistake_of_all_nodes_ends_the_run_at_once(grid: dict[str, Any]) -> None:
    app = quadratic_app(before_train=raising(lambda node, round: True))
    says = r"^no round has succeeded: nodes .*: round 1: RuntimeError: .*$"
    with pytest.raises(NoNodesLeft, match=says):
        play(Gossip(), app, NODES, 10**6, grid=grid)


def test_idle_nodes_do_not_hide_a_mistake_of_all() -> None:
    app = quadratic_app(before_train=raising(lambda node, round: True))
    with pytest.raises(NoNodesLeft, match="out of memory"):
        play(Teleportation(2), app, 100, 10**6)


def test_a_training_that_has_diverged_is_no_success(grid: dict[str, Any]) -> None:
    app = quadratic_app(update=lambda z, node, round: z * (np.nan if round > 2 else 1.0))
    with pytest.raises(NoNodesLeft, match="NaN"):
        play(Gossip(), app, NODES, 12, grid=grid)


def towards_own_axis(z: Vector, node: int, round: int) -> Vector:
    return z - 0.05 * (z - np.eye(z.size)[node])


@pytest.mark.slow
@pytest.mark.parametrize("error", [RuntimeError, Crash])
def test_the_others_count_alike_if_a_node_keeps_failing(error: type[BaseException]) -> None:
    attempts: list[int] = []

    def fails(node: int, round: int) -> bool:
        attempts.extend([round] * (node == 1))
        return node == 1 and round >= 3

    app = quadratic_app(update=towards_own_axis, before_train=raising(fails, error))
    zeros = to_record(np.zeros(11), "float64")
    result = play(Gossip("one-peer-exponential", fraction_evaluate=0.0), app, 6, 105, zeros)
    shares = np.delete(to_vector(result.arrays)[:6], 1)
    # Each attempt moves the shares by a few per cent, which the pause after it makes up for.
    np.testing.assert_allclose(shares, shares.mean(), rtol=0.03)
    if error is RuntimeError:
        assert attempts == [1, 2, 3, 4, 5, 6, 7, 10, 15, 22, 33, 49, 73]
    assert len(attempts) <= 13


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "length", "grid"),
    [
        (partial(Gossip, "star"), None, "sequential"),
        (partial(Gossip, "one-peer-exponential", momentum=0.5), 4, "peers"),
        (partial(Teleportation, 3, "chain"), 7, "threads"),
    ],
    ids=["hub", "directed", "teleportation"],
    indirect=["grid"],
)
def test_a_pause_passes_models_on_wherever_segments_end(
    make: Any, length: int | None, grid: dict[str, Any]
) -> None:
    attempts: list[int] = []

    def fails(node: int, round: int) -> bool:
        attempts.extend([round] * (node == 0))
        return node == 0

    def train(z: Vector, node: int, round: int) -> Vector:
        return local_update(z, node, round) if node else z

    strategy, x0 = make(fraction_evaluate=0.0, rounds_per_message=length), initial("float64")
    result = play(strategy, quadratic_app(before_train=raising(fails)), NODES, 12, x0, grid=grid)
    plan = strategy.plan(NODES, 12)
    turns = [t for t in range(1, 13) if 0 in plan.active(t)]
    due = turns[:5]
    for round in turns[5:]:
        if round > due[-1] + (due[-1] - due[0] + 1) // 2:
            due.append(round)
    assert attempts == due != turns
    missing = [(slot, t, plan.slot(0, t)) for t in due for slot in range(plan.num_slots)]
    expected = with_algorithm(plan, to_vector(x0), train, 12, missing).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)
    assert result.verdict.incomplete_rounds == len(turns)


def test_the_others_count_alike_if_neighbours_pause_together() -> None:
    def update(z: Vector, node: int, round: int) -> Vector:
        return z + np.eye(z.size)[node] * (round == 10)

    app = quadratic_app(update=update, before_train=raising(lambda node, round: node < 2))
    strategy = Gossip("one-peer-exponential", fraction_evaluate=0.0)
    result = play(strategy, app, 5, 12, to_record(np.zeros(11), "float64"))
    np.testing.assert_allclose(to_vector(result.arrays)[2:5], 1 / 5)


def test_a_node_that_has_recovered_trains_again(grid: dict[str, Any]) -> None:
    calls = Calls()
    app = quadratic_app(calls, before_train=raising(lambda n, t: n == 1 and 3 <= t <= 10))
    play(Gossip("ring", fraction_evaluate=0.0, rounds_per_message=5), app, NODES, 16, grid=grid)
    assert [round for node, round in calls.trained if node == 1] == [1, 2, 15, 16]


@pytest.mark.parametrize(
    ("strategy", "grid"),
    [
        (Gossip("complete", rounds_per_message=5), "threads"),
        (Teleportation(3, "complete", rounds_per_message=5), "sequential"),
    ],
    ids=["gossip", "teleportation"],
    indirect=["grid"],
)
def test_no_node_pauses_if_all_average_exactly(strategy: Gossip, grid: dict[str, Any]) -> None:
    app = quadratic_app(before_train=raising(lambda node, round: node == 1))
    result = play(strategy, app, NODES, 12, grid=grid)
    turns = [t for t in range(1, 13) if 1 in strategy.plan(NODES, 12).active(t)]
    assert len(result.failures[1]) == len(turns) > 6
    assert result.plan.live == ()


def test_a_node_that_keeps_crashing_pauses_also_if_all_average_exactly() -> None:
    app = quadratic_app(before_train=raising(lambda node, round: node == 1, Crash))
    result = play(Gossip("complete", fraction_evaluate=0.0), app, NODES, 20)
    assert [t for t in range(1, 21) if 1 in result.plan.active(t)] == [1, 3, 5, 7, 9, 14]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "error", "rounds", "saved"),
    [
        (partial(Gossip, "ring"), Crash, (3, 5), 5),
        (partial(Gossip, "ring"), RuntimeError, range(2, 11), 6),
        (partial(Teleportation, 4, "ring"), Crash, range(2, 13), 10),
        (partial(Teleportation, 4, "ring"), RuntimeError, range(1, 13), 8),
    ],
)
def test_a_resumed_run_treats_failed_nodes_like_an_unbroken_one(
    strategy: Any, error: type[BaseException], rounds: Sequence[int], saved: int, tmp_path: Path
) -> None:
    def on_round(round: int, result: object) -> None:
        if round > saved:
            raise InterruptedError

    app = quadratic_app(before_train=raising(lambda n, t: n == 1 and t in rounds, error))
    strategy, last = partial(strategy, fraction_evaluate=0.0), saved + 5
    expected = play(strategy(), app, 5, last)
    with pytest.raises(InterruptedError):
        play(strategy(checkpoint=tmp_path / "saved"), app, 5, last, on_round=on_round)
    result = play(strategy(resume=tmp_path / "saved"), app, 5, last)
    assert result.plan.live == expected.plan.live
    assert result.failures == expected.failures
    np.testing.assert_array_equal(to_vector(result.arrays), to_vector(expected.arrays))


@pytest.mark.slow
def test_the_traffic_of_a_round_does_not_grow() -> None:
    app = quadratic_app(before_train=raising(lambda node, round: node == 1 and round >= 3))
    short, long = (
        play(Gossip("torus:3x3", fraction_evaluate=0.0), app, 9, rounds).traffic
        for rounds in (15, 60)
    )
    assert long.bytes_through_server < 4 * short.bytes_through_server


@pytest.mark.slow
@pytest.mark.parametrize("num_active", [1, 2])
def test_the_training_survives_the_loss_of_all_holders_of_the_last_round(num_active: int) -> None:
    def strategy(seed: int) -> Teleportation:
        return Teleportation(
            num_active, "complete", seed=seed, fraction_evaluate=0.0, peer_timeout=2
        )

    def has_other_holders(seed: int) -> bool:
        plan = strategy(seed).plan(5, 3)
        return set(plan.active(2)).isdisjoint(plan.active(3))

    seed, x0, calls = next(filter(has_other_holders, range(100))), initial("float64"), Calls()
    with peers(5) as hosts:

        def lose_machine(node: int, round: int) -> None:
            if round == 3:
                hosts[node].stop()
                raise Crash("killed")

        app = quadratic_app(calls, before_train=lose_machine)
        result = play(strategy(seed), app, 5, 3, x0, grid=over_grpc(hosts))
    trained = [local_update(z, node, 2) for (node, round), z in calls.given.items() if round == 2]
    np.testing.assert_allclose(to_vector(result.arrays), np.mean(trained, axis=0), atol=1e-12)


def test_a_node_that_returns_after_a_round_without_models_does_not_start_anew() -> None:
    x0 = initial("float64")
    calls = Calls()
    app = quadratic_app(
        calls, before_train=raising(lambda n, t: (n == 1 and 3 <= t <= 7) or t == 12)
    )
    play(Gossip("complete", fraction_evaluate=0.0), app, NODES, 13, x0)
    np.testing.assert_allclose(calls.given[1, 13], calls.given[0, 13], atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "in_parts", "grid"),
    [
        ("d-sgd", False, "sequential"),
        ("d-sgd", True, "threads"),
        ("gradient-tracking", False, "threads"),
        ("gradient-tracking", True, "peers"),
    ],
    indirect=["grid"],
)
def test_no_node_pauses_if_all_have_failed(
    algorithm: str, in_parts: bool, grid: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    if in_parts:
        monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
        monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    calls = Calls()
    app = quadratic_app(calls, before_train=raising(lambda node, round: 3 <= round <= 7))
    strategy = Gossip("complete", algorithm=algorithm, rounds_per_message=9, fraction_evaluate=0.0)
    play(strategy, app, NODES, 9, grid=grid)
    assert set(calls.trained) == {(n, t) for n in range(NODES) for t in (1, 2, 8, 9)}


@pytest.mark.parametrize(
    ("algorithm", "grid"), [("d-sgd", "sequential"), ("momentum", "threads")], indirect=["grid"]
)
def test_rounds_that_fail_everywhere_change_nothing(algorithm: str, grid: dict[str, Any]) -> None:
    def update(z: Vector, node: int, round: int) -> Vector:
        return local_update(z, node, 0)

    strategy, x0 = Gossip("ring", algorithm=algorithm, fraction_evaluate=0.0), initial("float64")
    app = quadratic_app(update=update, before_train=raising(lambda n, t: t in (4, 5, 8)))
    result = play(strategy, app, NODES, 8, x0, grid=grid)
    expected = with_algorithm(strategy.plan(NODES, 5), to_vector(x0), update, 5).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)


@pytest.mark.parametrize("broken", [("body",), ("head",), ("body", "head")], ids="+".join)
def test_an_invalid_model_leaves_the_private_layers_as_they_were(broken: tuple[str, ...]) -> None:
    app, heads = ClientApp(mods=[gossip_mod]), []

    @app.train()
    def train(msg: Message, context: Context) -> Message:
        node, round = context.node_config["partition-id"], msg.content["config"]["server-round"]
        model = {name: one.numpy() for name, one in msg.content.array_records["arrays"].items()}
        if node == 1:
            heads.append(model["head"][0])
        steps = dict.fromkeys(broken, np.nan) if (node, round) == (1, 2) else {}
        arrays = ArrayRecord({n: Array(one + steps.get(n, 1.0)) for n, one in model.items()})
        metrics = MetricRecord({"num-examples": 1})
        return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)

    x0 = ArrayRecord({"body": Array(np.arange(4.0)), "head": Array(np.arange(3.0))})
    result = play(Gossip("ring", private=["head"], fraction_evaluate=0.0), app, NODES, 4, x0)
    assert heads == [0, 1, 1, 2]
    assert {node: len(reasons) for node, reasons in result.failures.items()} == {1: 1}


def test_an_untrained_model_with_a_wrong_state_counts_as_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    publish = Exchange.publish_failure

    def wrong(self: Exchange, slot: int, round: int, untrained: Model, *rest: Any) -> None:
        state = {
            name: np.zeros(7, one.dtype) for name, one in untrained.items() if SEPARATOR in name
        }
        assert state
        publish(self, slot, round, {**untrained, **state}, *rest)

    monkeypatch.setattr(Exchange, "publish_failure", wrong)
    calls = Calls()
    app = quadratic_app(calls, before_train=raising(lambda node, round: round == 3))
    result = play(Teleportation(1, momentum=0.9, fraction_evaluate=0.0), app, 6, 6)
    assert sorted(round for _, round in calls.trained) == [1, 2, 4, 5, 6]
    assert sum(map(len, result.failures.values())) == 1


def test_the_final_model_is_weighted_if_the_last_rounds_fail(grid: dict[str, Any]) -> None:
    app = quadratic_app(before_train=raising(lambda n, t: t > 3 or (n, t) == (1, 3)))
    strategy, x0 = Gossip("ring", weighting="examples", fraction_evaluate=0.0), initial("float64")
    expected, result = (
        play(strategy, app, NODES, 3, x0),
        play(strategy, app, NODES, 5, x0, grid=grid),
    )
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-12)


@pytest.mark.parametrize("algorithm", [GradientTracking(), ExactDiffusion(keep=1.0)], ids=str)
@pytest.mark.slow
def test_an_exception_does_not_bias_the_corrections(algorithm: Any) -> None:
    def update(z: Vector, node: int, round: int) -> Vector:
        return z - 0.3 * (z - np.eye(z.size)[node])

    app = quadratic_app(update=update, before_train=raising(lambda *turn: turn == (1, 3)))
    strategy = Gossip("ring", algorithm=algorithm, fraction_evaluate=0.0)
    result = play(strategy, app, NODES, 45, initial("float64"))
    final = to_vector(result.arrays)
    np.testing.assert_allclose(final, np.eye(final.size)[:NODES].mean(axis=0), atol=1e-5)
    assert list(result.failures) == [1]


def test_a_model_that_is_only_passed_on_does_not_count_as_trained(grid: dict[str, Any]) -> None:
    app = quadratic_app(before_train=raising(lambda node, round: node == 1))
    result = play(Gossip("ring", algorithm="gradient-tracking"), app, NODES, 4, grid=grid)
    assert result.verdict.left_out == (1,)


def test_a_node_that_is_left_out_passes_its_corrections_on() -> None:
    class WithoutOne(Gossip):
        def configure_train(self, server_round: int, *args: Any, **options: Any) -> Any:
            messages = list(super().configure_train(server_round, *args, **options))
            return messages[1:] if server_round == 3 else messages

    strategy = WithoutOne("ring", algorithm="gradient-tracking", fraction_evaluate=0.0)
    calls, x0 = Calls(), initial("float64")
    result = play(strategy, quadratic_app(calls), NODES, 6, x0)
    assert len(calls.trained) == 6 * NODES - 1

    def train(z: Vector, node: int, round: int) -> Vector:
        return local_update(z, node, round) if (node, round) in calls.trained else z

    expected = with_algorithm(strategy.plan(NODES, 6), to_vector(x0), train, 6).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)
