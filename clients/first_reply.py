"""Keeps the reply of a first training whose arrays have other shapes than the initial ones.

No peer would accept such a model, so the node only reports its shapes. If all nodes report the
same, the ServerApp sends the first segment again, now with these shapes. The kept reply then takes
the place of a second call, so the user's function runs once in each round, as with FedAvg.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from flwr.app import ConfigRecord, RecordDict

from ..server_free.messages import FIRST_REPLY_RECORD
from .records import record_of

_PREFIX = f"{FIRST_REPLY_RECORD}."


@dataclass(frozen=True, slots=True)
class FirstReply:
    """The reply of the train function, and what was observed during the call."""

    content: RecordDict
    call_s: float
    drew_seeded: bool
    is_predictable: bool

    def keep_in(self, state: RecordDict) -> None:
        """Store the reply in the node's Flower context, which lasts until the next message."""
        state[FIRST_REPLY_RECORD] = ConfigRecord(
            {
                "call_s": self.call_s,
                "drew_seeded": self.drew_seeded,
                "is_predictable": self.is_predictable,
                "keys": list(self.content),
            }
        )
        for key, record in self.content.items():
            state[_PREFIX + key] = record

    @staticmethod
    def take_from(state: RecordDict) -> FirstReply | None:
        """Remove the reply from the node's Flower context and return it, if there is one."""
        if record_of(state, FIRST_REPLY_RECORD, ConfigRecord) is None:
            return None
        observed: dict[str, Any] = dict(state.pop(FIRST_REPLY_RECORD))
        content = RecordDict({key: state.pop(_PREFIX + key) for key in observed.pop("keys")})
        return FirstReply(content, **observed)
