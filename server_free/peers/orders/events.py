"""The events on the ServerApp's line to a client."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Connected:
    """The client has opened its inbox; also after each :class:`Unanswered`."""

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
    """There has been no line for a while. Dialling goes on, and nothing is lost."""

    node: int
    reason: str


@dataclass(frozen=True, slots=True)
class Gone:
    """The last event of an invitation; ``crashed`` unless the client has closed its inbox."""

    node: int
    reason: str
    crashed: bool


Event = Connected | ClientReport | Unanswered | Gone
