"""The table of what each site gained by training with the others."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.report import read_all
from flwr_gossip.server_free.report.sites import (
    GAINED,
    LOST,
    NOTHING,
    TOO_FEW,
    UNCLEAR,
    baseline,
    overall,
    sites,
)
from flwr_gossip.server_free.runs.reader import ALONE
from flwr_gossip.server_free.runs.rows import CrossSiteRow, EvaluationRow, Metrics, Row
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.topologies import from_spec
from report_pages import page_of, rows_of
from run_samples import sample_config, write_sample


def write_pair(
    folder: Path, alone: list[Metrics], together: list[Metrics], more: list[Row] | None = None
) -> Path:
    """Write a run and, inside its folder, the one in which its nodes trained alone."""
    for place, nodes in ((folder, together), (folder / ALONE, alone)):
        config = sample_config(nodes=len(nodes), active=None, rounds=6)
        if nodes is alone:
            plan = Plan(from_spec("alone", num_nodes=len(nodes)), AllActive(len(nodes)), 6)
            config = replace(config, plan_json=plan.to_json(), strategy={"name": "Alone"})
        names = [name for name in nodes[0] if name != "num-examples"]
        means = {name: sum(own[name] for own in nodes) / len(nodes) for name in names}
        rows = [EvaluationRow(6, 2.0, means, dict(enumerate(nodes)))]
        write_sample(place, config, [*rows, *(more or [] if nodes is alone else [])])
    return folder


@pytest.mark.parametrize(
    ("alone", "together", "examples", "expected"),
    [
        (0.70, 0.90, 400, GAINED),
        (0.90, 0.70, 400, LOST),
        (0.90, 0.901, 40_000, NOTHING),
        (0.70, 0.90, 10, TOO_FEW),
        (0.00, 1.00, 4, TOO_FEW),
    ],
)
def test_a_difference_counts_only_if_chance_does_not_explain_it(
    alone: float, together: float, examples: int, expected: str, tmp_path: Path
) -> None:
    own, common = ([{"accuracy": a, "num-examples": examples}] * 3 for a in (alone, together))
    run, base = read_all([write_pair(tmp_path / "run", own, common)])
    assert baseline([run, base], run) is base and baseline([run, base], base) is None
    assert {site.verdict for site in sites(run, base, "accuracy")} == {expected}


def test_a_loss_has_no_interval(tmp_path: Path) -> None:
    own: list[Metrics] = [{"loss": loss} for loss in (0.5, 0.2, 0.3)]
    common: list[Metrics] = [{"loss": loss} for loss in (0.4, 0.3, 0.301)]
    run, base = read_all([write_pair(tmp_path / "run", own, common)])
    assert [site.verdict for site in sites(run, base, "loss")] == [GAINED, LOST, NOTHING]


@pytest.mark.parametrize(("gains", "expected"), [((0.1, 0.2), GAINED), ((-0.1, 0.2), UNCLEAR)])
def test_many_small_sites_show_what_a_single_one_cannot(
    gains: tuple[float, float], expected: str, tmp_path: Path
) -> None:
    own: list[Metrics] = [{"accuracy": 0.5, "num-examples": 20} for _ in range(12)]
    common: list[Metrics] = [
        {"accuracy": 0.5 + gains[node % 2], "num-examples": 20} for node in range(12)
    ]
    run, base = read_all([write_pair(tmp_path / "run", own, common)])
    found = sites(run, base, "accuracy")
    assert {site.verdict for site in found} == {TOO_FEW}
    mean = overall(found, "accuracy")
    assert mean is not None and mean.verdict == expected
    assert mean.together.value == pytest.approx(0.5 + sum(gains) / 2)


def test_an_unfinished_baseline_is_no_comparison(tmp_path: Path) -> None:
    own: list[Metrics] = [{"accuracy": 0.1, "num-examples": 400}] * 2
    common: list[Metrics] = [{"accuracy": 0.9, "num-examples": 400}] * 2
    run, base = read_all([write_pair(tmp_path / "run", own, common)])
    failed = replace(base, run=replace(base.run, config=replace(base.run.config, status="failed")))
    assert baseline([run, base], run) and not baseline([run, failed], run)


def test_each_run_is_compared_with_its_own_baseline(tmp_path: Path) -> None:
    own: list[Metrics] = [{"accuracy": 0.5, "num-examples": 400}] * 2
    folders = [write_pair(tmp_path / name, own, [*own]) for name in ("first", "second")]
    readings = read_all(folders)
    for reading in readings[:2]:
        alone = baseline(readings, reading)
        assert alone and alone.run.folder == reading.run.folder / ALONE


@pytest.mark.slow
def test_the_page_shows_a_row_for_each_site(tmp_path: Path) -> None:
    own: list[Metrics] = [
        {"accuracy": 0.5, "num-examples": 300},
        {"accuracy": 0.8, "num-examples": 100},
    ]
    common: list[Metrics] = [{**metrics, "accuracy": 0.9} for metrics in own]
    others: list[Row] = [
        CrossSiteRow(0, 2.0, {1: {"accuracy": 0.1, "num-examples": 100}}),
        CrossSiteRow(1, 2.0, {0: {"accuracy": 0.4, "num-examples": 300}}),
    ]
    page = page_of(write_pair(tmp_path / "run", own, common, others))
    (details,) = [one for one in page.all("details") if "What each site gained" in one.words()]
    assert "open" in details.attributes
    first, second, mean = rows_of(details.all("table")[0])
    margin = 196 * math.sqrt(0.5 * 0.5 / 304)
    assert first[:2] == ["node 0", "300"] and first[2] == f"50.0 % ± {margin:.1f}"
    assert first[4:] == ["gained", "40.0 %", "40.0 %"]  # (300 * 0.5 + 100 * 0.1) / 400
    assert second[5:] == ["10.0 %", "50.0 %"]
    assert mean[:4] == ["all sites, by examples", "400", "57.5 %", "90.0 %"]
    assert "Single sites: 2 gained." in page.words()
