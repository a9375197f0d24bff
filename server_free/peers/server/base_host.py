"""The transport-independent base class of the gRPC peer and the in-process peer.

A peer host owns a *mailbox*, which stores models by training, and serves them to readers. A
*training* is a run together with the runs that resume it.
"""

from __future__ import annotations

from typing import Self

from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.arrays.serialization import ModelBuffer, encode
from flwr_gossip.server_free.peers.types import INITIAL

from .mailbox import Mailbox


class BaseHost:
    """Base of peer hosts: owns the mailbox, and starts and stops as a context manager."""

    def __init__(self, mailbox: Mailbox) -> None:
        self.mailbox = mailbox

    def open(self, training: str, key: bytes, resumed: int = 0, run_no: int = 0) -> None:
        """Register ``training`` with the 32-byte ``key`` of its run.

        ``resumed`` is the last round of an earlier run that this run continues from, and ``run_no``
        the number of earlier runs; both are 0 for a new training.
        """
        self.mailbox.open(training, key, resumed=resumed, run_no=run_no)

    def put_initial(self, training: str, model: Model) -> None:
        """Store ``model`` as the initial arrays of a registered training."""
        self.mailbox.put(training, INITIAL, self._to_buffer(model))

    def _to_buffer(self, model: Model) -> ModelBuffer:
        """Return ``model`` in the form in which this host stores and serves it."""
        return encode(model)

    def start(self) -> Self:
        """Start serving and return this host."""
        raise NotImplementedError

    def stop(self) -> None:
        """Stop serving; does nothing if the host is not running."""
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self.start()

    def __exit__(self, *exception: object) -> None:
        self.stop()
