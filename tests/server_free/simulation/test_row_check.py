"""An algorithm that mixes up the nodes gets a warning, and the check changes no result."""

from __future__ import annotations

import itertools
import random
import re
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from flwr_gossip import Gossip, Teleportation
from flwr_gossip.server_free.algorithms import Algorithm, State
from flwr_gossip.server_free.simulation import NodeData, simulate
from flwr_gossip.server_free.simulation.vectorized import row_check
from support.logs import warnings_in

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs fork")]


def train(change: Callable[[Any], Any], num_active: int = 0) -> torch.Tensor:
    class Own(Algorithm):
        def before_training(self, state: State) -> tuple[Any, Any]:
            return state.model, state.model

        def after_training(self, trained: Any, kept: Any) -> State:
            return State(kept + change(trained - kept))

    torch.manual_seed(0)
    data = NodeData.from_pairs([(torch.randn(4, 30), torch.randn(4, 1)) for _ in range(3)])
    strategy = Teleportation(num_active, algorithm=Own()) if num_active else Gossip(algorithm=Own())
    model, loss = torch.nn.Linear(30, 1), torch.nn.functional.mse_loss
    return simulate(model, loss, data, strategy, num_rounds=2, learning_rate=0.1).models


def top_of_all(x: Any) -> Any:
    return x * (x.abs() >= x.abs().flatten().topk(x.numel() // 10).values[-1])


def test_a_trial_that_crashes_is_repeated(caplog, monkeypatch) -> None:
    crashes, trial = [-signal.SIGABRT, -signal.SIGSEGV], row_check._forked_trial
    monkeypatch.setattr(
        row_check, "_forked_trial", lambda *given: crashes.pop() if crashes else trial(*given)
    )
    train(top_of_all)
    assert len(warnings_in(caplog)) == 1


@pytest.mark.parametrize("change", [top_of_all, lambda x: x / (1 + np.linalg.norm(x.numpy()))])
def test_work_across_the_nodes_runs_after_a_warning(change: Any, caplog, monkeypatch) -> None:
    checked = train(change)
    (warning,) = warnings_in(caplog)
    assert re.search(r"Own mixes up the nodes.*topk\(k, dim=1\)", warning)
    monkeypatch.setattr(sys.modules[simulate.__module__], "check_rows", lambda *_: None)
    assert torch.equal(checked, train(change))


def test_work_within_a_node_gets_no_warning(caplog) -> None:
    train(lambda x: x * (x.abs() >= x.abs().topk(4, dim=1).values[:, -1:]))
    train(top_of_all, num_active=1)
    assert "mixes up" not in caplog.text


@pytest.mark.parametrize("kind", ["torch", "generator", "coin", "counter", "file"])
def test_the_check_changes_no_result(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fresh(path: Path) -> Any:
        generator, coin, calls = np.random.default_rng(0), random.Random(0), itertools.count()

        def with_file(x: Any) -> Any:
            with path.open("a") as file:
                file.write("x")
            return x / path.stat().st_size

        return {
            "torch": lambda x: x * torch.rand_like(x),
            "generator": lambda x: x * generator.random(),
            "coin": lambda x: x * (coin.random() < 0.5),
            "counter": lambda x: x * (next(calls) % 4),
            "file": with_file,
        }[kind]

    checked = train(fresh(tmp_path / "checked"))
    monkeypatch.setattr(sys.modules[simulate.__module__], "check_rows", lambda *_: None)
    assert torch.equal(checked, train(fresh(tmp_path / "unchecked")))
