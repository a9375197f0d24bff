"""Whole runs in which the network falls apart: the ServerApp waits, repeats, or takes a side."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from threading import Barrier, Event
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.loop import splits
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.nodes import roster
from flwr_gossip.strategies.nodes.absence_notices import AbsenceNotices
from flwr_gossip.strategies.nodes.roster import Roster
from support.apps import by_flower, to_vector
from support.patience import wait_until
from support.split_network import SERVER, SplitNetwork, split_network
from support.stateful_sites import Sites, deployed_sites

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes", "idle_clock")]

ROUNDS, CUT = 10, 3
"""The network falls apart while round ``CUT`` is trained."""
FEW_ROUNDS = CUT + 2
"""Enough for a run in which nobody rejoins."""
PATIENCE_S = 100.0
QUICK: Any = {"peer_timeout": 1.0, "fraction_evaluate": 0.0, "rounds_per_message": 8}


class Ordering(FedAvg):
    """A strategy of the project, so each round is an order of its own."""

    def aggregate_train(self, *arguments: Any) -> Any:
        return super().aggregate_train(*arguments)


class Read(Gossip):
    """The ServerApp reads its means, so an order begins with the average that was stored."""

    def start(self, *arguments: Any, **options: Any) -> Any:
        return super().start(*arguments, **options, evaluate_fn=lambda round, arrays: None)


def ordered(**options: Any) -> Any:
    return serverless(
        Ordering(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1),
        peer_timeout=1.0,
        **options,
    )


def masked(**options: Any) -> Any:
    fedavg = FedAvg(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1)
    return serverless(fedavg, peer_timeout=1.0, **options)


@dataclass
class Trial:
    """A run of stateful sites in another thread."""

    sites: Sites
    network: SplitNetwork
    folder: Path
    run: Future[GossipResult]

    def rounds_of(self, node: int) -> list[int]:
        return sorted(round for one, round in self.sites.trained if one == node)

    def heal_in_pause(self) -> None:
        wait_until(lambda: self.run.done() or self.is_paused())
        self.network.heal()

    def is_paused(self) -> bool:
        time.sleep(0.1)  # reading the folder is costly
        return any(e.kind == "pause" and e.ended is None for e in read_run(self.folder).events)

    def result(self) -> GossipResult:
        return self.run.result(PATIENCE_S)


@pytest.fixture
def falling_apart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Trial]]:
    """Start a run whose network splits into ``sides`` while all active nodes train ``CUT``."""

    def start(
        make: Any,
        num_nodes: int,
        *sides: Collection[int],
        rounds: int = ROUNDS,
        num_active: int = 0,
        rejects: bool = False,
        before_train: Callable[[int, int], None] = lambda node, round: None,
    ) -> Trial:
        def cut(node: int, round: int) -> None:
            if round == CUT and not is_split.is_set():
                all_there.wait(PATIENCE_S)
            before_train(node, round)

        def split() -> None:
            network.split(*sides, rejects=rejects)
            is_split.set()

        is_split, all_there = Event(), Barrier(num_active or num_nodes, split)
        sites = stack.enter_context(deployed_sites(num_nodes, own_key=True, before_train=cut))
        network = stack.enter_context(split_network(sites.hosts))
        pool = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(network.heal)
        random.seed(0)
        run = pool.submit(sites.start, make(folder=tmp_path / "run"), rounds)
        wait_until(lambda: is_split.is_set() or run.done())
        return Trial(sites, network, tmp_path / "run", run)

    with ExitStack() as stack:
        yield start


def alone_with_server(num_nodes: int) -> list[set[int]]:
    return [{node, SERVER} for node in range(num_nodes)]


def assert_unbroken(result: GossipResult, make: Any, num_nodes: int, rounds: int) -> None:
    assert (result.missing_models, result.failures) == ([], {})
    random.seed(0)
    with deployed_sites(num_nodes, own_key=True) as sites:
        expected = sites.start(make(), rounds)
    np.testing.assert_array_equal(to_vector(result.arrays), to_vector(expected.arrays))
    assert result.train_metrics_clientapp == expected.train_metrics_clientapp


def assert_state_has_each_round_once(trial: Trial, node: int) -> None:
    rounds = trial.rounds_of(node)
    assert [trial.sites.steps[node, round] for round in rounds] == list(range(len(rounds)))


def gossip(topology: str, **fixed: Any) -> Callable[..., Gossip]:
    return lambda **options: Gossip(topology, **QUICK | fixed, **options)


STRATEGIES = {
    "sparse": gossip("one-peer-exponential"),
    "in parts": gossip("complete", rounds_per_message=2),
    "evaluated": gossip("complete", fraction_evaluate=1.0, evaluate_every=CUT),
    "after an evaluation": lambda **options: Read("complete", evaluate_every=2, **QUICK, **options),
    "momentum": gossip("ring", momentum=0.9, rounds_per_message=2),
    "secure": gossip("complete", secure=True),
    "teleportation": lambda **options: Teleportation(3, "complete", seed=1, **QUICK, **options),
    "masked": masked,
    "ordered": ordered,
    "ordered unmasked": lambda **options: ordered(secure=False, **options),
}


@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.usefixtures("small_parts")
def test_a_time_without_links_changes_nothing(name: str, falling_apart: Any) -> None:
    trial = falling_apart(STRATEGIES[name], 3, *alone_with_server(3), rounds=FEW_ROUNDS)
    trial.heal_in_pause()
    assert_unbroken(trial.result(), STRATEGIES[name], 3, FEW_ROUNDS)
    assert max(trial.sites.trained.values()) <= 2
    assert not trial.is_paused()


@pytest.mark.parametrize("name", ["sparse", "masked", "ordered unmasked"])
def test_nor_in_the_last_round_of_a_run_with_a_checkpoint(name, falling_apart, tmp_path) -> None:
    make = partial(STRATEGIES[name], checkpoint=tmp_path / "saved")
    trial = falling_apart(make, 3, *alone_with_server(3), rounds=CUT)
    trial.heal_in_pause()
    assert_unbroken(trial.result(), STRATEGIES[name], 3, CUT)


@pytest.mark.parametrize("has_leases", [True, False])
def test_nor_if_a_firewall_rejects_the_connections(has_leases: bool, falling_apart: Any) -> None:
    with nullcontext() if has_leases else by_flower():
        sides = alone_with_server(3)
        trial = falling_apart(STRATEGIES["sparse"], 3, *sides, rounds=FEW_ROUNDS, rejects=True)
        trial.heal_in_pause()
        assert_unbroken(trial.result(), STRATEGIES["sparse"], 3, FEW_ROUNDS)


def test_nor_if_the_links_are_back_before_the_order_ends(falling_apart: Any) -> None:
    def heal(node: int, round: int) -> None:
        if round == CUT + 1 and not is_healed.is_set():
            all_apart.wait(PATIENCE_S)
            trial.network.heal()
            is_healed.set()

    all_apart, is_healed, make = Barrier(3), Event(), gossip("complete")
    trial = falling_apart(make, 3, *alone_with_server(3), rounds=FEW_ROUNDS, before_train=heal)
    assert_unbroken(trial.result(), make, 3, FEW_ROUNDS)


@pytest.mark.parametrize("name", ["masked", "ordered", "sparse"])
def test_nor_if_only_one_site_gets_the_order_before_the_outage(name: str) -> None:
    def send(run: TrainingRun, order: Any, *arguments: Any) -> Any:
        if run.state.last == CUT and not is_cut.is_set():
            is_cut.set()
            network.split({0, SERVER})
        return send_once(run, order, *arguments)

    def heal(notices: AbsenceNotices, underway: Any) -> None:
        poll(notices, underway)
        if is_cut.is_set() and 0 not in underway.awaited and notices.leases.is_in_outage:
            polls.append(time.monotonic())
            if polls[-1] > polls[0] + 1.0:
                network.heal()

    is_cut, polls, send_once, poll = Event(), [], TrainingRun.send, AbsenceNotices.poll
    make = gossip("ring", rounds_per_message=CUT) if name == "sparse" else STRATEGIES[name]
    random.seed(0)
    with (
        deployed_sites(4, own_key=True) as sites,
        split_network(sites.hosts) as network,
        patch.object(TrainingRun, "send", send),
        patch.object(AbsenceNotices, "poll", heal),
    ):
        result = sites.start(make(), FEW_ROUNDS)
    assert polls
    assert_unbroken(result, make, 4, FEW_ROUNDS)


def test_nor_with_idle_nodes(falling_apart: Any) -> None:
    make = partial(Teleportation, 2, "complete", seed=1, **QUICK)
    trial = falling_apart(make, 5, *alone_with_server(5), num_active=2)
    trial.heal_in_pause()
    assert_unbroken(trial.result(), make, 5, ROUNDS)


@pytest.mark.parametrize("rejects", [False, True])
@pytest.mark.parametrize(
    ("topology", "others"), [("ring", {3}), ("complete", {2, 3})], ids=["majority", "half"]
)
def test_one_side_goes_on_alone(topology, others, rejects, falling_apart) -> None:
    side = set(range(4)) - others
    trial = falling_apart(gossip(topology), 4, {*side, SERVER}, {*others, SERVER}, rejects=rejects)
    result = trial.result()
    assert set(result.failures) == others
    assert set(result.served_slots) == side
    assert result.verdict.rounds_apart == 0
    assert {one.holder for one in result.missing_models} == others
    assert trial.sites.twice() == []
    assert_state_has_each_round_once(trial, 0)


def test_a_masked_majority_keeps_its_sum(falling_apart: Any) -> None:
    trial = falling_apart(masked, 4, {0, 1, 2, SERVER}, {3, SERVER}, rounds=FEW_ROUNDS)
    result = trial.result()
    assert trial.sites.twice() == []
    assert [trial.rounds_of(node)[-1] for node in range(4)] == [FEW_ROUNDS] * 3 + [CUT]
    assert list(result.failures) == [3]
    assert_state_has_each_round_once(trial, 0)


def test_a_site_that_was_cut_off_returns_without_the_models_that_it_has_trained_alone(
    falling_apart: Any, node_waits: Event
) -> None:
    def hold(node: int, round: int) -> None:
        if node < 3 and round == 7:
            wait_until(lambda: (3, 8) in trial.sites.trained)
            assert is_given_up.wait(PATIENCE_S)
            trial.network.heal()
            assert node_waits.wait(PATIENCE_S)

    def note(roster: Roster, node: int, reason: str) -> None:
        mark_cut_off(roster, node, reason)
        is_given_up.set()

    is_given_up, mark_cut_off = Event(), Roster.mark_cut_off
    with patch.object(Roster, "mark_cut_off", note):
        trial = falling_apart(gossip("complete"), 4, {0, 1, 2, SERVER}, before_train=hold)
        result = trial.result()
    assert (trial.sites.twice(), trial.rounds_of(3)[-1]) == ([], ROUNDS)
    missing = {(one.holder, one.round) for one in result.missing_models}
    assert missing == {(3, round) for round in range(CUT, 9)}


@pytest.mark.parametrize("heals", [False, True])
def test_a_half_returns_only_when_it_reaches_the_other(
    heals, falling_apart, node_waits, monkeypatch
):
    def hold(node: int, round: int) -> None:
        if round == 11:
            if heals:
                trial.network.heal()
            assert node_waits.wait(PATIENCE_S)

    monkeypatch.setattr(roster, "APART_S", 0.0)
    sides = {0, 1, SERVER}, {2, 3, SERVER}
    trial = falling_apart(gossip("complete"), 4, *sides, rounds=18, before_train=hold)
    trial.result()
    assert max(trial.rounds_of(2) + trial.rounds_of(3)) == (18 if heals else 8)
    assert trial.sites.twice() == []


def test_a_broken_pair_repeats_nothing(falling_apart: Any, caplog: Any) -> None:
    result = (
        trial := falling_apart(gossip("complete"), 3, {0, 1, SERVER}, {1, 2, SERVER})
    ).result()
    assert {(one.reader, one.holder) for one in result.missing_models} == {(0, 2), (2, 0)}
    assert (result.failures, result.verdict.rounds_apart, trial.sites.twice()) == ({}, 0, [])
    assert "Pausing until" not in caplog.text
    assert_state_has_each_round_once(trial, 0)


def test_without_any_majority_one_side_goes_on_in_the_end(falling_apart, monkeypatch) -> None:
    monkeypatch.setattr(splits, "NO_MAJORITY_S", 0.0)
    result = falling_apart(gossip("complete"), 3, *alone_with_server(3)).result()
    assert (list(result.served_slots), sorted(result.failures)) == ([0], [1, 2])


def test_without_a_checkpoint_a_stop_ends_the_wait_with_one_sides_model(falling_apart: Any) -> None:
    trial = falling_apart(gossip("complete"), 3, *alone_with_server(3))
    wait_until(trial.is_paused)
    (trial.folder / "stop").touch()
    result = trial.result()
    assert (result.plan.num_rounds, list(result.served_slots)) == (8, [0])


def test_a_run_that_is_stopped_in_the_wait_continues_to_the_unbroken_model(falling_apart, tmp_path):
    make, saved = gossip("complete", rounds_per_message=2), tmp_path / "saved"
    trial = falling_apart(partial(make, checkpoint=saved), 3, *alone_with_server(3))
    wait_until(trial.is_paused)
    (trial.folder / "stop").touch()
    with pytest.raises(NoNodesLeft, match=r"stopped while the network is split(.|\n)*round 2"):
        trial.result()
    trial.network.heal()
    assert_unbroken(trial.sites.start(make(resume=saved), ROUNDS), make, 3, ROUNDS)


@pytest.mark.parametrize("name", ["masked", "ordered"])
def test_a_resume_would_take_the_mean_of_a_repeated_sum(name, falling_apart, tmp_path, monkeypatch):
    def note(run: Any, *arguments: Any) -> Any:
        run_no, answers = run.spec.run_no, outlast(run, *arguments)
        if run.spec.run_no > run_no:
            journals.append((tmp_path / "saved" / "run.jsonl").read_text())
        return answers

    journals, outlast = [], TrainingRun._outlast_splits
    monkeypatch.setattr(TrainingRun, "_outlast_splits", note)
    make = partial(STRATEGIES[name], checkpoint=tmp_path / "saved")
    trial = falling_apart(make, 3, *alone_with_server(3), rounds=FEW_ROUNDS)
    trial.heal_in_pause()
    trial.result()
    assert journals and not any('"abandoned"' in journal for journal in journals)


@pytest.mark.parametrize("has_term_at_first", [False, True])
@pytest.mark.parametrize("lack", ["an error", "no examples"])
def test_a_repeated_sum_has_the_members_of_the_first_one(lack, has_term_at_first, falling_apart):
    def spoil(node: int, round: int) -> None:
        if node != 3:
            return
        rounds.append(round)
        if round == CUT:
            wait_until(lambda: trials)
            if lack == "an error" and lacks_term():
                raise RuntimeError("out of memory")
            trials[0].sites.examples = lambda node: 0 if node == 3 and lacks_term() else node + 1

    def lacks_term() -> bool:
        return rounds[-1] == CUT and (rounds.count(CUT) > 1 or not has_term_at_first)

    rounds: list[int] = []
    trials: list[Trial] = []
    trial = falling_apart(masked, 4, *alone_with_server(4), rounds=FEW_ROUNDS, before_train=spoil)
    trials.append(trial)
    trial.heal_in_pause()
    lacking = {one.holder for one in trial.result().missing_models if one.round == CUT}
    assert rounds.count(CUT) == 2
    assert lacking - {3} == ({0, 1, 2} if has_term_at_first else set())


def test_a_site_whose_peer_dies_costs_no_repetition(falling_apart: Any) -> None:
    def die(node: int, round: int) -> None:
        if (node, round) == (3, CUT + 1):
            wait_until(lambda: trials)
            trials[0].sites.hosts[3].stop()

    trials: list[Trial] = []
    with patch("support.split_network.SplitNetwork.has_worked", lambda _, __, node, ___: node != 3):
        trials.append(falling_apart(gossip("complete"), 4, {*range(4), SERVER}, before_train=die))
        assert list(trials[0].result().failures) == [3]
    assert trials[0].sites.twice() == []


def test_an_order_is_repeated_at_most_three_times(falling_apart: Any) -> None:
    def cut_again(node: int, round: int) -> None:
        if round == CUT and trials and trials[0].sites.trained[node, round]:
            all_there.wait(PATIENCE_S)

    trials: list[Trial] = []
    sides = alone_with_server(3)
    all_there = Barrier(3, lambda: trials[0].network.split(*sides, rejects=True))
    make = gossip("complete")
    trial = falling_apart(make, 3, *sides, rounds=FEW_ROUNDS, rejects=True, before_train=cut_again)
    trials.append(trial)
    while not trial.run.done():
        trial.heal_in_pause()
        wait_until(lambda: trial.run.done() or not trial.is_paused())
    assert trial.result().verdict.rounds_apart
    assert set(trial.sites.trained.values()) == {4}
