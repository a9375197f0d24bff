"""The rules by which the ServerApp tells its own outage from the failure of a site."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import pytest

from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.strategies.control.machine.actions import Log, RecordOutage
from flwr_gossip.strategies.control.machine.failure_detector import (
    ConnectionState,
    FailureDetector,
    HealthCheck,
)

SILENCE_S = 10.0
NODES = [3, 0, 2, 1]


class Run:
    """Four nodes in simulated time. Each of ``cut`` and ``offline`` is node -> since when."""

    def __init__(self) -> None:
        self.now = 0.0
        self.cut: dict[int, float] = {}
        self.offline: dict[int, float] = {}
        self.leased: Collection[int] = NODES
        self.refusing: Collection[int] = ()
        self.lacks_relay = False
        self.is_stopped = False
        self.detector = FailureDetector(SILENCE_S)
        self.detector.expect({node: f"node {node}" for node in NODES})
        self.actions: list[Any] = []
        self.lost_at: dict[int, float] = {}

    def until(self, end: float, step_s: float = 0.5) -> None:
        """Let time pass. A strategy must see all nodes that are not lost, in Flower's order."""
        while self.now < end:
            self.now += step_s
            online = [node for node in NODES if self.now < self.offline.get(node, 1e9)]
            lines = {node: self._line(node) for node in self.leased}
            look = HealthCheck(online, lines, self.lacks_relay, self.is_stopped)
            lost, news = self.detector.poll(self.now, look, ())
            self.actions += news
            self.lost_at = dict.fromkeys(lost, self.now) | self.lost_at
            assert self.detector.offered(online) == [node for node in NODES if node not in lost]

    @property
    def is_in_outage(self) -> bool:
        return self.detector.outage is not None

    def without_outages(self) -> float:
        return self.detector.last_seen_at(self.now) - self.detector.stood_s(self.now)

    def _line(self, node: int) -> ConnectionState:
        heard_at = min(self.now, self.cut.get(node, 1e9))
        is_silent = self.now - heard_at >= SILENCE_S
        return ConnectionState(heard_at, node in self.refusing, "no answer", is_silent)


@pytest.fixture
def run() -> Run:
    return Run()


@pytest.mark.parametrize("leased", [NODES, [0], []])
def test_an_outage_loses_nobody_although_nodes_go_and_return_one_by_one(run: Run, leased) -> None:
    run.leased = leased
    run.cut = {0: 100.0, 1: 100.5, 2: 101.0, 3: 101.0}
    run.offline = {0: 134.0, 1: 150.0, 2: 159.0, 3: 160.0}
    run.until(400.0)
    assert run.is_in_outage
    assert run.detector.awaited() == set(NODES)
    for node, back_at in enumerate([405.0, 410.0, 480.0, 520.0]):
        run.until(back_at)
        del run.cut[node], run.offline[node]
    run.until(521.0)
    assert (run.lost_at, run.is_in_outage) == ({}, False)
    assert [one.is_over for one in run.actions if isinstance(one, RecordOutage)] == [False, True]


def test_a_deadline_stands_still_from_the_last_word_on(run: Run) -> None:
    run.until(1.0)
    run.cut = dict.fromkeys(NODES, 20.0)
    for end in (20.0, 29.0, 300.0):
        run.until(end)
        assert run.without_outages() <= 20.0
    run.cut = {}
    run.until(305.5)
    assert run.without_outages() == 25.0


@pytest.mark.parametrize("silent", [[1], [1, 2]])
def test_with_half_of_the_nodes_heard_the_others_are_lost_at_once(run: Run, silent) -> None:
    run.cut = dict.fromkeys(silent, 5.0)
    run.until(100.0)
    assert run.lost_at == dict.fromkeys(silent, 15.0)
    assert (run.detector.stood_s(run.now), run.detector.awaited()) == (0.0, set(NODES))


@pytest.mark.parametrize("gap_s", [4.0, 8.0, 9.5, 10.0, 15.0])
@pytest.mark.parametrize("behind_relay", [[1, 2], [1, 2, 3], NODES])
def test_the_last_node_to_return_after_a_common_gap_has_its_full_time(
    run: Run, behind_relay, gap_s: float
) -> None:
    run.cut = dict.fromkeys(behind_relay, 5.0)
    run.until(5.0)
    run.lacks_relay = True
    run.until(5.0 + gap_s)
    run.cut, run.lacks_relay = {1: 5.0}, False
    run.until(run.now + SILENCE_S - 1.0)
    assert (run.lost_at, run.detector.quiet(SILENCE_S)) == ({}, set())
    run.until(100.0)
    assert run.lost_at.keys() == run.detector.quiet(SILENCE_S) == {1}


def test_a_node_that_misses_the_time_between_two_restarts_of_the_relay_stays(run: Run) -> None:
    for began, ended in ((5.0, 13.0), (16.0, 24.0)):
        run.until(began)
        run.cut, run.lacks_relay = dict.fromkeys(NODES, began) | {1: 5.0}, True
        run.until(ended)
        run.cut, run.lacks_relay = {1: 5.0}, False
    run.until(30.0)
    assert run.lost_at == {}


def test_gaps_of_the_other_lines_do_not_keep_a_silent_node_for_ever(run: Run) -> None:
    for began in range(5, 60, 5):
        run.cut = dict.fromkeys(NODES, float(began)) | {1: 5.0}
        run.until(began + 4.5)
        run.cut = {1: 5.0}
        run.until(began + 5.0)
    assert run.lost_at == {1: 24.5}


def test_nodes_that_fall_silent_one_by_one_may_be_a_majority(run: Run) -> None:
    run.cut = {1: 5.0, 2: 25.0, 3: 45.0}
    run.until(600.0)
    assert (run.lost_at, run.is_in_outage) == ({1: 15.0, 2: 35.0}, True)
    assert run.detector.in_doubt() == {1, 2}
    del run.cut[3]
    run.until(600.5)
    assert not run.is_in_outage


@pytest.mark.parametrize("how", ["next order", "refused"])
def test_a_lost_node_that_cannot_train_on_is_not_counted(run: Run, how: str) -> None:
    run.cut = {1: 5.0, 2: 25.0, 3: 45.0}
    run.refusing = [1, 2] if how == "refused" else []
    run.until(40.0)
    if how == "next order":
        run.detector.expect({0: "node 0", 3: "node 3"})
    run.until(600.0)
    assert (run.lost_at, run.detector.stood_s(run.now)) == ({1: 15.0, 2: 35.0, 3: 55.0}, 0.0)


def test_a_node_without_a_line_is_lost_when_flower_misses_it(run: Run) -> None:
    run.leased, run.offline = [0, 1, 2], {3: 50.0}
    run.until(60.0)
    assert (run.lost_at, run.detector.awaited()) == ({3: 50.0}, {0, 1, 2})


def test_half_of_the_nodes_are_waited_for_while_no_relay_answers(run: Run) -> None:
    run.cut, run.lacks_relay = {1: 5.0, 2: 5.0}, True
    run.until(600.0)
    assert (run.lost_at, run.is_in_outage) == ({}, True)
    run.until(800.0)
    assert run.lost_at.keys() == {1, 2}


def test_a_node_that_has_died_in_an_outage_is_lost_after_it(run: Run) -> None:
    run.cut = dict.fromkeys(NODES, 5.0)
    run.until(305.0)
    run.cut = {1: 5.0}
    run.until(600.0)
    assert run.lost_at == {1: 485.5}


@pytest.mark.parametrize("has_said_goodbye", [False, True])
def test_nodes_that_have_ended_are_no_outage(run: Run, has_said_goodbye: bool) -> None:
    run.cut = dict.fromkeys(NODES, 5.0)
    if has_said_goodbye:
        run.offline = dict.fromkeys(NODES, 6.0)
    else:
        run.refusing = NODES
    run.until(20.0)
    assert (run.lost_at, run.detector.stood_s(run.now)) == (dict.fromkeys(NODES, 15.0), 0.0)


def test_flower_is_not_asked_while_it_may_miss_a_node_at_any_moment(run: Run) -> None:
    run.cut = {1: 5.0}
    for end, spared in [(25.0, set()), (38.0, {1}), (65.0, {1}), (71.0, set())]:
        run.until(end)
        assert run.detector.may_go_offline(run.now) == spared


def test_only_a_supernode_that_flower_has_heard_again_is_called(run: Run) -> None:
    """A question to any other one could go to a dead connection."""
    run.cut, run.offline = {1: 5.0, 2: 5.0}, {1: 50.0}
    for end, called in [(45.0, []), (55.0, []), (56.0, [1]), (71.0, [1, 2])]:
        run.offline = {} if end > 55.0 else run.offline
        run.until(end)
        assert [node for node in (1, 2) if run.detector.has_supernode(run.now, node)] == called


@pytest.mark.parametrize(
    ("leased", "is_stopped", "lost_at"),
    [(NODES, False, 21630.0), (NODES, True, 60.0), ([], False, 660.0)],
)
def test_the_run_goes_on_with_a_minority_in_the_end(run: Run, leased, is_stopped, lost_at) -> None:
    run.leased, run.cut = leased, dict.fromkeys([0, 1, 2], 10.0)
    run.offline = dict.fromkeys(run.cut, 60.0)
    run.is_stopped = is_stopped
    run.until(22000.0, step_s=30.0)
    assert (run.lost_at, run.is_in_outage) == (dict.fromkeys(run.cut, lost_at), False)


def test_the_log_repeats_itself_ever_less_often_until_the_run_gives_up(run: Run) -> None:
    run.cut = dict.fromkeys(NODES, 10.0)
    with pytest.raises(NoNodesLeft, match=r"has not heard node 0, .* for 6 h\. Check its"):
        run.until(1e5, step_s=10.0)
    first, *later = (one.text for one in run.actions if isinstance(one, Log))
    assert first.startswith("Outage: the ServerApp hears 0 of 4 nodes. ")
    assert " and node 3 until " in first
    after = [line.partition(" after ")[2].partition(",")[0] for line in later]
    assert after[:4] == ["1 min", "2 min", "4 min", "8 min"]
    assert len(later) == 9
