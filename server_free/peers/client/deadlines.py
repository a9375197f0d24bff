"""The waiting rules of a fetch: apply :class:`..types.FetchTimeouts` to the heartbeats of a peer.

They cover the time until the model is available, and the time of its transfer. The log names a node
for which the run has waited 30 s. By default, a model counts as missing

- after 10 s (``peer_timeout``) if its node sends nothing, not even a heartbeat,
- after 2 minutes if the node is alive, but its client has not started; in a secure run after 20 s
  if all clients were running already; with leases, at once if the ServerApp has given it up,
- after 15 minutes (a quarter of ``timeout``) if the node is training, is overloaded, or works for
  another run,
- after 30 to 45 minutes in each segment (half to three quarters of ``timeout``) if the node is
  waiting for others itself,
- during its transfer, if 256 KiB take longer than ``peer_timeout``, or all of it longer than a
  quarter of ``timeout``.

A holder is late only if it has *worked* for longer than ``ceiling_s``. Time in which it waits for
other nodes does not count. Otherwise one node that hangs would make a whole chain of nodes late:
those that wait for it, those that wait for these, and so on. This way only the direct readers of
the hanging node give up, and then the others get their models.

A node that keeps others waiting in vain gets this time only once in a segment. With leases, that
segment ends two rounds later, and the node takes part again as soon as it has answered. Without
them, the ServerApp hears nothing within a segment, and waits ``timeout`` for each of its rounds.

A peer that turns requests away gets the time of a client that has not started, unless its client
was seen at work. A transfer must bring 1 MiB instead of 256 KiB in each ``peer_timeout`` if the
line was faster than 2 MB/s just before.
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
"""When fetches end in any case, in ceilings after the start of the client: the first for models
from before the segment, the second for those of its last round."""


def patience(id: ModelId, context: RunContext) -> float:
    """Return how many ceilings after the start of the client a fetch of the model ends in any case.

    It grows with the round. A node that waits for a model of some round only waits for nodes that
    are at an earlier one. So if a faulty node claims forever that it is waiting, its readers give
    up first, and their own readers still get a model from them.

    The time counts from the start of the client, which is about the same for all nodes. If it began
    anew with each fetch, a faulty node could hold up its readers one after another. Nodes that wait
    for the last of them would then give up on an honest node. Only rounds that were on time
    are not counted.
    """
    before = context.first - 1  # the last round of the previous segment, whose models are read too
    progress = min(max((id.round - before) / (context.last - before), 0.0), 1.0)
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
    began : float
        When the fetch began.
    spent_s : float (default: 0.0)
        For how long this client has waited for the holder in vain before. It counts as if it had
        waited now. A faulty node could otherwise seem to be at work in every round, never deliver,
        and cost its readers the whole time in each of them.
    was_at_work : bool (default: False)
        Whether the holder's client was at work earlier. If such a client is away now, it does not
        get the long time for starting up: it died, or its peer was restarted without it.
    ends_at : float (default: inf)
        When the fetch ends in any case, together with the transfer; see :func:`patience`.
    """

    id: ModelId
    address: str
    timeouts: FetchTimeouts
    started_at: float
    spent_s: float = 0.0
    was_at_work: bool = False
    ends_at: float = math.inf
    last_seen_at: float = field(init=False)
    _last_at_work: float = field(init=False)  # at first: when the fetch began
    _is_away: bool = False
    _waited_s: float = 0.0  # for how long the holder has waited for others, up to the last answer
    _waiting_since: float | None = None
    _paused_since: float = math.inf

    def __post_init__(self) -> None:
        self.last_seen_at = self.started_at
        self._last_at_work = self.started_at - self.spent_s

    @property
    def silent_at(self) -> float:
        """The time from which the peer counts as silent, unless it is heard of before."""
        return self.last_seen_at + self.timeouts.silence_s

    def restart_silence(self, now: float) -> None:
        """Count the silence from ``now``: something has arrived, or nothing could have."""
        self.last_seen_at = now

    def update(self, answer: NotReady, now: float) -> None:
        """Take note of a heartbeat."""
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
        self._paused_since = min(self._paused_since, now) if answer.paused else math.inf

    def give_up_at(self, answer: NotReady) -> float:
        """Return the time at which the fetch ends if the peer keeps sending this answer."""
        began, ceiling_s = self.started_at - self.spent_s, self.timeouts.ceiling_s
        ends_at = min(began + MAX_PATIENCE * ceiling_s, self.ends_at)
        if answer.waiting:
            return ends_at
        ceiling = min(began + self._waited_s + ceiling_s, ends_at)
        if answer.started or answer.busy:
            return ceiling
        return min(self._last_at_work + self._away_s, ceiling)

    def max_transfer_s(self, nbytes: int) -> float:
        """Return how long the transfer of a model may take.

        This is ``silence_s`` for each chunk and two more, but at most ``transfer_s`` less the time
        that the holder has already cost, and not beyond ``ends_at``. It is never less than two
        ``silence_s``. A limit for each chunk alone would not be enough: a faulty peer could keep
        its readers busy with a few bytes now and then.
        """
        timeouts = self.timeouts
        usual_s = timeouts.silence_s * (2 + nbytes / CHUNK_BYTES)
        most_s = min(timeouts.transfer_s - self.spent_s, self.ends_at - self.last_seen_at)
        return min(usual_s, max(2 * timeouts.silence_s, most_s))

    @property
    def _away_s(self) -> float:
        """The time for which the client of a live peer may be away."""
        timeouts = self.timeouts
        return timeouts.silence_s if self.was_at_work else timeouts.start_s

    def overdue(self, answer: NotReady, now: float) -> Missing | None:
        """Return why the fetch gives up on a live peer, or None to go on waiting."""
        # As after any silence, the reader then finds out whether it has to pause too. The
        # time is that in which the holder notices that its connections are back.
        if now >= self._paused_since + 2 * self.timeouts.silence_s:
            return self.missing("silent", "has paused, since it reaches too few other nodes")
        if now < self.give_up_at(answer):
            return None
        if answer.started or answer.busy or now < self._last_at_work + self._away_s:
            return self.missing("late", self._how_late(answer, now))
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
        """Take note that a live peer had no room for the request; return None to ask again."""
        self.last_seen_at = now
        as_before = NotReady(self.was_at_work, 0, {})  # it says nothing about its client
        if now < max(self.give_up_at(as_before), self.started_at + self.timeouts.silence_s):
            return None
        return self.missing(
            "late", f"was overloaded for {time_text(now - self.started_at)}: {detail}"
        )

    def _how_late(self, answer: NotReady, now: float) -> str:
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
        """Return that the peer sent no heartbeat."""
        return self.missing("silent", f"sent no heartbeat for {self.timeouts.silence_s:g} s")

    def unreachable(self, detail: str) -> Missing:
        """Return that no connection to the peer was possible."""
        return self.missing(
            "unreachable", f"could not be reached for {self.timeouts.silence_s:g} s: {detail}"
        )

    def not_coming(self, answer: NotComing) -> Missing:
        """Return the peer's own statement that the model will not come."""
        return self.missing(answer.kind, f"says about {self.id}: {answer.reason}")

    def already_missing(self, reason: str) -> Missing:
        """Return that the holder was already known to be missing.

        A reason that another node reported begins with the holder already.
        """
        if not reason.startswith(self._holder):
            reason = f"{self._holder} is missing: {reason}"
        return Missing(self.id, "known", reason)

    def missing(self, kind: str, what: str) -> Missing:
        """Return a :class:`Missing` whose reason names the node and its address, then ``what``."""
        return Missing(self.id, kind, f"{self._holder} at {self.address} {what}")

    @property
    def _holder(self) -> str:
        return "the own peer" if self.id.node < 0 else f"node {self.id.node}'s peer"
