"""The table of what each site gained by training with the others."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path

import pytest
from flwr.serverapp.strategy import FedAvg
from scipy.stats import binomtest

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.reader import ALONE
from flwr_gossip.server_free.runs.rows import CrossSiteRow, EvaluationRow, Metrics, Row
from flwr_gossip.server_free.runs.server_config import server_run_config
from flwr_gossip.server_free.schedules import AllActive
from flwr_gossip.server_free.support.aggregation import aggregate
from flwr_gossip.server_free.topologies import from_spec
from flwr_gossip.tools.report import read_all
from flwr_gossip.tools.report.sites import (
    BETTER_ALONE,
    GAINED,
    NOTHING,
    TOO_FEW,
    UNCLEAR,
    baseline,
    overall,
    sites,
)
from flwr_gossip.tools.report.verdicts import remarks, verdict
from support.report_pages import page_of, rows_of, write_fedavg
from support.run_samples import sample_config, write_sample


def write_pair(
    folder: Path, alone: list[Metrics], together: list[Metrics], more: list[Row] | None = None
) -> Path:
    """Write a run and, inside its folder, the one in which its nodes trained alone."""
    for place, nodes in ((folder, together), (folder / ALONE, alone)):
        config = sample_config(nodes=len(nodes), active=None, rounds=6)
        if nodes is alone:
            plan = Plan(from_spec("alone", num_nodes=len(nodes)), AllActive(len(nodes)), 6)
            config = replace(config, plan_json=plan.to_json(), strategy={"name": "Alone"})
        rows = [EvaluationRow(6, 2.0, aggregate(nodes, "num-examples"), dict(enumerate(nodes)))]
        write_sample(place, config, [*rows, *(more or [] if nodes is alone else [])])
    return folder


@pytest.mark.parametrize(
    ("alone", "together", "examples", "expected"),
    [
        (0.70, 0.90, 400, GAINED),
        (0.90, 0.70, 400, BETTER_ALONE),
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
    assert [site.verdict for site in sites(run, base, "loss")] == [GAINED, BETTER_ALONE, NOTHING]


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


@pytest.mark.usefixtures("no_charts")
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
    assert first[:3] == ["node 0", "300", "50.0 %  (44.4 to 55.6)"]
    assert first[4:] == ["gained", "40.0 %", "40.0 %"]  # (300 * 0.5 + 100 * 0.1) / 400
    assert second[5:] == ["10.0 %", "50.0 %"]
    # The headline, the table of runs and the last row have the same two numbers.
    assert mean[:5] == ["mean of the sites, by examples", "400", "57.5 %", "90.0 %", "gained"]
    assert [row[1] for row in rows_of(page.all("table")[0])] == ["90.0 %", "57.5 %"]
    assert page.all("title")[0].words().endswith("is 90.0 % with Gossip and 57.5 % alone.")


def accuracies(values: list[float], examples: list[int]) -> list[Metrics]:
    return [{"accuracy": a, "num-examples": n} for a, n in zip(values, examples, strict=True)]


@pytest.mark.parametrize(
    ("alone", "together", "examples", "headline", "remark"),
    [
        (  # The plain means would be 65 % and 85 %.
            [0.5, 0.8],
            [0.8, 0.9],
            [3000, 1000],
            "On average, the sites gained by training together: the accuracy is 82.5 % with "
            "Gossip and 57.5 % alone.",
            "Each of the 2 sites gained.",
        ),
        (  # The gains differ too much for a t-test of four sites, but chance does not explain them.
            [0.3, 0.5, 0.9, 0.6],
            [0.9, 0.9, 0.8, 0.8],
            [400, 400, 400, 5],
            "On average, the sites gained by training together: the accuracy is 86.6 % with "
            "Gossip and 56.7 % alone.",
            "Of the 4 sites, 2 gained, 1 did better alone and 1 had too few test examples for a "
            "separate verdict.",
        ),
        (
            [0.9, 0.9],
            [0.7, 0.5],
            [400, 400],
            "On average, the sites did better alone than together: the accuracy is 90.0 % alone "
            "and 60.0 % with Gossip.",
            "Each of the 2 sites did better alone.",
        ),
        (
            [0.9, 0.9],
            [0.901, 0.901],
            [40_000, 40_000],
            "On average, the sites gained nothing by training together: the accuracy is 90.1 % "
            "with Gossip and 90.0 % alone.",
            "Each of the 2 sites gained nothing.",
        ),
        (
            [0.5, 0.5],
            [0.4, 0.8],
            [10, 10],
            "It is not clear whether the sites gained on average by training together: the "
            "accuracy is 60.0 % with Gossip and 50.0 % alone.",
            "Each of the 2 sites had too few test examples for a separate verdict.",
        ),
        (
            [0.5],
            [0.9],
            [400],
            "The site gained by training together: the accuracy is 90.0 % with Gossip and 50.0 % "
            "alone.",
            "",
        ),
        (
            [0.5],
            [0.75],
            [4],
            "It is not clear whether the site gained by training together: the accuracy is 75.0 % "
            "with Gossip and 50.0 % alone.",
            "",
        ),
    ],
)
def test_the_headline_has_one_pair_of_numbers(
    alone: list[float],
    together: list[float],
    examples: list[int],
    headline: str,
    remark: str,
    tmp_path: Path,
) -> None:
    own, common = accuracies(alone, examples), accuracies(together, examples)
    readings = read_all([write_pair(tmp_path / "run", own, common)])
    assert verdict(readings, "accuracy") == headline
    assert " ".join(remarks(readings, "accuracy")) == remark


def test_sites_gain_by_a_smaller_loss(tmp_path: Path) -> None:
    own: list[Metrics] = [{"loss": 0.5}, {"loss": 2.5}]
    common: list[Metrics] = [{"loss": 0.4}, {"loss": 0.8}]
    assert verdict(read_all([write_pair(tmp_path / "run", own, common)]), "loss") == (
        "On average, the sites gained by training together: the loss is 0.6 with Gossip and 1.5 "
        "alone."
    )


def test_the_ranking_of_several_runs_agrees_with_the_sites(tmp_path: Path) -> None:
    """Two runs with 240 test examples that are 5 points apart would have no clear winner."""
    own, common = accuracies([0.5] * 12, [20] * 12), accuracies([0.54, 0.56] * 6, [20] * 12)
    fedavg = write_fedavg(tmp_path / "fedavg", 0.2)
    readings = read_all([write_pair(tmp_path / "run", own, common), fedavg])
    assert verdict(readings, "accuracy") == (
        "The best accuracy is 55.0 % with Gossip, followed by 50.0 % alone and 20.0 % with FedAvg."
    )
    assert remarks(readings, "accuracy")[0] == (
        "On average, the sites gained by training with Gossip. Each of the 12 sites had too few "
        "test examples for a separate verdict."
    )


def test_the_sites_are_weighted_as_in_a_run_with_a_server(tmp_path: Path) -> None:
    own, common = accuracies([0.5, 0.8], [3000, 1000]), accuracies([0.8, 0.9], [3000, 1000])
    config = replace(sample_config(), strategy={"name": "FedAvg"}, plan_json="")
    row = EvaluationRow(6, 2.0, {"accuracy-weighted": 0.7})
    fedavg = write_sample(tmp_path / "fedavg", config, [row])
    readings = read_all([write_pair(tmp_path / "run", own, common), fedavg])
    assert verdict(readings, "accuracy") == (
        "The best accuracy is 82.5 % with Gossip, followed by 70.0 % with FedAvg and 57.5 % alone."
    )
    (gain,) = remarks(readings, "accuracy")
    assert gain.startswith("On average, the sites gained") and "%" not in gain


def test_a_second_pair_of_numbers_comes_with_its_reason(tmp_path: Path) -> None:
    own, common = accuracies([0.5, 0.6, 0.1], [400] * 3), accuracies([0.8, 0.9], [400] * 2)
    readings = read_all([write_pair(tmp_path / "run", own, [*common, {"num-examples": 400}])])
    assert verdict(readings, "accuracy") == (
        "The best accuracy is 85.0 % with Gossip, followed by 40.0 % alone."
    )
    assert (
        "In the mean over the sites that evaluated both models, the accuracy is 85.0 %, against "
        "55.0 % alone."
    ) in remarks(readings, "accuracy")[0]


def test_intervals_are_wilsons_and_stay_within_0_and_1(tmp_path: Path) -> None:
    cases = [(right, n) for n in (1, 2, 7, 36, 1000) for right in {0, 1, n // 2, n - 1, n}]
    own: list[Metrics] = [{"accuracy": right / n, "num-examples": n} for right, n in cases]
    run, base = read_all([write_pair(tmp_path / "run", own, [*own])])
    for case, site in zip(cases, sites(run, base, "accuracy"), strict=True):
        expected = binomtest(*case).proportion_ci(method="wilson")
        assert site.alone[1:] == pytest.approx(tuple(expected), abs=1e-4)
        assert 0 <= site.alone.low < site.alone.high <= 1


@pytest.mark.parametrize(("right", "expected"), [(5, TOO_FEW), (6, GAINED)])
def test_a_gain_needs_an_interval_of_the_difference_above_0(
    right: int, expected: str, tmp_path: Path
) -> None:
    """Against 1 of 10, Newcombe's interval begins at -0.002 for 5 of 10, and at 0.082 for 6."""
    own, common = accuracies([0.1], [10]), accuracies([right / 10], [10])
    run, base = read_all([write_pair(tmp_path / "run", own, common)])
    assert sites(run, base, "accuracy")[0].verdict == expected


@pytest.mark.parametrize(
    "odd", [{"accuracy": 0.0, "num-examples": 0}, {"accuracy": math.nan, "num-examples": 50}]
)
@pytest.mark.slow
def test_a_site_without_a_result_does_not_bend_the_mean(odd: Metrics, tmp_path: Path) -> None:
    own, common = ([*[{"accuracy": a, "num-examples": 400}] * 2, odd] for a in (0.5, 0.9))
    folder = write_pair(tmp_path / "run", own, common, [CrossSiteRow(0, 1.0, {1: own[1], 2: odd})])
    run, base = read_all([folder])
    found = sites(run, base, "accuracy")
    assert [site.verdict for site in found] == [GAINED, GAINED, TOO_FEW]
    assert found[0].alone_everywhere == 0.5 and math.isnan(found[2].other)
    mean = overall(found, "accuracy")
    assert mean and (mean.alone.value, mean.together.value, mean.examples) == (0.5, 0.9, 800)
    assert run.evaluations[-1].metrics["accuracy"].worst == 0.9
    assert not re.search(r"\bnan\b", page_of(folder).words())
    assert ("is NaN" in verdict([run, base], "accuracy")) == math.isnan(odd["accuracy"])


def test_subclasses_of_one_name_are_told_apart_by_their_bases(tmp_path: Path) -> None:
    mine = type("Mine", (FedAvg,), {})()
    config = replace(sample_config(), strategy={"name": "Mine"})
    server = replace(config, strategy=server_run_config(mine, {}, {}).strategy, plan_json="")
    folders = [
        write_sample(tmp_path / name, one, []) for name, one in (("a", config), ("b", server))
    ]
    assert [one.name for one in read_all(folders)] == ["Teleportation", "FedAvg"]
