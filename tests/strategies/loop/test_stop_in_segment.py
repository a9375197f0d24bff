"""``flwr-gossip stop`` ends a deployment with the order in progress: over real peers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.peers.server.host import PeerHost
from flwr_gossip.server_free.simulation import InProcessGrid
from flwr_gossip.strategies import Gossip, GossipResult, Teleportation, serverless
from support.apps import Calls, initial, local_update, over_grpc, quadratic_app, to_vector
from support.reference import dense, overlap

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")
ROUNDS, LENGTH, STOP_IN, RESUMED_TO = 12, 4, 3, 7


@dataclass
class StoppedRun:
    """A run with orders of ``LENGTH`` rounds, which the user stops in round ``STOP_IN``."""

    folder: Path
    calls: Calls = field(default_factory=Calls)

    def before_train(self, node: int, round: int) -> None:
        if round == STOP_IN:
            (self.folder / "run" / "stop").touch()

    def play(self, kind: Any, hosts: Sequence[PeerHost], **options: Any) -> GossipResult:
        options |= {"rounds_per_message": LENGTH, "checkpoint": str(self.folder / "saved")}
        options |= {"weighting": "equal"}
        app = quadratic_app(self.calls, before_train=self.before_train)
        strategy = kind(folder=str(self.folder / "run"), evaluate_every=2, **options)
        with InProcessGrid(app, len(hosts), **over_grpc(hosts)) as grid:
            return strategy.start(grid, initial("float64"), ROUNDS)

    def resume(self, kind: Any, hosts: Sequence[PeerHost], **options: Any) -> GossipResult:
        strategy = kind(
            resume=str(self.folder / "saved"), evaluate_every=2, weighting="equal", **options
        )
        with InProcessGrid(quadratic_app(None), len(hosts), **over_grpc(hosts)) as grid:
            return strategy.start(grid, initial("float64"), RESUMED_TO)


def assert_is_reference(result: GossipResult, rounds: int) -> None:
    assert (result.plan.num_rounds, result.missing_models, result.failures) == (rounds, [], {})
    expected = dense(result.plan, to_vector(initial("float64")), local_update, rounds).mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), expected, rtol=1e-12, atol=1e-12)


@pytest.fixture
def stopped(tmp_path: Path) -> StoppedRun:
    return StoppedRun(tmp_path)


@pytest.mark.parametrize(
    ("kind", "options"), [(Gossip, {"topology": "ring"}), (Teleportation, {"num_active": 2})]
)
def test_the_result_is_that_of_a_shorter_run_and_resumes(
    stopped: StoppedRun, start: Any, kind: Any, options: Any, caplog
) -> None:
    hosts = [start() for _ in range(4)]
    result = stopped.play(kind, hosts, **options)
    assert_is_reference(result, LENGTH)
    assert list(result.train_metrics_clientapp) == list(range(1, LENGTH + 1))
    assert sorted(result.evaluate_metrics_clientapp) == [2, 4]
    assert len(stopped.calls.trained) == LENGTH * result.plan.num_slots
    assert result.verdict.left_out == ()
    assert [one.message for one in caplog.records if one.levelname == "WARNING"] == []
    assert_is_reference(stopped.resume(kind, hosts, **options), RESUMED_TO)


@pytest.mark.slow
def test_nodes_whose_turn_has_not_come_are_not_left_out(stopped: StoppedRun, start: Any) -> None:
    result = stopped.play(Teleportation, [start() for _ in range(6)], num_active=1)
    assert_is_reference(result, LENGTH)
    assert result.verdict.left_out == ()


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"codec": "choco:block-int8"}, {"algorithm": "gradient-tracking"}]
)
def test_the_last_round_publishes_all_that_the_end_needs(
    stopped: StoppedRun, start: Any, options: Any
) -> None:
    result = stopped.play(Gossip, [start() for _ in range(4)], topology="ring", **options)
    whole = Gossip("ring", rounds_per_message=ROUNDS, **options)
    with InProcessGrid(quadratic_app(None), 4, max_workers=4) as grid:
        expected = whole.start(grid, initial("float64"), LENGTH)
    assert (result.digest, result.missing_models) == (expected.digest, [])


@pytest.mark.slow
def test_the_last_models_are_averaged_in_parts(stopped: StoppedRun, start: Any, monkeypatch):
    monkeypatch.setattr(parts, "MIN_PART_BYTES", 1)
    monkeypatch.setattr(parts, "MIN_SAVED_BYTES", 0)
    hosts = [start() for _ in range(5)]
    result = stopped.play(Teleportation, hosts, num_active=3, topology="complete")
    assert_is_reference(result, LENGTH)


@pytest.mark.parametrize(("secure", "last"), [(False, LENGTH), (None, STOP_IN)])
def test_a_strategy_of_flower_stops_too(stopped: StoppedRun, start: Any, secure, last) -> None:
    """Each masked round is an order of its own."""
    folder = str(stopped.folder / "run")
    strategy = serverless(FedAvg(), rounds_per_message=LENGTH, folder=folder, secure=secure)
    app = quadratic_app(None, before_train=stopped.before_train)
    with InProcessGrid(app, 3, **over_grpc([start() for _ in range(3)])) as grid:
        result = strategy.start(grid, initial("float64"), ROUNDS)
    with InProcessGrid(quadratic_app(None), 3) as grid:
        expected = FedAvg().start(grid, initial("float64"), last)
    np.testing.assert_allclose(to_vector(result.arrays), to_vector(expected.arrays), atol=1e-12)


@pytest.mark.slow
def test_nodes_that_skip_rounds_end_with_the_same_round(stopped: StoppedRun, start: Any) -> None:
    result = stopped.play(Gossip, [start() for _ in range(4)], topology="ring", max_staleness=2)
    assert (result.plan.num_rounds, result.missing_models, result.failures) == (LENGTH, [], {})


@pytest.mark.slow
def test_a_run_with_overlap_stops_and_resumes(stopped: StoppedRun, start: Any) -> None:
    hosts = [start(), start()]
    for result, rounds in (
        (stopped.play(Gossip, hosts, overlap=True), LENGTH),
        (stopped.resume(Gossip, hosts, overlap=True), RESUMED_TO),
    ):
        z = overlap(result.plan, to_vector(initial("float64")), local_update, rounds)
        np.testing.assert_allclose(to_vector(result.arrays), z.mean(axis=0), atol=1e-12)
