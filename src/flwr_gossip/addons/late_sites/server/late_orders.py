"""Tracks at the ServerApp the orders that ``wait_for`` has closed before their nodes replied.

That option ends the wait for an order once a share of its nodes is ready. The cutoff's ``earlier``
names the nodes whose unfinished trainings count for a training order, which gives up all others.
For an evaluation it is None, and leaves them running.

A late training is collected by the order of a later round, or given up. A late evaluation is given
up at once, but its node gets the next order only when it is free: that order's model might be gone
by then. The reply to an order that was given up is read only for a failure and a size.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from flwr.app import Message

from flwr_gossip.addons.late_sites.early_cutoff import ReadyCount
from flwr_gossip.server_free.errors import GossipError
from flwr_gossip.server_free.flower_internals import unavailable
from flwr_gossip.server_free.messages import MAX_TEXT
from flwr_gossip.server_free.messages.requests import SegmentRequest, WorkRequest
from flwr_gossip.server_free.sections.early_cutoff import EarlyCutoff, StillWorking
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.strategies.control.grid import Stopwatch
from flwr_gossip.strategies.nodes.client_errors import lacks_evaluate, reason_of
from flwr_gossip.strategies.nodes.pending_messages import PendingMessages
from flwr_gossip.strategies.nodes.replies import Reported, read_reply
from flwr_gossip.strategies.nodes.roster import Roster


def has_result(reported: Reported) -> bool:
    """Return whether a node counts as ready. One without examples is fast, but adds nothing."""
    request, report = reported.request, reported.report
    if report.failure or report.failed_rounds:
        return False
    if not isinstance(request, SegmentRequest):
        return True
    return bool(report.rounds) and reported.examples > 0


@dataclass(frozen=True, slots=True)
class LateOrder:
    """An order on which a node still works. ``is_wanted`` is True if its result may be collected.

    It is overdue when its ``stopwatch`` reaches the ``deadline``.
    """

    request: WorkRequest
    message: Message
    stopwatch: Stopwatch
    deadline: float
    is_wanted: bool

    @property
    def is_training(self) -> bool:
        """False for an evaluation."""
        return isinstance(self.request, SegmentRequest)

    @property
    def is_overdue(self) -> bool:
        """True once its node has missed the timeout."""
        return self.stopwatch.now() >= self.deadline

    def is_for_live_node(self, roster: Roster) -> bool:
        """Return False if its node is absent, or has returned under another Flower node id."""
        node = self.request.node
        is_same_node = roster.members[node].node_id == self.message.metadata.dst_node_id
        return is_same_node and node in roster.live

    def failure_in(self, reply: Message, roster: Roster) -> str:
        """Return why its ClientApp has died or its training has failed; "" if neither has.

        A node that could not get a model is not at fault, since the others have not waited for it.
        The ``roster`` learns the node's size.
        """
        if reply.has_error():
            reason = reason_of(reply.error)
            return "" if lacks_evaluate(reason) else reason
        try:
            reported = read_reply(self.request, reply.content)
            roster.record_examples(reported)
            failed = reported.report.failed_rounds
            reason = "; ".join(f"round {round}: {text}" for round, text in failed.items())
        except GossipError as error:
            reason = str(error)
        return sanitize(" ".join(reason.split()), MAX_TEXT) if reason else ""


@dataclass(slots=True)
class LateOrders:
    """A run's unfinished ``orders`` by node, and the state of the wait for the latest order."""

    roster: Roster
    orders: dict[int, LateOrder] = field(default_factory=dict)
    # These are set for each order that may close early.
    early_cutoff: EarlyCutoff = field(init=False)
    _pending: PendingMessages = field(init=False)  # the messages whose replies are read
    _unread: PendingMessages = field(init=False)
    _timeout_s: float = field(init=False)
    _unsent: dict[int, tuple[WorkRequest, Message]] = field(init=False)
    _count: ReadyCount = field(init=False)

    def wait(self, early_cutoff: EarlyCutoff, pending: PendingMessages, timeout_s: float) -> Self:
        """Begin the wait for an order, and carry over the late orders of live nodes."""
        self.early_cutoff = early_cutoff
        self._pending = pending
        self._timeout_s = timeout_s
        self._unread = PendingMessages(self.roster.grid)
        late, self.orders = self.orders, {}
        for node, order in late.items():
            if not order.is_for_live_node(self.roster):
                self._forget(order)
                continue
            is_wanted = order.is_wanted and (
                early_cutoff.earlier is None or node in early_cutoff.earlier
            )
            self.orders[node] = replace(order, is_wanted=is_wanted)
            if not is_wanted:
                self._unread.add(order.message)
            elif early_cutoff.earlier is not None:
                pending.add(order.message)
        return self

    @property
    def earlier(self) -> dict[int, WorkRequest]:
        """Node -> its request, for the earlier trainings that count for this order."""
        counted_nodes = self.early_cutoff.earlier or ()
        return {
            n: order.request
            for n, order in self.orders.items()
            if order.is_wanted and n in counted_nodes
        }

    @property
    def is_closed(self) -> bool:
        """True if enough nodes are ready, and the grace for the others is over."""
        return time.monotonic() >= self._count.closes_at

    def begin(self, outgoing: Sequence[tuple[WorkRequest, Message]]) -> None:
        """Queue the messages of this order; :meth:`advance` sends them."""
        self._unsent = {request.node: (request, message) for request, message in outgoing}
        self._count = ReadyCount(
            self.early_cutoff.share, self._unsent, self.earlier, time.monotonic()
        )

    def advance(self) -> list[Message]:
        """Send the messages of the nodes that are free; return an error for each refused one."""
        self._drop_ended()
        free = [self._unsent.pop(node) for node in list(self._unsent) if node not in self.orders]
        refused = self._pending.push([message for _, message in free])
        stopwatch, is_wanted = Stopwatch(self.roster.grid), self.early_cutoff.earlier is not None
        deadline = time.monotonic() + self._timeout_s
        for request, message in free:
            self.orders[request.node] = LateOrder(request, message, stopwatch, deadline, is_wanted)
        return [unavailable(message) for message in refused]

    def add(self, node: int, reported: Reported | None) -> None:
        """Count a node's reply toward the cutoff, and drop its order."""
        self.orders.pop(node, None)
        self._count.add(node, reported is not None and has_result(reported), time.monotonic())

    def end(self, silent: Collection[int]) -> tuple[StillWorking, set[int]]:
        """Finish the wait, and return the nodes that keep working and the overdue nodes.

        The ``silent`` nodes have not replied to this order. They are late only if it has closed.
        """
        # An evaluation does not read the replies to trainings, which may have come in time.
        trains = self.early_cutoff.earlier is not None
        polled = {n: order for n, order in self.orders.items() if trains or not order.is_wanted}
        overdue = {n for n, order in polled.items() if order.is_overdue}
        overdue.update(() if self.is_closed else silent)
        for node in overdue & self.orders.keys():
            self._forget(self.orders.pop(node))
        training = frozenset(node for node, order in self.orders.items() if order.is_training)
        evaluating = frozenset(self.orders) - training
        return StillWorking(frozenset(silent) - overdue, training, evaluating), overdue

    def check(self) -> None:
        """Record the failures of late orders after the last round, when no order collects them.

        It does not wait. A node that is overdue becomes absent, so that no order waits for it.
        """
        roster = self.roster
        self._unread = PendingMessages(roster.grid)
        self.orders = {
            n: order for n, order in self.orders.items() if order.is_for_live_node(roster)
        }
        for order in self.orders.values():
            self._unread.add(order.message)
        self._drop_ended()
        for node, order in self.orders.items():
            if order.is_overdue:
                self._unread.forget(order.message.metadata.dst_node_id)
                roster.mark_absent(node, "it is still at its late work, and has missed the timeout")
        roster.log_exchange()

    def _drop_ended(self) -> None:
        """Drop the abandoned orders whose replies have arrived, and record any failures."""
        for reply in self._unread.pull():
            node = self.roster.node_of(reply.metadata.src_node_id)
            order = self.orders.pop(node, None)
            if order and (reason := order.failure_in(reply, self.roster)):
                self.roster.record_failure(node, reason)

    def _forget(self, order: LateOrder) -> None:
        self._unread.add(order.message)
        self._unread.forget(order.message.metadata.dst_node_id)
