"""Timeout rules that decide when a reader gives up fetching a model from its holder.

Each fetch passes the heartbeats of the holder's peer to a :class:`FetchDeadline`, which applies
:class:`..types.FetchTimeouts` to the wait for the model and to its transfer. The *ceiling*,
``ceiling_s``, is how long a holder may work on a model: a quarter of the run's ``timeout``.

The log names a node for which the run has waited 30 s. By default, a model counts as missing

- after 10 s (``peer_timeout``) if its node sends nothing, not even a heartbeat,
- after 2 minutes if the node is alive, but its client has not started; in a secure run after 20 s
  if all clients were running already; with leases, at once if the ServerApp has given it up,
- after 15 minutes (a quarter of ``timeout``) if the node is training, is overloaded, or works for
  another run,
- after 30 to 45 minutes in each segment (half to three quarters of ``timeout``) if the node is
  waiting for others itself,
- during its transfer, if 256 KiB take longer than ``peer_timeout``, or all of it longer than a
  quarter of ``timeout``.

A holder is late only if it has *worked* for longer than the ceiling; time in which it waits for
other nodes does not count. Otherwise one hanging node would make its readers late, then their
readers, and so on. This way only its direct readers give up, and the others get their models.

Failed waits for a node add up, so it gets these times only once per segment. It can take part
again in the next one. Without leases, the ServerApp gets no reports within a segment, and waits
``timeout`` for each of its rounds.

An overloaded peer that rejects requests gets as long as a client that has not started, unless its
client was seen working. A transfer must deliver 1 MiB instead of 256 KiB per ``peer_timeout`` if
the link was faster than 2 MB/s just before.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from flwr_gossip.server_free.arrays.serialization import CHUNK_BYTES
from flwr_gossip.server_free.peers.types import (
    FetchTimeouts,
    Missing,
    ModelId,
    NotComing,
    NotReady,
    RunContext,
)
from flwr_gossip.server_free.support.logs import time_text

MIN_PATIENCE, MAX_PATIENCE = 2.0, 3.0
"""The range of the hard deadline, in ceilings after the client's start.

The minimum applies to models from before the segment, the maximum to models of its last round.
"""


def patience(id: ModelId, context: RunContext) -> float:
    """Return the hard deadline for fetching model ``id``, in ceilings after the client's start.

    The deadline grows with the round, because a holder only waits for models of earlier rounds. So
    if a faulty node claims forever that it is waiting, its readers give up first, and can still
    deliver to their own readers in time.

    The client's start is about the same for all nodes. If the clock restarted with each fetch, a
    faulty node could hold up its readers one after another, and nodes that wait for the last reader
    would give up on an honest node. Rounds that were on time do not count toward the deadline.
    """
    previous = context.first - 1  # the previous segment's last round, whose models are read too
    progress = min(max((id.round - previous) / (context.last - previous), 0.0), 1.0)
    return MIN_PATIENCE + (MAX_PATIENCE - MIN_PATIENCE) * progress


@dataclass(slots=True)
class FetchDeadline:
    """Decides how long a fetch waits for the model, and how long the transfer may take.

    All times are seconds on one monotonic clock.

    Parameters
    ----------
    id : ModelId
        The requested model.
    address : str
        The address of the holder's peer.
    timeouts : FetchTimeouts
        The limits.
    started_at : float
        When the fetch began.
    spent_s : float (default: 0.0)
        Time that this client has already waited for the holder in vain, which counts against this
        fetch too. Otherwise a faulty node could appear to work in every round, never deliver, and
        cost its readers the full timeout each time.
    was_at_work : bool (default: False)
        Whether the holder's client was seen working. If such a client is away now, it does not get
        the long startup timeout: it has died, or its peer was restarted without it.
    ends_at : float (default: inf)
        The hard deadline of the fetch, including the transfer; see :func:`patience`.
    """

    id: ModelId
    address: str
    timeouts: FetchTimeouts
    started_at: float
    spent_s: float = 0.0
    was_at_work: bool = False
    ends_at: float = math.inf
    last_seen_at: float = field(init=False)
    _last_at_work: float = field(init=False)  # initially the start, backdated by spent_s
    _is_away: bool = False
    _waited_s: float = 0.0  # how long the holder has waited for others, up to the last heartbeat
    _waiting_since: float | None = None

    def __post_init__(self) -> None:
        self.last_seen_at = self.started_at
        self._last_at_work = self.started_at - self.spent_s

    @property
    def silent_at(self) -> float:
        """The time at which the peer counts as silent, unless something arrives first."""
        return self.last_seen_at + self.timeouts.silence_s

    def restart_silence(self, now: float) -> None:
        """Restart the silence timeout: something has arrived, or nothing could have arrived."""
        self.last_seen_at = now

    def update(self, answer: NotReady, now: float) -> None:
        """Record a heartbeat, which says what the holder's client is doing.

        ``started`` means attached to a segment, as opposed to *away*. The client may be ``waiting``
        for other nodes. ``busy`` means that its SuperNode works for another run.
        """
        self.last_seen_at = now
        # The first heartbeat that says "away" still counts as work. The client may have left just
        # before it, or the peer itself was down until now and its client needs time to return.
        is_or_was_here = answer.started or (self.was_at_work and not self._is_away)
        if is_or_was_here or answer.busy:
            self._last_at_work = now
        self._is_away = not answer.started
        self.was_at_work = self.was_at_work or answer.started
        if self._waiting_since is not None:
            self._waited_s += now - self._waiting_since
        self._waiting_since = now if answer.waiting else None

    def give_up_at(self, answer: NotReady) -> float:
        """Return the time at which the fetch ends if the peer keeps sending this answer."""
        start, ceiling_s = self.started_at - self.spent_s, self.timeouts.ceiling_s
        ends_at = min(start + MAX_PATIENCE * ceiling_s, self.ends_at)
        if answer.waiting:
            return ends_at
        ceiling = min(start + self._waited_s + ceiling_s, ends_at)
        if answer.started or answer.busy:
            return ceiling
        return min(self._last_at_work + self._away_s, ceiling)

    def max_transfer_s(self, nbytes: int) -> float:
        """Return how long the transfer of a model may take.

        The limit is ``silence_s`` for each chunk and for two more, but at most
        ``transfer_s - spent_s``, and not beyond ``ends_at``. It is never less than twice
        ``silence_s``. A timeout per chunk would not be enough: a faulty peer could keep its readers
        busy by trickling bytes.
        """
        timeouts = self.timeouts
        by_size_s = timeouts.silence_s * (2 + nbytes / CHUNK_BYTES)
        max_s = min(timeouts.transfer_s - self.spent_s, self.ends_at - self.last_seen_at)
        return min(by_size_s, max(2 * timeouts.silence_s, max_s))

    @property
    def _away_s(self) -> float:
        """How long the client of a live peer may be away, that is, not attached to it."""
        timeouts = self.timeouts
        return timeouts.silence_s if self.was_at_work else timeouts.start_s

    def overdue(self, answer: NotReady, now: float) -> Missing | None:
        """Return why the fetch gives up on a live peer, or None to go on waiting."""
        if now < self.give_up_at(answer):
            return None
        if answer.started or answer.busy or now < self._last_at_work + self._away_s:
            return self.missing("late", self._explain_delay(answer, now))
        if self.was_at_work:
            return self.missing(
                "gone",
                f"is alive, but its client, which was at work, has been gone for {self._away_s:g} "
                "s (perhaps the peer was restarted)",
            )
        return self.missing(
            "not-started",
            f"is alive, but its client has not been at work for {self.timeouts.start_s:g} s",
        )

    def overloaded(self, detail: str, now: float) -> Missing | None:
        """Record that a live peer rejected the request. Return why to give up, or None to retry."""
        self.last_seen_at = now
        assumed = NotReady(self.was_at_work, 0, {})  # a rejection says nothing about the client
        if now < max(self.give_up_at(assumed), self.started_at + self.timeouts.silence_s):
            return None
        return self.missing(
            "late", f"was overloaded for {time_text(now - self.started_at)}: {detail}"
        )

    def _explain_delay(self, answer: NotReady, now: float) -> str:
        waited_s = self.timeouts.ceiling_s if not answer.waiting else now - self.started_at
        text = (
            f"is alive, at round {answer.round}, and had no model of round {self.id.round} "
            f"after {waited_s:g} s"
        )
        if answer.waiting:
            return f"{text}, because it is waiting for other nodes itself"
        if answer.busy:
            return f"{text}, because its SuperNode is working for another run"
        return f"{text}: for longer rounds, raise timeout in strategy.start, or round_timeout"

    def silent(self) -> Missing:
        """Return the result for a peer that sent no heartbeat."""
        return self.missing("silent", f"sent no heartbeat for {self.timeouts.silence_s:g} s")

    def unreachable(self, detail: str) -> Missing:
        """Return the result for a peer that accepted no connection."""
        return self.missing(
            "unreachable", f"could not be reached for {self.timeouts.silence_s:g} s: {detail}"
        )

    def not_coming(self, answer: NotComing) -> Missing:
        """Return the result for a peer that says that the model will not come."""
        return self.missing(answer.kind, f"says about {self.id}: {answer.reason}")

    def already_missing(self, reason: str) -> Missing:
        """Return the result for a holder that was already known to be missing.

        A reason from another node's report begins with the holder's name, which is not repeated.
        """
        if not reason.startswith(self._holder):
            reason = f"{self._holder} is missing: {reason}"
        return Missing(self.id, "known", reason)

    def missing(self, kind: str, detail: str) -> Missing:
        """Return a :class:`Missing` whose reason is the node, its address and ``detail``."""
        return Missing(self.id, kind, f"{self._holder} at {self.address} {detail}")

    @property
    def _holder(self) -> str:
        return "the own peer" if self.id.node < 0 else f"node {self.id.node}'s peer"
