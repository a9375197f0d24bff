"""Logging through Flower's logger, with rate limits, and helpers to format log lines.

The logger is looked up by name: Flower's handlers and levels apply, but Flower is not imported.
"""

from __future__ import annotations

import logging
import math
import re
import threading
import time
from collections.abc import Iterable, Sequence
from itertools import groupby

from .names import current_names, node_name, with_names

LOGGER = "flwr"
LINES, PER_S = 20, 60.0
WAIT_S = 30.0
BYTES_PER_MBIT = 125_000
DEADLINE_ADVICE = "Let all sites end their local update after the same time; see docs/go-faster.md."
"""The remedy for a site that trains slowly. It does nothing for a slow link."""
_MAX_RANGES = 8
_PACKAGE_PATH = re.compile(r"[/\\]flwr(_gossip)?[/\\]")
# Also the marks that reverse the direction of text, and surrogates, which cannot be encoded.
_CONTROL = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)


def printable(text: object, keep: str = "") -> str:
    """Return text that is safe for a terminal: control characters are written as escapes.

    ``keep`` lists the characters to leave unescaped, such as the line breaks of a traceback.
    """
    return _CONTROL.sub(lambda c: c[0] if c[0] in keep else ascii(c[0])[1:-1], str(text))


def without_colour(text: str) -> str:
    """Strip the ANSI colour codes from a program's output."""
    return re.sub(r"\x1b\[[0-9;]*m", "", text)


def log(level: int, text: str, *args: object, exc_info: BaseException | None = None) -> None:
    """Write to Flower's log, as in ``log(logging.INFO, "%d nodes", 8)``; see :func:`printable`."""
    logger = logging.getLogger(LOGGER)
    if logger.isEnabledFor(level):
        line = printable(with_names(text % args if args else text), "\n\t")
        logger.log(level, line, exc_info=exc_info, stacklevel=2)


def is_from_packages(record: logging.LogRecord) -> bool:
    """Return True for a line that Flower or this package has logged, and not the user's code."""
    return bool(_PACKAGE_PATH.search(record.pathname))


def warn_once(
    logged: set[str], topic: str, text: str, *args: object, level: int = logging.WARNING
) -> None:
    """Log a line unless its ``topic`` is in ``logged``, and add the topic to that set."""
    if topic not in logged:
        logged.add(topic)
        log(level, text, *args)


def sanitize(text: str, max_chars: int = 64) -> str:
    """Return text from another machine as one printable line, truncated after ``max_chars``."""
    short = text if len(text) <= max_chars else f"{text[:max_chars]}..."
    return short if short.isprintable() and short else ascii(short)


def format_list(names: Sequence[str], max_names: int = 5) -> str:
    """Return "a, b and c", or "a, b and 7 others"."""
    parts = list(names)
    if len(names) > max_names + 1:
        parts[max_names:] = [f"{len(names) - max_names:,} others"]
    return " and ".join([", ".join(parts[:-1]), parts[-1]] if len(parts) > 1 else parts)


def rounds_text(first: int, last: int) -> str:
    """Return "round 3" or "rounds 3 to 7"."""
    return f"rounds {first} to {last}" if last > first else f"round {first}"


def node_list(nodes: Iterable[int]) -> str:
    """Return nodes as text: "berlin and oslo", or else "node 3" or "nodes 0, 2 and 5 to 9"."""
    if current_names():
        return format_list([node_name(node) for node in sorted(set(nodes))], _MAX_RANGES)
    return numbered("node", nodes)


def numbered(noun: str, numbers: Iterable[int]) -> str:
    """Return a text such as "rounds 0, 2 and 5 to 9", with consecutive numbers as ranges."""
    indices = sorted(set(numbers))
    texts: list[str] = []
    for _, group in groupby(enumerate(indices), lambda pair: pair[1] - pair[0]):
        run = [node for _, node in group]
        texts += [f"{run[0]} to {run[-1]}"] if len(run) > 2 else map(str, run)
    return f"{noun}{'s' if len(indices) > 1 else ''} {format_list(texts, _MAX_RANGES)}"


def format_count(count: int | str, noun: str) -> str:
    """Return "1 node" or "8 nodes"; the count may be a number that is formatted already."""
    return f"{count} {noun}{'' if str(count) == '1' else 's'}"


def time_text(seconds: float) -> str:
    """Return a duration as every log, command and report writes it; "?" if it is not finite.

    Examples are "0.25 s", "6.8 s", "23 s", "5 min 49 s", "5 min", "2 h 10 min" and "3 d 4 h".
    """
    if not math.isfinite(seconds):
        return "?"
    if seconds < 9.95:
        return f"{round(seconds, 4):.2g} s"
    # Each step rounds before it compares, or 3599.7 s would become "59 min 60 s".
    if round(seconds) < 60:
        return f"{round(seconds)} s"
    if round(seconds) < 3600:
        return _two_units(round(seconds), 60, "min", "s")
    if round(seconds / 60) < 48 * 60:
        return _two_units(round(seconds / 60), 60, "h", "min")
    return _two_units(round(seconds / 3600), 24, "d", "h")


def _two_units(count: int, per_large: int, large: str, small: str) -> str:
    num_large, num_small = divmod(count, per_large)
    return f"{num_large:,} {large} {num_small} {small}" if num_small else f"{num_large:,} {large}"


def size_text(count: float) -> str:
    """Return a number of bytes with a suitable unit, such as ``"1.5 MB"``."""
    units = ("B", "kB", "MB", "GB", "TB", "PB")
    exponent = 0
    while count >= 999.5 and exponent < len(units) - 1:
        count /= 1000
        exponent += 1
    return f"{count:.3g} {units[exponent]}"


class WaitLog:
    """Logs a long wait: after 30 seconds, and again whenever its duration has doubled.

    Parameters
    ----------
    expected_s : float (default: 0.0)
        Usual duration of the wait in seconds; the 30 seconds start after it.
    """

    def __init__(self, expected_s: float = 0.0) -> None:
        self._expected_s = expected_s
        self.restart()

    def restart(self) -> None:
        """Start again from now, after progress was made."""
        self._started_at = time.monotonic()
        self._next_s = self._expected_s + WAIT_S

    def update(self, message: str) -> None:
        """Log ``message``, such as "still waiting for node 3", with the duration, if it is due."""
        waited = time.monotonic() - self._started_at
        if waited >= self._next_s:
            self._next_s = 2 * waited
            log(logging.INFO, "%s after %s", message, time_text(waited))


class RateLimitedLog:
    """Writes at most ``LINES`` warnings in ``PER_S`` seconds; safe to use from several threads.

    Parameters
    ----------
    level : int (default: WARNING)
        The level of its lines. DEBUG is for details of problems that the ServerApp summarizes.
    """

    def __init__(self, level: int = logging.WARNING) -> None:
        self._level = level
        self._window_start = time.monotonic()
        self._written = 0
        self._num_dropped = 0
        self._lock = threading.Lock()

    def warning(self, text: str) -> None:
        """Log ``text`` unless the limit is reached; the next line counts the dropped ones."""
        with self._lock:
            now = time.monotonic()
            if now - self._window_start >= PER_S:
                self._window_start, self._written = now, 0
            if self._written >= LINES:
                self._num_dropped += 1
                return
            self._written += 1
            if self._num_dropped:
                text = f"{text} ({self._num_dropped} lines like this were dropped before)"
                self._num_dropped = 0
        log(self._level, "%s", text)
