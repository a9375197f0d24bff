"""Whole runs in which the network falls apart: nodes pause, go on as one side, and rejoin."""

from __future__ import annotations

import random
import time
from collections.abc import Collection, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from threading import Barrier, Event
from typing import Any

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg
from grpc import StatusCode
from grpc.aio import AioRpcError, Metadata

from flwr_gossip.clients import assembly
from flwr_gossip.clients.lease import pauses, serving
from flwr_gossip.server_free.connectivity import outages, quorum
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.peers.client.node_peers import NodePeers
from flwr_gossip.server_free.peers.client.probe import NOT_INTRODUCED
from flwr_gossip.server_free.peers.orders.inbox import OrderInbox
from flwr_gossip.server_free.peers.pauses import fetches
from flwr_gossip.server_free.peers.pauses.headcount import HeadCounter
from flwr_gossip.server_free.reachability import Unreachable
from flwr_gossip.server_free.runs import read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from flwr_gossip.strategies.control.machine.lease_config import LeaseConfig
from flwr_gossip.strategies.nodes import arrivals
from flwr_gossip.strategies.nodes.pause_watch import PauseWatch
from support.apps import (
    Calls,
    by_flower,
    initial,
    local_update,
    over_grpc,
    peers,
    quadratic_app,
    to_vector,
)
from support.patience import wait_until
from support.reference import dense
from support.split_network import SERVER, SplitNetwork, split_network

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes", "idle_clock")]

ROUNDS, CUT = 10, 3
"""The network falls apart while round ``CUT`` is trained."""
FEW_ROUNDS = CUT + 2
"""Enough for a run in which nobody rejoins."""
PATIENCE_S = 100.0
X0 = initial("float64")
QUICK: Any = {"peer_timeout": 1.0, "fraction_evaluate": 0.0, "rounds_per_message": 8}


class Ordering(FedAvg):
    """A strategy of the project, so each round is an order of its own."""

    def aggregate_train(self, *arguments: Any) -> Any:
        return super().aggregate_train(*arguments)


def ordered(**options: Any) -> Any:
    return serverless(
        Ordering(fraction_evaluate=0.0, min_train_nodes=1, min_available_nodes=1),
        peer_timeout=1.0,
        **options,
    )


@dataclass
class Trial:
    """A run in another thread. No node trains a round of ``holds`` before its event is set."""

    network: SplitNetwork
    holds: dict[int, Event]
    rounds: int
    held: set[tuple[int, int]] = field(default_factory=set)  # node and round
    calls: Calls = field(default_factory=Calls)
    run: Future[GossipResult] = field(default_factory=Future)

    def rounds_of(self, node: int) -> list[int]:
        return [round for one, round in self.calls.trained if one == node]

    def result(self) -> GossipResult:
        for hold in self.holds.values():
            hold.set()
        return self.run.result(PATIENCE_S)


@contextmanager
def falling_apart(
    strategy: Any,
    num_nodes: int,
    *sides: Collection[int],
    holds: Collection[int] = (),
    timeout: float = 1000.0,
    num_active: int = 0,
    rounds: int = ROUNDS,
) -> Iterator[Trial]:
    """Start a run whose network splits into ``sides`` while all active nodes train ``CUT``."""

    def before_train(node: int, round: int) -> None:
        if round == CUT and not is_split.is_set():
            all_there.wait(PATIENCE_S)
        elif round in trial.holds:
            trial.held.add((node, round))
            assert trial.holds[round].wait(PATIENCE_S)

    def split() -> None:
        network.split(*sides)
        is_split.set()

    is_split, all_there = Event(), Barrier(num_active or num_nodes, split)
    random.seed(0)
    with peers(num_nodes) as hosts, split_network(hosts) as network:
        trial = Trial(network, {round: Event() for round in holds}, rounds)
        app = quadratic_app(trial.calls, before_train=before_train)
        with (
            InProcessGrid(app, num_nodes, **over_grpc(hosts)) as grid,
            ThreadPoolExecutor(1) as pool,
        ):
            trial.run = pool.submit(strategy.start, grid, X0, rounds, timeout=timeout)
            try:
                assert is_split.wait(PATIENCE_S)
                yield trial
            finally:
                network.heal()
                for hold in trial.holds.values():
                    hold.set()


def alone_with_server(num_nodes: int) -> list[set[int]]:
    return [{node, SERVER} for node in range(num_nodes)]


def paused(folder: Path) -> set[int]:
    """Return the nodes that the run folder shows as pausing now."""
    time.sleep(0.1)  # tests poll this, and reading the folder is costly
    events = read_run(folder).events
    return {n for one in events if one.kind == "pause" and one.ended is None for n in one.nodes}


def unbroken(strategy: Any, num_nodes: int) -> GossipResult:
    random.seed(0)
    with InProcessGrid(quadratic_app(), num_nodes) as grid:
        return strategy.start(grid, X0, FEW_ROUNDS)


def assert_is_reference(trial: Trial, result: GossipResult) -> None:
    """Check each model that was trained against the reference without ``missing_models``."""
    given = {}

    def train(z: Any, node: int, round: int) -> Any:
        given[node, round] = z.copy()
        return local_update(z, node, round)

    missing = {(one.reader_slot, one.round, one.slot) for one in result.missing_models}
    models = dense(result.plan, to_vector(X0), train, trial.rounds, missing)
    for key, z in trial.calls.given.items():
        np.testing.assert_allclose(z, given[key], atol=1e-12, err_msg=str(key))
    expected = models[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)


def assert_is_fedavg(trial: Trial, result: GossipResult, lacking: Collection[int]) -> None:
    """Check each model against FedAvg of those who trained, without ``lacking`` in ``CUT``."""
    z = to_vector(X0)
    for round in range(1, trial.rounds + 1):
        nodes = [node for node, one in trial.calls.trained if one == round]
        for node in nodes:
            np.testing.assert_allclose(trial.calls.given[node, round], z, atol=1e-12)
        nodes = [node for node in nodes if round != CUT or node not in lacking]
        models = [local_update(z, node, round) for node in nodes]
        z = np.average(models, axis=0, weights=[node + 1 for node in nodes])
    np.testing.assert_allclose(to_vector(result.arrays), z, atol=1e-12)


@pytest.fixture
def rejoining(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The Flower node id of each reply of a returning node that the ServerApp has read."""
    node_ids, read_reply = [], arrivals.read_join_reply

    def note_and_read(reply: Any) -> Any:
        node_ids.append(reply.metadata.src_node_id)
        return read_reply(reply)

    monkeypatch.setattr(arrivals, "read_join_reply", note_and_read)
    return node_ids


@pytest.mark.parametrize(
    "make",
    [lambda **options: Gossip("one-peer-exponential", **QUICK, **options), ordered],
    ids=["sparse", "ordered"],
)
@pytest.mark.usefixtures("small_parts")
def test_a_time_without_links_changes_nothing(
    make: Any, tmp_path: Path, running_clock: Any, caplog: Any
) -> None:
    caplog.set_level("INFO", "flwr")
    with falling_apart(
        make(folder=tmp_path), 3, *alone_with_server(3), timeout=12.0, rounds=FEW_ROUNDS
    ) as trial:
        wait_until(lambda: paused(tmp_path))
        running_clock.sleep(13.0)
        assert max(round for _, round in trial.calls.trained) == CUT
        trial.network.heal()
        result = trial.result()
    assert (result.missing_models, result.failures) == ([], {})
    expected = to_vector(unbroken(make(), 3).arrays)
    np.testing.assert_allclose(to_vector(result.arrays), expected, atol=1e-12)
    assert len(trial.calls.trained) == 3 * FEW_ROUNDS
    assert not paused(tmp_path)
    assert f"pausing and dialling again: no model of round {CUT}" in caplog.text
    assert "The pause has ended" in caplog.text


def test_idle_nodes_wait_through_a_pause(tmp_path: Path) -> None:
    options = {"num_active": 2, "topology": "complete", "seed": 1, **QUICK}
    strategy = Teleportation(folder=tmp_path, **options)
    with falling_apart(strategy, 5, *alone_with_server(5), num_active=2) as trial:
        wait_until(lambda: len(paused(tmp_path)) >= 3)
        trial.network.heal()
        result = trial.result()
    assert (result.missing_models, result.failures) == ([], {})
    assert_is_reference(trial, result)


@pytest.mark.parametrize(("topology", "own_side"), [("complete", {3, SERVER}), ("ring", {3})])
def test_a_site_that_was_cut_off_rejoins_with_the_next_order(
    topology: str, own_side: set[int], node_waits: Event
) -> None:
    strategy = Gossip(topology, **QUICK)
    with falling_apart(strategy, 4, {0, 1, 2, SERVER}, own_side, holds=[7]) as trial:
        wait_until(lambda: trial.held >= {(0, 7), (1, 7), (2, 7)})
        trial.network.heal()
        assert node_waits.wait(PATIENCE_S)
        result = trial.result()
    assert trial.rounds_of(3) == [1, 2, 3, 9, 10]
    missing = {(one.holder, one.round) for one in result.missing_models}
    assert missing == {(3, round) for round in range(CUT, 9)}
    assert list(result.failures) == [3]
    assert_is_reference(trial, result)


def test_a_site_keeps_its_lease_if_the_server_app_calls_again_after_its_long_pause(
    node_waits: Event, monkeypatch: Any, caplog: Any
) -> None:
    """The site finds its neighbours first, and is then idle with a lease that is long silent."""
    looks, silent_s, is_uncalled = [], OrderInbox.silent_s, Event()

    def for_hours(desk: OrderInbox) -> float:
        if not is_uncalled.is_set():
            return silent_s.fget(desk)
        looks.append(desk)
        return 1e4

    monkeypatch.setattr(OrderInbox, "silent_s", property(for_hours))
    monkeypatch.setattr(LeaseConfig, "hung_up_s", PATIENCE_S)
    with falling_apart(Gossip("complete", **QUICK), 4, {0, 1, 2, SERVER}, holds=[7]) as trial:
        wait_until(lambda: trial.held >= {(0, 7), (1, 7), (2, 7)})
        wait_until(lambda: "pausing and dialling again" in caplog.text)
        is_uncalled.set()
        trial.network.heal(only=range(4))
        wait_until(lambda: len(looks) > 1 or "this ClientApp ends" in caplog.text)
        is_uncalled.clear()
        trial.network.heal()
        assert "this ClientApp ends" not in caplog.text
        assert node_waits.wait(PATIENCE_S)
        result = trial.result()
    assert trial.rounds_of(3) == [1, 2, 3, 9, 10]
    assert_is_reference(trial, result)


@pytest.mark.usefixtures("small_parts")
def test_a_site_that_was_cut_off_rejoins_ordered_rounds(monkeypatch: Any) -> None:
    has_replied, read_reply = Event(), arrivals.read_join_reply

    def wait_for_its_reply(self: Any, plan: Any, first: int | None) -> Any:
        def has_arrived() -> bool:
            self.watch()
            return has_replied.is_set()

        if first == 7:
            wait_until(has_arrived)
        return poll(self, plan, first)

    poll = arrivals.Arrivals.poll
    monkeypatch.setattr(arrivals.Arrivals, "poll", wait_for_its_reply)
    monkeypatch.setattr(arrivals, "read_join_reply", lambda r: has_replied.set() or read_reply(r))
    with falling_apart(ordered(), 3, {0, 1, SERVER}, holds=[6]) as trial:
        wait_until(lambda: trial.held)
        trial.network.heal()
        result = trial.result()
    assert trial.rounds_of(2) in ([1, 2, 3, 7, 8, 9, 10], [1, 2, 3, 8, 9, 10])
    assert_is_fedavg(trial, result, lacking=[2])


@pytest.mark.parametrize(
    ("topology", "first_half", "losers"),
    [("complete", {0, 1, SERVER}, [2, 3]), ("ring", {0, 1}, [0, 1])],
    ids=["both reach the ServerApp", "one does, on a ring"],
)
def test_one_half_goes_on_and_the_other_rejoins(
    topology: str, first_half: set[int], losers: list[int], node_waits: Event, rejoining: list[int]
) -> None:
    strategy = Gossip(topology, **QUICK)
    with falling_apart(strategy, 4, first_half, {2, 3, SERVER}, holds=[7]) as trial:
        wait_until(lambda: len(trial.held) == 2)
        trial.network.heal()
        assert node_waits.wait(PATIENCE_S)
        wait_until(lambda: len(set(rejoining)) == 2)  # no later segment would take the second
        result = trial.result()
    for node in losers:
        assert trial.rounds_of(node)[:3] == [1, 2, 3]
        assert trial.rounds_of(node)[3] >= 9
    assert sorted(result.failures) == losers
    assert_is_reference(trial, result)


def test_a_node_without_a_vote_shows_that_the_others_have_gone_on(monkeypatch: Any) -> None:
    """Node 1 has none, as if it had just returned. The word of node 0 alone is not enough."""

    async def without_node_1(self: Any, *arguments: Any) -> None:
        self._voters -= {1}
        await check(self, *arguments)

    check = fetches.PausingFetches._check_in_step
    monkeypatch.setattr(fetches.PausingFetches, "_check_in_step", without_node_1)
    strategy = Gossip("one-peer-exponential", **QUICK)
    with falling_apart(strategy, 4, {0, 1, SERVER}, {2, 3}, holds=[9]) as trial:
        wait_until(lambda: len(trial.held) == 2)
        before = trial.rounds_of(2)
        trial.network.heal()
        result = trial.result()
    assert sorted(result.failures) == [2, 3]
    assert [round for round in trial.rounds_of(2) if round < 9] == before


def test_a_half_that_is_slow_to_begin_after_its_return_is_waited_for(
    node_waits: Event, rejoining: list[int], monkeypatch: Any
) -> None:
    """Until then its peers know only of its failure, in a segment that was to have more rounds."""

    def connect(address: str, context: Any, **options: Any) -> Any:
        if context.node >= 2 and context.first > 1:
            wait_until(lambda: {(0, context.first), (1, context.first)} <= {*trial.calls.trained})
            time.sleep(0.5)  # for their requests
        return real(address, context, **options)

    real = assembly.connect
    monkeypatch.setattr(assembly, "connect", connect)
    strategy = Gossip("complete", **QUICK)
    with falling_apart(strategy, 4, {0, 1, SERVER}, {2, 3, SERVER}, holds=[7]) as trial:
        wait_until(lambda: len(trial.held) == 2)
        trial.network.heal()
        assert node_waits.wait(PATIENCE_S)
        wait_until(lambda: len(set(rejoining)) == 2)
        result = trial.result()
    back = trial.rounds_of(2)[3]
    assert trial.rounds_of(2) == trial.rounds_of(3) == [1, 2, 3, *range(back, ROUNDS + 1)]
    assert max(one.round for one in result.missing_models) < back
    assert_is_reference(trial, result)


@pytest.mark.parametrize("heals", [False, True])
def test_a_half_that_rejoins_while_the_split_lasts_does_not_train_apart(
    heals: bool, node_waits: Event, rejoining: list[int], tmp_path: Path, monkeypatch: Any
) -> None:
    async def drops_packets(self: NodePeers, target: Any, node: int) -> Unreachable | None:
        """Fail at once where a probe would run into the long limit that healthy peers need."""
        if trial.network.ways[self._context.node, node].is_down:
            probing.add(self._context.node)
            return Unreachable(self._context.node, node, target.address, "timed-out", "dropped")
        return await probe_peer(self, target, node)

    def trains_apart() -> bool:
        return max(trial.rounds_of(2) + trial.rounds_of(3)) > CUT

    probing, probe_peer = set(), NodePeers._probe_peer
    strategy = Gossip("complete", folder=tmp_path, **QUICK)
    with falling_apart(strategy, 4, {0, 1, SERVER}, {2, 3, SERVER}, holds=[7, 9]) as trial:
        wait_until(lambda: len(trial.held) == 2)
        monkeypatch.setattr(NodePeers, "_probe_peer", drops_packets)
        monkeypatch.setattr(pauses, "REJOIN_S", 0.0)
        assert node_waits.wait(PATIENCE_S)
        wait_until(lambda: len(set(rejoining)) == 2)
        trial.holds[7].set()
        wait_until(lambda: probing == {2, 3} and (paused(tmp_path) == {2, 3} or trains_apart()))
        assert not trains_apart()
        if heals:
            trial.network.heal()
            wait_until(lambda: not paused(tmp_path))
        result = trial.result()
    assert heals or not trains_apart()
    assert result.unreachable == []
    assert_is_reference(trial, result)


@pytest.mark.parametrize("is_diagnosed", [False, True])
def test_a_half_whose_links_return_one_by_one_does_not_train_apart(
    is_diagnosed: bool, monkeypatch: Any, running_clock: Any
) -> None:
    """Node 2 gets through to node 0 first, whose word alone does not show that it is left."""

    async def fails_at_once(self: HeadCounter, target: Any, node: int, limit_s: float) -> Any:
        """A channel that has not dialled again does so, while a new connection gets through."""
        if trial.network.ways[self.context.node, node].is_down:
            raise AioRpcError(StatusCode.UNAVAILABLE, Metadata(), Metadata())
        return await probe(self, target, node, limit_s)

    async def is_alive(*_: Any) -> str:
        return NOT_INTRODUCED

    def note(count: quorum.Headcount, has_paused: bool) -> bool:
        asked.set()
        return quorum.is_left_behind(count, has_paused)

    asked, probe = Event(), HeadCounter._probe
    monkeypatch.setattr(fetches, "is_left_behind", note)
    strategy = Gossip("one-peer-exponential", **QUICK)
    with falling_apart(strategy, 4, {0, 1, SERVER}, {2, 3}, holds=[9]) as trial:
        wait_until(lambda: len(trial.held) == 2)
        before = trial.rounds_of(2)
        if is_diagnosed:
            monkeypatch.setattr(HeadCounter, "_probe", fails_at_once)
            monkeypatch.setattr(HeadCounter, "_diagnose", is_alive)
        trial.network.heal(only={0, 2})
        assert asked.wait(PATIENCE_S)
        running_clock.sleep(2 * fetches.SHORTEST_COUNT_S)
        assert trial.rounds_of(2) == before
        trial.network.heal()
        result = trial.result()
    assert sorted(result.failures) == [2, 3]


def test_a_node_whose_neighbours_all_rejoin_starts_from_the_other_half(
    node_waits: Event, rejoining: list[int]
) -> None:
    strategy = Gossip("chain", **QUICK)
    with falling_apart(strategy, 4, {0, 1, SERVER}, {2, 3, SERVER}, holds=[7, 9]) as trial:
        wait_until(lambda: len(trial.held) == 2)
        trial.network.heal()
        assert node_waits.wait(PATIENCE_S)
        wait_until(lambda: len(set(rejoining)) == 2)  # so that both return in the same round
        trial.holds[7].set()
        # Node 1 keeps a model only for its neighbours, so it must not run ahead of node 3.
        wait_until(lambda: (3, 9) in trial.held)
        result = trial.result()
    back = next(round for round in trial.rounds_of(3) if round > 7)
    nearest = local_update(trial.calls.given[1, back - 1], 1, back - 1)
    np.testing.assert_allclose(trial.calls.given[3, back], nearest, atol=1e-12)
    used = {one.used for one in result.missing_models if one.reader == 3}
    assert used == {f"slot 1 of round {back - 1} from node 1"}


@pytest.mark.parametrize("is_ordered", [False, True])
def test_one_of_two_goes_on_when_the_other_falls_silent(is_ordered: bool, monkeypatch: Any) -> None:
    strategy = ordered() if is_ordered else Gossip("complete", **QUICK)
    with falling_apart(strategy, 2, {1, SERVER}, rounds=FEW_ROUNDS) as trial:
        result = trial.result()
        # The grid waits for the other's lease, which has not heard of the end.
        monkeypatch.setattr(serving._Lease, "_patience_s", lambda _: 0.0)
    assert trial.rounds_of(0) == [1, 2, 3]
    assert trial.rounds_of(1) == list(range(1, FEW_ROUNDS + 1))
    if is_ordered:
        assert_is_fedavg(trial, result, lacking=[0])
    else:
        assert_is_reference(trial, result)


def test_a_broken_pair_pauses_nobody(caplog: Any) -> None:
    with falling_apart(Gossip("complete", **QUICK), 3, {0, 1, SERVER}, {1, 2, SERVER}) as trial:
        result = trial.result()
    assert {(one.reader, one.holder) for one in result.missing_models} == {(0, 2), (2, 0)}
    assert result.failures == {}
    assert result.verdict.rounds_apart == 0
    assert "ausing" not in caplog.text
    assert_is_reference(trial, result)


def test_without_any_majority_one_side_goes_on_in_the_end(monkeypatch: Any) -> None:
    monkeypatch.setattr(quorum, "NO_MAJORITY_S", 0.0)
    sides = [{0, SERVER}, {1, SERVER}, {2, SERVER}]
    with falling_apart(Gossip("complete", **QUICK), 3, *sides, rounds=FEW_ROUNDS) as trial:
        result = trial.result()
    assert [len(trial.rounds_of(node)) for node in range(3)] == [FEW_ROUNDS, CUT, CUT]
    assert_is_reference(trial, result)


def test_a_pause_ends_with_the_remedy(monkeypatch: Any) -> None:
    monkeypatch.setattr(outages, "OUTAGE_S", 1.0)
    # Else a node that gives up a moment after the others is told to go on without them.
    monkeypatch.setattr(PauseWatch, "poll", lambda *_: [])
    with (
        falling_apart(Gossip("complete", **QUICK), 3, *alone_with_server(3)) as trial,
        pytest.raises(NoNodesLeft, match=r"no majority of the nodes for .* resume="),
    ):
        trial.result()
    assert len(trial.calls.trained) == 3 * CUT


def test_two_sides_that_both_go_on_are_named_and_one_gives_the_result(caplog: Any) -> None:
    with by_flower(), falling_apart(Gossip("ring", **QUICK), 4, {0, 1}, {2, 3}) as trial:
        result = trial.result()
    assert result.verdict.rounds_apart == ROUNDS - CUT + 1
    assert "The network was split, and its sides trained apart for 8 rounds." in str(result.verdict)
    assert set(result.served_slots) in ({0, 1}, {2, 3})
    assert "ausing" not in caplog.text  # nobody pauses without leases
    assert_is_reference(trial, result)
