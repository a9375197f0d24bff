"""``Context.state`` as bytes, without pickle."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from itertools import groupby
from typing import Any, Literal

import msgspec
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from ....clients.exchange.bases import checksum
from ....server_free.messages import BUDGET_RECORD

LARGE_BYTES = 1 << 20

_LENGTH_BYTES = 8

_Head = dict[str, tuple[Literal["arrays", "metrics", "config"], dict[str, Any]]]
"""Key -> the kind and the values of a record. An array is its dtype, shape, stype and size."""


@dataclass(frozen=True, slots=True)
class Portion:
    """Consecutive records of a state, in pieces that share the memory of their arrays."""

    pieces: list[bytes]
    digest: str

    @staticmethod
    def of(records: Mapping[str, Any]) -> Portion:
        """Return a head in MessagePack, then the data of all arrays."""
        head: _Head = {}
        data: list[bytes] = []
        for key, record in records.items():
            if isinstance(record, ArrayRecord):
                forms = {n: (a.dtype, a.shape, a.stype, len(a.data)) for n, a in record.items()}
                head[key] = ("arrays", forms)
                data += [array.data for array in record.values()]
            else:
                kind: Any = "metrics" if isinstance(record, MetricRecord) else "config"
                head[key] = (kind, dict(record.items()))
        encoded = msgspec.msgpack.encode(head, enc_hook=as_builtin)
        pieces = [len(encoded).to_bytes(_LENGTH_BYTES, "little"), encoded, *data]
        return Portion(pieces, checksum(pieces).hex())


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state. Each large record is a portion of its own, so that it is saved only if it changes.

    Apps keep their whole dataset in the state, beside an optimizer that changes in each round.
    """

    portions: list[Portion]

    @staticmethod
    def of(state: RecordDict) -> Snapshot:
        """Return the state without the copy of the privacy count, which must never go back."""
        records = [(key, one) for key, one in state.items() if not key.startswith(BUDGET_RECORD)]
        groups = groupby(records, lambda pair: pair[0] if _is_large(pair[1]) else None)
        return Snapshot([Portion.of(dict(group)) for _, group in groups])

    @property
    def digest(self) -> str:
        """Tells whether the state has changed."""
        return "".join(one.digest for one in self.portions)


def _is_large(record: object) -> bool:
    arrays = record.values() if isinstance(record, ArrayRecord) else ()
    return sum(len(array.data) for array in arrays) >= LARGE_BYTES


def as_builtin(value: Any) -> Any:
    """Return an instance of a subclass, such as numpy's float64, as its built-in type."""
    kinds: tuple[type, ...] = (float, int, str, bytes)
    for kind in kinds:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"a value of {type(value)} cannot be saved")


def read_records(data: memoryview) -> RecordDict:
    """Return the records of a portion; raises ``ValueError`` or ``TypeError``."""
    start = _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")
    head = msgspec.msgpack.decode(data[_LENGTH_BYTES:start], type=_Head)
    state = RecordDict()
    for key, (kind, values) in head.items():
        if kind == "arrays":
            arrays = ArrayRecord()
            for name, (dtype, shape, stype, size) in values.items():
                arrays[name] = Array(dtype, tuple(shape), stype, bytes(data[start : start + size]))
                start += size
            state[key] = arrays
        else:
            state[key] = MetricRecord(values) if kind == "metrics" else ConfigRecord(values)
    if start != len(data):
        raise ValueError(f"it has {len(data)} bytes, but its head announces {start}")
    return state
