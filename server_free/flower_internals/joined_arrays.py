"""Packs the arrays of a record into a single array while a message passes through the SuperLink.

The SuperLink stores and hands out two objects for each array, and its database is locked while it
registers them. With the hundreds of arrays of a real model, the SuperNodes' requests then fail.
Both the ServerApp and ``gossip_mod`` pack and unpack.
"""

from __future__ import annotations

import msgspec
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.logs import sanitize

from .packed_records import RecordHeads, read_header, read_records, split_records, with_header

JOINED = "flwr-gossip.joined"
"""The packed array's name. An empty record with this key asks a client to pack its reply too."""


def as_array(data: bytes) -> ArrayRecord:
    """Wrap bytes in an array record, which Flower sends in chunks, unlike a config value."""
    return ArrayRecord({"bytes": Array("uint8", (len(data),), "bytes", data)})


def joined(content: RecordDict, cache: dict[int, ArrayRecord]) -> RecordDict:
    """Return ``content`` with the arrays of each record packed into one array.

    ``cache`` maps ``id(record)`` to the packed record, so that messages share one copy of a model.
    """
    records = dict(content.items())
    for key, record in content.items():
        if isinstance(record, ArrayRecord) and len(record) > 1:
            if id(record) not in cache:
                data = b"".join(with_header(*split_records({JOINED: record})))
                cache[id(record)] = ArrayRecord({JOINED: as_array(data)["bytes"]})
            records[key] = cache[id(record)]
    return RecordDict(records)


def separated(content: RecordDict) -> RecordDict:
    """Undo :func:`joined`, and drop the request for a packed reply; raises ``WireError``."""
    records = {key: record for key, record in content.items() if key != JOINED}
    for key, record in records.items():
        if isinstance(record, ArrayRecord) and JOINED in record:
            try:
                headers, data = read_header(memoryview(record[JOINED].data), RecordHeads)
                records[key] = read_records(headers, data).array_records[JOINED]
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError, RecursionError) as error:
                raise WireError(f"its arrays are malformed: {sanitize(str(error), 200)}") from None
    return RecordDict(records)
