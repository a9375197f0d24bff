"""A client's failure detector: tracks the nodes whose models are not worth waiting for.

Fetches consult it before and while they wait, and pass it the heartbeats of other peers, which
spread reports of missing nodes. It also keeps the time budget from which each fetch gets its
deadline. The *ceiling* is how long a holder may work on one model.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Set

from flwr_gossip.server_free.peers.types import (
    MAX_REASON,
    FetchTimeouts,
    ModelId,
    NotReady,
    RunContext,
)
from flwr_gossip.server_free.support.logs import sanitize

from .deadlines import FetchDeadline, patience

MISSING_REPLY_S = 2.0
"""How long a missing holder may take to answer; longer than the time between two heartbeats."""
HANGS_AFTER = 0.75
"""A client that makes no progress for this fraction of the ceiling counts as hanging, not working.

With the whole ceiling, a hanging node would alternate between missing and working. A reader gives
up one ceiling after the *reader* began to wait, but the holder's last progress may be more recent,
if it ended a wait that was too short to be announced.
"""


class MissingNodes:
    """The only record of missing nodes in a client, which lives for one message.

    A node is missing from the moment when

    - the ServerApp counts it as absent (:class:`RunContext`),
    - a probe of this client does not reach it,
    - the caller reports it, because a model did not arrive in time, or
    - another peer reports it in a heartbeat. Such a report is ignored if this client has seen the
      node at work within ``FetchTimeouts.silence_s``. Otherwise a short network problem between two
      nodes would be repeated as a rumour for the rest of the run.

    It stays missing until its peer says that its client is working. Until then its models are still
    requested, since it may have published them before it failed, but nobody waits for them. So a
    dead node costs one timeout, not one per round. The exception is a client that may still be
    starting; see :meth:`may_start`. If the ServerApp has lost contact with the node too, its models
    are not even requested. No member can bring that about by a false report.

    The local peer is notified of every change, and passes it on to its readers. It is not notified
    of nodes that only this client cannot reach, since others may well reach them.

    Only :attr:`reasons` and :meth:`note_failed` may be used outside the event loop.

    Parameters
    ----------
    context : RunContext
        The client and its run.
    notify : Callable[[Mapping[int, str], list[int]], None]
        Notifies the local peer of missing nodes, with reasons, and of recovered nodes.
    unheard : Callable[[], Set[int]]
        Returns the nodes with which the ServerApp has lost contact.
    """

    def __init__(
        self,
        context: RunContext,
        notify: Callable[[Mapping[int, str], list[int]], None],
        unheard: Callable[[], Set[int]] = set,
    ) -> None:
        self.unheard = unheard
        self.reasons: dict[int, str] = dict(context.known)
        self._context, self._notify, self._started_at = context, notify, time.monotonic()
        self._counted_from = self._started_at  # origin of the hard deadlines; see _begin_round
        self._round = (context.first - 1, self._started_at)  # newest round fetched, and since when
        self._unreported: set[int] = set()
        self.last_at_work: dict[int, float] = {}  # node -> time of the last heartbeat that said so
        self._skipped_until: dict[int, float] = {}
        # Node -> the timers of the fetches of its models, which are shortened when it goes missing.
        self.waiting: defaultdict[int, set[asyncio.Timeout]] = defaultdict(set)
        self._wasted_s: dict[int, float] = {}  # node -> seconds of waiting that brought no model
        self._failed: Set[int] = frozenset()

    def note_failed(self, nodes: Set[int]) -> None:
        """Store the nodes that the ServerApp reports as failed in this order; thread-safe."""
        self._failed = nodes

    def has_failed(self, node: int) -> bool:
        """Return whether ``node`` has failed, so that waiting for its client to start is futile.

        Its peer cannot know that: to a restarted peer, a failed client looks like one that needs
        minutes to start.
        """
        return node in self._failed

    def reason(self, id: ModelId) -> str | None:
        """Return why the holder of ``id`` is missing, or None. The local peer is never missing."""
        return None if self._context.is_own(id) else self.reasons.get(id.node)

    def add(self, missing: Mapping[int, str], *, only_here: bool = False) -> dict[int, str]:
        """Add missing nodes, and return the new ones that must be reported to the local peer.

        With ``only_here``, other nodes may still reach them, so they are not reported.
        """
        if only_here:
            self._unreported.update(missing)
        ignored = self.reasons.keys() | {self._context.node}
        new = {n: sanitize(reason, MAX_REASON) for n, reason in missing.items() if n not in ignored}
        self.reasons.update(new)
        now = asyncio.get_running_loop().time()
        for node in new:
            expiry = now if node in self.unheard() else now + MISSING_REPLY_S
            for timer in self.waiting.get(node, ()):
                if (when := timer.when()) is not None and when > expiry:
                    timer.reschedule(expiry)
        return {node: reason for node, reason in new.items() if node not in self._unreported}

    def process_heartbeat(self, deadline: FetchDeadline, state: NotReady) -> None:
        """Learn from a peer's answer whether its client is working, and who is missing."""
        node, timeouts, recovered = deadline.id.node, deadline.timeouts, []
        is_at_work = state.at_work(HANGS_AFTER * timeouts.ceiling_s)
        if is_at_work and not self._context.is_own(deadline.id):
            self.last_at_work[node] = deadline.last_seen_at
            self._skipped_until.pop(node, None)
            if self.reasons.pop(node, None) is not None:
                recovered.append(node)
        new: Mapping[int, str] = {}
        if state.known_missing:
            # Without the limit a faulty peer could fill the memory with invented nodes.
            num_nodes, recent = (
                len(self._context.addresses),
                deadline.last_seen_at - timeouts.silence_s,
            )
            new = self.add(
                {
                    other: reason
                    for other, reason in state.known_missing.items()
                    if other >= 0 and (num_nodes == 1 or other < num_nodes)
                    if self.last_at_work.get(other, recent) <= recent
                }
            )
        if new or recovered:
            self._notify(new, recovered)

    def may_start(self, deadline: FetchDeadline, state: NotReady) -> bool:
        """Return whether to wait for a missing node because its client may still start.

        Otherwise a lying member could have all nodes dropped that start later than their readers.
        The time counts from the start of this client, so the readers of a client that never starts
        wait concurrently, not one after another.
        """
        if deadline.was_at_work or deadline.id.node in self._context.known:
            return False
        timeouts = deadline.timeouts
        limit_s = timeouts.ceiling_s if state.busy else timeouts.start_s
        return deadline.last_seen_at < self._started_at + limit_s

    # ----- time budgets

    def deadline_of(self, id: ModelId, address: str, timeouts: FetchTimeouts) -> FetchDeadline:
        """Return the deadline of a fetch that begins now."""
        spent_s = 0.0 if self._context.is_own(id) else self._wasted_s.get(id.node, 0.0)
        was_at_work = id.node in self.last_at_work
        # Use transfer_s as the unit, since ceiling_s is lowered for models that are not waited for.
        now = time.monotonic()
        self._begin_round(id.round, now, timeouts.transfer_s)
        ends_at = self._counted_from + patience(id, self._context) * timeouts.transfer_s
        return FetchDeadline(id, address, timeouts, now, spent_s, was_at_work, ends_at)

    def _begin_round(self, round: int, now: float, ceiling_s: float) -> None:
        """Postpone the hard deadlines by the duration of rounds that stayed within their ceiling.

        The timeout applies per round, however many rounds a segment has.
        """
        previous, since = self._round
        if round > previous:
            self._round = (round, now)
            if now - since <= (round - previous) * ceiling_s:
                self._counted_from += now - since

    def waited_in_vain(self, id: ModelId, seconds: float) -> None:
        """Charge the holder of ``id`` for a wait of ``seconds`` that brought no model."""
        self._wasted_s[id.node] = self._wasted_s.get(id.node, 0.0) + seconds

    def skip(self, node: int, seconds: float) -> None:
        """Stop requesting models from ``node`` for ``seconds``, since its peer did not even answer.

        Otherwise a dead machine would cost ``MISSING_REPLY_S`` for every model.
        """
        self._skipped_until[node] = time.monotonic() + seconds

    def is_skipped(self, node: int) -> bool:
        """Return whether ``node`` should not even be asked now."""
        return time.monotonic() < self._skipped_until.get(node, 0.0) or node in self.unheard()
