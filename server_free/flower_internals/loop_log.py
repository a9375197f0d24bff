"""Logging filters for Flower's server loops, such as ``Strategy.start``.

They hide routine lines in simulations, name the site in a logged error reply, and silence the
rounds that a resumed or a stopped run skips.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from threading import get_ident

from flwr_gossip.server_free.support.logs import LOGGER

_SETTINGS = ("summary", "log_strategy_start_info")
"""The functions that log the settings of a strategy."""

_ERROR_REPLY = "Received error in reply from node %d"
_NODE_ID = re.compile(r"node (\d+)")
_ROUND = re.compile(r"\[ROUND (\d+)")
_SUMMARY_FORMATS = ("\t%s", "%s")
_LOOP_FILES = ("strategy.py", "server.py", "default_workflows.py")

# Only known lines are left out, so whatever a later release of Flower adds is shown.
_ROUTINE = re.compile(
    "|".join(
        [
            r"",
            r"\[(INIT|SUMMARY|ROUND [\d/]+)\]",
            r"Starting \S+ strategy:",
            r"(Using|Requesting|Received) initial (global )?parameters .*",
            r"Starting evaluation of initial global parameters",
            r"Evaluation returned no results \(`None`\)",
            r"Initial global evaluation results: None",
            r"configure_\w+: (Sampled|strategy sampled) \d+ (nodes|clients) \(out of \d+\)",
            r"configure_evaluate: no clients selected, skipping evaluation",
            r"aggregate_\w+: [Rr]eceived \d+ results and 0 failures",
            r"\t└──> (Aggregated )?MetricRecord: .*",
            r"Global evaluation",
            r"fit progress: .*",
            r"\w+: .* are clipped by value: .*",
            r"\w+: (central|local) DP noise with .*",
            r"Secure aggregation (commencing|completed)\.",
            r"(Strategy execution|Run) finished .*",
            r"Final results:",
        ]
    ),
    re.DOTALL,
)


def without_routine_lines() -> AbstractContextManager[None]:
    """Hide what Flower logs in every healthy run: settings, steps, metrics and the summary.

    Warnings, errors, the app's own lines, and the failures that Flower logs at INFO level all stay.
    """

    def is_shown(record: logging.LogRecord) -> bool:  # a new filter per block: blocks may nest
        return not _is_routine(record)

    return _filtered(is_shown)


def with_site_names(name_of: Callable[[int], str]) -> AbstractContextManager[None]:
    """Name the site when Flower logs an error reply; ``name_of(node_id)`` is "" if unknown."""

    def rename(record: logging.LogRecord) -> bool:
        if _ERROR_REPLY in str(record.msg):
            text = record.getMessage()
            record.msg = _NODE_ID.sub(lambda match: name_of(int(match[1])) or match[0], text, 1)
            record.args = ()
        return True

    return _filtered(rename)


@contextmanager
def _filtered(is_shown: Callable[[logging.LogRecord], bool]) -> Iterator[None]:
    logger = logging.getLogger(LOGGER)
    logger.addFilter(is_shown)
    try:
        yield
    finally:
        logger.removeFilter(is_shown)


def _is_routine(record: logging.LogRecord) -> bool:
    if record.levelno != logging.INFO or not _is_flowers(record):
        return False
    if record.funcName in _SETTINGS:
        return True
    if record.filename in _LOOP_FILES and record.msg in _SUMMARY_FORMATS:
        return True
    try:
        return bool(_ROUTINE.fullmatch(record.getMessage()))
    except (TypeError, ValueError):  # a bad format: the handler logs it, but a filter would raise
        return False


def _is_flowers(record: logging.LogRecord) -> bool:
    return record.pathname.startswith(sys.modules["flwr"].__path__[0] + os.sep)


class QuietRounds:
    """Hides Flower's INFO lines about the rounds up to ``last``, in the calling thread.

    A loop logs a round's header before it calls the strategy, so the next round's header ends the
    silence.
    """

    def __init__(self, last: int) -> None:
        self._last = last
        self._thread: int | None = None

    def begin(self) -> None:
        """Begin the silence, unless there is no earlier round."""
        if self._last:
            self._thread = get_ident()
            logging.getLogger(LOGGER).addFilter(self)

    def end(self) -> None:
        """End the silence, if it still lasts."""
        logging.getLogger(LOGGER).removeFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether a line is logged."""
        is_from_loop = record.thread == self._thread and _is_flowers(record)
        if not is_from_loop or record.levelno != logging.INFO:
            return True
        if record.getMessage().startswith((f"[ROUND {self._last + 1}", "[SUMMARY]")):
            self._thread = None  # removing a filter is unsafe while the logger iterates over them
        return self._thread is None


class EmptyRounds:
    """Hides Flower's INFO lines about the rounds after an early end, in the calling thread.

    The old API's loops cannot be left, so they go on without clients. Their summary then gets the
    number of rounds that were trained. ``last`` returns that number, or None without an early end.
    """

    def __init__(self, last: Callable[[], int | None]) -> None:
        self._last = last
        self._thread = get_ident()
        self._round = 0

    def begin(self) -> None:
        """Begin to filter, ahead of any filter that hides the rounds' headers."""
        logger = logging.getLogger(LOGGER)
        logger.filters = [self, *logger.filters]

    def end(self) -> None:
        """Stop filtering. The list is replaced, since the logger may be iterating over it."""
        logger = logging.getLogger(LOGGER)
        logger.filters = [other for other in logger.filters if other is not self]

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether a line is logged."""
        if record.thread != self._thread or record.levelno != logging.INFO:
            return True
        if not _is_flowers(record):
            return True
        text, last = str(record.msg), self._last()
        if text.startswith("[ROUND") and (header := _ROUND.match(record.getMessage())):
            self._round = int(header[1])
        elif text == "[SUMMARY]":
            self._round = 0
        elif text.startswith("Run finished %s") and isinstance(record.args, tuple):
            record.args = record.args if last is None else (last, *record.args[1:])
            self.end()
        return last is None or self._round <= last
