"""Delays the replies to a server-based strategy by their time on a simulated network.

The simulated clients reply immediately. :mod:`.timing` passes each message and its reply to
:class:`RoundTrips`, which releases the reply once its download, training and upload have ended on
the clock, or substitutes an error.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from logging import INFO, WARNING
from math import inf, nan

from flwr.app import Message, MessageType

from flwr_gossip.server_free.errors import NoRoundFits, PlanError
from flwr_gossip.server_free.flower_internals import (
    content_bytes,
    is_protocol_step,
    metrics_of,
    unavailable,
)
from flwr_gossip.server_free.simulation.network.networks import Network
from flwr_gossip.server_free.simulation.network.server_clock import (
    TOO_LATE,
    RoundTrip,
    ServerClock,
    warn_of_waiting,
)
from flwr_gossip.server_free.simulation.warm_up import WarmUp, call_of
from flwr_gossip.server_free.support.logs import log, time_text, warn_once

from .server_log import is_short


def kind_of(message: Message) -> str:
    """Return "train" also for the message type "train.my_function"."""
    return message.metadata.message_type.split(".")[0]


@dataclass(eq=False, repr=False)
class RoundTrips:
    """Holds back replies until they arrive on a clock that begins at 0. All ids are message ids.

    Parameters
    ----------
    node_ids : range
        Flower's ids, by node.
    examples_key : str
        The metric with a node's number of examples.
    on_end : callable
        Gets each round trip when it has ended on the clock.

    Attributes
    ----------
    seconds, transferred_bytes
        The simulated time and the traffic when the server last got replies, or gave up on them.
    """

    network: Network
    node_ids: range
    max_seconds: float
    examples_key: str
    on_end: Callable[[RoundTrip], None]

    def __post_init__(self) -> None:
        self.clock = ServerClock(self.network, len(self.node_ids), self.max_seconds, self._ended)
        self.seconds = 0.0
        self.transferred_bytes = 0
        self._bytes_so_far = 0
        self._awaited: dict[str, tuple[Message, Message | None]] = {}
        self._expiries: dict[str, float] = {}  # of the messages on the clock
        self._ready: dict[str, Message] = {}
        self._warned: set[str] = set()
        self._warm_up = WarmUp()

    def node_of(self, message: Message) -> int:
        """Return the node to which a message goes; raise ``PlanError`` if there is none."""
        node_id = message.metadata.dst_node_id
        if node_id not in self.node_ids:
            raise PlanError(f"a message goes to {node_id}, which is not in grid.get_node_ids().")
        return node_id - self.node_ids.start

    def hold(
        self, message: Message, size: int, reply: Message | None, in_old_run: bool
    ) -> RoundTrip:
        """Hold back the reply to a message of ``size`` bytes, and return the trip to send."""
        message_id = message.metadata.message_id
        self._awaited[message_id] = message, reply
        trains = kind_of(message) == MessageType.TRAIN and not is_protocol_step(message, in_old_run)
        trip = RoundTrip(message_id, self.node_of(message), size, trains)
        if reply is not None and reply.has_content():
            trip.reply_bytes = content_bytes(reply.content)
            metrics = metrics_of(reply.content)
            examples = metrics.get(self.examples_key, metrics.get("num_examples"))  # the old API's
            if isinstance(examples, int | float):
                trip.examples = examples
            elif trains:
                trip.examples = nan
        return trip

    def send(self, trips: Sequence[RoundTrip]) -> None:
        """Begin round trips now."""
        if self.network.compute_per == "measured":
            calls = {trip.id: call_of(self._awaited[trip.id][1]) for trip in trips if trip.trains}
            seconds = self._warm_up.discounted(calls)
            for trip in trips:
                trip.measured_s = seconds.get(trip.id, 0.0)
        for trip in trips:
            trip.expires = self.clock.now + self._awaited[trip.id][0].metadata.ttl
            self._expiries[trip.id] = trip.expires
        self.clock.send(trips)

    def deliver(self, replies: Mapping[str, Message]) -> None:
        """Make these replies available immediately."""
        self._ready |= replies

    def take(self, ids: Iterable[str]) -> list[Message]:
        """Return the replies that have arrived, each only once."""
        return [self._ready.pop(id) for id in ids if id in self._ready]

    def open_ids(self) -> list[str]:
        """Return the messages whose replies have not been taken."""
        return [*self._ready, *self._awaited]

    def awaits(self, ids: Iterable[str] | None = None) -> bool:
        """Return True if a reply to one of these messages, by default to any, is on its way."""
        if ids is None:
            return bool(self._awaited)
        return not self._awaited.keys().isdisjoint(ids)

    def wait(self, ids: Iterable[str], timeout: float | None = None) -> list[Message]:
        """Let time pass until these messages have replies, or have expired.

        An expired message gets an error reply, as from a SuperLink. The old API states its
        ``round_timeout`` only in this way. Messages that are still open after ``timeout`` seconds
        are dropped; an error for each of them is returned, and not delivered.
        """
        pending = [id for id in ids if id in self._awaited]
        if not pending:
            return []
        started_at = self.clock.now
        deadline = started_at + (inf if timeout is None else timeout)
        last_expiry = max(self._expiries[id] for id in pending)

        def is_done() -> bool:
            while pending and pending[-1] not in self._awaited:
                pending.pop()
            return not pending

        self.clock.run_until(max(started_at, min(deadline, last_expiry)), is_done)
        late = [id for id in pending if id in self._awaited]
        if late:
            text = "%d replies missed the strategy's timeout of %g simulated seconds."
            warn_once(self._warned, "timeout", text, len(late), self.clock.now - started_at)
        dropped = []
        for id in late:
            error = unavailable(self._awaited.pop(id)[0], TOO_LATE)
            if self._expiries[id] <= self.clock.now:
                self._ready[id] = error
            else:
                dropped.append(error)
        self._note_time()
        return dropped

    def wait_for_any(self, ids: Iterable[str]) -> None:
        """Let time pass until one of these messages has a reply."""
        awaited = set(ids)
        self.clock.run_until(inf, lambda: not self._ready.keys().isdisjoint(awaited))
        self._note_time()

    def log_time(self, needs_round: bool) -> None:
        """Log the simulated time; with ``needs_round``, raise ``PlanError`` if no round fit."""
        if self.clock.is_out_of_time:
            if needs_round and not self.seconds:
                raise NoRoundFits(
                    "max_seconds must cover at least one round, "
                    f"got {self.max_seconds!r}: the first round takes longer."
                )
            text = "The next round does not fit into %g simulated seconds, so the run ends here."
            log(INFO if self.seconds else WARNING, text, self.max_seconds)
        if self.seconds and not is_short():  # a short log has it below its table
            log(INFO, "Simulated time: %s", time_text(self.seconds))
        warn_of_waiting(self.clock.waited_s)

    def _note_time(self) -> None:
        self.seconds = self.clock.now
        self.transferred_bytes = self._bytes_so_far

    def _ended(self, trip: RoundTrip) -> None:
        self._bytes_so_far += sum(transfer.sent for transfer in trip.transfers)
        self.on_end(trip)
        del self._expiries[trip.id]
        if trip.id in self._awaited:  # else the server has stopped waiting
            message, reply = self._awaited.pop(trip.id)
            if reply is None or trip.failure:
                reply = unavailable(message, trip.failure)
            self._ready[trip.id] = reply
