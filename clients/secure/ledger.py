"""Remembers, for each model, the members with whom this node has summed what came from it.

Two trainings from one model give nearly the same update. Two sums of them, with and without a node,
would show that node's. So a node joins readable sums from one model with one set of members only.

The ledger is in the own peer, like the account of a privacy budget. It outlasts the client and a
resumed run, and with ``--store`` the peer. It recognizes a model by its exact bits.
"""

from __future__ import annotations

from dataclasses import dataclass

import msgspec
import numpy as np

from ...server_free.arrays.models import metadata_of, with_metadata
from ...server_free.errors import PeerError
from ...server_free.migrations.formats import SUM_LEDGER
from ...server_free.peers.client.connect import PeerClient
from ...server_free.peers.types import FetchTimeouts, Kind, Missing, ModelId

_KEY_BYTES = 12
_SLOT = 1  # the privacy budget has slot 0

_Stored = list[tuple[frozenset[int], bytes]]
"""Each set of members, with the keys of its models one after another."""


@dataclass(slots=True)
class Ledger:
    """The ledger of the node of ``link``; ``key`` is a digest of the model and the kind of sum."""

    link: PeerClient
    _members: dict[bytes, frozenset[int]] | None = None

    def members(self, key: bytes) -> frozenset[int] | None:
        """Return the members of the sums from a model that may be readable, if there are any."""
        return self._load().get(key[:_KEY_BYTES])

    def note(self, key: bytes, members: frozenset[int] | None) -> None:
        """Store the members for a model, or with None that none of its sums is readable."""
        if members == self.members(key):
            return
        entries = self._load()
        if members is None:
            del entries[key[:_KEY_BYTES]]
        else:
            entries[key[:_KEY_BYTES]] = members
        by_members: dict[frozenset[int], list[bytes]] = {}
        for one, nodes in entries.items():
            by_members.setdefault(nodes, []).append(one)
        stored = [(sorted(nodes), b"".join(keys)) for nodes, keys in by_members.items()]
        data = {"data": np.frombuffer(msgspec.msgpack.encode(stored), np.uint8)}
        self.link.publish(self._id, with_metadata(data, format=str(SUM_LEDGER.number)), ())

    @property
    def _id(self) -> ModelId:
        return ModelId(0, _SLOT, self.link.context.node, Kind.ACCOUNT)

    def _load(self) -> dict[bytes, frozenset[int]]:
        if self._members is None:
            self._members = {
                keys[start : start + _KEY_BYTES]: nodes
                for nodes, keys in self._read()
                for start in range(0, len(keys), _KEY_BYTES)
            }
        return self._members

    def _read(self) -> _Stored:
        where = f"the ledger of node {self.link.context.node}'s secure sums"
        (found,) = self.link.fetch([self._id], FetchTimeouts())
        if isinstance(found, Missing):
            if found.kind == "dropped":  # the peer answers, and has none
                return []
            raise PeerError(f"{where} cannot be read: {found.reason}")
        found = SUM_LEDGER.upgrade(found, metadata_of(found).get("format"), where)
        try:
            return msgspec.msgpack.decode(found["data"].tobytes(), type=_Stored)
        except (KeyError, msgspec.MsgspecError) as error:
            raise PeerError(f"{where} is damaged: {error}. Start a new run.") from None
