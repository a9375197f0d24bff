"""``flwr-gossip watch`` follows a run in another process; ``report`` finds the newest run too."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import datetime, timedelta
from pathlib import Path

import pytest
from typer.testing import CliRunner

from flwr_gossip.server_free.runs.reader import CONFIG, METRICS, RunConfig
from flwr_gossip.server_free.runs.rows import EndRow, Row
from flwr_gossip.server_free.runs.writer import RunFolder, RunWriter
from flwr_gossip.tools.cli.app import app
from support.run_samples import sample_config, sample_rows, write_sample, write_simulated

# A shell lets programs in the background ignore Ctrl-C, and the tests may be one.
PROGRAM = """
import signal
signal.signal(signal.SIGINT, signal.default_int_handler)
from flwr_gossip.tools.cli.app import app
app()
"""
COMMAND = [sys.executable, "-c", PROGRAM, "watch"]
WRITER = """
import sys, time
from pathlib import Path
from flwr_gossip.server_free.runs.writer import RunFolder, RunWriter
from flwr_gossip.server_free.runs.reader import read_run
source, target = map(Path, sys.argv[1:])
folder = RunFolder(target)
RunWriter(folder.path, read_run(source).config).write(read_run(source).rounds[:5])
print("ready", flush=True)
time.sleep(100)
"""


def running() -> RunConfig:
    return replace(sample_config(), status="running", ended=None)


@contextmanager
def watching(folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Watch a folder in another process, without a terminal."""
    process = subprocess.Popen([*COMMAND, str(folder)], stdout=subprocess.PIPE, text=True)
    try:
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.mark.slow
def test_a_run_is_followed_until_it_ends(tmp_path: Path) -> None:
    folder, config = RunFolder(tmp_path / "run"), running()
    writer = RunWriter(folder.path, config)
    rows: list[Row] = list(sample_rows(config))
    writer.write(rows[:4])
    with watching(folder.path) as process:
        assert process.stdout is not None
        place, _, age = process.stdout.readline().partition(", started ")
        assert place == str(folder.path) and re.fullmatch(r"\d+ d( \d+ h)? ago\n", age)
        first = process.stdout.readline()
        assert first.startswith("round 3/12, active: 4 of 8 nodes, train loss: 1.42,")
        writer.write(rows[4:-1])
        second = process.stdout.readline()
        assert "round 12/12" in second and "accuracy: mean" in second and "worst" in second
        assert "1 absent" in second and "consensus distance" in second
        writer.end(EndRow(12, 7.0, "finished"), config.plan_json)
        rest, _ = process.communicate(timeout=250)
    folder.release()
    assert rest.splitlines()[-1] == "Finished." and process.returncode == 0


@pytest.mark.slow
def test_a_killed_run_ends_the_watching_with_code_1(tmp_path: Path) -> None:
    source, target = write_sample(tmp_path / "source", running()), tmp_path / "run"
    writer = subprocess.Popen(
        [sys.executable, "-c", WRITER, str(source), str(target)], stdout=subprocess.PIPE
    )
    try:
        assert writer.stdout is not None and writer.stdout.readline() == b"ready\n"
        with watching(target) as process:
            assert process.stdout is not None
            assert process.stdout.readline() and "round 5/12" in process.stdout.readline()
            writer.kill()
            rest, _ = process.communicate(timeout=250)
    finally:
        writer.kill()
        writer.communicate()
    assert "stopped unexpectedly" in rest and process.returncode == 1


@pytest.mark.slow
def test_ctrl_c_leaves_the_run_alone(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    writer = RunWriter(folder.path, running())
    writer.write(list(sample_rows(running()))[:4])
    with watching(folder.path) as process:
        assert process.stdout is not None
        assert process.stdout.readline() and process.stdout.readline()
        process.send_signal(signal.SIGINT)
        rest, _ = process.communicate(timeout=250)
    assert "the run continues" in rest and process.returncode == 0
    writer.end(EndRow(12, 7.0, "finished"), running().plan_json)
    folder.release()


@pytest.mark.slow
def test_a_terminal_shows_a_table(tmp_path: Path) -> None:
    folder = write_sample(tmp_path / "run")
    own, theirs = pty.openpty()
    seen: list[bytes] = []

    def read() -> None:
        with open(own, "rb", buffering=0) as file:
            try:
                while part := file.read(4096):
                    seen.append(part)
            except OSError:  # on Linux: the other end is closed
                return

    reader = threading.Thread(target=read)
    reader.start()
    environment = {**os.environ, "TERM": "xterm", "COLUMNS": "100"}
    done = subprocess.run(
        [*COMMAND, str(folder)], stdout=theirs, timeout=250, check=False, env=environment
    )
    os.close(theirs)
    reader.join(250)
    text = b"".join(seen).decode()
    assert done.returncode == 0
    assert "Teleportation" in text and "round 12 of 12" in text and "━" in text
    for what in ("active", "train loss", "accuracy", "consensus distance", "bytes", "time"):
        assert what in text


@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.slow
def test_without_a_folder_the_next_run_is_awaited(is_first: bool, tmp_path: Path) -> None:
    if not is_first:
        write_sample(tmp_path / "old")
    command, environment = COMMAND, {**os.environ, "FLWR_GOSSIP_RUNS": str(tmp_path)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        assert is_first or f"has ended: {tmp_path / 'old'}" in process.stdout.readline()
        assert process.stdout.readline() == f"Waiting for a new run in {tmp_path}\n"
        write_simulated(tmp_path / "new")
        rest, _ = process.communicate(timeout=250)
    place, line, end = rest.splitlines()
    assert place.startswith(f"{tmp_path / 'new'}, started")
    assert line.startswith("round 12/12") and end == "Finished."


@pytest.mark.slow
def test_without_a_folder_an_active_run_is_watched(tmp_path: Path) -> None:
    folder = RunFolder(tmp_path / "run")
    writer = RunWriter(folder.path, running())
    environment = {**os.environ, "FLWR_GOSSIP_RUNS": str(tmp_path)}
    with subprocess.Popen(COMMAND, stdout=subprocess.PIPE, text=True, env=environment) as process:
        assert process.stdout is not None
        assert process.stdout.readline().startswith(f"{folder.path}, started")
        writer.end(EndRow(12, 7.0, "finished"), running().plan_json)
        folder.release()
        assert process.communicate(timeout=250)[0].endswith("Finished.\n")


@pytest.mark.usefixtures("no_charts")
def test_a_report_without_a_folder_is_about_the_newest_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    older, newer = write_sample(tmp_path / "b"), write_simulated(tmp_path / "a")
    for file in older.iterdir():
        os.utime(file, (1, 1))
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", lambda page: opened.append(page) or True)
    done = CliRunner().invoke(app, ["report", "--open"])
    answer = "Teleportation reaches 85.0 % accuracy (global model) in 3.6 s of simulated time."
    first, warning, *advice, last = done.output.splitlines()
    assert (done.exit_code, first, last) == (0, answer, f"report: {newer / 'report.html'}")
    assert "the time to collect the global model is unknown" in warning
    assert advice[0].startswith("To see if the app is faster")
    assert opened == [(newer / "report.html").as_uri()]
    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path / "none"))
    done = CliRunner().invoke(app, ["report"])
    assert done.exit_code == 2 and "error: there is no run under" in done.stderr


def test_a_failed_run_says_why(tmp_path: Path) -> None:
    folder = write_sample(tmp_path / "run", rows=[EndRow(3, 1.0, "failed", "NoNodesLeft: none")])
    done = CliRunner().invoke(app, ["watch", str(folder)])
    assert done.exit_code == 1 and done.stdout.endswith("Failed: NoNodesLeft: none\n")


def test_a_folder_without_a_run_is_an_error_of_one_line(tmp_path: Path) -> None:
    done = CliRunner().invoke(app, ["watch", str(tmp_path)])
    assert done.exit_code == 2 and done.stderr.count("\n") == 1
    assert done.stderr.startswith("flwr-gossip watch: error: ") and CONFIG in done.stderr


@pytest.mark.slow
def test_in_a_terminal_long_errors_break_between_words(tmp_path: Path) -> None:
    own, theirs = pty.openpty()
    environment = {**os.environ, "COLUMNS": "50"}
    command = [*COMMAND, str(tmp_path)]
    done = subprocess.run(command, stderr=theirs, timeout=250, check=False, env=environment)
    os.close(theirs)
    lines = os.read(own, 4096).decode().splitlines()
    os.close(own)
    assert done.returncode == 2 and len(lines) > 3
    assert all(len(line) <= 50 or str(tmp_path) in line for line in lines)
    assert "is not a run folder: it has no config.json" in " ".join(lines)


@pytest.mark.parametrize("started", ["", "yesterday", "2027-13-01T00:00:00+00:00"])
def test_a_run_with_an_unknown_start_is_shown(
    started: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = write_started_at(tmp_path / "run", started)
    named = CliRunner().invoke(app, ["watch", str(folder)])
    assert named.exit_code == 0
    assert named.output.startswith(f"{folder}, started at an unknown time\n")
    assert named.output.endswith("Finished.\n")

    monkeypatch.setenv("FLWR_GOSSIP_RUNS", str(tmp_path))
    with monkeypatch.context() as patches:  # the next run appears while the command waits for it
        patches.setattr(time, "sleep", lambda _: write_started_at(tmp_path / "next", started))
        os.utime(folder / CONFIG, (0, 0))
        os.utime(folder / METRICS, (0, 0))
        newest = CliRunner().invoke(app, ["watch"])
    assert newest.exit_code == 0
    assert f"The last run started at an unknown time and has ended: {folder}" in newest.output


def test_a_start_without_a_time_zone_is_local_time(tmp_path: Path) -> None:
    started = datetime.now().replace(microsecond=0) - timedelta(days=3, minutes=90)
    folder = write_started_at(tmp_path / "run", started.isoformat())
    assert ", started 3 d" in CliRunner().invoke(app, ["watch", str(folder)]).output


def write_started_at(folder: Path, started: str) -> Path:
    config_file = write_sample(folder) / CONFIG
    config_file.write_text(json.dumps(json.loads(config_file.read_text()) | {"started": started}))
    return folder
