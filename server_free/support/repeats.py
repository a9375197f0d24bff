"""A logging filter that keeps an error that recurs in each round from flooding the log.

A node that fails is named once, and again when it is back. Any other error appears three times, and
then only the 10th, 100th and 1,000th time.

The filter sits on Flower's logger, since Flower's strategies repeat such errors too. Lines that the
user's own code logs are left alone.
"""

from __future__ import annotations

import logging
import re
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from traceback import format_exception_only, walk_tb

from .logs import LOGGER, is_from_packages

MAX_REPEATS = 3
"""A line is logged this often, and then only for the 10th, 100th, 1,000th ... time."""
QUIET_S = 600.0
"""A line's count restarts if the line has not occurred for this long."""
_MAX_KINDS = 1000

_ERROR = re.compile(r"\berror\b")  # Flower logs the error in a reply as INFO
# Rounds, times and sizes differ between repeats. Nodes and lines of code tell errors apart.
_NUMBER = re.compile(r"(\b(?:node|line|reader)s?[ =]\d+(?:(?:,| and| to) \d+)*)|\d+(?:\.\d+)?")


class RepeatFilter(logging.Filter):
    """Suppresses most warnings and errors that differ only in numbers, such as their round."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.Lock()
        self._seen: dict[int, tuple[int, float]] = {}  # fingerprint -> count, last seen at
        self._num_users = 0

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log a record. From its third occurrence on, append the count."""
        is_problem = record.levelno >= logging.WARNING or _ERROR.search(str(record.msg))
        if not (is_problem and is_from_packages(record)):
            return True
        try:
            text = record.getMessage()
        except (TypeError, ValueError):  # let the handler report it, not our caller
            return True
        count = self._count(_fingerprint(text, record))
        if count < MAX_REPEATS:
            return True
        # Beyond the first few, log only if the count is a power of ten.
        if count > MAX_REPEATS and str(count).rstrip("0") != "1":
            return False
        note = f"at least {count:,} times so far; further ones are rarely logged"
        record.msg, record.args = f"{text} ({note})", ()
        return True

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Filter Flower's log in the block. Blocks may overlap; the last one resets the counts."""
        logger = logging.getLogger(LOGGER)
        with self._lock:
            self._num_users += 1
            logger.addFilter(self)
        try:
            yield
        finally:
            with self._lock:
                self._num_users -= 1
                if not self._num_users:
                    logger.removeFilter(self)
                    self._seen.clear()

    def _count(self, kind: int) -> int:
        with self._lock:
            now = time.monotonic()
            count, last = self._seen.pop(kind, (0, now))
            count = 1 if now - last > QUIET_S else count + 1
            self._seen[kind] = count, now
            # Evict the least recent kind, since other machines control parts of these lines.
            if len(self._seen) > _MAX_KINDS:
                del self._seen[next(iter(self._seen))]
            return count


def _fingerprint(text: str, record: logging.LogRecord) -> int:
    """Return a hash that the repeats of a line share. It covers the line's exception too."""
    _, error, traceback = record.exc_info or (None, None, None)
    frames = tuple((frame.f_code.co_filename, line) for frame, line in walk_tb(traceback))
    if error is not None:
        text = f"{text} {format_exception_only(error)}"  # it copes with a __str__ that raises
    return hash((_NUMBER.sub(lambda match: match[1] or "#", text), frames))


without_repeats = RepeatFilter().applied
"""A context manager within which this process logs a recurring error only a few times."""
