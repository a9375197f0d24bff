"""Keeps the rounds that a resumed run only passes through out of the log of Flower's loops."""

from __future__ import annotations

import logging
import os
import sys
from threading import get_ident

from ..support.logs import LOGGER


class QuietRounds:
    """Leaves out Flower's information about the rounds up to ``last``, in the calling thread.

    A loop logs a round's header before it calls the strategy, so that header ends the silence.
    """

    def __init__(self, last: int) -> None:
        self._last = last
        self._folder = sys.modules["flwr"].__path__[0] + os.sep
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
        is_loops = record.thread == self._thread and record.pathname.startswith(self._folder)
        if not is_loops or record.levelno != logging.INFO:
            return True
        if record.getMessage().startswith((f"[ROUND {self._last + 1}", "[SUMMARY]")):
            self._thread = None  # the logger is going through its filters, so this one stays
        return self._thread is None
