"""``SegmentScheduler`` ends segments at the right rounds."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
from flwr_gossip.strategies.values.order import Policy
from support.apps import Crash, play, quadratic_app

FREE = Policy()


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


def lengths(round_s: float, policy: Policy = FREE, **options) -> list[int]:
    """Return the rounds of a long run's first segments."""
    scheduler, found = SegmentScheduler(10**6, 3600.0, **options), []
    for _ in range(7):
        found.append(scheduler.last_round(sum(found) + 1, policy) - sum(found))
        scheduler.record_duration(found[-1], found[-1] * round_s, found[-1] * round_s)
    return found


@pytest.mark.parametrize(
    ("round_s", "options", "expected"),
    [
        (1.0, {}, [2, 4, 8, 15, 15, 15, 15]),
        (10.0, {}, [2, 1, 1, 1, 1, 1, 1]),
        (10.0, {"is_sparse": True}, [2, 4, 5, 5, 5, 5, 5]),
        (50.0, {"is_sparse": True}, [2, 2, 2, 2, 2, 2, 2]),
        (10.0, {"max_staleness": 2}, [2, 4, 8, 10, 10, 10, 10]),
        (10.0, {"max_staleness": 10}, [2, 4, 8, 16, 20, 20, 20]),
        (100.0, {"max_staleness": 10}, [2, 4, 6, 6, 6, 6, 6]),
        (1.0, {"is_masked": True}, [1, 1, 1, 1, 1, 1, 1]),
    ],
)
def test_segments_double_until_they_are_long_enough(round_s, options, expected) -> None:
    assert lengths(round_s, **options) == expected


def test_segments_grow_to_the_rounds_between_two_pauses_and_stay_there() -> None:
    assert lengths(0.1, Policy(evaluate_every=10, pauses=True)) == [2, 4, 4, 5, 5, 10, 10]
    for every in range(1, 10):
        assert lengths(0.1, Policy(evaluate_every=every, pauses=True))[-1] == every


def test_a_false_duration_cannot_make_a_segment_exceed_a_quarter_of_the_timeout() -> None:
    scheduler = SegmentScheduler(10**6, 1000.0)
    for _ in range(20):
        rounds = scheduler.last_round(1, FREE)
        scheduler.record_duration(rounds, seconds=0.0, wall_s=10.0 * rounds)
    assert scheduler.last_round(1, FREE) == 25


def test_no_segment_lasts_longer_than_a_quarter_of_the_timeout() -> None:
    assert ends(16, None, None, 40.0, seconds_per_round=2.0) == [2, 6, 11, 16]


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
    assert ends(20, None, None, 3600.0, seconds_per_round=0.0) == [2, 6, 14, 20]


def test_an_empty_measurement_changes_nothing() -> None:
    scheduler = SegmentScheduler(100, 3600.0)
    scheduler.record_duration(0, 1.0, 1.0)
    assert scheduler.last_round(1, FREE) == 2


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
    assert max(found[1:]) <= max(16.0, 30 * max(pauses_s))


def test_long_pauses_do_not_lift_the_limits() -> None:
    assert walls(20 * [100.0], 1.0)[-1] == pytest.approx(600, abs=2)
    assert walls(20 * [20.0], 1.0, timeout_s=800.0)[-1] == pytest.approx(200, abs=2)


def test_one_wait_for_a_failed_node_does_not_lengthen_segments() -> None:
    assert walls([1.0, 1.0, 1.0, 900.0, *8 * [1.0]], 1.0)[-1] == pytest.approx(25, abs=1)


def test_nodes_that_drift_apart_are_no_pause() -> None:
    scheduler = SegmentScheduler(10**9, 3600.0)
    for _ in range(20):
        rounds = scheduler.last_round(1, FREE)
        scheduler.record_duration(rounds, seconds=rounds, wall_s=1.5 * rounds)
    assert scheduler.last_round(1, FREE) == 33
    assert scheduler.expected_s(33) == pytest.approx(49.5)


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
    found, original = [], SegmentScheduler.record_duration

    def record(scheduler: SegmentScheduler, rounds: int, _: float, wall_s: float) -> None:
        if wall_s:  # the count of a deployment's traffic has a scheduler too, without times
            found.append(rounds)
        original(scheduler, rounds, 3.75 * rounds, 3.75 * rounds)  # five rounds on a ring

    def crash(node: int, round: int) -> None:
        if (node, round) in ((1, 8), (2, 13)):
            raise Crash("killed")

    monkeypatch.setattr(SegmentScheduler, "record_duration", record)
    app = quadratic_app(before_train=crash)
    play(Gossip("ring", evaluate_every=1), app, 4, 30, grid={"max_workers": 4}, timeout=240)
    assert found == [2, 4, 5, 2, 4, 5, 5, 3]
