"""``Context.state`` as bytes: a head in MessagePack, then the data of all arrays. No pickle."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from ...server_free.messages import BUDGET_RECORD, PRIVATE_RECORD

EMPTY = ""
"""The digest of a state without records."""

_LENGTH_BYTES = 8

_Head = dict[str, tuple[Literal["arrays", "metrics", "config"], dict[str, Any]]]
"""Key -> the kind and the values of a record. An array is its dtype, shape, stype and size."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A state in pieces, which share the memory of its arrays."""

    pieces: list[bytes]
    digest: str

    @staticmethod
    def of(state: RecordDict) -> Snapshot:
        """Return the state without the copy of the privacy count, which must never go back."""
        head: _Head = {}
        data: list[bytes] = []
        for key, record in state.items():
            if key.startswith(BUDGET_RECORD):
                continue
            if isinstance(record, ArrayRecord):
                forms = {n: (a.dtype, a.shape, a.stype, len(a.data)) for n, a in record.items()}
                head[key] = ("arrays", forms)
                data += [array.data for array in record.values()]
            else:
                kind: Any = "metrics" if isinstance(record, MetricRecord) else "config"
                head[key] = (kind, dict(record.items()))
        if not head:
            return Snapshot([], EMPTY)
        encoded = msgspec.msgpack.encode(head, enc_hook=as_builtin)
        pieces = [len(encoded).to_bytes(_LENGTH_BYTES, "little"), encoded, *data]
        digest = hashlib.sha256()
        for piece in pieces:
            digest.update(piece)
        return Snapshot(pieces, digest.hexdigest())


def as_builtin(value: Any) -> Any:
    """Return an instance of a subclass, such as numpy's float64, as its built-in type."""
    kinds: tuple[type, ...] = (float, int, str, bytes)
    for kind in kinds:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"a value of {type(value)} cannot be saved")


def read_state(data: memoryview) -> RecordDict:
    """Return the state in the joined pieces; raises ``ValueError`` or ``TypeError``."""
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


def replace_state(state: RecordDict, saved: RecordDict) -> None:
    """Put the ``saved`` records into Flower's ``state``, in place of the present ones.

    The privacy count stays, and so do the initial private layers if none were saved.
    """
    for key in list(state):
        if key in saved or not key.startswith((BUDGET_RECORD, PRIVATE_RECORD)):
            del state[key]
    state.update(saved)
