"""Serializes Flower's records as a length prefix, a MessagePack header, and the raw array data.

Messages travel in this format, and a node's ``Context.state`` is stored in it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, TypeVar

import msgspec
from flwr.app import Array, ArrayRecord, ConfigRecord, MetricRecord, RecordDict

_LENGTH_BYTES = 8

Head = TypeVar("Head")
Size = Annotated[int, msgspec.Meta(ge=0)]


class _Arrays(msgspec.Struct, tag="arrays", array_like=True):
    arrays: dict[str, tuple[str, tuple[Size, ...], str, Size]]  # dtype, shape, stype, bytes


class _Metrics(msgspec.Struct, tag="metrics", array_like=True):
    values: dict[str, Any]


class _Config(msgspec.Struct, tag="config", array_like=True):
    values: dict[str, Any]


RecordHeads = dict[str, _Arrays | _Metrics | _Config]
"""Key -> a record without the data of its arrays."""


def split_records(records: Mapping[str, Any]) -> tuple[RecordHeads, list[bytes]]:
    """Return the records' headers, and the data of their arrays, which are not copied."""
    headers: RecordHeads = {}
    data = []
    for key, record in records.items():
        if isinstance(record, ArrayRecord):
            arrays = record.items()
            headers[key] = _Arrays({n: (a.dtype, a.shape, a.stype, len(a.data)) for n, a in arrays})
            data += [array.data for array in record.values()]
        else:
            kind = _Metrics if isinstance(record, MetricRecord) else _Config
            headers[key] = kind(dict(record.items()))
    return headers, data


def with_header(header: object, data: list[bytes]) -> list[bytes]:
    """Return the chunks to write, in order: the length prefix, the encoded header, and ``data``."""
    encoded = msgspec.msgpack.encode(header, enc_hook=as_builtin)
    return [len(encoded).to_bytes(_LENGTH_BYTES, "little"), encoded, *data]


def as_builtin(value: Any) -> Any:
    """Return an instance of a subclass, such as numpy's float64, as its built-in type."""
    kinds: tuple[type, ...] = (float, int, str, bytes)
    for kind in kinds:
        if isinstance(value, kind):
            return kind(value)
    raise TypeError(f"a value of {type(value)} cannot be sent or saved")


def read_header(packed: memoryview, kind: type[Head]) -> tuple[Head, memoryview]:
    """Return the header, decoded as ``kind``, and the data after it; raises ``MsgspecError``."""
    start = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES], "little")
    if start > len(packed):
        raise msgspec.DecodeError(f"it has {len(packed)} bytes, but its head announces {start}")
    return msgspec.msgpack.decode(packed[_LENGTH_BYTES:start], type=kind), packed[start:]


def read_records(headers: RecordHeads, data: memoryview) -> RecordDict:
    """Undo :func:`split_records`; raises ``ValueError`` or ``TypeError``."""
    records, start = RecordDict(), 0
    for key, header in headers.items():
        if isinstance(header, _Arrays):
            arrays = records[key] = ArrayRecord()
            for name, (dtype, shape, stype, size) in header.arrays.items():
                arrays[name] = Array(dtype, shape, stype, bytes(data[start : start + size]))
                start += size
        else:
            kind = MetricRecord if isinstance(header, _Metrics) else ConfigRecord
            records[key] = kind(header.values)
    if start != len(data):
        raise ValueError(f"its arrays have {len(data)} bytes, but its head announces {start}")
    return records
