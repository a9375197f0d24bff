"""Old names and today's names work side by side."""

from __future__ import annotations

import runpy
from dataclasses import fields, replace
from pathlib import Path

import pytest

from flwr_gossip.server_free import theory
from flwr_gossip.server_free.messages import MissingModel
from flwr_gossip.server_free.runs import Run, sorted_rows
from flwr_gossip.server_free.runs.rows import EndRow, MissingModelRow
from flwr_gossip.strategies import GossipResult, SearchResult


@pytest.mark.parametrize("cls", [Run, GossipResult, SearchResult])
def test_classes_with_an_old_order_of_fields_also_take_the_present_one(cls: type) -> None:
    names = [field.name for field in fields(cls) if field.init and not field.kw_only]
    for count in range(2, len(names) + 1):
        made = cls(*names[:count])
        assert [getattr(made, name) for name in names[:count]] == names[:count]


def test_a_variance_takes_both_fields() -> None:
    variance = theory.Variance(2, lambda gamma: theory.Estimate(gamma, 0.0, "own"))
    assert replace(variance, num_nodes=3)(0.5).value == 0.5
    with pytest.raises(TypeError, match="num_nodes and compute"):
        theory.Variance(2)


def test_missing_models_are_the_losses_of_a_run() -> None:
    row = MissingModelRow(MissingModel(2, 1, 1, 0, 0, "gone", "it left", "the other models"))
    run = sorted_rows(Path(), None, [row, EndRow(2, 1.0, "finished", missing_left_out=5)])
    assert run.losses == (row.loss,) == (row.missing,)
    assert run.losses_left_out == 5


def test_the_command_line_runs_as_a_module(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["cli", "--version"])
    with pytest.raises(SystemExit, match="0"):
        runpy.run_module("flwr_gossip.clients.cli", run_name="__main__")
    assert capsys.readouterr().out.startswith("flwr-gossip ")


@pytest.mark.slow
def test_a_layout_packs_and_unpacks_models() -> None:
    import torch

    from flwr_gossip.server_free.simulation.vectorized.batched import Layout

    model = torch.nn.Linear(3, 2)
    layout = Layout.of(dict(model.named_parameters()))
    found = layout.unpacked(layout.compact(layout.row_of(model)[None])[0])
    assert all(torch.equal(found[name], value) for name, value in model.named_parameters())
