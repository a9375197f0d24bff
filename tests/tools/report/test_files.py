"""The files of a report: the page and its pictures, and the command that makes them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.image import imread
from typer.testing import CliRunner

from flwr_gossip.server_free.runs.rows import EndRow
from flwr_gossip.tools.cli.app import app
from flwr_gossip.tools.report import page, read_all
from support.report_pages import page_of, parsed, write_fedavg, write_hostile
from support.run_samples import sample_config, write_sample


def call(*arguments: object) -> tuple[int, str]:
    """Run ``flwr-gossip report`` and return its exit code and all that it printed."""
    result = CliRunner().invoke(app, ["report", *map(str, arguments)])
    return result.exit_code, result.output


@pytest.mark.usefixtures("no_charts")
def test_the_report_of_a_run_lies_in_its_folder(tmp_path: Path) -> None:
    run = write_sample(tmp_path / "run")
    code, said = call(run)
    path = run / "report.html"
    assert (code, said) == (0, f"report: {path}\n")
    assert (
        parsed(path.read_text())
        .all("h1")[0]
        .text.startswith("The accuracy of the global model is ")
    )
    assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.slow
def test_several_runs_make_one_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = write_sample(tmp_path / "run"), write_fedavg(tmp_path / "fedavg", 0.9)
    monkeypatch.chdir(tmp_path)
    assert call(*runs) == (0, f"report: {tmp_path / 'report.html'}\n")
    assert call(*runs, "--out", "both.html") == (0, f"report: {tmp_path / 'both.html'}\n")
    assert (tmp_path / "both.html").read_bytes() == (tmp_path / "report.html").read_bytes()


@pytest.mark.usefixtures("no_charts")
def test_runs_that_ended_before_their_first_round_are_skipped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As ``flwr-gossip report runs/*`` meets them: killed while it waited for nodes, or failed."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "a-killed").mkdir()
    failed = replace(sample_config(), status="failed", error="no node is left")
    write_sample(tmp_path / "b-failed", failed, [EndRow(0, 1.5, "failed", "no node is left")])
    good = write_sample(tmp_path / "c-good")
    code, said = call("a-killed", "b-failed", "c-good")
    skipped = "skipped, since no round was finished there: a-killed and b-failed"
    assert (code, sorted(said.splitlines())) == (
        0,
        [f"report: {tmp_path / 'report.html'}", skipped],
    )
    assert page(read_all([good])) == (tmp_path / "report.html").read_text()
    code, said = call("a-killed")
    assert (code, "has no config.json" in said) == (2, True)
    assert call("b-failed")[0] == 0


@pytest.mark.slow
def test_charts_can_be_saved_as_pictures(tmp_path: Path) -> None:
    run = write_hostile(tmp_path / "run")
    code, said = call(run, "--png", tmp_path / "png")
    files = sorted((tmp_path / "png").iterdir())
    assert code == 0 and said.splitlines()[-1] == f"{len(files)} pictures: {tmp_path / 'png'}"
    assert [file.name for file in files][:2] == ["metric0-bytes.png", "metric0-round.png"]
    assert all(imread(file).std() > 0.03 for file in files)


def test_what_is_no_run_is_an_error_of_one_line(tmp_path: Path) -> None:
    code, output = call(tmp_path / "nothing")
    assert code == 2 and output.startswith("flwr-gossip report: error: ")
    assert "is not a run folder" in output and output.count("\n") == 1


@pytest.mark.usefixtures("no_charts")
def test_a_page_that_cannot_be_written_is_an_error_of_one_line(tmp_path: Path) -> None:
    run = write_sample(tmp_path / "run")
    code, output = call(run, "--out", tmp_path / "no" / "page.html")
    assert code == 2 and "page.html cannot be written: No such file or directory." in output


@pytest.mark.slow
def test_a_run_that_is_under_way_has_a_report(tmp_path: Path) -> None:
    run = write_sample(tmp_path / "run")
    metrics = run / "metrics.jsonl"
    lines = metrics.read_text().splitlines(keepends=True)
    metrics.write_text("".join(lines[:7]) + lines[7][:20])
    config = run / "config.json"
    config.write_text(config.read_text().replace('"finished"', '"running"'))
    assert "is still going, or was killed, after round 4 of 12" in page_of(run).words()
