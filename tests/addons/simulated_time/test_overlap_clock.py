"""Overlap on the simulated clock."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord

from flwr_gossip.server_free.runs.reader import read_run
from flwr_gossip.server_free.simulation import LogNormal, Network, OnlineTrace
from flwr_gossip.strategies import Gossip, GossipResult
from support.apps import (
    SIZE,
    initial,
    play,
    quadratic_app,
    shifting_app,
    to_vector,
)

BYTES = 8 * SIZE
EVEN = Network(compute_s=1.0, upload_bytes_per_s=BYTES)
UNEVEN = Network(
    compute_s=LogNormal(1.0, 0.6), latency_s=0.02, upload_bytes_per_s=LogNormal(2e5, 0.5)
)
# Only a grid ends a segment early, so the two clocks agree if outages are too few for that.
ONE_OUTAGE = OnlineTrace({n: [(0, 3 if n == 1 else 14), (14, np.inf)] for n in range(4)})
ROUGH = replace(UNEVEN, availability=ONE_OUTAGE, loss_probability=0.1)


def run(
    strategy: Any, network: Network | None, nodes: int = 2, rounds: int = 10, **grid: Any
) -> GossipResult:
    options = {"network": network, **grid}
    return play(strategy, quadratic_app(), nodes, rounds, initial("float64"), grid=options)


def vectorized(strategy: Any, network: Network, nodes: int, x0: Any, **options: Any) -> Any:
    from flwr_gossip.server_free.simulation import simulate
    from support.points import Point, half_square

    data = [(np.zeros((1, 1)), np.full((1, x0.size), float(node))) for node in range(nodes)]
    options |= {"num_rounds": 10, "learning_rate": 0.1, "network": network}
    return simulate(Point(w=x0), half_square, data, strategy, **options)


@pytest.mark.parametrize("options", [{}, {"momentum": 0.9, "codec": "bf16"}])
@pytest.mark.slow
@pytest.mark.usefixtures("wide_model")
def test_without_losses_no_model_changes(options: dict[str, Any]) -> None:
    network = replace(UNEVEN, message_s=3.0, server_bytes_per_s=1e3, compute_per="example")
    plain, timed = (run(Gossip(overlap=True, **options), one, 6, 5) for one in (None, network))
    assert timed.digest == plain.digest


@pytest.mark.parametrize(
    ("topology", "every", "network"),
    [
        ("complete", 10, UNEVEN),
        ("complete", 3, ROUGH),
        ("one-peer-exponential", 10, ROUGH),
        ("one-peer-exponential", 1, replace(UNEVEN, loss_probability=0.2)),
    ],
)
@pytest.mark.slow
@pytest.mark.usefixtures("only_rounds")
def test_the_two_clocks_agree(topology: str, every: int, network: Network, tmp_path: Path) -> None:
    x0, strategy = np.linspace(-1, 1, 8192), Gossip(topology, overlap=True)
    matrix = vectorized(strategy, network, 4, x0, replan_every=every)
    strategy = Gossip(topology, overlap=True, rounds_per_message=every, folder=tmp_path / "run")
    result = play(strategy, shifting_app(), 4, 10, ArrayRecord([x0]), grid={"network": network})
    assert result.simulated_seconds == matrix.history[-1]["seconds"]
    assert result.traffic.bytes_between_clients == sum(one["bytes"] for one in matrix.history)
    assert len(result.missing_models) == sum(one["missing"] for one in matrix.history)
    assert bool(result.missing_models) == (network is not UNEVEN)
    mean = matrix.models.numpy()[list(result.served_slots)].mean(axis=0)
    np.testing.assert_allclose(to_vector(result.arrays), mean, atol=1e-12)
    shares = read_run(tmp_path / "run").devices.shares
    assert np.sum([*shares.values()], axis=0) == pytest.approx(1, abs=1e-4)


@pytest.mark.parametrize("training_s", [0.5, 2.0])
@pytest.mark.slow
def test_a_run_that_is_cut_off_ends_like_a_planned_one(training_s: float) -> None:
    network, planned_s = (
        replace(EVEN, compute_s=training_s),
        training_s + 3 * max(training_s, 1) + 3,  # the last exchange, the sum and its upload
    )
    cut = run(Gossip(overlap=True), network, max_seconds=planned_s + 0.25)
    assert (cut.plan.num_rounds, cut.simulated_seconds) == (4, pytest.approx(planned_s))
    assert cut.digest == run(Gossip(overlap=True), None, rounds=4).digest
