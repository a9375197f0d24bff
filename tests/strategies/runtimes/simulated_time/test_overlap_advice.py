"""Overlap on the simulated clock and in a rehearsal, and the advice to use it or not."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAdam, FedAvg

from flwr_gossip.server_free.forecast import Forecast
from flwr_gossip.server_free.options import overlap_advice
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.server_free.simulation import LogNormal, Network, OnlineTrace
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.tools.rehearsal import rehearsal
from flwr_gossip.tools.rehearsal.measured_clock import MeasuredSpeed
from support.apps import (
    SIZE,
    deployed,
    initial,
    peers,
    play,
    quadratic_app,
    shifting_app,
    to_vector,
)

BYTES = 8 * SIZE
EVEN = Network(compute_s=1.0, upload_bytes_per_s=BYTES)
UNEVEN = Network(
    compute_s=LogNormal(1.0, 0.6), latency_s=0.02, upload_bytes_per_s=LogNormal(2e5, 0.5)
)
# Only a grid ends a segment early, so the two clocks agree if outages are too few for that.
ONE_OUTAGE = OnlineTrace({n: [(0, 3 if n == 1 else 20), (20, np.inf)] for n in range(4)})
ROUGH = replace(UNEVEN, availability=ONE_OUTAGE, loss_probability=0.1)
PAYS = (
    "overlap=True would save about 25% of the time: 14 rounds with it would take 15 s, and learn "
    "about as much as these 10 in 20 s."
)
DOES_NOT_PAY = (
    "overlap=True does not pay here: the run takes 40 s with it. Without it, the same 10 rounds "
    "would take 42 s, and usually learn more."
)

Advised = Callable[[], list[str]]


@pytest.fixture
def advised(caplog: pytest.LogCaptureFixture) -> Advised:
    caplog.set_level(logging.INFO, "flwr")
    return lambda: [line for line in caplog.messages if line.startswith("overlap=True ")]


def run(
    strategy: Any, network: Network | None, nodes: int = 2, rounds: int = 10, **grid: Any
) -> GossipResult:
    options = {"network": network, **grid}
    return play(strategy, quadratic_app(), nodes, rounds, initial("float64"), grid=options)


def vectorized(strategy: Any, network: Network, nodes: int, x0: Any, **options: Any) -> Any:
    from flwr_gossip.server_free.simulation import simulate
    from support.points import Point, half_square

    data = [(np.zeros((1, 1)), np.full((1, x0.size), float(node))) for node in range(nodes)]
    options |= {"num_rounds": 10, "learning_rate": 0.1, "network": network}
    return simulate(Point(w=x0), half_square, data, strategy, **options)


@pytest.mark.slow
def test_the_clock_advises_overlap_with_the_time_that_it_then_takes(
    advised: Advised, caplog: pytest.LogCaptureFixture
) -> None:
    assert run(Gossip("one-peer-exponential"), EVEN).simulated_seconds == pytest.approx(22)
    assert run(
        Gossip("one-peer-exponential", overlap=True), EVEN, rounds=14
    ).simulated_seconds == pytest.approx(17)
    (advice,) = advised()
    assert advice.endswith("would take 17 s, and learn about as much as these 10 in 22 s.")
    assert caplog.messages[caplog.messages.index(advice) - 1].startswith("Finished in 22 s of sim")


@pytest.mark.parametrize(("training_s", "transfer_s"), [(4, 0.2), (0.2, 4)])
@pytest.mark.slow
def test_the_clock_says_when_it_does_not_pay(
    training_s: float, transfer_s: float, advised: Advised
) -> None:
    network = Network(compute_s=training_s, upload_bytes_per_s=BYTES / transfer_s)
    mean_s = 2 * transfer_s  # the final sum and its upload
    assert run(
        Gossip("one-peer-exponential", overlap=True), network
    ).simulated_seconds == pytest.approx(40.2 + mean_s)
    assert run(Gossip("one-peer-exponential"), network).simulated_seconds == pytest.approx(
        42 + mean_s
    )
    text = DOES_NOT_PAY.replace("40 s", f"{40.2 + mean_s:.0f} s")
    assert advised() == [text.replace("42 s", f"{42 + mean_s:.0f} s")]


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.slow
def test_there_is_no_advice_if_it_depends_on_the_task(overlap: bool, advised: Advised) -> None:
    run(Gossip(overlap=overlap), replace(EVEN, compute_s=4.0))  # 41 s against 50 s
    assert not advised()


@pytest.mark.slow
def test_the_vectorized_runtime_gives_the_same_advice(advised: Advised) -> None:
    vectorized(Gossip(), EVEN, 2, np.ones(SIZE))
    vectorized(Gossip(overlap=True), Network(compute_s=4.0, latency_s=0.1), 2, np.ones(SIZE))
    vectorized(Gossip(max_staleness=1), EVEN, 2, np.ones(SIZE))
    vectorized(Gossip().plan(2, 10), EVEN, 2, np.ones(SIZE))  # a plan has no options
    assert advised() == [PAYS, DOES_NOT_PAY]


@pytest.mark.parametrize(
    ("make", "is_advised"),
    [
        (lambda: Gossip("complete", momentum=0.9), True),
        (lambda: Gossip("complete", compare="alone"), True),
        (lambda: serverless(FedAvg()), True),
        (lambda: serverless(FedAdam()), False),
        (lambda: Gossip("ring"), False),
        (lambda: Gossip("complete", robust=1), False),
        (lambda: Gossip("complete", algorithm="exact-diffusion"), False),
        (lambda: Teleportation(4, "complete"), False),
    ],
)
@pytest.mark.slow
@pytest.mark.usefixtures("only_rounds")
def test_it_is_advised_once_and_only_if_it_is_allowed(
    make: Any, is_advised: bool, advised: Advised
) -> None:
    run(make(), Network(compute_s=1.0, latency_s=0.5), nodes=4)
    assert advised() == [PAYS] * is_advised


def test_further_rounds_cost_further_messages(advised: Advised) -> None:
    run(Gossip(rounds_per_message=1), replace(EVEN, message_s=1.0))  # 30 s against 14 * 2 s
    assert not advised()


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.slow
def test_the_advised_time_is_close_on_an_uneven_network(overlap: bool, advised: Advised) -> None:
    network = Network(
        compute_s=LogNormal(3.0 if overlap else 1.0, 0.1),
        compute_jitter=LogNormal(1, 0.1),
        upload_bytes_per_s=LogNormal(BYTES * (10 if overlap else 1), 0.1),
        server_bytes_per_s=BYTES,
        message_s=0.5,
    )
    run(Gossip("one-peer-exponential", overlap=overlap), network, 8, 14 if overlap else 40)
    (advice,) = advised()
    rounds = int(advice.split(" rounds")[0].split()[-1])
    words = advice.split("would take ")[1].split(",")[0].split()  # such as 1 min 21 s
    seconds = sum(
        float(n) * {"s": 1, "min": 60}[unit]
        for n, unit in zip(words[::2], words[1::2], strict=True)
    )
    switched = run(Gossip("one-peer-exponential", overlap=not overlap), network, 8, rounds)
    assert seconds == pytest.approx(switched.simulated_seconds, rel=0.05)


@pytest.mark.parametrize("options", [{}, {"momentum": 0.9, "codec": "bf16"}])
@pytest.mark.slow
@pytest.mark.usefixtures("wide_model")
def test_without_losses_no_model_changes(options: dict[str, Any]) -> None:
    network = replace(UNEVEN, message_s=3.0, server_bytes_per_s=1e3, compute_per="example")
    plain, timed = (run(Gossip(overlap=True, **options), one, 6, 5) for one in (None, network))
    assert timed.digest == plain.digest


@pytest.mark.parametrize(
    ("topology", "every", "network"),
    [
        ("complete", 10, UNEVEN),
        ("complete", 3, ROUGH),
        ("one-peer-exponential", 10, ROUGH),
        ("one-peer-exponential", 1, replace(UNEVEN, loss_probability=0.2)),
    ],
)
@pytest.mark.slow
@pytest.mark.usefixtures("only_rounds")
def test_the_two_clocks_agree(topology: str, every: int, network: Network, tmp_path: Path) -> None:
    x0, strategy = np.linspace(-1, 1, 8192), Gossip(topology, overlap=True)
    matrix = vectorized(strategy, network, 4, x0, replan_every=every)
    strategy = Gossip(topology, overlap=True, rounds_per_message=every, folder=tmp_path / "run")
    result = play(strategy, shifting_app(), 4, 10, ArrayRecord([x0]), grid={"network": network})
    assert result.simulated_seconds == matrix.history[-1]["seconds"]
    assert result.traffic.bytes_between_clients == sum(one["bytes"] for one in matrix.history)
    assert len(result.missing_models) == sum(one["missing"] for one in matrix.history)
    assert bool(result.missing_models) == (network is not UNEVEN)
    mean = matrix.models.numpy()[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), mean, atol=1e-12)
    shares = read_run(tmp_path / "run").devices.shares
    assert np.sum([*shares.values()], axis=0) == pytest.approx(1, abs=1e-4)


@pytest.mark.parametrize("training_s", [0.5, 2.0])
@pytest.mark.slow
def test_a_run_that_is_cut_off_ends_like_a_planned_one(training_s: float) -> None:
    network, planned_s = (
        replace(EVEN, compute_s=training_s),
        training_s + 3 * max(training_s, 1) + 3,  # the last exchange, the sum and its upload
    )
    cut = run(Gossip(overlap=True), network, max_seconds=planned_s + 0.25)
    assert (cut.plan.num_rounds, cut.simulated_seconds) == (4, pytest.approx(planned_s))
    assert cut.digest == run(Gossip(overlap=True), None, rounds=4).digest


@pytest.fixture
def rehearsed(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Forecast]:
    """Rehearse one round with real peers, and forecast many with times that are given."""

    def forecast(
        training_s: float, transfer_s: float, rounds: int = 1000, **options: Any
    ) -> Forecast:
        links = {(0, 1): transfer_s, (1, 0): transfer_s}
        speed = MeasuredSpeed([training_s] * 2, [training_s] * 2, [0.0] * 2, links)
        monkeypatch.setattr(rehearsal.Rehearsal, "_speed", lambda self: speed)
        monkeypatch.setattr(rehearsal, "MAX_ROUNDS", 1)
        strategy = Gossip(
            "one-peer-exponential", rehearsal=True, rounds_per_message=1000, **options
        )
        with peers(2) as hosts:
            return deployed(strategy, hosts, None, rounds).forecast

    return forecast


@pytest.mark.slow
def test_a_rehearsal_advises_by_the_same_rule(
    rehearsed: Callable[..., Forecast], advised: Advised
) -> None:
    assert rehearsed(36, 36).savings["overlap=True"] == pytest.approx(0.3, abs=0.002)
    paying = rehearsed(36, 36, overlap=True)
    assert paying.seconds == pytest.approx(36_000, rel=0.002)
    assert rehearsed(576, 36, overlap=True).savings["overlap=False"] == pytest.approx(-1 / 16, 0.02)
    for quiet in (
        paying,
        rehearsed(288, 36, 100),
        rehearsed(36, 36, 100, algorithm="exact-diffusion"),
    ):
        assert "overlap" not in str(quiet)
    assert advised() == [
        "overlap=True would save about 30% of the time: 1400 rounds with it would take 14 h, "
        "and learn about as much as these 1000 in 19 h 59 min.",
        "overlap=True does not pay here: the run takes 6 d 16 h with it. Without it, the same "
        "1000 rounds would take 7 d 2 h, and usually learn more.",
    ]


def test_a_privacy_budget_has_no_room_for_further_rounds() -> None:
    plan = Gossip().plan(4, 10)
    assert (
        overlap_advice.switched_plan(plan, {}).algorithm
        == Gossip(overlap=True).plan(4, 10).algorithm
    )
    assert overlap_advice.switched_plan(plan, {"max_epsilon": 3.0}) is None


def test_a_rehearsal_in_a_simulation_says_nothing_of_overlap() -> None:
    result = play(Gossip(overlap=True, rehearsal=True), quadratic_app(), 2, 100)
    assert "overlap" not in str(result.forecast)
