"""A reply's records in which code of earlier releases still finds ``["metrics"]``."""

from __future__ import annotations

from typing import Any

from flwr.app import MetricRecord, RecordDict

from .record_contents import metrics_of


class SentRecords(RecordDict):
    """The records of a client. Whatever it named them, ``["metrics"]`` has all its metrics.

    Iterating gives the records as they were sent, so that nothing counts twice.
    """

    def __getitem__(self, key: str) -> Any:
        if key == "metrics":
            own, merged = self._sent.get(key), metrics_of(self)
            if own is None or (isinstance(own, MetricRecord) and len(own) < len(merged)):
                return MetricRecord(merged | dict(own or {}))
        return super().__getitem__(key)

    def items(self) -> Any:
        return self._sent.items()

    def values(self) -> Any:
        return self._sent.values()

    @property
    def metric_records(self) -> Any:
        found = _MetricRecords(super().metric_records)
        found.merged = self["metrics"]
        return found

    @property
    def _sent(self) -> dict[str, Any]:
        return {key: RecordDict.__getitem__(self, key) for key in self}


class _MetricRecords(dict[str, MetricRecord]):
    merged: MetricRecord

    def __getitem__(self, key: str) -> MetricRecord:
        return self.merged if key == "metrics" else super().__getitem__(key)
