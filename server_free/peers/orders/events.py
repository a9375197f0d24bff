"""The events that the ServerApp's connection to a client emits during a lease.

The lease's state machine consumes them. An *inbox* is the client's end of the connection.
"""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Connected:
    """The client has answered, for the first time or after an :class:`Unanswered`."""

    node: int


@dataclass(frozen=True, slots=True)
class ClientReport:
    """A report on the order ``number``, or on none if that is 0."""

    node: int
    number: int
    data: bytes = field(repr=False)
    is_final: bool


@dataclass(frozen=True, slots=True)
class Unanswered:
    """The client has been silent for a while. Redialling continues, and no message is lost."""

    node: int
    reason: str


@dataclass(frozen=True, slots=True)
class Gone:
    """A connection's last event; ``crashed`` is True unless the client has closed its inbox."""

    node: int
    reason: str
    crashed: bool


Event = Connected | ClientReport | Unanswered | Gone
