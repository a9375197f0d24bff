"""``start(on_round=...)``, and strategies with a ``start`` of their own."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp import Grid

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.strategies import Gossip, GossipResult, TeleportationSearch
from support.apps import play, quadratic_app

NODES, ROUNDS, EVERY = 4, 11, 3
CONCURRENT = {"max_workers": NODES}  # else each segment has a single round
EVALUATED = [3, 6, 9, 11]


class Log:
    """What ``on_round`` was called with: the rounds, and those that had evaluation metrics."""

    def __init__(self) -> None:
        self.rounds: list[int] = []
        self.evaluated: list[int] = []

    def add(self, round: int, result: GossipResult) -> None:
        assert result.train_metrics_clientapp[round]["loss"]
        self.rounds.append(round)
        if round in result.evaluate_metrics_clientapp:
            self.evaluated.append(round)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("length", "arguments"),
    [
        (None, {}),
        (3, {}),
        (5, {"evaluate_fn": lambda *_: MetricRecord()}),
        (1, {"should_stop": lambda *_: False}),
    ],
)
def test_each_round_is_reported_once_with_all_its_metrics(
    length: int | None, arguments: dict[str, Any]
) -> None:
    log, strategy = Log(), Gossip(evaluate_every=EVERY, rounds_per_message=length)
    play(strategy, quadratic_app(), NODES, ROUNDS, grid=CONCURRENT, on_round=log.add, **arguments)
    assert log.rounds == list(range(1, ROUNDS + 1))
    assert log.evaluated == EVALUATED


@pytest.mark.slow
def test_a_resumed_run_reports_the_round_whose_metrics_were_missing(tmp_path: Path) -> None:
    class Stopped(Exception): ...

    def stop(round: int, result: GossipResult) -> None:
        log.add(round, result)
        if round == 5:  # in the segment of rounds 4 to 6, after whose end this is called
            raise Stopped

    log, folder = Log(), tmp_path / "checkpoint"
    strategy = Gossip(
        "one-peer-exponential", evaluate_every=EVERY, rounds_per_message=3, checkpoint=folder
    )
    with pytest.raises(Stopped):
        play(strategy, quadratic_app(), NODES, ROUNDS, grid=CONCURRENT, on_round=stop)
    assert log.rounds == [1, 2, 3, 4, 5]
    again = Log()
    strategy = Gossip(
        "one-peer-exponential", evaluate_every=EVERY, rounds_per_message=3, resume=folder
    )
    play(strategy, quadratic_app(), NODES, ROUNDS, grid=CONCURRENT, on_round=again.add)
    assert again.rounds == list(range(3, ROUNDS + 1))  # the checkpoint is that of round 3
    assert again.evaluated == EVALUATED


@pytest.mark.slow
def test_a_run_that_goes_on_reports_only_its_new_rounds(tmp_path: Path) -> None:
    log, folder = Log(), tmp_path / "checkpoint"
    for num_rounds, option in ((EVERY, "checkpoint"), (2 * EVERY, "resume")):
        strategy = Gossip(evaluate_every=EVERY, **{option: folder})
        play(strategy, quadratic_app(), NODES, num_rounds, grid=CONCURRENT, on_round=log.add)
    assert log.rounds == list(range(1, 2 * EVERY + 1))


@pytest.mark.slow
def test_a_strategy_can_have_its_own_start() -> None:
    class Logged(Gossip):
        def start(self, grid: Grid, initial_arrays: ArrayRecord, *args: Any, **kw: Any) -> Any:
            config = ConfigRecord({"lr": 0.5})
            return super().start(
                grid, initial_arrays, *args, train_config=config, on_round=log.add, **kw
            )

    log = Log()
    result = play(Logged(evaluate_every=EVERY), quadratic_app(), NODES, ROUNDS)
    assert log.rounds == list(range(1, ROUNDS + 1))
    assert result.served_round == ROUNDS


def test_a_search_has_no_rounds_to_report() -> None:
    with pytest.raises(PlanError, match=r"leave on_round out"):
        play(TeleportationSearch(), quadratic_app(), NODES, ROUNDS, on_round=Log().add)
