"""Reads the log that pytest has captured."""

import logging


def warnings_in(caplog):
    """Return the messages of the warnings and the errors."""
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
