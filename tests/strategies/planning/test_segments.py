"""``SegmentScheduler`` ends segments at the right rounds."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.planning.early_end import Renewal
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
from flwr_gossip.strategies.values.order import Policy, SegmentOrder
from support.apps import Crash, play, quadratic_app

FREE, STANDING = Policy(), Policy(stands=True, evaluate_every=10)


def ends(num_rounds, every, length, timeout_s, seconds_per_round=None, pauses=True) -> list[int]:
    """Return the last rounds of all segments of a run."""
    scheduler = SegmentScheduler(num_rounds, timeout_s)
    policy = Policy(length=length, evaluate_every=every, pauses=pauses)
    found, first = [], 1
    while first <= num_rounds:
        last = scheduler.last_round(first, policy)
        assert last >= first
        if seconds_per_round is not None:
            seconds = seconds_per_round * (last - first + 1)
            scheduler.record_duration(last - first + 1, seconds, wall_s=seconds)
        found.append(last)
        first = last + 1
    return found


def test_a_fixed_length() -> None:
    assert ends(7, None, 3, 3600.0) == [3, 6, 7]


def test_stops_end_segments() -> None:
    assert ends(10, 4, 3, 3600.0) == [3, 4, 7, 8, 10]
    assert ends(4, 2, 1, 3600.0) == [1, 2, 3, 4]
    assert ends(5, 100, None, 3600.0) == [2, 4, 5]
    assert ends(10, 4, 3, 3600.0, pauses=False) == [3, 6, 9, 10]


def test_the_first_segment_is_short_and_later_ones_last_about_a_minute() -> None:
    assert ends(100, None, None, 3600.0, seconds_per_round=2.0) == [
        2,
        32,
        62,
        92,
        100,
    ]


def test_no_segment_lasts_longer_than_a_quarter_of_the_timeout() -> None:
    assert ends(30, None, None, 80.0, seconds_per_round=2.0) == [2, 12, 22, 30]


def test_rounds_longer_than_the_budget_go_one_by_one() -> None:
    assert ends(8, None, None, 3600.0, seconds_per_round=500.0) == [
        2,
        3,
        4,
        5,
        6,
        7,
        8,
    ]


def test_rounds_that_take_no_time_are_no_division_by_zero() -> None:
    assert ends(1000, None, None, 3600.0, seconds_per_round=0.0) == [2, 1000]


def test_an_empty_measurement_changes_nothing() -> None:
    scheduler = SegmentScheduler(100, 3600.0)
    scheduler.record_duration(0, 1.0, 1.0)
    assert scheduler.last_round(1, FREE) == 2


def test_the_first_evaluation_is_measured_before_a_segment_has_many() -> None:
    assert ends(10_000, 10, None, 3600.0, 0.01, pauses=False) == [2, 11, 6011, 10_000]
    scheduler = SegmentScheduler(10_000, 3600.0, resumed=100)
    scheduler.record_duration(2, 0.02, 0.02)
    assert scheduler.last_round(103, Policy(evaluate_every=10)) == 111


def test_a_false_duration_cannot_make_a_segment_exceed_the_timeout() -> None:
    scheduler = SegmentScheduler(10_000, 3600.0)
    scheduler.record_duration(2, seconds=0.0, wall_s=8.0)  # at most 4 s for a round
    assert scheduler.last_round(3, FREE) == 452


def walls(pauses_s: list[float], round_s: float, timeout_s: float = 3600.0) -> list[float]:
    """Return the wall seconds of segments with these pauses."""
    scheduler, found, first = SegmentScheduler(10**9, timeout_s), [], 1
    for pause_s in pauses_s:
        rounds = scheduler.last_round(first, FREE) - first + 1
        found.append(rounds * round_s + pause_s)
        scheduler.record_duration(rounds, rounds * round_s, found[-1])
        first += rounds
    return found


@pytest.mark.parametrize("round_s", [0.02, 1.0, 20.0])
@pytest.mark.parametrize("pauses_s", [[1.0], [6.0], [10.0], [28.0], [7.0, 4.0, 12.0, 6.0, 9.0]])
def test_a_long_run_loses_at_most_a_twentieth(pauses_s: list[float], round_s: float) -> None:
    found = walls(200 * pauses_s, round_s)
    assert 200 * sum(pauses_s) <= 0.05 * sum(found)
    assert max(found) <= max(61.0, 30 * max(pauses_s))


def test_long_pauses_do_not_lift_the_limits() -> None:
    assert walls(20 * [100.0], 1.0)[-1] == pytest.approx(600, abs=2)
    assert walls(20 * [20.0], 1.0, timeout_s=800.0)[-1] == pytest.approx(200, abs=2)


def test_one_wait_for_a_failed_node_does_not_lengthen_segments() -> None:
    assert walls([1.0, 1.0, 1.0, 900.0, 1.0], 1.0)[-1] == 61.0


def test_nodes_that_drift_apart_are_no_pause() -> None:
    scheduler = SegmentScheduler(10**9, 3600.0)
    for _ in range(20):
        rounds = scheduler.last_round(1, FREE)
        scheduler.record_duration(rounds, seconds=rounds, wall_s=1.5 * rounds)
    assert scheduler.last_round(1, FREE) == 60
    assert scheduler.expected_s(60) == pytest.approx(90.0)


@pytest.mark.parametrize(
    ("seconds", "wall_s", "timeout_s", "policy", "last"),
    [
        (1.0, 1.0, 3600.0, STANDING, 1202),
        (1.0, 1.0, 1000.0, STANDING, 502),
        (1.0, 1.0, 400.0, STANDING, 11),
        (0.0, 8.0, 3600.0, STANDING, 452),  # a false duration
        (0.0, 0.0, 3600.0, STANDING, 60_002),
        (1.0, 1.0, 3600.0, Policy(stands=True, length=5), 7),
        (1.0, 1.0, 3600.0, Policy(stands=True, by_round=True), 3),
        (1.0, 1.0, 3600.0, Policy(stands=True, evaluate_every=500, pauses=True), 500),
    ],
)
def test_a_standing_order_has_the_rounds_of_ten_minutes(
    seconds: float, wall_s: float, timeout_s: float, policy: Policy, last: int
) -> None:
    scheduler = SegmentScheduler(10**6, timeout_s)
    assert scheduler.last_round(1, STANDING) == 2
    scheduler.record_duration(2, seconds, wall_s)
    assert scheduler.last_round(3, policy) == last
    assert scheduler.last_round(3, STANDING, is_short=True) == 4


@pytest.mark.parametrize(
    ("reached", "elapsed_s", "pauses", "is_due"),
    [
        (500, 290.0, False, False),
        (501, 290.0, False, True),
        (501, 290.0, True, False),
        (501, 50.0, False, False),
        (100, 300.0, True, True),
        (998, 300.0, False, False),
    ],
)
def test_a_standing_order_is_due_after_half_of_its_rounds_or_five_minutes(
    reached: int, elapsed_s: float, pauses: bool, is_due: bool
) -> None:
    order = SegmentOrder(first=1, last=1000, tasks={}, pauses=pauses)
    times_s = SegmentScheduler(10**6, 3600.0).renewal_s(STANDING)
    assert times_s and Renewal.of(order, set(), times_s).is_due(reached, elapsed_s) == is_due


@given(
    num_rounds=st.integers(1, 300),
    stops=st.none() | st.integers(1, 350),
    fixed=st.none() | st.integers(1, 350),
    seconds=st.floats(0, 1e4),
    timeout_s=st.floats(1e-3, 1e6),
)
def test_every_round_is_in_one_segment_and_no_stop_inside_one(
    num_rounds: int, stops: int | None, fixed: int | None, seconds: float, timeout_s: float
) -> None:
    found = ends(num_rounds, stops, fixed, timeout_s, seconds)
    assert found[-1] == num_rounds
    assert found == sorted(set(found))
    if stops is not None:
        assert set(found) >= set(range(stops, num_rounds + 1, stops))


@pytest.mark.parametrize("num_rounds", [1, 2, 6])
def test_short_runs_are_one_or_two_segments(num_rounds: int) -> None:
    assert len(ends(num_rounds, None, None, 3600.0, 0.01)) == 1 + (num_rounds > 2)


@pytest.mark.slow
def test_one_short_segment_follows_the_loss_of_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    lengths = []

    def record(scheduler: SegmentScheduler, rounds: int, _: float, wall_s: float) -> None:
        if wall_s:  # the count of a deployment's traffic has a scheduler too, without times
            lengths.append(rounds)
        scheduler.seconds_per_round = 6.0  # ten rounds in a segment

    def crash(node: int, round: int) -> None:
        if (node, round) in ((1, 5), (2, 13)):
            raise Crash("killed")

    monkeypatch.setattr(SegmentScheduler, "record_duration", record)
    app = quadratic_app(before_train=crash)
    play(Gossip("ring", evaluate_every=1), app, 4, 30, grid={"max_workers": 4}, timeout=240)
    assert lengths == [2, 10, 2, 10, 6]
