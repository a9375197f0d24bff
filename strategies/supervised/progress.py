"""Tells ``flwr-gossip run`` through the log that an attempt has not been in vain."""

from __future__ import annotations

from logging import INFO

from ...server_free.runs.supervised import PROGRESS
from ...server_free.support.logs import log
from ..records.checkpoint import Checkpoint
from ..run.outcome import Outcome


class ProgressLog:
    """Logs one line when a checkpoint has got a new round. It must follow it among the records."""

    def __init__(self, checkpoint: Checkpoint) -> None:
        self._checkpoint = checkpoint
        self._first = checkpoint.round
        self._is_due = checkpoint.is_unattended

    def add(self, outcome: Outcome) -> None:
        """Look at the checkpoint, which has got this outcome."""
        if self._is_due and self._checkpoint.round > self._first:
            self._is_due = False
            log(INFO, "%s", PROGRESS)
