"""Logging: text from other machines stays on one line, and floods are limited."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from types import SimpleNamespace

import pytest

from flwr_gossip.server_free.support import logs
from flwr_gossip.server_free.support.escapes import escaped_logs
from flwr_gossip.server_free.support.logs import RateLimitedLog, node_list, sanitize, time_text


def test_lines_above_the_rate_limit_are_dropped_and_counted(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = [0.0]
    monkeypatch.setattr(logs, "LINES", 2)
    monkeypatch.setattr(logs, "time", SimpleNamespace(monotonic=lambda: now[0]))
    log = RateLimitedLog()
    logger = logging.getLogger("flwr")
    logger.addHandler(caplog.handler)
    try:
        for number in range(10):
            log.warning(f"line {number}")
        now[0] = 60.0
        log.warning("later")
        log.warning("last")
    finally:
        logger.removeHandler(caplog.handler)
    messages = list(dict.fromkeys(caplog.messages))
    left_out = "later (8 lines like this were dropped before)"
    assert messages == ["line 0", "line 1", left_out, "last"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("mnist", "mnist"),
        ("", "''"),
        ("a\nINFO: forged", r"'a\nINFO: forged'"),
        ("\x1b[2J", r"'\x1b[2J'"),
        ("x" * 100, "x" * 64 + "..."),
    ],
)
def test_text_from_others_becomes_one_short_line(text: str, expected: str) -> None:
    assert sanitize(text) == expected


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ([3], "node 3"),
        ([1, 0], "nodes 0 and 1"),
        (range(8), "nodes 0 to 7"),
        ([0, 2, *range(5, 10)], "nodes 0, 2 and 5 to 9"),
        (range(0, 40, 2), "nodes 0, 2, 4, 6, 8, 10, 12, 14 and 12 others"),
    ],
)
def test_node_lists_are_short(nodes: Iterable[int], expected: str) -> None:
    assert node_list(nodes) == expected


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0, "0 s"),
        (1e-9, "0 s"),
        (0.254, "0.25 s"),
        (6.83, "6.8 s"),
        (9.96, "10 s"),
        (23.4, "23 s"),
        (59.6, "1 min"),
        (349, "5 min 49 s"),
        (3599.7, "1 h"),
        (7810, "2 h 10 min"),
        (7190, "2 h"),
        (144_000, "40 h"),
        (172_790, "2 d"),
        (273_600, "3 d 4 h"),
        (float("inf"), "?"),
        (float("nan"), "?"),
    ],
)
def test_a_duration_has_at_most_two_units(seconds: float, text: str) -> None:
    assert time_text(seconds) == text


def test_a_traceback_cannot_control_the_terminal(caplog: pytest.LogCaptureFixture) -> None:
    with escaped_logs():
        logging.getLogger("app").error("failed", exc_info=ValueError("theirs\x1b[2J"))
    assert "theirs" in caplog.text and "\x1b" not in caplog.text


def test_a_wrong_format_does_not_raise_where_it_is_logged() -> None:
    with escaped_logs():
        record = logging.getLogger("app").makeRecord(
            "app", logging.ERROR, "", 0, "%d", ("a",), None
        )
    assert record.args == ("a",)
