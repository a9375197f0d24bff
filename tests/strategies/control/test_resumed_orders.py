"""A resumed run repeats the unfinished order from the state that it began with, or refuses."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cache
from math import inf
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.addons.privacy.client import budget as privacy
from flwr_gossip.addons.resume.client import saved_state
from flwr_gossip.addons.resume.server import registration
from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.errors import CheckpointError, NoNodesLeft, PeerError
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.peers.server.store import Store
from flwr_gossip.server_free.runs.reader import REMOVED, STOP
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.control.grid import Stopwatch
from flwr_gossip.strategies.nodes import joining
from flwr_gossip.strategies.planning.scheduler import SegmentScheduler
from support.apps import Crash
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


@pytest.mark.parametrize(
    ("name", "last"),
    [("ring", 7), ("choco", 7), ("teleportation", 7), ("callback", 5), ("averages", 5)],
)
def test_after_a_blackout_only_the_unfinished_order_is_trained_again(
    name: str, last: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(parts, "MIN_PART_BYTES", 8)  # so exact means are computed in parts
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    make, folder = MAKERS[name], tmp_path / "run"
    expected = unbroken(name, last + 1)
    with deployed_sites(NODES, stores=tmp_path) as sites:
        # In round 5, one node has yet to train from the average that the others have taken.
        sites.blackout(make(checkpoint=folder), last + 1, expected.plan.active(last)[0], last)
    with deployed_sites(NODES, stores=tmp_path) as sites:
        result = sites.start(make(resume=folder), last + 1)
    assert_same(result, expected)
    assert min(round for _, round in sites.trained) == 5


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("name", ["Gossip", "Teleportation", "masked"])
@pytest.mark.parametrize("event", ["killed", "stopped"])
def test_a_run_that_ends_in_a_random_round_goes_on_to_the_digest_of_an_unbroken_one(
    event: str, name: str, seed: int, tmp_path: Path
) -> None:
    def make(**options: Any) -> Any:
        options |= {"private": ["b"]}
        if name == "masked":
            return serverless(FedAvg(fraction_evaluate=0.0), **options)
        options |= {"fraction_evaluate": 0.0}  # these change the state, and a stop adds one
        return Gossip(**options) if name == "Gossip" else Teleportation(2, seed=0, **options)

    def end(node: int, round: int) -> None:
        if round == last:
            is_dead.set() if event == "killed" else (tmp_path / "run" / STOP).touch()

    rounds, last = 20, random.Random(f"{event} {name} {seed}").randint(1, 14)
    with deployed_sites(NODES, own_key=True, before_train=end) as sites:
        with mortal(lambda _: False) as is_dead, suppress(Killed):
            sites.start(make(folder=tmp_path / "run", checkpoint=tmp_path / "saved"), rounds)
        assert is_dead.is_set() == (event == "killed")
        sites.before_train, sites.trained = lambda node, round: None, Counter()
        result = sites.start(make(resume=tmp_path / "saved"), rounds)
    assert sites.trained
    assert result.digest == Sites(NODES).start(make(), rounds).digest


def test_a_resumed_run_may_die_in_the_same_order(tmp_path: Path) -> None:
    with deployed_sites(NODES) as sites:
        sites.blackout(ring(checkpoint=tmp_path), 5, 0, 2)
        sites.blackout(ring(resume=tmp_path), 5, 2, 4)
        sites.trained = Counter()
        assert_same(sites.start(ring(resume=tmp_path), 5), unbroken("ring", 5))
    assert len(sites.trained) == NODES * 5


@pytest.mark.parametrize("name", ["ring", "callback"])
def test_another_config_is_trained_from_the_state_before(name: str, tmp_path: Path) -> None:
    make, mistaken = MAKERS[name], ConfigRecord({"rate": 5.0})
    with deployed_sites(3) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(make(checkpoint=tmp_path), 2, train_config=mistaken)
        assert_same(sites.start(make(resume=tmp_path), 2), Sites(3).start(make(), 2))
    assert earliest_again(sites) == 1


def test_failed_trainings_are_repeated_once_the_app_is_corrected(tmp_path: Path) -> None:
    with deployed_sites(NODES, before_train=lambda node, round: 1 / 0) as sites:
        with pytest.raises(NoNodesLeft):
            sites.start(ring(checkpoint=tmp_path), 5)
        sites.before_train = lambda node, round: None
        assert_same(sites.start(ring(resume=tmp_path), 5), unbroken("ring", 5))


def test_a_node_that_crashed_in_the_unfinished_order_takes_part_in_its_repetition(
    tmp_path: Path,
) -> None:
    def crash(node: int, round: int) -> None:
        if (node, round) == (1, 2):
            raise Crash("killed")

    with deployed_sites(NODES, before_train=crash) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), ROUNDS)
        sites.before_train = lambda node, round: None
        assert_same(sites.start(ring(resume=tmp_path), ROUNDS), unbroken("ring"))


def test_a_node_that_crashes_within_an_order_has_the_state_of_its_published_models(
    tmp_path: Path,
) -> None:
    def crash(node: int, round: int) -> None:
        if (node, round) == (1, 4):
            raise Crash("killed")

    with deployed_sites(NODES, before_train=crash) as sites:
        sites.start(ring(checkpoint=tmp_path), 16)
    rounds = sorted(round for node, round in sites.trained if node == 1)
    assert rounds[:3] == [1, 2, 3] and rounds[3] > 4
    assert [sites.steps[1, round] for round in rounds] == list(range(len(rounds)))


def test_repeated_rounds_count_again_for_epsilon(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    noise = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}
    with deployed_sites(3, more_metrics=noise) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 5)
        result = sites.start(ring(resume=tmp_path), 5)
    assert result.epsilon["Opacus"] == dict.fromkeys(range(3), 4.0 + 5.0)


@pytest.mark.parametrize(
    ("is_late", "has_lost_peer", "epsilon"),
    [(True, False, 2.0), (False, True, inf), (True, True, inf)],
)
def test_epsilon_is_finite_only_if_a_site_has_kept_its_count_of_the_first_order(
    is_late: bool, has_lost_peer: bool, epsilon: float, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    noise = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}
    with deployed_sites(3, more_metrics=noise) as sites, ExitStack() as stack:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 1)
        if is_late:  # it misses the survey, and returns for the order
            gather = joining._gather
            monkeypatch.setattr(
                joining,
                "_gather",
                lambda *all, **named: (
                    [m for m in gather(*all, **named)[0] if m.join_reply.partition != 1],
                    [],
                ),
            )
        if has_lost_peer:
            sites.hosts[1] = stack.enter_context(PeerHost())
        result = sites.start(ring(resume=tmp_path), 1)
    assert sites.trained[1, 1] == 2
    assert result.epsilon["Opacus"] == {0: 2.0, 1: epsilon, 2: 2.0}


def test_a_site_that_stays_away_after_the_first_order_has_no_finite_epsilon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(privacy, "total_epsilon", lambda _, rounds: float(sum(rounds.values())))
    noise = {"dp-noise-multiplier": 1.0, "dp-sample-rate": 0.05, "dp-steps": 20}
    with deployed_sites(3, more_metrics=noise) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 1)
        sites.is_connected = lambda node: node != 1
        result = sites.start(ring(resume=tmp_path, join_timeout=5), 1)
    assert result.epsilon["Opacus"] == {0: 2.0, 1: inf, 2: 2.0}


def test_an_unattended_resume_asks_a_site_again(tmp_path: Path, monkeypatch: Any) -> None:
    errors, progress = [PeerError("it is restarting")], saved_state.progress_of

    def fail_once(session: Any, keeper: Any) -> Any:
        if session.peer_client.context.node == 0 and errors:
            raise errors.pop()
        return progress(session, keeper)

    with deployed_sites(2) as sites:
        with mortal(lambda step: step.startswith("before line segment")), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), 1)
        init = Checkpoint.__init__
        monkeypatch.setattr(Checkpoint, "__init__", lambda self, path, _: init(self, path, True))
        monkeypatch.setattr(saved_state, "progress_of", fail_once)
        monkeypatch.setattr(registration, "time", SimpleNamespace(sleep=lambda _: None))
        result = sites.start(ring(resume=tmp_path), 1)
    assert (errors, result.missing_models) == ([], [])
    assert result.digest == Sites(2).start(ring(), 1).digest


def test_a_site_that_finishes_the_earlier_order_is_waited_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def clock() -> float:
        """Let join_timeout pass at each look."""
        looks.append(True)
        return 1000.0 * len(looks)

    looks: list[bool] = []
    monkeypatch.setattr(SegmentScheduler, "expected_s", lambda *_: 600.0)
    with deployed_sites(NODES) as sites:
        with mortal(lambda step: step == "after training 5"), pytest.raises(Killed):
            sites.start(ring(checkpoint=tmp_path), ROUNDS)
        join_by(clock, monkeypatch)
        sites.is_connected = lambda node: node != 2 or len(looks) > 30
        assert_same(sites.start(ring(resume=tmp_path), ROUNDS), unbroken("ring"))


@pytest.mark.parametrize("name", ["FedAvg", "callback"])
def test_it_refuses_if_the_peers_lack_most_of_the_weight(name: str, tmp_path: Path) -> None:
    """One site of four has most examples. The refusal leaves the run resumable."""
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
