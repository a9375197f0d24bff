"""The rules of ``FetchDeadline``, on a simulated clock."""

from __future__ import annotations

import pytest

from flwr_gossip.server_free.peers.client.deadlines import FetchDeadline, patience
from flwr_gossip.server_free.peers.types import FetchTimeouts, ModelId, NotReady, RunContext

WORKS = NotReady(True, 4, {})
WAITS = NotReady(True, 4, {}, waiting=True)
AWAY = NotReady(False, 4, {})


def kinds(states: dict[int, NotReady], until: int = 100) -> tuple[str, int] | None:
    """Simulate a heartbeat per second; return the kind of the failure and its second.

    ``states`` maps a second to what the heartbeats say from then on.
    """
    wait = FetchDeadline(
        ModelId(5, 0, 3), "a:1", FetchTimeouts(silence_s=2, start_s=5, ceiling_s=10), 0.0
    )
    state = AWAY
    for now in range(until):
        state = states.get(now, state)
        wait.update(state, float(now))
        if (missing := wait.overdue(state, float(now))) is not None:
            assert f"node {missing.id.node}'s peer at a:1" in missing.reason
            return missing.kind, now
    return None


def test_a_holder_that_works_has_the_ceiling() -> None:
    assert kinds({0: WORKS}) == ("late", 10)


def test_a_holder_that_waits_for_others_is_not_late() -> None:
    assert kinds({0: WORKS, 1: WAITS, 20: WORKS}) == ("late", 29)
    assert kinds({0: WORKS, 1: WAITS, 3: WORKS, 5: WAITS, 8: WORKS}) == ("late", 15)


def test_there_is_an_end_to_waiting_in_any_case() -> None:
    assert kinds({0: WAITS}) == ("late", 30)
    assert kinds({0: WAITS, 29: WORKS}) == ("late", 30)


def test_readers_of_a_node_that_claims_to_wait_forever_give_up_before_their_own_readers() -> None:
    segment = RunContext("t", b"k" * 32, 0, "s", ("a:1",), first=11, last=20)
    limits = [patience(ModelId(round, 0, 3), segment) for round in (10, 11, 19, 20)]
    assert limits == pytest.approx([2.0, 2.1, 2.9, 3.0])
    only_reads = RunContext("t", b"k" * 32, 0, "", ("a:1",))
    assert patience(ModelId(20, 0, 3), only_reads) == 3


def test_all_fetches_of_a_round_end_at_the_same_time() -> None:
    timeouts = FetchTimeouts(silence_s=2, start_s=5, ceiling_s=10)
    for began in (0.0, 15.0, 24.0):
        wait = FetchDeadline(ModelId(5, 0, 3), "a:1", timeouts, began, ends_at=25.0)
        assert wait.give_up_at(WAITS) == 25
        assert wait.max_transfer_s(10**12) == max(25 - began, 4)


def test_a_holder_that_has_not_been_at_work_has_the_time_to_start() -> None:
    assert kinds({0: AWAY}) == ("not-started", 5)


def test_a_holder_whose_supernode_works_for_another_run_has_the_ceiling() -> None:
    busy = NotReady(False, 4, {}, busy=True)
    assert kinds({0: busy}) == ("late", 10)
    assert kinds({0: busy, 4: AWAY}) == ("not-started", 8)


def test_a_holder_that_was_at_work_and_is_not_has_the_time_of_a_silence_to_come_back() -> None:
    assert kinds({0: AWAY, 4: WORKS, 7: AWAY}) == ("gone", 9)
    assert kinds({0: WAITS, 12: AWAY}) == ("gone", 14)
    assert kinds({0: WORKS, 3: AWAY, 4: WORKS, 6: AWAY, 7: WORKS}) == ("late", 10)


def test_a_client_seen_at_work_in_an_earlier_fetch_is_gone_after_a_silence() -> None:
    timeouts = FetchTimeouts(silence_s=2, start_s=5, ceiling_s=10)
    wait = FetchDeadline(ModelId(5, 0, 3), "a:1", timeouts, 0.0, was_at_work=True)
    for now in (1.0, 2.9):  # the peer itself was away till 1.0
        wait.update(AWAY, now)
        assert wait.overdue(AWAY, now) is None
    missing = wait.overdue(AWAY, 3.0)
    assert missing is not None
    assert missing.kind == "gone"
    assert "its client, which was at work, has been gone for 2 s" in missing.reason


def test_a_transfer_may_take_longer_for_a_larger_model_up_to_a_limit() -> None:
    timeouts = FetchTimeouts(silence_s=10, transfer_s=900)
    wait = FetchDeadline(ModelId(5, 0, 3), "a:1", timeouts, 0.0)
    assert [wait.max_transfer_s(n) for n in (0, 10 << 18, 10**12)] == [20, 120, 900]
    again = FetchDeadline(ModelId(6, 0, 3), "a:1", timeouts, 0.0, spent_s=890)
    assert again.max_transfer_s(10**12) == 20


def test_time_that_was_waited_in_vain_counts() -> None:
    timeouts = FetchTimeouts(silence_s=2, start_s=5, ceiling_s=10)
    wait = FetchDeadline(ModelId(5, 0, 3), "a:1", timeouts, 100.0, spent_s=7)
    assert wait.overdue(WORKS, 102.9) is None
    assert wait.overdue(WORKS, 103.0) is not None


def test_the_reason_names_the_seconds_and_what_the_holder_does() -> None:
    wait = FetchDeadline(ModelId(5, 0, 3), "a:1", FetchTimeouts(ceiling_s=10), 0.0)
    working, waiting = wait.overdue(WORKS, 10.0), wait.overdue(WAITS, 30.0)
    assert working is not None and waiting is not None
    assert "at round 4, and had no model of round 5 after 10 s" in working.reason
    assert waiting.reason.endswith("after 30 s, because it is waiting for other nodes itself")


@pytest.mark.parametrize(
    ("known", "said"),
    [
        ("round 2: no room", "node 3's peer is missing: round 2: no room"),
        ("node 3's peer at a:1 said nothing", "node 3's peer at a:1 said nothing"),
    ],
)
def test_the_reason_names_a_missing_holder_once(known: str, said: str) -> None:
    wait = FetchDeadline(ModelId(5, 0, 3), "a:1", FetchTimeouts(), 0.0)
    assert (wait.already_missing(known).kind, wait.already_missing(known).reason) == ("known", said)
