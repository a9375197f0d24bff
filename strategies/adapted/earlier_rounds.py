"""Gives Flower's loops the results of the rounds before a checkpoint.

Both loops begin with round 1, also in a resumed run. They pass through the earlier rounds without
any code of the project.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec
from flwr.app import MetricRecord

from ..own_state.state_files import StoredValue
from ..own_state.values import ValueReader, ValueWriter
from ..records.saved_run import SavedRun
from ..results import METRICS
from ..run.outcome import HistoryEntry, HistoryMethod

_MAX_BYTES, _MAX_ITEMS = 1 << 16, 10_000
"""Limits for the metrics of one call, since the journal keeps those of all rounds."""


def earlier_metrics(saved: SavedRun | None) -> dict[str, dict[int, MetricRecord]]:
    """Return field of the result -> round -> the metrics that Flower's loop got in earlier runs."""
    if saved is None:
        return {name: {} for name in METRICS}
    outcome = saved.outcome
    by_field = (outcome.train_metrics, outcome.evaluate_metrics, outcome.server_metrics)
    left_out = set(outcome.unaggregated)  # the checkpoint has the nodes' own means for these
    return {
        name: {round: one for round, one in by_round.items() if (name, round) not in left_out}
        for name, by_round in zip(METRICS, by_field, strict=True)
    }


def history_entry(round: int, method: HistoryMethod, value: Any) -> HistoryEntry:
    """Return the stored form of a call of ``History``; raises ``Unstorable``."""
    writer = ValueWriter(None, _MAX_BYTES, _MAX_ITEMS)
    tree = writer.whole(value)
    stored = StoredValue(tree, inline={key: bytes(one) for key, one in writer.buffers.items()})
    return HistoryEntry(round, method, msgspec.to_builtins(stored))


def fill_history(history: Any, entries: Iterable[HistoryEntry]) -> None:
    """Repeat the calls that Flower's server has made in earlier runs; raises ``Unstorable``."""
    for entry in entries:
        stored = msgspec.convert(entry.value, StoredValue)
        value = ValueReader(None, stored.inline).value(stored.tree)
        getattr(history, f"add_{entry.method}")(entry.round, value)
