"""Keeps control characters out of the lines that other code logs, such as Flower's strategies.

They quote the errors and metrics of clients as they are. This package's own lines are safe anyway.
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
    make = logging.getLogRecordFactory()

    def make_escaped(*args: Any, **kwargs: Any) -> logging.LogRecord:
        return _escaped(make(*args, **kwargs))

    logging.setLogRecordFactory(make_escaped)
    try:
        yield
    finally:
        logging.setLogRecordFactory(make)


def _escaped(record: logging.LogRecord) -> logging.LogRecord:
    """Return the record. A harmless one keeps its arguments, which filters may read."""
    if record.exc_info:  # a formatter takes this text instead of making its own
        traceback = logging.Formatter().formatException(record.exc_info)
        if (safe := printable(traceback, "\n\t")) != traceback:
            record.exc_text = safe
    try:
        text = record.getMessage()
    except Exception:  # the handler reports it; here it would reach the caller
        return record
    is_apps_format = isinstance(record.msg, str) and not is_from_packages(record)
    colours = _COLOUR.findall(record.msg) if is_apps_format else []
    parts = (part if part in colours else printable(part, "\n\t") for part in _COLOUR.split(text))
    if (safe := "".join(parts)) != text:
        record.msg, record.args = safe, ()
    return record
