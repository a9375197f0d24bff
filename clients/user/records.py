"""Helpers for the Flower records in a client's messages and context.

Extra ("travelling") ArrayRecords, such as optimizer state, can be exchanged with a model.
:func:`join` adds their arrays to the model, prefixed with the record's name, and :func:`split`
takes them out again.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Collection, Iterable, Mapping
from copy import deepcopy
from typing import TypeVar

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict

from flwr_gossip.server_free.arrays.models import SEPARATOR, Model, signature
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import RECORD, PlainRecords, ReplyForm

R = TypeVar("R", ArrayRecord, ConfigRecord, MetricRecord)

MIN_COLLECTED_BYTES = 64 << 20
"""Smaller models are not worth a garbage collection, which may take a tenth of a second."""


def records_of(content: RecordDict, kind: type[R]) -> dict[str, R]:
    """Return the records of one kind by key, in order.

    This is faster than ``content.array_records`` and its siblings, whose result writes changes back
    to ``content``.
    """
    return {key: record for key, record in content.items() if isinstance(record, kind)}


def record_of(content: RecordDict, key: str, kind: type[R]) -> R | None:
    """Return the record under ``key``, or None if there is none of this kind."""
    record = content.get(key)
    return record if isinstance(record, kind) else None


def free_content(msg: Message) -> None:
    """Empty a message that the user's function was called with, and free its large models.

    Flower's ``content.array_records`` creates a reference cycle around the records, and Python's
    garbage collector does not know how much memory the cycle holds.
    """
    large = [
        weakref.ref(record)
        for record in records_of(msg.content, ArrayRecord).values()
        if sum(len(array.data) for array in record.values()) >= MIN_COLLECTED_BYTES
    ]
    msg.content = RecordDict()
    if any(record() is not None for record in large):
        gc.collect()


def plain_records(content: RecordDict, without: Collection[str]) -> PlainRecords:
    """Convert a reply's records for a report; return none if it has only the record "metrics"."""
    records: PlainRecords = {}
    for key, record in content.items():
        if not isinstance(record, ArrayRecord):
            records[key] = (
                "metrics" if isinstance(record, MetricRecord) else "config",
                dict(record),
            )
        elif key not in without:
            records[key] = (
                "arrays",
                {n: (a.dtype, a.shape, a.stype, a.data) for n, a in record.items()},
            )
    only_metrics = [(key, kind) for key, (kind, _) in records.items()] == [("metrics", "metrics")]
    return {} if only_metrics else deepcopy(records)  # the function may go on using its lists


def form_of(content: RecordDict, travelling: Collection[str]) -> ReplyForm | None:
    """Return the key of a reply's model, and each array's name, dtype, shape and byte size."""
    for key, record in records_of(content, ArrayRecord).items():
        if key not in travelling:
            specs = signature(from_record(record))
            return key, tuple((s.name, s.dtype, s.shape, len(record[s.name].data)) for s in specs)
    return None


def users_records(content: RecordDict, config_key: str) -> RecordDict:
    """Return the records that the strategy's class has added to a message."""
    keys = (key for key in content if key != config_key and not key.startswith(RECORD))
    return RecordDict({key: content[key] for key in keys})


def state_key(state: RecordDict, name: str, training: str) -> str:
    """Return the key of the record ``name`` for this ``training`` in a node's Flower context.

    Earlier trainings' records are deleted. An app may call ``start`` several times in one Flower
    run, and each training starts anew.
    """
    key = f"{name}.{training}"
    for other in [other for other in state if other.startswith(name) and other != key]:
        del state[other]
    return key


def join(main: Model, travelling: Mapping[str, Model]) -> dict[str, np.ndarray]:
    """Merge the main arrays and the ``travelling`` records into one model."""
    joined: dict[str, np.ndarray] = dict(main)
    for record, model in travelling.items():
        joined |= {f"{record}{SEPARATOR}{name}": array for name, array in model.items()}
    return joined


def split(model: Model, names: Iterable[str]) -> tuple[dict[str, np.ndarray], dict[str, Model]]:
    """Return the main arrays, and the travelling records in ``names`` that are present."""
    main = {name: array for name, array in model.items() if SEPARATOR not in name}
    extra_records: dict[str, Model] = {}
    for record in names:
        prefix = f"{record}{SEPARATOR}"
        arrays = {n[len(prefix) :]: a for n, a in model.items() if n.startswith(prefix)}
        if arrays:
            extra_records[record] = arrays
    return main, extra_records


def travels_alone(name: str) -> bool:
    """Return whether the array belongs to the main model, and not to a travelling record."""
    return SEPARATOR not in name


def bare_name(name: str) -> str:
    """Return an array's name without the record prefix."""
    return name.rpartition(SEPARATOR)[2]


def display_name(name: str) -> str:
    """Return an array's name for messages to the user: ``record/array`` if it travels."""
    return name.replace(SEPARATOR, "/")
