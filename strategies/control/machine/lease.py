"""The ServerApp's state of one node's lease: its phase, its message queue, and its retries.

One Flower message begins a lease and keeps the ClientApp running, so that further messages can go
through the node's peer. The reply to that Flower message ends the lease. :class:`.Control` drives
the transitions.
"""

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
"""The delay before a failed lease is requested again, so that retries do not spin."""

AHEAD_S = 35.0
"""Seconds for which a lease that began before its node joined waits for the other nodes to join.

Without a limit, two runs that each held some nodes would deadlock. The limit outlasts the wait for
a site that has stayed offline.
"""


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
    """One lease. Like a SuperNode, it runs one message at a time; the others are ``waiting``."""

    site: LeaseSite
    not_before: float = 0.0
    phase: Phase = Phase.DUE
    number: int = 0
    """Identifies the lease once it has been requested."""
    waiting: deque[PackedMessage] = field(default_factory=deque)
    running: PackedMessage | None = None
    num_sent: int = 0
    is_expired: bool = False
    """True if it ends as soon as no message is running."""
    successor: Lease | None = None
    """The lease that follows. Without one, the waiting messages go through Flower."""
    is_silent: bool = False
    """True if the lease has begun, and its connection is silent."""
    was_silent: bool = False
    """True if the connection has ever been silent."""
    has_crashed: bool = False
    """True if the peer has seen the client die."""
    is_dismissed: bool = False
    """True if the run has gone on without the reply to the running message."""
    is_ahead: bool = False
    """True while the node is not a member yet, so that ``site`` may be out of date."""
    requested_at: float = math.inf
    changed_at: float = math.inf
    """The time of the last phase change."""

    @property
    def has_begun(self) -> bool:
        """True if the lease is live, and accepts further messages."""
        return self.phase is Phase.LIVE and not self.is_expired

    @property
    def has_answered(self) -> bool:
        """True if the node has answered a message of this lease."""
        return self.num_sent > (1 if self.running else 0)

    def goes_on_with(self, site: LeaseSite) -> bool:
        """Return whether this lease or its successor would reach the peer of ``site``."""
        following = self.successor if self.is_expired else self
        return following is not None and following.site.peer == site.peer

    def replacement(self, now: float) -> Lease | None:
        """Return the lease that follows after a failure; None if no lease is needed any more."""
        return self.successor if self.is_expired else Lease(self.site, now + AGAIN_S)

    def expire(self, successor: Lease | None) -> None:
        """End the lease after the running message."""
        self.is_expired = True
        self.successor = successor

    def take_next(self) -> Sequence[bytes]:
        """Mark the first queued message as running, and return its bytes for the peer."""
        message = self.running = self.waiting.popleft()
        self.num_sent += 1
        if message.initial is None or message.initial is not self.site.initial:
            return message.pieces
        self.site = self.site._replace(initial=None)  # the client can use its copy only once
        return message.short

    def finish(self) -> PackedMessage | None:
        """Clear the running message, and return it."""
        running, self.running = self.running, None
        self.is_dismissed = False
        return running

    def give_up(self, reason: str) -> list[Answer]:
        """Return errors for a lost node's messages. The running message stays until it ends."""
        failed = [*self.waiting, self.running] if self.running else [*self.waiting]
        self.waiting.clear()
        self.is_dismissed = self.running is not None
        return [Answer(m.id, Error(ErrorCode.NODE_UNAVAILABLE, reason)) for m in failed]

    def settle(self, ending: LeaseReply) -> list[Answer]:
        """Answer the running message of a client that has ended, or requeue it if never taken."""
        running = self.finish()
        if running is None:
            return []
        if ending.taken < self.num_sent:
            self.waiting.appendleft(running)
            return []
        reason = f"its reply was lost when its ClientApp ended: {sanitize(ending.reason, MAX_TEXT)}"
        error = Error(ErrorCode.REPLY_MESSAGE_UNAVAILABLE, reason)
        return [Answer(running.id, ending.reply or error)]

    def fail(self, error: Error) -> list[Answer]:
        """Return the lease's ``error`` for each message that would have got it without a lease."""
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
    """The ServerApp's attempts to connect to a node, which decide whether it gets another lease."""

    failed_at: float | None = None
    """The time of the first failure since the node was last reached.

    It is infinity if there was no such failure, and None if the node was never reached.
    """
    uncalled: tuple[str, str] | None = None
    """The peer that could not be reached, so that Flower's messages carry the node's orders."""
    uncalled_at: float = 0.0
    is_cut: bool = False
    """True if the next message goes through Flower, which reports a missing peer sooner."""
    start_s: float = 0.0
    """Its shortest startup time, or 0. A longer start may have waited for another run."""

    @property
    def allows_lease(self) -> bool:
        """True if the node has a lease, or can have one for its next message."""
        return not (self.uncalled or self.is_cut)

    def retries(self, now: float, had_outage: bool, longest_s: float) -> bool:
        """Note that a call has failed, and return whether the node gets another lease at once.

        A node that was reached before gets one retry, which shows whether the other nodes fail too.
        In an outage, retries continue for ``longest_s``; after that, Flower's slow messages are the
        better choice.
        """
        if self.failed_at is None and not had_outage:
            return False
        first_failed_at = math.inf if self.failed_at is None else self.failed_at
        self.failed_at = min(now, first_failed_at)
        return first_failed_at == math.inf or (had_outage and now - first_failed_at < longest_s)
