"""Guards against log injection by escaping control characters in other code's log records.

Flower's strategies, for example, log clients' errors and metrics verbatim, so a client could send
escape sequences to the terminal. This package's own log lines are already escaped.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from .logs import is_from_packages, printable

_COLOUR = re.compile(r"(\x1b\[[0-9;]*m)")


@contextmanager
def escaped_logs() -> Iterator[None]:
    """Write control characters as escapes in the records of all loggers, during the block.

    Line breaks and tabs stay, and so do the colours in the app's own format strings.
    """
    factory = logging.getLogRecordFactory()

    def make_escaped(*args: Any, **kwargs: Any) -> logging.LogRecord:
        return _escape_record(factory(*args, **kwargs))

    logging.setLogRecordFactory(make_escaped)
    try:
        yield
    finally:
        logging.setLogRecordFactory(factory)


def _escape_record(record: logging.LogRecord) -> logging.LogRecord:
    """Escape a record in place. A harmless record keeps its arguments, which filters may read."""
    if record.exc_info:  # a formatter takes this text instead of making its own
        traceback = logging.Formatter().formatException(record.exc_info)
        if (safe := printable(traceback, "\n\t")) != traceback:
            record.exc_text = safe
    try:
        text = record.getMessage()
    except Exception:  # let the handler report it; raising here would reach the caller
        return record
    is_apps_format = isinstance(record.msg, str) and not is_from_packages(record)
    colours = _COLOUR.findall(record.msg) if is_apps_format else []
    parts = (part if part in colours else printable(part, "\n\t") for part in _COLOUR.split(text))
    if (safe := "".join(parts)) != text:
        record.msg, record.args = safe, ()
    return record
