"""A resumed run adopts what the sites have finished, goes back if it cannot, or refuses."""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from itertools import accumulate
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.privacy.client import budget as privacy
from flwr_gossip.addons.resume.client import saved_rounds
from flwr_gossip.addons.resume.server import adoption
from flwr_gossip.addons.resume.server import previous_order as earlier_order
from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, PeerError
from flwr_gossip.server_free.peers.client.stop import Recall
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.runs.reader import REMOVED
from flwr_gossip.server_free.support.logs import size_text
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.control.grid import Stopwatch
from flwr_gossip.strategies.nodes import joining
from support.apps import Crash, initial, to_vector
from support.patience import wait_until
from support.stateful_sites import Killed, Sites, assert_same, deployed_sites, mortal

pytestmark = [
    pytest.mark.usefixtures("patient_probes", "running_clock", "equal_lines"),
    pytest.mark.slow,
]

NODES, ROUNDS = 4, 8
COMMON: dict[str, Any] = {"private": ["b"], "evaluate_every": 2, "rounds_per_message": 4}


class Chooser(FedAvg):
    def configure_train(self, *arguments: Any) -> Any:
        return super().configure_train(*arguments)


MAKERS = {
    "ring": lambda **options: Gossip("ring", **COMMON, **options),
    "teleportation": lambda **options: Teleportation(2, "ring", momentum=0.9, **COMMON, **options),
    "averages": lambda **options: Gossip("ring", average_every=4, evaluate_every=4, **options),
    "choco": lambda **options: Gossip("ring", codec="choco:block-int8", **COMMON, **options),
    "FedAvg": lambda **options: serverless(FedAvg(), **COMMON, **options),
    "callback": lambda **options: serverless(Chooser(), private=["b"], **options),
}
ring = MAKERS["ring"]


@cache
def unbroken(name: str, rounds: int = ROUNDS) -> GossipResult:
    return Sites(NODES).start(MAKERS[name](), rounds)


def earliest_again(sites: Sites) -> int:
    """Return the first round that a node has trained twice."""
    return min((round for _, round in sites.twice()), default=ROUNDS + 1)


def join_by(clock: Callable[[], float], monkeypatch: pytest.MonkeyPatch) -> None:
    """Let ``clock`` both set the deadline for the nodes to join, and tell when it has passed."""
    gather = joining._gather

    def gather_by_clock(*arguments: Any, **options: Any) -> Any:
        with monkeypatch.context() as patch:
            patch.setattr(joining, "time", SimpleNamespace(monotonic=clock))
            patch.setattr(Stopwatch, "now", lambda _: clock())
            return gather(*arguments, **options)

    monkeypatch.setattr(joining, "_gather", gather_by_clock)


@pytest.mark.parametrize(("name", "last"), [("teleportation", 7), ("callback", 5), ("averages", 5)])
def test_after_a_blackout_only_rounds_in_progress_are_trained_again(
    name: str, last: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(saved_rounds, "PAGE_BYTES", 1)
    monkeypatch.setattr(parts, "MIN_PART_BYTES", 8)  # so exact means are computed in parts
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    make, folder = MAKERS[name], tmp_path / "run"
    expected = unbroken(name, last + 1)
    with deployed_sites(NODES, stores=tmp_path) as sites:
        # In round 5, one node has yet to train from the average that the others have taken.
        sites.blackout(make(checkpoint=folder), last + 1, expected.plan.active(last)[0], last)
    finished = sites.trained
    with deployed_sites(NODES, stores=tmp_path) as sites:
        result = sites.start(make(resume=folder), last + 1)
    assert_same(result, expected)
    for node, round in finished & sites.trained:  # it died before it could publish that model
        assert round == max(t for other, t in finished if other == node) > 4


def test_the_log_has_the_traffic_of_adopted_rounds(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with deployed_sites(NODES, stores=tmp_path) as sites:
        sites.blackout(ring(checkpoint=tmp_path / "run"), ROUNDS, 0, 7)
    caplog.clear()
    with deployed_sites(NODES, stores=tmp_path) as sites, caplog.at_level("INFO", "flwr"):
        sites.start(ring(resume=tmp_path / "run"), ROUNDS)
    rows = re.findall(r" (\d)/8 .* ([\d.]+) kB ", caplog.text)
    kilobytes = {int(round): float(text) for round, text in rows}
    assert list(kilobytes) == [4, 6, 8]
    # All rounds but the first fetch the same amount, so the ratio is at least 5 to 3.
    assert 1.65 * kilobytes[4] < kilobytes[6] < kilobytes[8]


@pytest.mark.parametrize("is_finished", [False, True])
def test_each_adopted_round_has_its_own_traffic_in_the_log(
    is_finished: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The nodes replay their turns at once, and these have fetched different amounts."""

    def make(**options: Any) -> Teleportation:
        return Teleportation(2, "ring", evaluate_every=1, rounds_per_message=ROUNDS, **options)

    plan = make().plan(NODES, ROUNDS)
    with deployed_sites(NODES) as sites:
        if is_finished:
            with mortal(lambda step: step == "after training 1"), pytest.raises(Killed):
                sites.start(make(checkpoint=tmp_path), ROUNDS)
        else:
            sites.blackout(make(checkpoint=tmp_path), ROUNDS, plan.active(7)[0], 7)
        caplog.clear()
        with caplog.at_level("INFO", "flwr"):
            sites.start(make(resume=tmp_path), ROUNDS)
    assert "Adopting what the sites have finished" in caplog.text
    fetches = [
        sum(reader != holder for reader in plan.active(t) for holder in plan.active(t - 1))
        for t in range(2, 7)
    ]
    assert len(set(fetches)) > 1
    size = to_vector(initial("float64")).nbytes
    expected = [size_text(size * count) for count in accumulate([0, *fetches])]
    assert re.findall(r" [1-6]/8 .* ([\d.]+ k?B) ", caplog.text) == expected


def test_a_resumed_run_may_die_in_the_same_order(tmp_path: Path) -> None:
    with deployed_sites(NODES) as sites:
        sites.blackout(ring(checkpoint=tmp_path), 5, 0, 2)
        sites.blackout(ring(resume=tmp_path), 5, 2, 4)
        sites.trained = Counter()
        assert_same(sites.start(ring(resume=tmp_path), 5), unbroken("ring", 5))
    assert min(round for _, round in sites.trained) >= 2
    assert (2, 3) not in sites.trained


def test_a_codec_whose_state_is_lost_goes_back_to_the_checkpoint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "flwr")
    with deployed_sites(NODES) as sites:
        sites.blackout(MAKERS["choco"](checkpoint=tmp_path), ROUNDS, 0, 7)
        assert_same(sites.start(MAKERS["choco"](resume=tmp_path), ROUNDS), unbroken("choco"))
    assert earliest_again(sites) == 5
    assert "after round 4 are trained again, since the state of the codec" in caplog.text


@pytest.mark.parametrize("name", ["ring", "callback"])
def test_another_config_is_trained_from_the_state_before(name: str, tmp_path: Path) -> None:
    make, mistaken = MAKERS[name], ConfigRecord({"rate": 5.0})
    with deployed_sites(3) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(make(checkpoint=tmp_path), 2, train_config=mistaken)
        assert_same(sites.start(make(resume=tmp_path), 2), Sites(3).start(make(), 2))
    assert earliest_again(sites) == 1


def test_the_log_names_the_node_whose_absence_repeats_a_round(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    class WithoutLast(FedAvg):
        def configure_train(self, *arguments: Any) -> Any:
            messages = super().configure_train(*arguments)
            return sorted(messages, key=lambda one: one.metadata.dst_node_id)[:count]

    caplog.set_level("INFO", "flwr")
    with deployed_sites(NODES) as sites:
        count = NODES
        with mortal(lambda step: step == "after training 1"), pytest.raises(Killed):
            sites.start(serverless(WithoutLast(), checkpoint=tmp_path), 1)
        count = NODES - 1
        sites.start(serverless(WithoutLast(), resume=tmp_path), 1)
    assert "trained again, since they were begun with node 3, which this run" in caplog.text


def test_failed_trainings_are_not_adopted_once_the_app_is_corrected(tmp_path: Path) -> None:
    with deployed_sites(NODES, before_train=lambda node, round: 1 / 0) as sites:
        with pytest.raises(NoNodesLeft):
            sites.start(ring(checkpoint=tmp_path), 5)
        sites.before_train = lambda node, round: None
        assert_same(sites.start(ring(resume=tmp_path), 5), unbroken("ring", 5))


def test_a_node_that_the_others_have_left_behind_returns_with_its_state(tmp_path: Path) -> None:
    def crash(node: int, round: int) -> None:
        if (node, round) == (1, 2):
            raise Crash("killed")

    with deployed_sites(NODES, before_train=crash) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), ROUNDS)
        result = sites.start(ring(resume=tmp_path), ROUNDS)
    assert sites.twice() == []
    assert result.failures == {1: ["the others went on without it before the run was resumed"]}
    assert {one.holder for one in result.missing_models} == {1}
    later = sorted(round for node, round in sites.trained if node == 1)[1:]
    assert [sites.steps[1, round] for round in later] == list(range(1, len(later) + 1))


def test_adopted_rounds_count_in_the_privacy_budget(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    noise = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}
    with deployed_sites(3, more_metrics=noise) as sites:
        expected = Sites(3, more_metrics=noise).start(ring(), 3).privacy
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 3)
        assert sites.start(ring(resume=tmp_path), 3).privacy == expected
    assert [one.epsilon for one in expected.values()] == [{"Opacus": 3.0}] * 3


@pytest.mark.parametrize("fate", ["is away", "has lost its peer"])
def test_a_site_that_cannot_report_on_the_first_order_has_no_finite_epsilon(
    fate: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    noise = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}
    with deployed_sites(3, more_metrics=noise) as sites, ExitStack() as stack:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 1)
        if fate == "is away":
            gather = joining._gather
            monkeypatch.setattr(
                joining,
                "_gather",
                lambda *all, **named: (
                    [m for m in gather(*all, **named)[0] if m.join_reply.partition != 1],
                    [],
                ),
            )
        else:
            sites.hosts[1] = stack.enter_context(PeerHost())
        result = sites.start(ring(resume=tmp_path), 1)
    assert result.epsilon["Opacus"] == {0: 1.0, 1: float("inf"), 2: 1.0}


def test_an_unattended_resume_asks_a_site_again(tmp_path: Path, monkeypatch: Any) -> None:
    errors, progress = [PeerError("it is restarting")], saved_rounds.SavedRounds.progress

    def fail_once(saved: Any) -> Any:
        if saved._request.node == 0 and errors:
            raise errors.pop()
        return progress(saved)

    with deployed_sites(2) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 1)
        init = Checkpoint.__init__
        monkeypatch.setattr(Checkpoint, "__init__", lambda self, path, _: init(self, path, True))
        monkeypatch.setattr(saved_rounds.SavedRounds, "progress", fail_once)
        monkeypatch.setattr(adoption, "time", SimpleNamespace(sleep=lambda _: None))
        result = sites.start(ring(resume=tmp_path), 1)
    assert (errors, sites.twice(), result.missing_models) == ([], [], [])
    assert result.digest == Sites(2).start(ring(), 1).digest


def test_the_earlier_order_is_ended_and_waited_for(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All nodes end with the same round, so even a codec with a state can go on from there."""
    caplog.set_level("INFO", "flwr")
    make, late_looks = MAKERS["choco"], []
    expected = unbroken("choco", 5)

    def clock() -> float:
        """Let far more than join_timeout pass while the sites finish."""
        if "end after round 3" not in caplog.text:
            return time.monotonic()
        late_looks.append(True)
        return time.monotonic() + 10_000

    def work_on(node: int, round: int) -> None:
        if round == 2:
            is_dead.set()
            wait_until(lambda: len(late_looks) > 6)

    def is_free(node: int) -> bool:
        trainings = sites.hosts[node].mailbox.trainings
        return not any(map(trainings.is_at_work, trainings.states))

    with deployed_sites(NODES, before_train=work_on) as sites, sites.grid() as earlier:
        with mortal(lambda _: False) as is_dead, pytest.raises(Killed):
            make(checkpoint=tmp_path).start(earlier, initial("float64"), 5, timeout=1000)
        wait_until(lambda: all((node, 2) in sites.steps for node in range(NODES)))
        freed: set[int] = set()
        sites.is_connected = lambda node: node in freed or (is_free(node) and not freed.add(node))
        join_by(clock, monkeypatch)
        result = sites.start(make(resume=tmp_path), 5)
    assert "Adopting what the sites have finished of rounds 1 to 3." in caplog.text
    assert_same(result, expected)
    assert sites.twice() == []


def test_a_call_for_the_earlier_order_that_hangs_does_not_hold_up_the_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Recall, "end", lambda _: None)
    monkeypatch.setattr(earlier_order, "_CLOSE_S", 0.01)
    with deployed_sites(2) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 1)
        assert_same(sites.start(ring(resume=tmp_path), 1), Sites(2).start(ring(), 1))
    assert "for the earlier run did not end in 0.01 s" in caplog.text


@pytest.mark.parametrize("name", ["FedAvg", "callback"])
def test_it_refuses_if_the_peers_lack_most_of_the_weight(name: str, tmp_path: Path) -> None:
    """One site of four has most examples. The refusal loses none of the finished rounds."""
    make, folder, rounds = MAKERS[name], tmp_path / "run", 6 if name == "FedAvg" else 2
    with deployed_sites(NODES, examples=lambda node: 88 if node == 2 else 4) as sites:
        expected = Sites(NODES, examples=sites.examples).start(make(), rounds)
        with mortal(lambda step: step == f"before line segment {rounds}"), pytest.raises(Killed):
            sites.start(make(checkpoint=folder), rounds)
        own = sites.hosts[2]
        with PeerHost() as sites.hosts[2], pytest.raises(CheckpointError) as refusal:
            sites.start(make(resume=folder), rounds)
        sites.hosts[2] = own
        assert_same(sites.start(make(resume=folder), rounds), expected)
    assert "at node 2 (partition-id 2), with 88 % of the weight" in str(refusal.value)
    assert "--store DIR" in str(refusal.value)
    assert sites.twice() == []


def test_it_refuses_or_waits_if_the_sites_with_most_of_the_weight_are_away(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def make(**options: Any) -> Gossip:
        return ring(weighting="examples", **options)

    def read(reply: Any) -> Any:
        replies.append(reply)
        return read_reply(reply)

    def clock() -> float:
        """Let join_timeout pass at each look, once the small sites have answered."""
        if len(replies) >= NODES - 1:
            looks.append(True)
        return 1000.0 * len(looks)

    replies, looks, read_reply = [], [], joining.read_join_reply
    with deployed_sites(NODES, examples=lambda node: 88 if node == 2 else 4) as sites:
        with mortal(lambda step: step == "after line segment 4"), pytest.raises(Killed):
            sites.start(make(checkpoint=tmp_path), 5)
        before = (tmp_path / "run.jsonl").read_bytes()
        monkeypatch.setattr(joining, "read_join_reply", read)
        join_by(clock, monkeypatch)
        sites.is_connected = lambda node: node != 2
        with pytest.raises(CheckpointError, match=r"node 2 \(partition-id 2\).*did not answer"):
            sites.start(make(resume=tmp_path), 5)
        assert (tmp_path / "run.jsonl").read_bytes() == before

        replies, looks, init = [], [], Checkpoint.__init__
        monkeypatch.setattr(Checkpoint, "__init__", lambda self, path, _: init(self, path, True))
        sites.is_connected = lambda node: node != 2 or len(looks) > 10
        assert not sites.start(make(resume=tmp_path), 5).failures


def test_a_small_site_that_has_lost_all_is_named_and_the_run_goes_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with deployed_sites(NODES) as sites, ExitStack() as stack:
        with mortal(lambda step: step == "after line segment 4"), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path / "run"), 5)
        sites.hosts[3] = stack.enter_context(PeerHost(store=Store(tmp_path / "empty")))
        result = sites.start(ring(resume=tmp_path / "run"), 5)
    assert {(one.holder, one.round) for one in result.missing_models} == {(3, 4)}
    assert [sites.steps[node, 5] for node in range(NODES)] == [4, 4, 4, 0]
    assert "node 3: the peer has lost what its client had saved" in caplog.text


def test_a_removed_site_has_not_failed(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    def remove(node: int, round: int) -> None:
        (tmp_path / REMOVED).write_text("partition-id 1\n")

    with deployed_sites(NODES, before_train=remove) as sites:
        with mortal(lambda step: step == "after line members"), pytest.raises(Killed):
            sites.start(ring(folder=tmp_path, checkpoint=True), ROUNDS)
        result = sites.start(ring(resume=tmp_path / "checkpoints"), ROUNDS)
    assert not result.failures
    assert "failed" not in " ".join(caplog.messages).replace(str(tmp_path), "")
