"""The report says whether an app is faster without a server, and shows the simulated devices."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from flwr_gossip.clients.cli.app import app
from flwr_gossip.server_free.errors import RunError
from flwr_gossip.server_free.report import read_all
from flwr_gossip.server_free.report.race import Race, race_of
from flwr_gossip.server_free.report.simulated_network import assumptions
from flwr_gossip.server_free.report.verdicts import failures
from flwr_gossip.server_free.runs.rows import (
    DevicesRow,
    EndRow,
    EvaluationRow,
    RoundRow,
    SegmentRow,
    to_line,
)
from report_pages import parsed, rows_of, write_fedavg, write_on_network
from run_samples import sample_config, write_sample


def race(root: Path, gossip: dict[str, Any], target: str | None = None, **fedavg: Any) -> Race:
    runs = [
        write_on_network(root / "fedavg", "FedAvg", **fedavg),
        write_on_network(root / "gossip", "Gossip", **gossip),
    ]
    found = race_of(read_all(runs), target)
    assert found
    return found


@pytest.mark.parametrize(
    ("gossip", "target", "answer"),
    [
        ({"round_s": 5}, None, "Faster without a server: Gossip reaches 88.0 % accuracy in 20 s"),
        ({"round_s": 20}, "70%", "Faster with a server: FedAvg reaches 70.0 % accuracy in 20 s"),
        ({"round_s": 10.2}, "0.8", "As fast without a server as with one"),
        ({"round_s": 1.2, "every": 10}, "0.9", "Too close to call"),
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


def test_the_answer_without_a_server_to_compare_with(tmp_path: Path) -> None:
    runs = [write_on_network(tmp_path / str(s), "Gossip", round_s=s) for s in (5, 20)]
    found = race_of(read_all(runs), "0.7")
    assert found
    assert found.answer.endswith("of simulated time, and no other run does so earlier.")


def test_a_run_that_does_not_learn_wins_only_with_a_caveat(tmp_path: Path) -> None:
    found = race(tmp_path, {"round_s": 1, "values": [0.1] * 4})
    assert found.answer.endswith("But FedAvg gets further: to 90.0 %, against 10.0 %.")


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


def test_losses_fall_to_a_default_target_that_all_runs_reach(tmp_path: Path) -> None:
    gossip = {"values": [2.0, 1.0, 0.5, 0.7], "metric": "loss"}
    found = race(tmp_path, gossip, values=[900.0, 0.55, 0.3, 0.1], metric="loss")
    assert found.target == 0.6
    costs = [(one.reading.name, one.seconds, one.reached.bytes) for one in found.arrivals]
    assert costs == [("FedAvg", 20, 2000), ("Gossip", 30, 3000)]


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
    assert found and len(found.arrivals) == 2
    networks, clocks = found.warnings
    assert networks.endswith("differ in the server's link.") and clocks.endswith(": FedAvg.")
    assert ["the server's link", "no limit", "1,000 Mbit/s"] in assumptions(readings[:2])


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
    assert page.all("h1")[0].words().replace("\N{NO-BREAK SPACE}", " ") == answer
    assert answer in printed
    costs, results, network, *others = map(rows_of, page.all("table"))
    assert costs == [
        ["Gossip", "0.2 s", "2 kB", "2"],
        ["FedAvg", "never reached; at best 50.0 % in 0.4 s"],
    ]
    assert results[1][-2:] == ["4 kB", "0.4 s simulated"]
    assert ["upload", "median 20 Mbit/s, log-normal with sigma 0.5"] in network
    assert any(["min_available_nodes", "default", "default"] in table for table in others)
    assert "accuracy against simulated seconds" in page.words()
    assert page.words().count("training 12.5 %") == 2
