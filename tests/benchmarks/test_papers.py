"""Tiny versions of the two papers' experiments on Fashion-MNIST."""

import json
import sys
from dataclasses import replace
from math import inf, log2

import pytest
from rich.console import Console

import reproduce_beyond_spectral_gap as gap
import reproduce_teleportation
from common import lenet
from common.learning_data import FASHION_MNIST
from common.teleportation_figures import draw_networks
from common.teleportation_tables import networks_table
from flwr_gossip.server_free.errors import PlanError

pytestmark = pytest.mark.slow
needs_data = pytest.mark.skipif(not FASHION_MNIST.is_dir(), reason="needs dataset-fashion-mnist")


@needs_data
def test_teleportation_is_shown_at_equal_rounds_and_at_equal_updates(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(lenet, "LEARNING_RATES", (0.01,))
    monkeypatch.setattr(
        sys, "argv", ["", "networks", "--quick", "--workers=1", f"--out={tmp_path}"]
    )
    reproduce_teleportation.main()
    said = capsys.readouterr()
    rows = [line.split("│")[4:6] for line in said.out.splitlines() if "0.01" in line]
    assert [tuple(map(int, row)) for row in rows] == [(4, 24), (4, 24), (4, 12), (8, 24)]
    assert said.err.count("is at the edge of the grid") == 3
    assert (tmp_path / "networks-fashion-mnist.png").stat().st_size > 10_000
    assert len((tmp_path / "networks-fashion-mnist.jsonl").read_text().splitlines()) == 3


def test_the_best_rate_is_repeated_and_a_diverged_run_counts_as_zero(tmp_path, monkeypatch, capsys):
    def train(run):
        if run.learning_rate == 0.1 or run.seed == 2:
            return lenet.Curves([], [], [], [])
        return lenet.Curves([500], [60 * run.learning_rate], [0.3], [0.9])

    monkeypatch.setattr(lenet, "train", train)
    results = lenet.tuned([lenet.Training("")], 3, tmp_path / "file", workers=1)
    assert results[0][0].learning_rate == 0.01 and "edge" not in capsys.readouterr().err
    console = Console(record=True, width=140)
    console.print(networks_table(results))
    assert "40.0 ± 28.3" in console.export_text()
    draw_networks(results, tmp_path / "figure.png")


@pytest.mark.parametrize("start", [gap.RATES[0], gap.LOW_START, gap.RATES[-1]])
@pytest.mark.parametrize("best", [2**-9, 2**-3, 2**-1.5])
def test_the_search_finds_the_best_rate_or_warns(tmp_path, monkeypatch, capsys, start, best):
    def train(job):
        return gap.Outcome(inf if job.learning_rate > 0.5 else log2(job.learning_rate / best) ** 2)

    monkeypatch.setattr(gap, "train", train)
    job = gap.Job("", learning_rate=start)
    first, second = gap.search(tmp_path / "file", [job, replace(job, spec="ring")])
    assert first.best[0] == second.best[0] == max(best, gap.RATES[0])
    assert len(second.losses) <= 3
    assert ("A lower one may be better" in capsys.readouterr().err) == (best < gap.RATES[0])


@needs_data
def test_a_training_on_a_complete_graph_beats_one_alone():
    job = gap.Job(str(FASHION_MNIST), 8, 30, 200, num_nodes=8, learning_rate=0.25)
    assert gap.train(job).loss < gap.train(replace(job, spec="alone")).loss < inf


@pytest.mark.parametrize("can_fit", [True, False])
def test_gamma_is_fitted_after_the_losses_are_saved(tmp_path, monkeypatch, capsys, can_fit):
    def train(job):
        neighbours = gap.neighbors_of(gap.from_spec(job.spec, job.num_nodes), 0.9)
        return gap.Outcome(1 + log2(job.learning_rate / 0.125) ** 2 - log2(neighbours) / 10)

    def fail(*losses):
        raise PlanError("no gamma fits.")

    monkeypatch.setattr(gap, "train", train)
    monkeypatch.setattr(gap, "SPARSE", ("alone", "ring"))
    monkeypatch.setattr(gap, "DENSE", ("hypercube", "complete"))
    monkeypatch.setattr(sys, "argv", ["", "--workers=1", f"--out={tmp_path}"])
    if can_fit:
        gap.main()
        assert "n_W(0.900), the fitted gamma: 1.00" in capsys.readouterr().out
    else:
        monkeypatch.setattr(gap.theory, "fit_gamma", fail)
        with pytest.raises(SystemExit, match="Gamma cannot be fitted"):
            gap.main()
    saved = json.loads((tmp_path / "beyond-spectral-gap-fashion-mnist.json").read_text())
    assert [one["num_nodes"] for one in saved["calibration"]] == [1, 2, 4, 8, 16, 32, 64]
    assert (tmp_path / "beyond-spectral-gap-fashion-mnist.png").exists() == can_fit
