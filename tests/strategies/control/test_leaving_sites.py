"""Sites that leave a deployment: it waits for the strategy's minimum, and draws only the others."""

from __future__ import annotations

import logging
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.clients import assembly, segment
from flwr_gossip.server_free.runs.reader import REMOVED, STOP, read_config, read_run
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, Teleportation, serverless
from flwr_gossip.strategies.loop import minimum
from flwr_gossip.strategies.nodes import arrivals
from flwr_gossip.strategies.runtimes.deployment import Deployment
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.story import story_of
from support.apps import Calls, Crash, deployed, initial, over_grpc, peers, quadratic_app, to_vector

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("patient_probes", "running_clock")]

ROUNDS, LEAVES = 12, 4
PATIENCE_S = 100.0
X0 = initial("float64")


@pytest.fixture
def away(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """The nodes that do not get back into the run, since no reply of theirs counts."""
    nodes, read_reply = set(), arrivals.read_join_reply

    def read(reply: Any) -> Any:
        member = read_reply(reply)
        return None if member and member.join_reply.partition in nodes else member

    monkeypatch.setattr(arrivals, "read_join_reply", read)
    return nodes


@contextmanager
def on_log(text: str, act: Callable[[], object]) -> Iterator[None]:
    class Listener(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            if text in record.getMessage():
                act()

    logger, listener = logging.getLogger("flwr"), Listener()
    logger.addHandler(listener)
    try:
        yield
    finally:
        logger.removeHandler(listener)


def planned(**options: Any) -> FedAvg:
    return FedAvg(fraction_evaluate=0.0, min_train_nodes=3, min_available_nodes=3, **options)


def ordered() -> FedAvg:
    return planned(train_metrics_aggr_fn=lambda *_: MetricRecord())


@contextmanager
def one_leaves(calls: Calls, away: set[int]) -> Iterator[InProcessGrid]:
    """Yield three sites, of which the last one leaves in round ``LEAVES``."""

    def leave(node: int, round: int) -> None:
        if (node, round) == (2, LEAVES):
            away.add(2)
            raise Crash("no power")

    app = quadratic_app(calls, before_train=leave)
    with peers(3) as hosts, InProcessGrid(app, 3, **over_grpc(hosts)) as grid:
        yield grid


def short_rounds(calls: Calls) -> list[int]:
    counts = Counter(round for _, round in calls.trained)
    return sorted(round for round, nodes in counts.items() if nodes < 3)


def test_an_ordered_run_waits_like_fedavg_and_gets_its_result(away: set[int], caplog: Any) -> None:
    calls = Calls()
    with one_leaves(calls, away) as grid, on_log("Round 5 waits for up to", away.clear):
        result = serverless(ordered()).start(grid, X0, LEAVES + 2)
    assert short_rounds(calls) == [LEAVES]
    assert "needed the global model after 1 round" in caplog.text  # fetched before the wait

    def fail(node: int, round: int) -> None:
        if (node, round) == (2, LEAVES):
            raise Crash("no power")

    with InProcessGrid(quadratic_app(before_train=fail), 3) as central:
        expected = ordered().start(central, X0, LEAVES + 2)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-12)


def test_the_wait_begins_when_the_order_has_ended(away: set[int], caplog: Any) -> None:
    calls = Calls()
    with one_leaves(calls, away) as grid, on_log("waits for up to", away.clear):
        result = serverless(planned(), rounds_per_message=6).start(grid, X0, ROUNDS)
    assert result.plan.num_rounds == ROUNDS
    assert short_rounds(calls) == [4, 5, 6]
    assert "minimum is 3 nodes, and the run has only 2 without node 2" in caplog.text
    assert "with fewer nodes than the strategy's minimum of 3" in caplog.text


@pytest.mark.parametrize(("last", "short"), [(LEAVES, ""), (8, "rounds 5 to 8")])
def test_a_warning_names_the_rounds_of_the_last_segment_that_lacked_the_minimum(
    away: set[int], last: int, short: str, caplog: Any
) -> None:
    with one_leaves(Calls(), away) as grid:
        serverless(planned(), rounds_per_message=8).start(grid, X0, last)
    assert "".join(re.findall("has trained (.*) with fewer nodes", caplog.text)) == short
    assert "waits for up to" not in caplog.text


def test_after_join_timeout_the_run_goes_on_with_one_warning(
    away: set[int], caplog: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    minutes = count(0, 60)
    stopwatch = SimpleNamespace(now=lambda: time.monotonic() + next(minutes))
    monkeypatch.setattr(minimum, "Stopwatch", lambda grid: stopwatch)
    calls = Calls()
    with one_leaves(calls, away) as grid:
        serverless(planned(), rounds_per_message=2).start(grid, X0, 8)
    assert short_rounds(calls) == [4, 5, 6, 7, 8]
    assert caplog.text.count("waits for up to") == 1
    assert caplog.text.count("From round 5 on, the run has 2 nodes, although") == 1


def test_a_stop_ends_the_wait_without_another_round(away: set[int], tmp_path: Path) -> None:
    calls = Calls()
    with one_leaves(calls, away) as grid, on_log("waits for up to", (tmp_path / STOP).touch):
        result = serverless(ordered(), rounds_per_message=2, folder=tmp_path).start(grid, X0, 8)
    assert result.plan.num_rounds == max(round for _, round in calls.trained) == LEAVES
    assert result.served_round == LEAVES
    (pause,) = (one for one in read_run(tmp_path).events if one.kind == "pause")
    assert (pause.round, pause.nodes) == (LEAVES + 1, (0, 1))
    assert pause.ended is not None


def test_a_run_that_is_stopped_in_the_wait_asks_once_about_each_round_and_can_go_on(
    away: set[int], tmp_path: Path
) -> None:
    calls, asked, shown = Calls(), [], []
    start: dict[str, Any] = {
        "should_stop": lambda round, _: bool(asked.append(round)),
        "on_round": lambda round, _: shown.append(round),
    }
    folder, saved = tmp_path / "run", tmp_path / "checkpoint"
    with one_leaves(calls, away) as grid, on_log("waits for up to", (folder / STOP).touch):
        serverless(ordered(), folder=folder, checkpoint=saved).start(grid, X0, 6, **start)
        assert asked == shown == [1, 2, 3, 4]
        away.clear()
        result = serverless(ordered(), resume=saved).start(grid, X0, 6)
    assert short_rounds(calls) == [LEAVES]
    assert result.served_round == 6


@pytest.mark.parametrize("make", [planned, ordered])
def test_a_run_that_dies_in_the_wait_is_resumed_with_the_minimum(
    away: set[int], make: Any, tmp_path: Path
) -> None:
    def die() -> None:
        raise KeyboardInterrupt

    calls = Calls()
    with one_leaves(calls, away) as grid:
        with on_log("waits for up to", die), pytest.raises(KeyboardInterrupt):
            serverless(make(), rounds_per_message=2, checkpoint=tmp_path).start(grid, X0, 6)
        away.clear()
        result = serverless(make(), rounds_per_message=2, resume=tmp_path).start(grid, X0, 6)
    assert short_rounds(calls) == [LEAVES]
    assert result.served_round == 6


def test_a_loop_of_the_project_that_ends_early_waits_for_nobody(
    away: set[int], caplog: Any
) -> None:
    class Shorter(FedAvg):
        def start(self, grid: Any, initial_arrays: Any, num_rounds: int) -> Any:
            return super().start(grid, initial_arrays, LEAVES)

    with one_leaves(Calls(), away) as grid, on_log("waits for up to", away.clear):
        result = serverless(Shorter(min_available_nodes=3)).start(grid, X0, ROUNDS)
    assert result.plan.num_rounds == LEAVES
    assert "waits for up to" not in caplog.text


@pytest.mark.parametrize("admits", [True, False])
def test_a_removal_below_the_minimum_is_noticed_before_the_next_round(
    admits: bool, tmp_path: Path, caplog: Any
) -> None:
    def remove(round: int, _: Any) -> None:
        if round == 2:
            (tmp_path / REMOVED).write_text(read_config(tmp_path).nodes[2])

    strategy = serverless(ordered(), folder=tmp_path, admit_new_nodes=admits)
    with (
        peers(3) as hosts,
        InProcessGrid(quadratic_app(), 3, **over_grpc(hosts)) as grid,
        on_log("waits for up to", (tmp_path / STOP).touch),
    ):
        result = strategy.start(grid, X0, 4, on_round=remove)
    assert result.served_round == (2 if admits else 4)
    assert ("Round 3 waits for up to" in caplog.text) == admits
    assert ("From round 3 on, the run has 2 nodes" in caplog.text) != admits


def test_leases_that_are_due_in_the_wait_are_renewed(
    away: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without them, the run would have no final model after ``flwr stop``."""
    keep, is_overdue = Deployment.keep_leases, Event()

    def keep_until_renewed(deployment: Any) -> None:
        if not is_overdue.is_set():
            is_overdue.set()
            with deployment.leases.step() as control:
                control._due_at = 0.0
        keep(deployment)
        if deployment.start_at_once([0, 1]):
            away.clear()

    monkeypatch.setattr(Deployment, "keep_leases", keep_until_renewed)
    calls = Calls()
    with one_leaves(calls, away) as grid:
        serverless(ordered()).start(grid, X0, 6)
    assert short_rounds(calls) == [LEAVES]


def test_teleportation_draws_anew_after_the_order_in_which_a_site_has_left(away: set[int]) -> None:
    left: list[tuple[int, int]] = []

    def leave(node: int, round: int) -> None:
        if round >= LEAVES and not left:
            left.append((node, round))
            away.add(node)
            raise Crash("no power")

    app = quadratic_app(before_train=leave)
    with peers(4) as hosts, InProcessGrid(app, 4, **over_grpc(hosts)) as grid:
        strategy = Teleportation(3, "complete", fraction_evaluate=0.0, rounds_per_message=8)
        result = strategy.start(grid, X0, 18)
    ((node, _),) = left
    assert node in (result.plan.live_in(8) or [node])
    assert all(node not in result.plan.active(round) for round in range(9, 19))


def test_an_idle_site_that_is_lost_is_not_drawn(
    away: set[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose_an_idle_node(round: int, result: Any) -> bool:
        if round == 2:
            away.update(set(range(3)) - set(result.plan.active(2)))

        return False

    monkeypatch.setattr(Deployment, "unreached", lambda self: away & self._roster.live)
    strategy = Teleportation(2, fraction_evaluate=0.0, evaluate_every=1)
    with peers(3) as hosts, InProcessGrid(quadratic_app(), 3, **over_grpc(hosts)) as grid:
        result = strategy.start(grid, X0, 6, should_stop=lose_an_idle_node)
    assert len(away) == 1
    assert all(away.isdisjoint(result.plan.active(round)) for round in range(3, 7))
    assert result.missing_models == []


def test_the_strategy_gets_the_rounds_that_a_site_trained_before_it_died(
    away: set[int], tmp_path: Path
) -> None:
    def leave(node: int, round: int) -> None:
        if (node, round) == (2, LEAVES):
            deadline = time.monotonic() + PATIENCE_S
            while read_run(tmp_path).last_round < LEAVES - 1:
                assert time.monotonic() < deadline
                time.sleep(0.02)
            away.add(2)
            raise Crash("no power")

    strategy = serverless(FedAvg(fraction_evaluate=0.0), rounds_per_message=6, folder=tmp_path)
    app = quadratic_app(before_train=leave)
    with peers(3) as hosts, InProcessGrid(app, 3, **over_grpc(hosts)) as grid:
        result = strategy.start(grid, X0, 6)
    # Node i has i + 1 examples, and the loss i + round.
    expected = [round + (8 / 6 if round < LEAVES else 2 / 3) for round in range(1, 7)]
    losses = [one["loss"] for one in result.train_metrics_clientapp.values()]
    assert losses == pytest.approx(expected)


@pytest.mark.parametrize("overlap", [False, True])
def test_nobody_waits_for_the_start_of_a_site_that_has_failed(
    away: set[int], overlap: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its peer knows nothing of the order, as after a restart."""
    connect = assembly.connect

    def die_before(local: str, context: Any, **options: Any) -> Any:
        if (context.node, context.first, context.last) == (2, 3, 4):
            away.add(2)
            raise Crash("no power")
        return connect(local, context, **options)

    monkeypatch.setattr(assembly, "connect", die_before)
    strategy = Gossip(topology="complete", rounds_per_message=2, overlap=overlap)
    with peers(3) as hosts:
        result = deployed(strategy, hosts, None, 4)
    assert result.failures.keys() == {2}
    reasons = [one.reason for one in result.missing_models if one.round == 3]
    assert reasons
    assert all(reason.endswith("its client has failed") for reason in reasons)


@pytest.mark.parametrize("length", [1, 3])
def test_a_site_is_not_absent_in_the_rounds_whose_models_have_arrived(
    away: set[int], length: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mix = segment._mix_last_round

    def die_before(session: Any, request: Any) -> Any:
        if (request.node, request.last) == (2, 3):
            away.add(2)
            raise Crash("no power")
        return mix(session, request)

    monkeypatch.setattr(segment, "_mix_last_round", die_before)
    strategy = Gossip(
        average_every=1, evaluate_every=length, rounds_per_message=length, folder=tmp_path
    )
    with peers(3) as hosts:
        assert deployed(strategy, hosts, None, 5).missing_models == []
    (episode,) = story_of(read_all([tmp_path])[0]).listed_episodes
    assert (episode.kind, episode.rounds) == ("absence", "rounds 4 to 5")
