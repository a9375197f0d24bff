"""The ServerApp dies at each of its writes and calls, and each resume gives the same model."""

from __future__ import annotations

import random
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from flwr.serverapp.strategy import FedAvg

from flwr_gossip.strategies import Gossip, serverless
from support.stateful_sites import Killed, assert_same, deployed_sites, mortal

pytestmark = pytest.mark.usefixtures("patient_probes", "running_clock")


class Decaying(FedAvg):
    def configure_train(self, server_round: int, arrays: Any, config: Any, grid: Any) -> Any:
        config["rate"] = 0.2 / server_round
        return super().configure_train(server_round, arrays, config, grid)


def gossip(**options: Any) -> Gossip:
    return Gossip("ring", private=["b"], evaluate_every=2, rounds_per_message=3, **options)


def with_callback(**options: Any) -> Any:
    return serverless(Decaying(), private=["b"], **options)


def saved_round_in(journal: Path) -> int:
    text = journal.read_text() if journal.exists() else ""
    return max(map(int, re.findall(r'"type":"segment","last":(\d+)', text)), default=0)


@pytest.mark.slow
@pytest.mark.parametrize(("make", "rounds"), [(gossip, 6), (with_callback, 2)])
def test_at_each_write_and_call(make: Any, rounds: int, tmp_path: Path) -> None:
    """Each run dies at the first step at which none has. Its ClientApps may die with it."""
    chance, deaths = random.Random(1), []
    journal = tmp_path / "run.jsonl"

    def dies_at(name: str) -> bool:
        # Nothing lies between two steps, so the death before one stands for that after another.
        is_step = not name.endswith("nothing") and (name.startswith("after") or "line" in name)
        if name.startswith("before training"):
            is_at_work[0] = True
        elif name.startswith("after training"):
            is_at_work[0] = False
        segments = journal.read_text().count('"type":"segment","last"') if is_at_work[0] else None
        if not is_step or (name, segments) in deaths:
            return False
        deaths.append((name, segments))
        sites.is_off = chance.random() < 0.5
        return True

    with deployed_sites() as sites:
        unbroken = sites.start(make(), rounds)
        sites.trained, result = Counter(), None
        while result is None:
            is_at_work = [False]
            earlier, saved_round = sites.trained.copy(), saved_round_in(journal)
            field = "resume" if journal.exists() and journal.stat().st_size else "checkpoint"
            try:
                with mortal(dies_at):
                    result = sites.start(make(**{field: tmp_path}), rounds)
            except Killed:
                assert len(deaths) < 100
            repeated = {round for _, round in earlier & (sites.trained - earlier)}
            assert repeated <= set(range(saved_round + 1, saved_round + 4))  # one order at most
    assert_same(result, unbroken)
    names = {name for name, _ in deaths}
    assert {"after push", "after training 1", f"before line segment {rounds}"} <= names
