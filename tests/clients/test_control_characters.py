"""Nothing that a site sent reaches the terminal as a control character."""

from __future__ import annotations

import io
import logging
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from flwr_gossip.server_free.peers.server.store import _read_or_skip
from flwr_gossip.server_free.runs.display import run_display
from flwr_gossip.server_free.runs.rows import EndRow, EvaluationRow, RoundRow, SegmentRow
from flwr_gossip.server_free.runs.saved_models import ModelInfo, write_model
from flwr_gossip.server_free.support.logs import log, printable
from flwr_gossip.tools.cli.app import app
from support.run_samples import sample_config, write_sample

SENT = "\x1b]0;title\x07\x9b2J\r\N{RIGHT-TO-LEFT OVERRIDE}"
SHOWN = r"\x1b]0;title\x07\x9b2J\r\u202e"
CONFIG = replace(sample_config(), strategy={"name": SENT})
ROWS = [
    RoundRow(1, 1.0, {f"loss{SENT}": 1.0}),
    EvaluationRow(1, 1.0, {f"acc{SENT}": 0.5}),
    SegmentRow(1, 1, 1.0, 7, missing={7: SENT}, epsilon={SENT: {0: 1.0}}, simulated_seconds=75.0),
    EndRow(1, 1.0, "failed", f"{SENT}\nFinished."),
]


def test_text_in_any_language_is_kept() -> None:
    text = "Zürich\N{NO-BREAK SPACE}東京\N{IDEOGRAPHIC SPACE}C:\\runs"
    assert printable(text) == text


def test_watch(tmp_path: Path) -> None:
    folder = write_sample(tmp_path / "run", CONFIG, ROWS)
    lines = CliRunner().invoke(app, ["watch", str(folder)]).stdout.split("\n")
    assert all(map(str.isprintable, lines)) and "Finished." not in lines
    assert "".join(lines).count(SHOWN) == 5
    assert "simulated time: 1 min 15 s, real time: 1 s" in lines[1]


@pytest.mark.slow
def test_the_live_display() -> None:
    file = io.StringIO()
    with run_display(CONFIG, True, file) as show:
        show(ROWS)
    assert r"\x1b]0;" in file.getvalue()
    assert not set(file.getvalue()) & set("\x9b\N{RIGHT-TO-LEFT OVERRIDE}")


def test_models(tmp_path: Path) -> None:
    info = ModelInfo(SENT, SENT, 1, SENT, {SENT: 1.0})
    write_model(tmp_path / "\x9b2J.safetensors", {"w": np.ones(1)}, info.to_metadata())
    first, second, _ = CliRunner().invoke(app, ["models", str(tmp_path)]).stdout.split("\n")
    assert first.isprintable() and second.endswith(rf"\x9b2J.safetensors: {SHOWN} 1")


def test_errors(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["watch", str(tmp_path / SENT)])
    assert result.exit_code == 2 and SHOWN in result.stderr


def test_the_log_keeps_only_the_lines_of_a_traceback(caplog: pytest.LogCaptureFixture) -> None:
    log(logging.WARNING, "node %d: %s", 1, f"{SENT}\n\t100 %s")
    assert caplog.messages == [f"node 1: {SHOWN}\n\t100 %s"]


def test_the_store_of_a_peer(caplog: pytest.LogCaptureFixture) -> None:
    def read(path: Path) -> None:
        raise ValueError(SENT)

    _read_or_skip(read, Path("model"))
    assert caplog.messages == [f"store: model is skipped: {SHOWN}"]
