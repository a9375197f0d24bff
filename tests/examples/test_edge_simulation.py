"""Test the strategies of the example of edge devices that its README's commands leave out."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.simulated_apps import run_app_in_process
from support.source_tree import ROOT

APP = ROOT / "examples" / "edge_simulation"


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["gossip", "teleportation", "serverless"])
def test_the_other_strategies_learn(
    strategy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    config = f"strategy='{strategy}' num-active=4 num-server-rounds=6 width=128"
    printed = run_app_in_process(APP, 8, config)
    assert float(printed.partition("accuracy after round 6:")[2].split()[0]) > 0.6
