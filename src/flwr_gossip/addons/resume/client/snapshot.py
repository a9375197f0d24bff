"""Serializes a client's ``Context.state`` for its checkpoint, without pickle."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from flwr.app import ArrayRecord, RecordDict

from flwr_gossip.server_free.arrays.checksums import checksum
from flwr_gossip.server_free.flower_internals.packed_records import split_records, with_header
from flwr_gossip.server_free.messages import BUDGET_RECORD

LARGE_BYTES = 1 << 20


@dataclass(frozen=True, slots=True)
class Portion:
    """Consecutive records of a state, in pieces that share the memory of their arrays."""

    pieces: list[bytes]
    digest: str

    @staticmethod
    def of(records: Mapping[str, Any]) -> Portion:
        """Return the records in the form of :mod:`.packed_records`."""
        pieces = with_header(*split_records(records))
        return Portion(pieces, checksum(pieces).hex())


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A serialized state. Each large record is its own portion, which is saved only if it changes.

    Apps keep their whole dataset in the state, beside an optimizer that changes in each round.
    """

    portions: list[Portion]

    @staticmethod
    def of(state: RecordDict) -> Snapshot:
        """Serialize the state, except for the privacy count, which must never be rolled back."""
        records = [(key, r) for key, r in state.items() if not key.startswith(BUDGET_RECORD)]
        groups = groupby(records, lambda pair: pair[0] if _is_large(pair[1]) else None)
        return Snapshot([Portion.of(dict(group)) for _, group in groups])

    @property
    def digest(self) -> str:
        """A checksum that shows whether the state has changed."""
        return "".join(portion.digest for portion in self.portions)


def _is_large(record: object) -> bool:
    arrays = record.values() if isinstance(record, ArrayRecord) else ()
    return sum(len(array.data) for array in arrays) >= LARGE_BYTES
