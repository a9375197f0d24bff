"""The lease of one node, with the messages that wait for it."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from flwr.app import Error

from flwr_gossip.server_free.flower_internals import ErrorCode
from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.leases import LeaseReply
from flwr_gossip.server_free.support.logs import sanitize

from .actions import Answer, LeaseSite, PackedMessage

AGAIN_S = 1.0
"""Seconds before a lease that has failed is asked for again, so that failures do not race."""

AHEAD_S = 35.0
"""Seconds for which a node that has begun its lease waits for the others to join. Two runs that
each held some of the nodes would otherwise block each other. It outlasts the wait for a site that
has stayed offline."""


class Phase(Enum):
    """The phases of a lease, in their order."""

    DUE = auto()
    """Its Flower message has yet to be sent."""
    ASKED = auto()
    LIVE = auto()
    ENDED = auto()
    """Only the reply to its Flower message is missing."""


@dataclass(slots=True)
class Lease:
    """A node takes one message at a time, as a SuperNode does, so the others wait here."""

    site: LeaseSite
    not_before: float = 0.0
    phase: Phase = Phase.DUE
    number: int = 0
    """Tells the leases apart, once they are asked for."""
    waiting: deque[PackedMessage] = field(default_factory=deque)
    running: PackedMessage | None = None
    num_sent: int = 0
    is_expired: bool = False
    """True if it ends as soon as no message is running."""
    successor: Lease | None = None
    """The lease that follows. Without one, the waiting messages go through Flower."""
    is_silent: bool = False
    """True if it has begun, and its line has fallen silent."""
    was_silent: bool = False
    """True if it has been so at any time."""
    is_dismissed: bool = False
    """True if the run has gone on without the reply to the running message."""
    is_ahead: bool = False
    """True while the node is not a member yet, so that ``site`` may be out of date."""
    requested_at: float = math.inf
    changed_at: float = math.inf
    """The time at which it came into its phase."""

    @property
    def has_begun(self) -> bool:
        """True if it takes further messages now."""
        return self.phase is Phase.LIVE and not self.is_expired

    @property
    def has_answered(self) -> bool:
        """True if the node has answered a message of this lease."""
        return self.num_sent > (1 if self.running else 0)

    def goes_on_with(self, site: LeaseSite) -> bool:
        """Return whether further messages would reach the peer of ``site`` over a lease."""
        following = self.successor if self.is_expired else self
        return following is not None and following.site.peer == site.peer

    def replacement(self, now: float) -> Lease | None:
        """Return the lease that takes the place of this one if it fails; None if none is wanted."""
        return self.successor if self.is_expired else Lease(self.site, now + AGAIN_S)

    def expire(self, successor: Lease | None) -> None:
        """End the lease after the running message."""
        self.is_expired = True
        self.successor = successor

    def take_next(self) -> Sequence[bytes]:
        """Return the first waiting message for the peer; it is now the running one."""
        parcel = self.running = self.waiting.popleft()
        self.num_sent += 1
        if parcel.initial is None or parcel.initial is not self.site.initial:
            return parcel.pieces
        self.site = self.site._replace(initial=None)  # the client gives its copy away
        return parcel.short

    def finish(self) -> PackedMessage | None:
        """Return the running message, which no longer is."""
        running, self.running = self.running, None
        self.is_dismissed = False
        return running

    def give_up(self, reason: str) -> list[Answer]:
        """Return errors for the messages of a lost node. The running one stays until its end."""
        failed = [*self.waiting, self.running] if self.running else [*self.waiting]
        self.waiting.clear()
        self.is_dismissed = self.running is not None
        return [Answer(one.id, Error(ErrorCode.NODE_UNAVAILABLE, reason)) for one in failed]

    def settle(self, told: LeaseReply) -> list[Answer]:
        """Answer the message that was running when the client ended, or let it wait again."""
        running = self.finish()
        if running is None:
            return []
        if told.taken < self.num_sent:
            self.waiting.appendleft(running)
            return []
        reason = f"its reply was lost when its ClientApp ended: {sanitize(told.reason, MAX_TEXT)}"
        error = Error(ErrorCode.REPLY_MESSAGE_UNAVAILABLE, reason)
        return [Answer(running.id, told.reply or error)]

    def fail(self, error: Error) -> list[Answer]:
        """Give the error of the lease's own message to those that would have got it without one."""
        running = self.finish()
        if running is not None:
            self.waiting.appendleft(running)
        if error.code == ErrorCode.NODE_UNAVAILABLE:
            num_failed = len(self.waiting)
        else:  # a ClientApp that dies between two messages has lost nothing
            num_failed = int(running is not None or (self.num_sent == 0 and bool(self.waiting)))
        return [Answer(self.waiting.popleft().id, error) for _ in range(num_failed)]


@dataclass(slots=True)
class Calls:
    """The ServerApp's attempts to reach a node, which decide whether it gets another lease."""

    failed_at: float | None = None
    """The first failure since it was last reached; infinity without any, None if it never was."""
    uncalled: tuple[str, str] | None = None
    """The peer that was not reached, so that Flower's messages carry its orders."""
    uncalled_at: float = 0.0
    is_cut: bool = False
    """True if its next message goes through Flower: if the peer is gone, it reports that sooner."""
    start_s: float = 0.0
    """The shortest start of its leases, or 0. A longer one may have waited for another run."""

    @property
    def allows_lease(self) -> bool:
        """True if the node has a lease, or can have one for its next message."""
        return not (self.uncalled or self.is_cut)

    def retries(self, now: float, had_outage: bool, longest_s: float) -> bool:
        """Note that a call has failed, and return whether the node gets another lease at once.

        One that was reached before does so once, which shows whether the others fail too. In an
        outage, the attempts go on for ``longest_s``; by then, Flower's slow way is the better one.
        """
        if self.failed_at is None and not had_outage:
            return False
        before = math.inf if self.failed_at is None else self.failed_at
        self.failed_at = min(now, before)
        return before == math.inf or (had_outage and now - before < longest_s)
