"""A run that ends early gives the result of a run with ``num_rounds`` set to that round.

``start(should_stop=...)``, ``flwr-gossip stop`` and Ctrl-C end a run.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.serverapp.strategy import Result

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation
from flwr_gossip.strategies.strategy import Decentralized
from support.apps import Calls, initial, local_update, play, quadratic_app, to_vector
from support.reference import dense

NODES, ROUNDS = 4, 12

INTERRUPTED = """
import signal, sys, time
from support.apps import play, quadratic_app
from flwr_gossip.strategies import Gossip
from flwr_gossip.strategies.control.stopping import current_stop

# A shell lets programs in the background ignore Ctrl-C, and the tests may be one.
signal.signal(signal.SIGINT, signal.default_int_handler)

def train(node, round):
    if round == 3 and node == 1:
        print("round 3", flush=True)
        while not current_stop().is_requested():
            time.sleep(0.01)
        print("pressed", flush=True)
        time.sleep(float(sys.argv[2]))

play(Gossip("ring", folder=sys.argv[1]), quadratic_app(before_train=train), 3, 100)
print("The script goes on.", signal.getsignal(signal.SIGINT) is signal.default_int_handler)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("strategy", "workers", "evaluate_every"),
    [
        (partial(Gossip, "ring"), 1, 4),
        (partial(Gossip, "ring"), NODES, 1),
        (partial(Teleportation, 3, "ring"), 1, 12),
        (partial(Teleportation, 3, "ring"), NODES, 4),
    ],
)
def test_the_result_is_that_of_the_rounds_that_were_done(
    strategy: type[Decentralized], workers: int, evaluate_every: int, tmp_path: Path
) -> None:
    calls, asked = Calls(), []

    def should_stop(round: int, result: Result) -> bool:
        assert round in result.train_metrics_clientapp
        asked.append(round)
        return round >= 6

    made = strategy(evaluate_every=evaluate_every, rounds_per_message=2, folder=tmp_path / "run")
    result = play(
        made,
        quadratic_app(calls),
        NODES,
        ROUNDS,
        initial("float64"),
        grid={"max_workers": workers},
        should_stop=should_stop,
    )
    last = asked[-1]
    assert last == 6
    assert max(round for _, round in calls.trained) == last
    assert result.plan is not None and result.plan.num_rounds == last
    expected = dense(result.plan, to_vector(initial("float64")), local_update, last)
    np.testing.assert_allclose(to_vector(result.arrays), expected.mean(axis=0), atol=1e-12)
    assert result.served_round == last
    assert last in result.evaluate_metrics_clientapp
    assert last in result.consensus_distance
    run = read_run(tmp_path / "run")
    assert (run.config.status, run.config.num_rounds) == ("finished", last)
    assert [row.round for row in run.rounds] == list(range(1, last + 1))
    assert run.segments[-1].last == run.evaluations[-1].round == last


def test_the_server_evaluates_the_final_model() -> None:
    seen: list[int] = []
    result = play(
        Gossip("ring", evaluate_every=5, fraction_evaluate=0.0),
        quadratic_app(),
        NODES,
        ROUNDS,
        evaluate_fn=lambda round, arrays: seen.append(round),
        should_stop=lambda round, result: round == 3,
    )
    assert seen == [0, 3]
    assert result.served_round == 3


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, NODES], ids=["sequential", "concurrent"])
def test_all_nodes_get_the_mean_if_the_server_has_already_evaluated_it(workers: int) -> None:
    result = play(
        Gossip("ring", evaluate_every=2),
        quadratic_app(),
        NODES,
        ROUNDS,
        grid={"max_workers": workers},
        evaluate_fn=lambda round, arrays: None,
        should_stop=lambda round, result: round == 4,
    )
    metrics = result.evaluate_metrics_clientapp[4]
    assert metrics["first-min"] == metrics["first-max"] == to_vector(result.arrays)[0]


@pytest.mark.parametrize(
    "strategy", [Gossip("ring"), Teleportation(2, seed=0)], ids=["gossip", "tele"]
)
@pytest.mark.slow
def test_a_run_that_is_not_stopped_has_the_same_numbers(strategy: Decentralized) -> None:
    """With should_stop, nodes evaluate at once and not as they train."""
    results = [
        play(strategy, quadratic_app(), NODES, 4, should_stop=should_stop)
        for should_stop in (None, lambda round, result: round == 4)
    ]
    np.testing.assert_array_equal(*(to_vector(result.arrays) for result in results))
    one, other = (result.evaluate_metrics_clientapp for result in results)
    assert sorted(one) == list(range(1, 5))
    assert one == other
    one, other = (result.consensus_distance for result in results)
    assert one == pytest.approx(other)


@pytest.mark.parametrize("strategy", [Gossip, partial(Teleportation, 2)], ids=["gossip", "tele"])
@pytest.mark.slow
def test_evaluations_during_a_run_send_no_further_models(strategy: Any) -> None:
    results = [
        play(strategy("ring", evaluate_every=every), quadratic_app(), NODES, 4) for every in (1, 4)
    ]
    often, once = (result.traffic.bytes_between_clients for result in results)
    assert often == once


def test_a_run_that_was_stopped_stays_so_when_it_is_resumed(tmp_path: Path) -> None:
    calls, folder = Calls(), tmp_path / "checkpoint"
    strategies = [
        Gossip("ring", fraction_evaluate=0.0, checkpoint=folder),
        *(Gossip("ring", fraction_evaluate=0.0, resume=folder) for _ in range(2)),
    ]
    for strategy in strategies:
        app = quadratic_app(calls)
        result = play(strategy, app, 3, 9, should_stop=lambda round, result: round >= 4)
        assert result.served_round == 4
    assert max(round for _, round in calls.trained) == 4
    assert play(strategies[-1], quadratic_app(calls), 3, 9).served_round == 9


def test_a_search_cannot_be_stopped() -> None:
    with pytest.raises(PlanError, match=r"leave should_stop out"):
        play(Teleportation("auto"), quadratic_app(), 4, 2, should_stop=lambda *_: True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "final_average", "last"), [(NODES, True, 3), (1, False, 3), (1, True, 4)]
)
def test_a_run_that_was_stopped_by_command_can_go_on(
    workers: int, final_average: bool, last: int, tmp_path: Path
) -> None:
    """Nodes evaluate after every second round, so round 3 is an end that was not planned."""
    folder, checkpoint = tmp_path / "run", tmp_path / "checkpoint"

    def stop(node: int, round: int) -> None:
        if node == 0 and round == last:
            (folder / "stop").touch()

    def run(num_rounds: int = 6, **options: Any) -> GossipResult:
        options |= {"evaluate_every": 2, "final_average": final_average, "rounds_per_message": 1}
        return play(
            Gossip("ring", **options),
            quadratic_app(before_train=stop if "checkpoint" in options else lambda *_: None),
            NODES,
            num_rounds,
            initial("float64"),
            grid={"max_workers": workers},
            evaluate_fn=lambda round, arrays: None,
        )

    stopped = run(folder=folder, checkpoint=checkpoint)
    for result, same in ((stopped, run(last)), (run(resume=checkpoint), run())):
        final = result.served_round
        assert final == same.served_round
        np.testing.assert_allclose(to_vector(result.arrays), to_vector(same.arrays), atol=1e-12)
        metrics = (dict(one.evaluate_metrics_clientapp[final]) for one in (result, same))
        assert next(metrics) == pytest.approx(next(metrics))
    ended = read_run(folder)
    assert (ended.config.status, ended.config.num_rounds) == ("finished", last)
    assert ended.evaluations[-1].round == last and ended.model is not None
    assert not (folder / "stop").exists()


@pytest.mark.parametrize("presses", [1, 2])
@pytest.mark.slow
def test_the_first_ctrl_c_ends_a_run_and_the_second_aborts_it(presses: int, tmp_path: Path) -> None:
    command = [sys.executable, "-c", INTERRUPTED, str(tmp_path / "run"), str(1000 * (presses - 1))]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    ) as process:
        assert process.stdout is not None
        for _, expected in zip(range(presses), ("round 3\n", "pressed\n"), strict=False):
            assert process.stdout.readline() == expected
            process.send_signal(signal.SIGINT)
        output, log = process.communicate(timeout=250)
    assert log.count("Press Ctrl-C again to abort at once.") == 1
    config = read_run(tmp_path / "run").config
    if presses == 1:
        assert output.endswith("The script goes on. True\n") and process.returncode == 0
        assert (config.status, config.num_rounds) == ("finished", 3)
    else:
        assert log.endswith("KeyboardInterrupt\n") and process.returncode == -signal.SIGINT
        assert config.status == "failed"
