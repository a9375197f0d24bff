"""The store of ``flwr-gossip peer`` and ``supernode`` without ``--store``.

It is a folder under ``gossip/stores`` in Flower's home, whose name is a digest of the command. If
several peers run with the same command, they get numbered folders in the order of their starts.

A peer deletes its outdated trainings itself, but a changed command leaves a store that no peer
opens any more. So a peer that starts applies the same rule to the idle stores beside its own. That
never deletes a checkpoint's models, an account or a key.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from contextlib import closing, suppress
from logging import INFO
from pathlib import Path

from flwr_gossip.server_free.errors import PeerError
from flwr_gossip.server_free.files import FolderInUse, FolderLock, flower_home, private_folder
from flwr_gossip.server_free.support.logs import log

from .store import Store
from .trainings import Trainings

_FIELD = "the default of --store"
_WAIT_S = 300.0
"""How long the peers that start at the same time may take to choose their folders."""


class DefaultStore(Store):
    """The store of the peer with this ``identity``. Its ``folder`` is final once it is open."""

    def __init__(self, identity: Sequence[str | None]) -> None:
        self._name = hashlib.sha256(ascii(list(identity)).encode()).hexdigest()[:16]
        super().__init__(flower_home() / "gossip" / "stores" / self._name)

    def _lock_folder(self) -> FolderLock:
        parent = private_folder(self.folder.parent, _FIELD)
        # One peer at a time, or a peer could find its folder locked only for the cleanup, and
        # take an empty one.
        turn = FolderLock(parent, _WAIT_S)
        try:
            for folder in parent.glob("*/"):
                _delete_outdated(folder)
            return self._lock_first_free(parent)
        finally:
            turn.release()

    def _lock_first_free(self, parent: Path) -> FolderLock:
        self.folder = parent / self._name
        number = 1
        while True:
            try:
                lock = FolderLock(private_folder(self.folder, _FIELD))
            except FolderInUse:
                number += 1
                self.folder = parent / f"{self._name}-{number}"
                continue
            if number > 1:
                log(INFO, "store: a peer with the same command runs, so this uses %s", self.folder)
            return lock


def _delete_outdated(folder: Path) -> None:
    """Delete the outdated trainings of a store, unless it is in use or cannot be read."""
    with suppress(PeerError, ValueError, OSError), closing(Store(folder)) as store:
        Trainings(store, on_close=lambda training: None).restore()
