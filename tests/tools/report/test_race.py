"""The report says whether an app is faster without a server, and shows the simulated devices."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import save_file
from typer.testing import CliRunner

from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.runs.rows import (
    DevicesRow,
    EndRow,
    EvaluationRow,
    RoundRow,
    SegmentRow,
    to_line,
)
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.report import read_all, write_report
from flwr_gossip.tools.report.charts import colors, draw
from flwr_gossip.tools.report.race import Race, race_of
from flwr_gossip.tools.report.simulated_network import assumptions
from flwr_gossip.tools.report.verdicts import failures
from support.report_pages import parsed, rows_of, write_fedavg, write_on_network
from support.run_samples import sample_config, write_sample


def race(root: Path, gossip: dict[str, Any], target: str | None = None, **fedavg: Any) -> Race:
    runs = [
        write_on_network(root / "fedavg", "FedAvg", **fedavg),
        write_on_network(root / "gossip", "Gossip", **gossip),
    ]
    found = race_of(read_all(runs), target)
    assert found
    return found


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gossip", "target", "answer"),
    [
        ({"round_s": 5}, None, "Faster without a server: Gossip reaches 88.0 % accuracy in 20 s"),
        ({"round_s": 20}, "70%", "Faster with a server: FedAvg reaches 70.0 % accuracy in 20 s"),
        ({"round_s": 10.2}, "0.8", "As fast without a server as with one"),
        ({"round_s": 1.25, "every": 10}, "0.9", "Too close to call"),
        ({"values": [0.6] * 5}, "0.9", "Faster with a server"),
        ({"values": [0.6] * 2}, "0.9", "Not clear yet"),
        ({}, "accuracy=95 %", "No run reaches 95.0 % accuracy."),
        ({"round_s": 5, "message_s": 1.0}, None, "These runs cannot tell"),
    ],
)
def test_the_answer(
    tmp_path: Path, gossip: dict[str, Any], target: str | None, answer: str
) -> None:
    assert race(tmp_path, gossip, target).answer.startswith(answer)


@pytest.mark.slow
@pytest.mark.parametrize(("metric", "warns"), [("regret", True), ("val_wer", False)])
def test_a_metric_that_falls_against_its_name_gets_a_warning(
    tmp_path: Path, metric: str, warns: bool
) -> None:
    noisy = {"metric": metric, "values": [0.9, 0.95, 0.5, 0.3]}
    found = race(tmp_path, {"round_s": 5, **noisy}, **noisy)
    assert any("falls during the training" in one for one in found.warnings) == warns


def test_the_answer_without_a_server_to_compare_with(tmp_path: Path) -> None:
    runs = [write_on_network(tmp_path / str(s), "Gossip", round_s=s) for s in (5, 20)]
    found = race_of(read_all(runs), "0.7")
    assert found
    assert found.answer.endswith("of simulated time, and no other run does so earlier.")


def test_a_run_gets_further_only_in_the_time_that_the_winner_had(tmp_path: Path) -> None:
    stalls = race(tmp_path / "a", {"round_s": 5, "values": [0.5] * 8}, "0.5")
    assert stalls.answer.endswith("But FedAvg gets further: to 90.0 %, against 50.0 %.")
    stopped = race(tmp_path / "b", {"round_s": 5, "values": [0.5]}, "0.5")
    assert stopped.headline == "Faster without a server" and "further" not in stopped.answer


@pytest.mark.slow
@pytest.mark.parametrize(
    "third",
    [
        {"name": "Teleportation", "round_s": 1, "values": [0.1] * 4},
        {"name": "Teleportation", "round_s": 99, "values": [0.1] * 4},
        {"name": "Teleportation", "metric": "loss"},
        {"name": "Teleportation", "round_s": 1, "config": replace(sample_config(), model_bytes=4)},
        {"name": "FedAvg", "round_s": 1, "values": [0.2] * 3},
    ],
)
@pytest.mark.parametrize("gossip", [{"round_s": 5}, {"values": [0.6] * 2}])
def test_a_poor_third_run_changes_neither_target_nor_answer(
    tmp_path: Path, gossip: dict[str, Any], third: dict[str, Any]
) -> None:
    before = race(tmp_path, gossip)
    write_on_network(tmp_path / "third", **third)
    after = race_of(read_all(sorted(tmp_path.iterdir())))
    assert after and after.target == before.target == 0.88
    assert after.answer.replace(" (rounds=4)", "") == before.answer


def draws(root: Path, name: str, times: dict[int, float]) -> list[Path]:
    """Write seed -> the time of the last round; an infinite one gives a run that never learns."""
    never = {"round_s": 25, "values": [0.5] * 4}
    options = {seed: {"round_s": s / 4} if s < math.inf else never for seed, s in times.items()}
    return [
        write_on_network(root / f"{name}{seed}", name, seed=seed, **own)
        for seed, own in options.items()
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gossip", "headline"),
    [
        ({0: 18, 1: 32, 2: 50}, "Faster without a server"),
        ({0: 30, 1: math.inf, 2: 70}, "Faster with a server"),
        ({0: 21, 1: 21, 2: 21}, "No clear difference"),
        ({0: 10, 1: 10, 2: math.inf}, "No clear difference"),
        ({0: 18, 1: 34, 2: 54}, "No clear difference"),  # a lead of under 20 %
        ({2: 48}, "Faster without a server"),
        ({3: 10, 4: 10}, "These runs cannot tell if a server is faster."),
    ],
)
def test_draws_are_paired_by_their_seed(
    tmp_path: Path, gossip: dict[int, float], headline: str
) -> None:
    runs = draws(tmp_path, "FedAvg", {2: 60, 0: 20, 1: 40}) + draws(tmp_path, "Gossip", gossip)
    found = race_of(read_all(runs))
    assert found and found.headline == headline
    assert sorted(one.name for one in found.competitors) == ["FedAvg", "Gossip"]
    assert ("FedAvg 20 s to 1 min" in found.facts) == (len(gossip) > 1)
    assert any("--network-seed" in one for one in found.remarks) == (len(gossip) == 1)
    assert any("the seed of the network" in one for one in found.warnings) == (3 in gossip)


def test_a_contestant_does_not_win_by_having_only_the_easy_draw(tmp_path: Path) -> None:
    runs = draws(tmp_path, "FedAvg", {0: 20, 1: 40, 2: 60}) + draws(tmp_path, "Other", {0: 15})
    found = race_of(read_all(runs + draws(tmp_path, "Gossip", {0: 10, 1: 30, 2: 50})))
    assert found and [one.name for one in found.finalists] == ["Gossip", "FedAvg"]


def test_the_seed_of_a_network_without_randomness_does_not_matter(tmp_path: Path) -> None:
    fixed = {"upload_bytes_per_s": 1e6, "download_bytes_per_s": 1e6}
    found = race(tmp_path, {"round_s": 5, "seed": 1, **fixed}, "0.9", **fixed)
    assert (found.headline, found.warnings, found.remarks) == ("Faster without a server", [], [])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"model_bytes": 40}, "the size of the model (40 B against 4 kB)"),
        ({"parameters": 500}, "the model's parameters (500 against 1,000)"),
        ({"num_nodes": 9}, "devices"),
        ({}, "the shapes of the model"),
    ],
)
def test_other_models_and_devices_cannot_be_compared(
    tmp_path: Path, changes: dict[str, Any], words: str
) -> None:
    config = replace(sample_config(active=None), **changes)
    gossip = write_on_network(tmp_path / "gossip", "Gossip", 5, config=config)
    if not changes:
        save_file({"w": np.ones((20, 50), np.float32)}, gossip / "model.safetensors")
    found = race_of(read_all([write_on_network(tmp_path / "fedavg", "FedAvg"), gossip]))
    assert found and found.headline.startswith("These runs cannot tell")
    assert found.warnings == [f"Gossip and FedAvg differ in {words}."]


@pytest.mark.parametrize(
    ("live", "headline"),
    [
        (((1, (0,)), (4, tuple(range(8)))), "These runs cannot tell if a server is faster."),
        (((1, (0, 1)),), "Faster without a server, but with far fewer devices"),
        (((1, (0, 1, 2, 3)),), "Faster without a server"),
    ],
)
def test_few_devices_win_no_plain_victory(tmp_path: Path, live: Any, headline: str) -> None:
    config = sample_config(rounds=4, active=None)
    config = replace(config, plan_json=replace(config.plan, live=live).to_json())
    assert race(tmp_path, {"round_s": 5, "config": config}).headline == headline


def test_a_strategy_keeps_its_colour(tmp_path: Path) -> None:
    runs = [
        write_on_network(tmp_path / "a", "FedAvg"),
        write_on_network(tmp_path / "b", "Gossip"),
        write_on_network(tmp_path / "c", "Teleportation", config=sample_config()),
        write_on_network(tmp_path / "d", "Serverless"),
    ]
    own = [colors(read_all([run]))[0] for run in runs]
    assert colors(read_all(runs[::-1])) == own[::-1] and len(set(own)) == 4
    assert len(set(colors(read_all(runs[1:2]) * 8))) == 8


def test_a_slow_run_does_not_squeeze_the_chart(tmp_path: Path) -> None:
    times = {"FedAvg": 10, "Gossip": 8, "Serverless": 200}
    readings = read_all([write_on_network(tmp_path / name, name, s) for name, s in times.items()])
    (axes,) = draw(readings, "accuracy", "seconds", 12.0, race_of(readings)).axes
    assert 40 <= axes.get_xlim()[1] <= 80


def test_a_run_that_waited_for_absent_devices(tmp_path: Path) -> None:
    fedavg = write_on_network(tmp_path / "fedavg", "FedAvg", 50, values=[0.9], every=2)
    reasons = {1: "the node is offline", 2: "simulated: untrained", 3: "out of memory"}
    rows = [
        RoundRow(1, 0.0, {}, 90.0),
        SegmentRow(2, 2, 0.0, 8, missing=reasons),
        DevicesRow(100.0, 8, {"training": [0, 0, 0, 0, 1], "transfer": [0] * 5}),
    ]
    with (fedavg / "metrics.jsonl").open("a") as file:
        file.writelines(map(to_line, rows))
    readings = read_all([fedavg, write_on_network(tmp_path / "gossip", "Gossip")])
    found = race_of(readings)
    assert found and found.answer.startswith("Faster without a server")
    assert found.remarks[0].startswith("FedAvg began only after about 1 min 20 s.")
    assert [failure.node for failure in failures(readings[0])] == [3]


def test_losses_fall_to_a_default_target_that_the_server_reaches(tmp_path: Path) -> None:
    gossip = {"values": [900.0, 1.0, 0.5, 0.1], "metric": "loss"}
    found = race(tmp_path, gossip, values=[2.0, 0.55, 0.5, 0.7], metric="loss")
    assert found.target == 0.6
    costs = [(one.name, one.seconds, one.typical.reached.bytes) for one in found.competitors]
    assert costs == [("FedAvg", 20, 2000), ("Gossip", 30, 3000)]


@pytest.mark.slow
def test_an_evaluation_with_nan_neither_arrives_nor_sets_the_target(tmp_path: Path) -> None:
    values = {"Gossip": (math.nan, 0.5, 0.9), "FedAvg": (0.1, 0.9, math.nan), "Lost": (math.nan,)}
    runs = read_all([write_on_network(tmp_path / n, n, values=v) for n, v in values.items()])

    race = race_of(runs, None)

    assert race and 0.5 < race.target <= 0.9
    assert {c.name: c.typical.round for c in race.competitors} == {"FedAvg": 2, "Gossip": 3}
    assert race_of([run for run in runs if run.name == "Lost"], None) is None


@pytest.mark.parametrize("target", ["90", "high", "", "nan", "f1=0.5"])
def test_a_target_that_makes_no_sense_is_refused(tmp_path: Path, target: str) -> None:
    with pytest.raises(RunError, match="--target"):
        race(tmp_path, {}, target)


def test_other_networks_and_real_times_are_named(tmp_path: Path) -> None:
    real = write_fedavg(tmp_path / "real", 0.99)
    with pytest.raises(RunError, match="simulated network"):
        race_of(read_all([real]), "0.5")
    one = write_on_network(tmp_path / "one", "Gossip")
    other = write_on_network(tmp_path / "other", "Teleportation", server_bytes_per_s=125e6)
    readings = read_all([one, other, real])
    found = race_of(readings)
    assert found and len(found.competitors) == 2
    networks, clocks = found.warnings
    assert networks.endswith("differ in the server's link.") and clocks.endswith(": FedAvg.")
    assert ["the server's link", "8,000 Mbit/s", "1,000 Mbit/s"] in assumptions(readings[:2])


def test_a_run_without_times_has_no_duration(tmp_path: Path) -> None:
    rows = [EvaluationRow(1, math.nan, {"accuracy": 0.5}), EndRow(1, math.nan, "finished")]
    folder = write_sample(tmp_path / "run", replace(sample_config(), plan_json=""), rows)
    assert math.isnan(read_all([folder])[0].seconds)


@pytest.mark.slow
def test_the_page_has_the_answer_the_costs_the_devices_and_the_network(tmp_path: Path) -> None:
    fedavg = write_on_network(tmp_path / "fedavg", "FedAvg", 0.1, values=[0.5] * 4)
    gossip = write_on_network(tmp_path / "gossip", "Gossip", 0.1)
    out = tmp_path / "page.html"
    arguments = ["report", str(fedavg), str(gossip), "--target", "70%", "--out", str(out)]
    printed = CliRunner().invoke(app, arguments).stdout
    page = parsed(out.read_text("utf-8"))
    answer = (
        "Faster without a server: Gossip reaches 70.0 % accuracy in 0.2 s of simulated time; "
        "FedAvg does not in 0.4 s."
    )
    headline, facts = answer.split(": ")
    assert page.all("h1")[0].words() == headline
    assert facts in page.words().replace("\N{NO-BREAK SPACE}", " ")
    assert answer in printed
    costs, results, network, *others = map(rows_of, page.all("table"))
    assert costs == [
        ["Gossip", "0.2 s", "2 kB", "2"],
        ["FedAvg", "not reached; at best 50.0\N{NO-BREAK SPACE}% in 0.4 s"],
    ]
    assert results[1][-2:] == ["4 kB", "0.4 s simulated"]
    assert ["upload", "median 20 Mbit/s, log-normal with sigma 0.5"] in network
    assert any(["min_available_nodes", "default", "default"] in table for table in others)
    assert "accuracy against simulated time" in page.words()
    assert "Bands" not in page.words() and "the devices reach each other directly" in page.words()
    assert page.words().count("training 12.5 %") == 2


@pytest.mark.slow
@pytest.mark.usefixtures("no_charts")
def test_a_page_with_draws_and_an_answer_of_the_caller(tmp_path: Path) -> None:
    runs = draws(tmp_path, "FedAvg", {0: 20, 1: 40, 2: 50}) + draws(tmp_path, "Gossip", {0: 10})
    answer = ["Keep <b>it</b>", "One & two.", "    Gossip('ring')"]
    write_report(read_all(runs), tmp_path / "page.html", "0.9", answer=answer)
    page = parsed((tmp_path / "page.html").read_text("utf-8"))
    (box, *_) = page.all("div")
    shown = [(one.tag, one.words()) for one in box.inside]
    assert shown == [("h1", answer[0]), ("p", answer[1]), ("pre", "Gossip('ring')")]
    costs, results, *_ = map(rows_of, page.all("table"))
    assert [[cell.split() for cell in row[:2]] for row in costs] == [
        [["Gossip", "1", "seed"], ["10", "s"]],
        [["FedAvg", "median", "of", "3", "seeds"], ["40", "s", "20", "s", "to", "50", "s"]],
    ]
    assert len(results) == 2 and "The accuracy is" not in page.words()
    # Both timelines show 40 s, of which Gossip fills a quarter.
    shares = [one for one in page.all("svg") if one.attributes.get("class") == "shares"]
    widths = [float(str(one.attributes["viewbox"]).split()[2]) for one in shares]
    assert widths == [4 * 128, 128]
