"""Gossip and Teleportation with a ClientApp, on the clock of a simulated network."""

from __future__ import annotations

import logging
import random
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.addons.simulated_time import run_clock
from flwr_gossip.clients import gossip_mod
from flwr_gossip.server_free.errors import NoNodesLeft, PlanError
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.server_free.simulation import (
    LogNormal,
    Network,
    OnlineTrace,
    OnOff,
    Timeline,
)
from flwr_gossip.strategies import (
    Gossip,
    GossipResult,
    Teleportation,
    TeleportationSearch,
    serverless,
)
from support.apps import (
    SIZE,
    Calls,
    Crash,
    initial,
    local_update,
    play,
    quadratic_app,
    shifting_app,
    to_vector,
)
from support.reference import dense, with_stale
from support.subclasses import OwnConfigs

BYTES = 8 * SIZE
X0 = to_vector(initial("float64"))
UNEVEN = Network(
    compute_s=LogNormal(1.0, 0.6), latency_s=0.02, upload_bytes_per_s=LogNormal(200, 0.5)
)
ROUGH = replace(UNEVEN, availability=OnOff(8, 8), loss_probability=0.1)
# Only a grid ends a segment early, so the two clocks agree if outages are too few for that.
ONE_OUTAGE = replace(
    ROUGH, availability=OnlineTrace({n: [(0, 3 if n == 1 else 15), (15, np.inf)] for n in range(4)})
)


def run(
    strategy: Any,
    network: Network | None,
    nodes: int = 6,
    rounds: int = 8,
    app: ClientApp | None = None,
    arrays: ArrayRecord | None = None,
    **grid: Any,
) -> GossipResult:
    options = {"network": network, **grid}
    arrays = arrays or initial("float64")
    random.seed(0)  # Flower's strategies draw their nodes with it
    return play(strategy, app or quadratic_app(), nodes, rounds, arrays, grid=options)


def large(numbers: int) -> ArrayRecord:
    return ArrayRecord({"w": Array(np.linspace(-1, 1, numbers))})


def check_reference(result: GossipResult, calls: Calls) -> None:
    """Recompute a run from its plan and its missing models."""
    plan, newest, trained = result.plan, {}, {}

    def train(z: Any, node: int, round: int) -> Any:
        slot = plan.slot(node, round)
        if (node, round) in calls.given:
            given = calls.given[node, round]
            if round > 1 and slot not in newest and not plan.row(slot, round - 1):
                # It begins while all its neighbours are absent, so from a node further away.
                z = min(trained[round - 1], key=lambda h: np.abs(h - given).max())
            np.testing.assert_allclose(given, z, atol=1e-12)
            if (round, slot) not in given_up:
                newest[slot] = local_update(z, node, round)
                trained.setdefault(round, []).append(newest[slot])
        return newest.get(slot, X0)

    given_up = {(one.round, one.slot) for one in result.missing_models if "untrained" in one.reason}
    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    further = [one for one in result.missing_models if one.used_round == one.round]
    z = dense(plan, X0, train, plan.num_rounds, missing, reported=further)
    expected = z[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)


@pytest.mark.parametrize(
    ("make", "nodes"),
    [
        (lambda: Gossip("ring", codec="choco:bf16"), 4),
        (lambda: Gossip("complete", robust=1), 4),
        (lambda: Gossip("complete", weighting="examples"), 10),
        (lambda: Teleportation(3), 7),
        (lambda: serverless(FedAdam()), 4),
    ],
)
@pytest.mark.slow
def test_without_losses_no_model_changes(make: Any, nodes: int) -> None:
    network = replace(UNEVEN, message_s=3.0, server_bytes_per_s=1e3, compute_per="example")
    plain, timed = run(make(), None, nodes, 3), run(make(), network, nodes, 3)
    assert timed.digest == plain.digest
    assert timed.evaluate_metrics_clientapp == plain.evaluate_metrics_clientapp
    assert plain.simulated_seconds is None
    assert timed.simulated_seconds > 6


def test_a_round_takes_the_training_and_the_transfers() -> None:
    network = Network(compute_s=2.0, latency_s=0.25, upload_bytes_per_s=BYTES)
    result = run(Gossip("ring"), network, 4, 3)
    # The first model, three rounds, a second order, the sum of the last models, and its upload.
    assert result.simulated_seconds == pytest.approx(0.25 + 3 * (2 + 0.5 + 2) + 0.5 + 1.5 + 1.25)
    assert result.traffic.bytes_between_clients == (3 * 4 * 2 + 3) * BYTES
    assert result.traffic.bytes_through_server == 5 * BYTES


def test_evaluate_fn_takes_time_on_the_links_of_the_nodes() -> None:
    grid = {"network": Network(upload_bytes_per_s=BYTES)}
    result = play(
        Gossip("one-peer-exponential"),
        quadratic_app(),
        2,
        2,
        initial("float64"),
        grid=grid,
        evaluate_fn=print,
    )
    # Two rounds, the sum and the upload after each, and a second exchange after the pause.
    assert result.simulated_seconds == pytest.approx(2 * (2 + 2) + 1)


@pytest.mark.slow
def test_the_server_sends_the_first_model_and_gets_the_last() -> None:
    network = Network(server_bytes_per_s=BYTES, download_bytes_per_s=2 * BYTES)
    result = run(Gossip("ring"), network, 4, 3)
    assert result.simulated_seconds == pytest.approx(4 + 3 * 2 + 1.5 + 1)
    assert result.traffic.bytes_through_server == 5 * BYTES
    assert result.traffic.bytes_between_clients == (3 * 8 + 3) * BYTES
    cut = run(Gossip("ring"), network, 4, 9, max_seconds=14.0)
    assert (cut.digest, cut.simulated_seconds) == (result.digest, result.simulated_seconds)


@pytest.mark.parametrize(
    ("make", "messages"),
    [
        (lambda: Gossip("ring"), 1),
        (lambda: Gossip("ring", rounds_per_message=2), 5),
        (lambda: serverless(FedAvg()), 1),
        (lambda: serverless(OwnConfigs()), 1),
    ],
)
@pytest.mark.slow
def test_a_message_is_paid_once_per_lease(make: Any, messages: int) -> None:
    result = run(make(), Network(compute_s=10.0, message_s=1.0), 2, 10)
    assert result.simulated_seconds == pytest.approx(100 + 1 + messages)  # 1 to meet the nodes


@pytest.mark.slow
def test_a_lease_is_paid_when_a_failing_node_changes_the_plan() -> None:
    def fail(node: int, round: int) -> None:
        if node == 1 and round > 1:
            raise Crash("the disk is gone")

    strategy, network = Gossip("ring", rounds_per_message=1), Network(compute_s=10.0, message_s=1.0)
    result = run(strategy, network, 4, 10, quadratic_app(before_train=fail))
    assert result.plan.live
    assert result.simulated_seconds == pytest.approx(100 + 1 + 10)


def test_a_lease_ends_after_ten_minutes() -> None:
    grid = {"network": Network(compute_s=100.0, message_s=1.0)}
    result = play(Gossip("ring"), quadratic_app(), 3, 10, grid=grid, timeout=3600)
    assert result.simulated_seconds == pytest.approx(1000 + 1 + 2)


class Configuring(Gossip):
    def configure_train(self, *arguments: Any, **more: Any) -> Any:
        return super().configure_train(*arguments, **more)


@pytest.mark.parametrize("availability", [None, OnOff(np.inf, 1.0)])
@pytest.mark.parametrize(
    ("kind", "start", "pause_s", "between", "through"),
    [
        (Configuring, {}, 0.2, 0, 0),  # the reports, and the next order
        (Gossip, {"should_stop": lambda *_: False}, 0.2 + 2.2, 8, 0),  # and the nodes mix again
        (Gossip, {"evaluate_fn": lambda *_: None}, 0.2 + 2.2 + 1.2 + 1, 8 + 3, 1),  # and the mean
    ],
)
@pytest.mark.slow
def test_code_of_the_user_costs_its_pauses(
    kind: Any, start: Any, pause_s: float, between: int, through: int, availability: Any
) -> None:
    links = {"latency_s": 0.1, "upload_bytes_per_s": BYTES, "server_bytes_per_s": 1e12}
    grid = {"network": Network(message_s=5.0, availability=availability, **links)}
    app, arrays = quadratic_app(), initial("float64")
    plain = play(Gossip("ring", evaluate_every=1), app, 4, 2, arrays, grid=grid)
    paused = play(kind("ring", evaluate_every=1), app, 4, 2, arrays, grid=grid, **start)
    assert paused.simulated_seconds - plain.simulated_seconds == pytest.approx(pause_s)
    ours, theirs = paused.traffic, plain.traffic
    assert ours.bytes_between_clients - theirs.bytes_between_clients == between * BYTES
    assert ours.bytes_through_server - theirs.bytes_through_server == through * BYTES


@pytest.mark.parametrize("availability", [None, OnOff(np.inf, 1.0)])
def test_the_mean_of_a_run_that_stops_goes_to_the_server_once(availability: Any) -> None:
    grid = {"network": Network(server_bytes_per_s=1e3, availability=availability)}
    start = {"evaluate_fn": lambda *_: None, "should_stop": lambda round, _: round == 2}
    strategy = Gossip("ring", evaluate_every=1)
    result = play(strategy, quadratic_app(), 4, 9, initial("float64"), grid=grid, **start)
    assert result.traffic.bytes_through_server == (4 + 2) * BYTES


@pytest.mark.slow
@pytest.mark.parametrize(("active", "message_s"), [(None, 0.0), (3, 1.0)])
def test_losses_and_outages_give_the_numbers_of_the_reference(
    active: int | None, message_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    calls, options = Calls(), {"peer_timeout": 1.0, "weighting": "equal"}
    strategy = (
        Teleportation(active, "one-peer-exponential", **options)
        if active
        else Gossip("one-peer-exponential", **options)
    )
    result = run(strategy, replace(ROUGH, message_s=message_s), 7, 14, quadratic_app(calls))
    assert {one.kind for one in result.missing_models} == {"lost", "offline"}
    assert len(calls.trained) < 14 * (active or 7)
    assert result.plan.live
    assert not result.failures  # and so no back-off
    check_reference(result, calls)
    assert sum(one.levelno >= logging.WARNING for one in caplog.records) <= 3


def test_a_node_continues_from_its_own_model_after_a_long_absence() -> None:
    trace = OnlineTrace({0: [(0, 2.5), (60, np.inf)], 1: [(0, 50)]})
    calls, network = Calls(), Network(compute_s=[1.0, 5.0], availability=trace)
    result = run(Gossip("ring", weighting="equal"), network, 2, 16, quadratic_app(calls))
    assert "slot 0 of round 1 from node 0" in {one.used for one in result.missing_models}
    check_reference(result, calls)


@pytest.mark.slow
def test_stale_models_give_the_numbers_of_the_reference() -> None:
    network = replace(UNEVEN, compute_s=[1, 1, 7, 1, 2, 1], upload_bytes_per_s=1e3)
    calls = Calls()
    strategy = Gossip("ring", max_staleness=4, rounds_per_message=16)
    result = run(strategy, network, 6, 16, quadratic_app(calls))
    assert max(one.round - one.used for one in result.stale_models) > 2
    assert len(calls.trained) < 6 * 16
    z = with_stale(result.plan, X0, local_update, 16, result.stale_models)
    np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-12)
    assert result.simulated_seconds < run(Gossip("ring"), network, 6, 16).simulated_seconds / 2


@pytest.mark.parametrize(
    ("update_s", "options", "is_faster", "num_warnings"),
    [
        (60, {}, False, 0),
        (60, {"max_staleness": 10}, False, 1),
        (60, {"max_staleness": 10, "rounds_per_message": 20}, True, 0),
        (1, {"max_staleness": 10}, True, 0),
        (1, {"max_staleness": 10, "rounds_per_message": 2}, False, 1),
    ],
)
@pytest.mark.slow
def test_staleness_saves_time_or_warns(update_s, options, is_faster, num_warnings, caplog):
    network = Network(compute_s=[update_s, update_s, 5 * update_s], server_bytes_per_s=1e9)
    result = run(Gossip("ring", **options), network, 3, 12)
    assert (result.simulated_seconds < 0.6 * 12 * 5 * update_s) == is_faster
    assert caplog.text.count("set rounds_per_message, for example to 20") == num_warnings


def test_staleness_names_the_server_code_for_which_all_nodes_wait(caplog):
    own = FedAvg(train_metrics_aggr_fn=lambda *_: MetricRecord())
    strategy = Gossip("ring", strategy=own, max_staleness=10, rounds_per_message=20)
    run(strategy, Network(compute_s=[1, 1, 5], server_bytes_per_s=1e9), 3, 6)
    assert "your FedAvg runs in each round: a function for the train" in caplog.text
    assert "remove callbacks" in caplog.text
    assert "set rounds_per_message" not in caplog.text


@pytest.mark.parametrize(
    ("make", "network"),
    [
        (lambda: Gossip("ring", rounds_per_message=10), ONE_OUTAGE),
        (lambda: Gossip("complete", rounds_per_message=10), UNEVEN),
        (lambda: Gossip("ring", max_staleness=2, rounds_per_message=10), ONE_OUTAGE),
        (
            lambda: Gossip("ring", momentum=0.5, rounds_per_message=10),
            replace(UNEVEN, loss_probability=0.1),
        ),
        (lambda: Gossip("ring", rounds_per_message=3), ONE_OUTAGE),
        (lambda: Teleportation(3, "one-peer-exponential", rounds_per_message=10), ONE_OUTAGE),
    ],
)
@pytest.mark.slow
@pytest.mark.usefixtures("only_rounds")
def test_the_vectorized_runtime_has_the_same_clock_and_numbers(make: Any, network: Network) -> None:
    from flwr_gossip.server_free.simulation import simulate
    from support.points import Point, half_square

    x0, strategy = np.linspace(-1, 1, 8192), make()
    network = replace(network, upload_bytes_per_s=LogNormal(2e5, 0.5))
    data = [(np.zeros((1, 1)), np.full((1, x0.size), float(node))) for node in range(4)]
    every = strategy.settings.rounds_per_message
    options = {"num_rounds": 10, "learning_rate": 0.1, "network": network, "replan_every": every}
    matrix = simulate(Point(w=x0), half_square, data, strategy, **options)
    result = run(make(), network, 4, 10, shifting_app(), large(x0.size))
    assert result.simulated_seconds == matrix.history[-1]["seconds"]
    assert result.traffic.bytes_between_clients == sum(one["bytes"] for one in matrix.history)
    assert len(result.missing_models) == sum(one["missing"] for one in matrix.history)
    mean = matrix.models.numpy()[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), mean, atol=1e-12)


class Told(Timeline):
    """A timeline that knows the examples of ``shifting_app`` in advance."""

    def _seconds(self, held: Any, round: int) -> Any:
        return super()._seconds(held, round) * [1 + (node * round) % 5 for node in held.values()]


@pytest.mark.slow
@pytest.mark.parametrize(("active", "every"), [(None, 3), (3, 9)])
@pytest.mark.usefixtures("only_rounds")
def test_times_per_example_are_exact(active: int | None, every: int, tmp_path: Path) -> None:
    options = {"rounds_per_message": every, "folder": tmp_path / "run"}
    strategy = (
        Teleportation(active, "one-peer-exponential", **options)
        if active
        else Gossip("ring", **options)
    )
    network = replace(UNEVEN, compute_per="example", loss_probability=0.1)
    result = run(strategy, network, 8, 9, shifting_app())
    timeline = Told(network, result.plan, BYTES, replan_every=every)
    steps = [*map(timeline.play, range(1, 10)), timeline.finish()]
    assert result.simulated_seconds == steps[-1].mixed_s
    stored = read_run(tmp_path / "run")
    assert [row.round for row in stored.rounds] == list(range(1, 10))
    times = [row.simulated_seconds for row in stored.rounds]
    assert times[1:] == [step.mixed_s for step in steps[2:]]
    assert stored.segments[-1].bytes_between_clients == sum(step.bytes for step in steps)
    assert stored.config.network["compute_per"] == "example"
    assert stored.devices.simulated_seconds == result.simulated_seconds
    assert max(stored.devices.shares["training"]) > 0


def test_the_folder_has_the_traffic_of_the_result(tmp_path: Path) -> None:
    result = run(Gossip("ring", folder=tmp_path / "run"), Network(server_bytes_per_s=1e4), 4, 2)
    last = read_run(tmp_path / "run").segments[-1]
    assert last.bytes_through_server == result.traffic.bytes_through_server == 5 * BYTES
    assert last.bytes_between_clients == result.traffic.bytes_between_clients


@pytest.mark.parametrize(("online_s", "trained", "warnings"), [(100, 3, 0), (0.5, 1, 1)])
def test_rounds_without_any_node_are_warned_of(
    online_s: float, trained: int, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    spans = [(0, 1.2), *((500 * turn, 500 * turn + online_s) for turn in range(1, 400))]
    network = Network(availability=OnlineTrace(dict.fromkeys(range(3), spans)))
    result = run(Gossip("ring"), network, 3, 3)
    assert len(result.train_metrics_clientapp) == trained
    assert caplog.text.count("Nobody trains in round") == warnings


def nights(*intervals: tuple[float, float], **options: Any) -> Network:
    trace = OnlineTrace(dict.fromkeys(range(4), intervals))
    return Network(availability=trace, latency_s=0.1, server_bytes_per_s=1e9, **options)


@pytest.mark.parametrize(
    ("active", "network", "least_s"),
    [
        (2, nights((100, np.inf)), 105),
        (None, nights((0, 4), (200, np.inf)), 202),
        (2, nights((0, 0.5), (200, np.inf), compute_per="example"), 205),  # in round 1
        (None, nights((0, 5.55), (200, np.inf)), 200),  # in the last exchange
    ],
)
@pytest.mark.slow
def test_a_run_waits_while_all_nodes_are_offline(
    active: int | None, network: Network, least_s: float
) -> None:
    def make() -> Any:
        return Teleportation(active) if active else Gossip("ring")

    result = run(make(), network, 4, 5)
    assert result.digest == run(make(), None, 4, 5).digest
    assert least_s < result.simulated_seconds < 300


def test_a_run_ends_before_a_night_that_does_not_fit() -> None:
    for network in (nights((0, 4), (200, np.inf)), nights((0, 4))):
        result = run(Gossip("ring"), network, 4, 9, max_seconds=100)
        assert result.served_round == 3
        assert result.simulated_seconds == pytest.approx(3 * 1.2 + 0.2 + 0.4)  # two segments
    with pytest.raises(NoNodesLeft, match="every node that has a final model is offline for good"):
        run(Gossip("ring"), nights((0, 1.15)), 4, 1)


def test_with_the_link_of_the_server_offline_nodes_are_left_out() -> None:
    trace = OnlineTrace({0: [(0, np.inf)], 1: [(0, np.inf)], 2: [(0, 3.5)], 3: []})
    network = Network(compute_s=[1, 3, 1, 1], availability=trace, server_bytes_per_s=1e9)
    result = run(Gossip("complete"), network, 4, 1)
    assert (result.plan.live_in(1), result.served_slots) == ((0, 1, 2), (0, 1, 2))
    assert result.simulated_seconds == pytest.approx(3)
    # Node 2 mixes its final model, and leaves while node 0 still fetches.
    slow = replace(network, download_bytes_per_s=[10 * BYTES, 1e9, 1e9, 1e9], compute_s=3.3)
    assert run(Gossip("complete"), slow, 4, 1).served_slots == (0, 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "message_s"), [(lambda: Gossip("complete"), 1.0), (lambda: Teleportation(2), 0.0)]
)
def test_a_run_that_is_cut_off_ends_like_a_planned_one(make: Any, message_s: float) -> None:
    network = replace(UNEVEN, upload_bytes_per_s=1e5, message_s=message_s, server_bytes_per_s=1e6)
    app, arrays = shifting_app(), large(8192)
    planned = run(make(), network, 4, 2, app, arrays)
    cut = run(make(), network, 4, 9, app, arrays, max_seconds=planned.simulated_seconds + 1e-6)
    grid = {"network": network}
    asked = play(make(), app, 4, 2, arrays, grid=grid, should_stop=lambda *_: False)
    stopped = play(make(), app, 4, 9, arrays, grid=grid, should_stop=lambda round, _: round == 2)
    assert asked.digest == planned.digest
    for one, like in ((cut, planned), (stopped, asked)):
        assert (one.digest, one.traffic) == (like.digest, like.traffic)
        assert one.simulated_seconds == like.simulated_seconds


def test_the_first_model_comes_with_the_first_message_of_a_segment() -> None:
    network = Network(compute_s=1.0, server_bytes_per_s=BYTES)
    result = run(Teleportation(2, "one-peer-exponential", rounds_per_message=3), network, 12, 3)
    nodes = len({node for round in (1, 2, 3) for node in result.plan.active(round)})
    assert nodes > 2
    assert result.simulated_seconds == pytest.approx(nodes + 3 + 1)


def test_measured_times_are_scaled() -> None:
    app = quadratic_app(before_train=lambda node, round: time.sleep(0.01))
    result = run(Gossip("ring"), Network(compute_s=1000, compute_per="measured"), 3, 3, app)
    assert result.simulated_seconds >= 30


@pytest.mark.slow
def test_bytes_are_those_that_the_clients_publish() -> None:
    app = shifting_app(lambda node, round: 10 * round)
    result = run(Gossip("ring", travelling=["extra"]), Network(), 4, 6, app)
    in_rounds = 8 * sum(BYTES + 80 * t for t in range(1, 7))
    assert result.traffic.bytes_between_clients == in_rounds + 3 * BYTES  # and the final mean


@pytest.mark.parametrize("codec", ["bf16", "choco:bf16"])
@pytest.mark.slow
@pytest.mark.usefixtures("no_small_arrays")
def test_a_codec_saves_bytes(codec: str) -> None:
    share = (4 / 4 + 1) / 5  # the last round is exact
    strategy = Gossip("ring", codec=codec, rounds_per_message=5)
    result = run(strategy, Network(), 4, 5, shifting_app(shift=1), large(1024))
    assert result.traffic.bytes_between_clients == pytest.approx((share * 40 + 3) * 8192, rel=0.02)


@pytest.mark.slow
@pytest.mark.usefixtures("no_small_arrays")
def test_auto_chooses_a_codec_on_slow_links() -> None:
    slow = Network(upload_bytes_per_s=10_000)
    runs = [(Gossip("ring", codec="auto"), slow), (Gossip("ring"), slow)]
    runs.append((Gossip("ring", codec="auto"), Network.lan()))
    auto, plain, fast = (run(*one, 4, 10, shifting_app(), large(2048)) for one in runs)
    assert (auto.codecs, fast.codecs) == ({3: "bf16"}, {})
    # The last of the ten exchanges is not compressed, which costs it 7.5 % of the plain run.
    assert auto.simulated_seconds < (0.6 + 0.075) * plain.simulated_seconds


@pytest.mark.parametrize(
    "make", [lambda: Gossip("ring"), lambda: serverless(FedAvg(), secure=False)]
)
@pytest.mark.slow
def test_max_seconds_ends_with_the_last_round_that_fits(make: Any) -> None:
    network = Network(compute_s=2.0, latency_s=0.5)
    result = run(make(), network, 4, 50, max_seconds=17.0)
    assert (result.served_round, result.simulated_seconds) == (4, 15.0)
    assert result.digest == run(make(), None, 4, 4).digest
    with pytest.raises(PlanError, match=r"max_seconds must .*, got 2\.5: the first round takes 5 "):
        run(make(), network, 4, 50, max_seconds=2.5)


@pytest.mark.slow
def test_a_failing_node_pauses_as_without_a_network() -> None:
    def fail(node: int, round: int) -> None:
        if node == 2 and round < 7:
            raise ValueError("no data")

    app, network = quadratic_app(before_train=fail), replace(UNEVEN, compute_per="example")
    plain, timed = (
        run(Teleportation(4, "one-peer-exponential"), one, 5, 14, app) for one in (None, network)
    )
    assert plain.verdict.incomplete_rounds > len(plain.failures[2])
    assert (timed.digest, timed.failures) == (plain.digest, plain.failures)
    assert timed.simulated_seconds > 14


@pytest.mark.slow
def test_a_search_and_a_comparison_have_clocks_of_their_own() -> None:
    compared = run(Gossip("ring", compare="alone"), Network(latency_s=0.5), 3, 4)
    assert (compared.simulated_seconds, compared.alone.simulated_seconds) == (11.0, 5.5)
    searched = run(TeleportationSearch(metric="first", maximize=False), Network(), 4, 3)
    assert searched.simulated_seconds == 3 * len(TeleportationSearch().search(4).passes(3))
    with pytest.raises(PlanError, match="leave max_seconds out"):
        run(TeleportationSearch(), Network(), 4, 3, max_seconds=9)


@pytest.mark.slow
def test_a_server_optimizer_keeps_its_state_while_all_nodes_are_away() -> None:
    trace = OnlineTrace({node: [(0, 3.5), (40, np.inf)] for node in range(3)})
    calls, network = Calls(), Network(availability=trace)
    result = run(serverless(FedAdam()), network, 3, 6, quadratic_app(calls))
    assert {round for _, round in calls.trained} == set(range(1, 7))
    assert result.simulated_seconds > 40
    assert result.digest == run(serverless(FedAdam()), Network(), 3, 6).digest


@pytest.mark.slow
def test_the_verdict_says_that_no_model_has_arrived() -> None:
    assert run(Gossip("ring"), Network(loss_probability=1.0), 3, 2).verdict.no_exchange
    assert not run(Gossip("ring"), Network(loss_probability=0.3), 3, 2).verdict.no_exchange


@pytest.mark.slow
def test_threads_give_the_same_numbers() -> None:
    one, many = (run(Gossip(), ROUGH, 4, 6, max_workers=workers) for workers in (1, 4))
    assert (many.digest, many.simulated_seconds) == (one.digest, one.simulated_seconds)


@pytest.mark.slow
def test_an_app_with_batchnorm_and_dropout_keeps_its_models() -> None:
    import torch

    app, nn = ClientApp(mods=[gossip_mod]), torch.nn
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 1))
    arrays = ArrayRecord(model.state_dict())

    @app.train()
    def train(msg: Message, ctxt: Context) -> Message:
        torch.manual_seed(int(ctxt.node_config["partition-id"]))
        model.load_state_dict(msg.content["arrays"].to_torch_state_dict())
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        optimizer.zero_grad()
        model(torch.randn(8, 3)).square().mean().backward()
        optimizer.step()
        metrics = MetricRecord({"num-examples": 8})
        content = RecordDict({"arrays": ArrayRecord(model.state_dict()), "metrics": metrics})
        return Message(content, reply_to=msg)

    plain, timed, rough = (run(Gossip(), one, 5, 8, app, arrays) for one in (None, UNEVEN, ROUGH))
    assert plain.digest == timed.digest != rough.digest
    assert not rough.failures
    assert (rough.arrays["1.running_var"].numpy() > 0).all()


@pytest.mark.slow
def test_the_vectorized_runtime_refuses_the_costs_of_an_app() -> None:
    from flwr_gossip.server_free.simulation import simulate
    from support.points import Point, half_square

    data = [(np.zeros((1, 1)), np.zeros((1, 2)))] * 2
    options = {"num_rounds": 1, "learning_rate": 0.1, "network": Network(message_s=1.0)}
    with pytest.raises(PlanError, match=r"message_s is 1\.0, but the vectorized"):
        simulate(Point(w=np.zeros(2)), half_square, data, Gossip(), **options)


def test_a_dense_topology_of_many_nodes_is_refused() -> None:
    with pytest.raises(
        PlanError, match="a node mixes 300 models; with a network, the limit is 256"
    ):
        run(Gossip("complete", max_staleness=1), Network(), 300, 1)


def test_an_exact_average_in_parts_has_no_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_clock, "MAX_NEIGHBOURS", 8)
    result = run(Gossip("complete"), Network(server_bytes_per_s=1e6), 17, 2)
    # The last round goes through the trees too, and the mean needs no further models.
    assert result.traffic.bytes_between_clients == 2 * 2 * 16 * BYTES
    assert run(Gossip("complete"), ROUGH, 17, 1).missing_models


def test_staleness_sends_whole_models() -> None:
    plan: Plan = Gossip("complete").plan(4, 3)
    timeline = Timeline(Network.lan(), plan, 10**6, whole_bytes=10**6, max_staleness=1)
    steps = [timeline.play(round) for round in (1, 2, 3)]
    assert VACANT not in steps[-1].active
    assert steps[-1].bytes == 12 * 10**6
