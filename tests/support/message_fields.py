"""Read and change the fields of a request or a report, as a faulty machine might.

A field is named without the part that has it, such as ``clipped`` for ``mixings.clipped``.
"""

import msgspec

from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import SegmentRequest

PARTS = {
    Report: ("trainings", "evaluations", "mixings", "model", "traffic", "disk"),
    SegmentRequest: ("routes", "train", "mix", "save"),
}
PART_OF = {
    (kind.KIND, name): part.name
    for kind, parts in PARTS.items()
    for part in msgspec.structs.fields(kind)
    if part.name in parts
    for name in part.type.__struct_fields__
}


def fields_of(content):
    """Return the values of the plugin's record, and the fields that are encoded in it."""
    values = dict(content[RECORD].items())
    fields = msgspec.msgpack.decode(values["fields"]) if "fields" in values else {}
    for part in {part for (kind, _), part in PART_OF.items() if kind == values["kind"]}:
        fields |= fields.pop(part, {})
    return values | fields


def set_fields(content, **changes):
    """Change fields of a request or a report, without any check."""
    record = content[RECORD]
    fields = msgspec.msgpack.decode(record["fields"])
    for name, value in changes.items():
        part = PART_OF.get((record["kind"], name))
        (fields.setdefault(part, {}) if part else fields)[name] = value
    record["fields"] = msgspec.msgpack.encode(fields)
