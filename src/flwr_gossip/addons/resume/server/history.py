"""Stores the calls of Flower's old server to its ``History``, for a resumed run to replay."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from flwr_gossip.addons.resume.own_state.state_files import StoredValue
from flwr_gossip.addons.resume.own_state.values import ValueReader, ValueWriter
from flwr_gossip.strategies.values.outcome import HistoryEntry, HistoryMethod

_MAX_BYTES, _MAX_ITEMS = 1 << 16, 10_000
"""Limits for the metrics of one call, since the journal keeps those of all rounds."""


def history_entry(round: int, method: HistoryMethod, value: Any) -> HistoryEntry:
    """Return the stored form of a call of ``History``; raises ``Unstorable``."""
    writer = ValueWriter(None, _MAX_BYTES, _MAX_ITEMS)
    tree = writer.whole(value)
    stored = StoredValue(tree, inline={key: bytes(data) for key, data in writer.buffers.items()})
    return HistoryEntry(round, method, msgspec.to_builtins(stored))


def fill_history(history: Any, entries: Iterable[HistoryEntry]) -> None:
    """Repeat the calls that Flower's server has made in earlier runs; raises ``Unstorable``."""
    for entry in entries:
        stored = msgspec.convert(entry.value, StoredValue)
        value = ValueReader(None, stored.inline).value(stored.tree)
        getattr(history, f"add_{entry.method}")(entry.round, value)
