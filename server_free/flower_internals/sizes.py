"""Computes the serialized size of Flower's records, to count the traffic of the ServerApp."""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from .lookup import warn_missing

_INT64_MAX = (1 << 63) - 1
_ID = "0" * 64
"""A placeholder for an array's id. Flower's header lists equal arrays once, so we may overcount."""


def content_bytes(content: RecordDict) -> int:
    """Return the size in bytes of the records as Flower sends them, without serializing them.

    The functions below compute the sizes of Flower's protobuf fields. Serializing each message a
    second time, only to count its bytes, takes five times as long, which shows with many nodes.
    """
    return sum(_record_bytes(record) for record in content.values())


def _record_bytes(record: ArrayRecord | ConfigRecord | MetricRecord) -> int:
    if isinstance(record, ArrayRecord):
        # Flower's own deflate() would hash all arrays, only to list their ids.
        body = len(json.dumps(dict.fromkeys(record, _ID)))
        header = _header_bytes(ArrayRecord) + len(",".join([_ID] * len(record))) + len(str(body))
        return header + body + sum(len(array.data) for array in record.values())
    body = sum(
        _delimited(_key_bytes(key) + _delimited(_value_bytes(value)))
        for key, value in record.items()
    )
    return _header_bytes(type(record)) + len(str(body)) + body


@lru_cache(maxsize=8)
def _header_bytes(kind: type[ArrayRecord | ConfigRecord | MetricRecord]) -> int:
    """Return the size of an empty record's header, without the digits of the body's length."""
    try:
        return len(kind().deflate()) - len("2{}" if kind is ArrayRecord else "0")
    except (AttributeError, TypeError):
        warn_missing("the records' method deflate", "Counting the headers in a run's traffic")
        return 0


@lru_cache(maxsize=256)
def _key_bytes(key: str) -> int:
    return _delimited(_text_bytes(key)) if key else 0


def _value_bytes(value: object) -> int:
    if isinstance(value, (str, bytes)):
        return _delimited(_text_bytes(value))
    if isinstance(value, list):
        return 1 + _delimited(_list_bytes(value))  # the field tags of lists have two bytes
    return 1 + _number_bytes(value)


def _list_bytes(values: list[Any]) -> int:
    if not values:
        return 0
    if isinstance(values[0], (str, bytes)):
        return sum(_delimited(_text_bytes(value)) for value in values)
    return _delimited(sum(_number_bytes(value) for value in values))


def _number_bytes(value: object) -> int:
    if not isinstance(value, int):
        return 8
    if isinstance(value, bool):
        return 1
    # Integers are zigzag-encoded (the sign is the last bit), except for those beyond int64.
    return _varint_bytes(value if value > _INT64_MAX else 2 * value if value >= 0 else ~(2 * value))


def _text_bytes(text: str | bytes) -> int:
    return len(text if isinstance(text, bytes) or text.isascii() else text.encode())


def _delimited(size: int) -> int:
    """Return the size of a length-delimited field with ``size`` bytes of content."""
    return size + 2 if size < 128 else 1 + _varint_bytes(size) + size


def _varint_bytes(number: int) -> int:
    """Return the size of a number as a protobuf varint (7 bits per byte)."""
    return (number.bit_length() + 6) // 7 or 1
