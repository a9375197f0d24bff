"""Access to Flower's records, and models with further records beside them.

Further ArrayRecords can travel with a model. On the way they are part of it: :func:`join` adds
their arrays under names that start with the record's name, and :func:`split` takes them out again.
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
    garbage collector does not know how much memory waits for it.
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
    """Return the records of a reply for a report; none if its metrics say all."""
    found: PlainRecords = {}
    for key, record in content.items():
        if not isinstance(record, ArrayRecord):
            found[key] = ("metrics" if isinstance(record, MetricRecord) else "config", dict(record))
        elif key not in without:
            found[key] = (
                "arrays",
                {n: (a.dtype, a.shape, a.stype, a.data) for n, a in record.items()},
            )
    is_usual = [(key, kind) for key, (kind, _) in found.items()] == [("metrics", "metrics")]
    return {} if is_usual else deepcopy(found)  # the function may go on using its lists


def form_of(content: RecordDict, travelling: Collection[str]) -> ReplyForm | None:
    """Return all that can be said about the model in a reply without one of its numbers."""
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
    """Return the key of a training's own record ``name`` in a node's Flower context.

    That of an earlier training is deleted. An app may call ``start`` several times in one run of
    Flower, for instance after a rehearsal, and each training starts anew.
    """
    key = f"{name}.{training}"
    for other in [other for other in state if other.startswith(name) and other != key]:
        del state[other]
    return key


def join(main: Model, travelling: Mapping[str, Model]) -> dict[str, np.ndarray]:
    """Return one model with the main arrays and those of the ``travelling`` records."""
    joined: dict[str, np.ndarray] = dict(main)
    for record, model in travelling.items():
        joined |= {f"{record}{SEPARATOR}{name}": array for name, array in model.items()}
    return joined


def split(model: Model, names: Iterable[str]) -> tuple[dict[str, np.ndarray], dict[str, Model]]:
    """Return the main arrays, and the travelling records in ``names`` that are present."""
    main = {name: array for name, array in model.items() if SEPARATOR not in name}
    beside: dict[str, Model] = {}
    for record in names:
        prefix = f"{record}{SEPARATOR}"
        found = {n[len(prefix) :]: a for n, a in model.items() if n.startswith(prefix)}
        if found:
            beside[record] = found
    return main, beside


def travels_alone(name: str) -> bool:
    """Return whether the array belongs to the main model, and not to a travelling record."""
    return SEPARATOR not in name


def bare_name(name: str) -> str:
    """Return an array's name without that of its record."""
    return name.rpartition(SEPARATOR)[2]


def display_name(name: str) -> str:
    """Return an array's name for messages to the user: ``record/array`` if it travels."""
    return name.replace(SEPARATOR, "/")
