"""A ``RecordDict`` for clients' replies that also offers all metrics under the key "metrics".

The ServerApp builds replies with it, since code written for earlier releases reads that key.
"""

from __future__ import annotations

from typing import Any

from flwr.app import MetricRecord, RecordDict

from .record_contents import metrics_of


class SentRecords(RecordDict):
    """A client's records. Whatever their keys, ``["metrics"]`` returns all their metrics.

    Iterating gives the records as they were sent, so that nothing counts twice.
    """

    def __getitem__(self, key: str) -> Any:
        if key == "metrics":
            record, merged = self._sent.get(key), metrics_of(self)
            if record is None or (isinstance(record, MetricRecord) and len(record) < len(merged)):
                return MetricRecord(merged | dict(record or {}))
        return super().__getitem__(key)

    def items(self) -> Any:
        return self._sent.items()

    def values(self) -> Any:
        return self._sent.values()

    @property
    def metric_records(self) -> Any:
        records = _MetricRecords(super().metric_records)
        records.merged = self["metrics"]
        return records

    @property
    def _sent(self) -> dict[str, Any]:
        return {key: RecordDict.__getitem__(self, key) for key in self}


class _MetricRecords(dict[str, MetricRecord]):
    merged: MetricRecord

    def __getitem__(self, key: str) -> MetricRecord:
        return self.merged if key == "metrics" else super().__getitem__(key)
