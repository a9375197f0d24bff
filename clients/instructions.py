"""Unpacks the ServerApp's message for a segment into the request and the user's records."""

from __future__ import annotations

from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from msgspec import Struct

from flwr_gossip.server_free.messages import EVALUATION_RECORD, GIVEN_RECORD, RECORD
from flwr_gossip.server_free.messages.requests import Request, SegmentRequest

from .user.records import record_of, records_of, users_records


class Instructions(Struct, frozen=True):
    """The ServerApp's instructions for one round or many."""

    request: SegmentRequest
    config: ConfigRecord
    evaluate_config: ConfigRecord
    user_records: RecordDict  # further inputs of the train function, from ``configure_train``
    original_arrays: (
        ArrayRecord | None
    )  # the user's initial arrays, if the run has adopted other shapes
    version: object  # the ServerApp's version of this package

    @staticmethod
    def of(request: SegmentRequest, content: RecordDict) -> Instructions:
        """Return the instructions in the ``content`` of a message."""
        return Instructions(
            request=request,
            config=user_config(request, content),
            evaluate_config=record_of(content, EVALUATION_RECORD, ConfigRecord) or ConfigRecord(),
            user_records=users_records(content, request.run.config_key),
            original_arrays=record_of(content, GIVEN_RECORD, ArrayRecord),
            version=content[RECORD].get("version"),
        )

    @property
    def records(self) -> RecordDict:
        """All records that the train function gets besides the model."""
        return RecordDict({self.request.run.config_key: self.config, **self.user_records})


def user_config(request: Request, content: RecordDict) -> ConfigRecord:
    """Return the ConfigRecord that the user passed to ``strategy.start``."""
    records = records_of(content, ConfigRecord)
    if request.run.config_key in records:
        return records[request.run.config_key]
    configs = [record for key, record in records.items() if key != RECORD]
    return configs[0] if configs else ConfigRecord()
