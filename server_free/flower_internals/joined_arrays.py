"""Joins the arrays of a record into one, for the way through the SuperLink.

The SuperLink stores and hands out two objects for each array, and its database is locked while it
registers them. With the hundreds of arrays of a real model, the SuperNodes' requests then fail.
"""

from __future__ import annotations

import msgspec
from flwr.app import Array, ArrayRecord, RecordDict

from flwr_gossip.server_free.errors import WireError
from flwr_gossip.server_free.support.logs import sanitize

from .packed_records import RecordHeads, read_header, read_records, split_records, with_header

JOINED = "flwr-gossip.joined"
"""The name of that array. An empty record with this key asks a client to reply in the same form."""


def as_array(data: bytes) -> ArrayRecord:
    """Return a record with these bytes, which Flower sends in chunks, unlike a value."""
    return ArrayRecord({"bytes": Array("uint8", (len(data),), "bytes", data)})


def joined(content: RecordDict, known: dict[int, ArrayRecord]) -> RecordDict:
    """Return the content with one array in each record.

    ``known`` is a cache by the ids of the records, so that many messages share one copy of a model.
    """
    records = dict(content.items())
    for key, record in content.items():
        if isinstance(record, ArrayRecord) and len(record) > 1:
            if id(record) not in known:
                data = b"".join(with_header(*split_records({JOINED: record})))
                known[id(record)] = ArrayRecord({JOINED: as_array(data)["bytes"]})
            records[key] = known[id(record)]
    return RecordDict(records)


def separated(content: RecordDict) -> RecordDict:
    """Undo :func:`joined`, and leave out the request for it; raises ``WireError``."""
    records = {key: record for key, record in content.items() if key != JOINED}
    for key, record in records.items():
        if isinstance(record, ArrayRecord) and JOINED in record:
            try:
                heads, data = read_header(memoryview(record[JOINED].data), RecordHeads)
                records[key] = read_records(heads, data).array_records[JOINED]
            except (msgspec.MsgspecError, KeyError, TypeError, ValueError, RecursionError) as error:
                raise WireError(f"its arrays are malformed: {sanitize(str(error), 200)}") from None
    return RecordDict(records)
