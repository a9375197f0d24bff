"""The clock of a training with a server: each message is a download, a job and an upload."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from logging import WARNING
from math import inf
from typing import NoReturn

import numpy as np

from ...errors import NoNodesLeft
from ...support.logs import log, time_text
from .clock import Clock
from .distributions import Bools, Ints
from .jobs import Job, Node, Round, Transfer
from .networks import Network
from .presence import MAX_POLLS, Presence
from .server_link import ServerFlows

TIMEOUT_S = 10.0
"""Seconds until a lost transfer or an offline node is given up: Gossip's ``peer_timeout``."""

LOST_MESSAGE, LOST_REPLY = "the message was lost", "its reply was lost"
OFFLINE = "the node is offline"
TOO_LATE = "it was too late"

_NODE_POLL_S = 3.0
"""The interval at which a SuperNode asks for messages."""


class OutOfTime(BaseException):
    """Ends a server's loop at ``max_seconds``. An ``except Exception`` in the loop lets it pass."""


@dataclass(slots=True, eq=False)
class RoundTrip:
    """A message to a node, and its reply.

    Attributes
    ----------
    examples, measured_s : float
        As in :meth:`.Network.training_seconds`, if the message ``trains``.
    expires : float
        The time at which the message's time to live ends.
    transfers, job
        The download and the upload, and the training once the download has arrived.
    after_s : float
        The part of ``message_s`` that comes after the upload.
    failure : str
        Why no reply arrives; empty if it does.
    """

    id: str
    node: int
    message_bytes: int
    trains: bool
    reply_bytes: int = 0
    examples: float = 0.0
    measured_s: float = 0.0
    expires: float = inf
    transfers: tuple[Transfer, ...] = ()
    job: Job | None = None
    after_s: float = 0.0
    failure: str = ""


class WaitingClock(Clock):
    """A clock with a server, which lets time pass while it waits for replies or for nodes.

    Methods that let time pass raise :class:`OutOfTime` instead of going beyond ``max_seconds``.
    """

    def __init__(
        self,
        network: Network,
        num_nodes: int,
        max_seconds: float,
        on_job_end: Callable[[Job], None],
        timeout_s: float = TIMEOUT_S,
    ) -> None:
        super().__init__(network, timeout_s, on_job_end)
        rate = network.server_bytes_per_s or inf
        self.network = network
        self.num_nodes = num_nodes
        self.is_out_of_time = False
        self.waited_s = 0.0  # for more nodes, while some were online
        self._server = Node(-1, rate, rate, is_server=True)
        self.flows = ServerFlows(self._server, network.relay_bytes_per_s)
        self._max_seconds = max_seconds
        self._devices = self.nodes.get(range(num_nodes))
        self._presence = Presence(network, range(num_nodes))
        self._round = 1  # counts the calls of send, for the random numbers

    def run_until(self, deadline: float, is_done: Callable[[], object] = bool) -> None:
        """Advance to the ``deadline``, or to the first event after which ``is_done`` is true."""
        while not is_done():
            time = min(self._next_time(), deadline)
            if time > self._max_seconds:
                self.is_out_of_time = True
                raise OutOfTime
            self.advance_to(time)
            if time == deadline:
                return

    def end_now(self) -> NoReturn:
        """End the server's loop, as if ``max_seconds`` were reached."""
        self.is_out_of_time = True
        raise OutOfTime

    def online(self, time_s: float) -> Bools:
        """Return which nodes are online at a time."""
        return self._presence.at(time_s)

    def await_nodes(self, wanted: int) -> None:
        """Advance until this many nodes are online; raise ``NoNodesLeft`` if they do not come."""
        time = self.now
        for _ in range(MAX_POLLS):
            if time > self._max_seconds and self._round > 1:
                self.run_until(time)  # raises OutOfTime
            if time == inf:
                break
            if self.online(time).sum() >= wanted:
                began = self.now
                self.run_until(time)
                self.waited_s += (time - began) * (wanted > 1)
                return
            time = max(time + 1.0, self._presence.next_change())  # Flower looks once a second
        how_long = "again" if time == inf else f"in the next {time_text(time - self.now)}"
        raise NoNodesLeft(
            f"after {time_text(self.now)} of simulated time the server waits for more nodes, but "
            f"{wanted} of {len(self._devices)} are never online at once {how_long}. Lower the "
            "strategy's minimum numbers of nodes."
        )


class ServerClock(WaitingClock):
    """Plays exchanges, and calls ``on_end`` with each when the server has its reply or gives up.

    Like a SuperNode, a node fetches its next message only when it is done with the one before, even
    if nobody waits for that reply any more. Like a SuperLink, the server does not hand out a
    message that has expired, and refuses a reply to it.
    """

    def __init__(
        self,
        network: Network,
        num_nodes: int,
        max_seconds: float,
        on_end: Callable[[RoundTrip], None],
    ) -> None:
        super().__init__(network, num_nodes, max_seconds, self._upload)
        self._on_end = on_end
        # By the server's job, which reads both transfers, and by the node's.
        self._exchanges: dict[Job, tuple[RoundTrip, float]] = {}
        self._queues: dict[int, deque[RoundTrip]] = {}  # by node, which works on the first one

    def lost(self, nodes: Ints) -> tuple[Bools, Bools]:
        """Return which downloads and which uploads of the next call of :meth:`send` fail."""
        server = np.full(len(nodes), len(self._devices))
        lost = self.network.lost
        return lost(server, nodes, self._round), lost(nodes, server, self._round)

    def send(self, exchanges: Sequence[RoundTrip]) -> None:
        """Send messages now. Their order matters only among those to the same node."""
        if self.is_out_of_time:
            raise OutOfTime
        exchanges = sorted(exchanges, key=lambda one: one.node)
        network, server = self.network, self._server
        nodes = np.array([one.node for one in exchanges], np.int64)
        examples, measured = np.array([(one.examples, one.measured_s) for one in exchanges]).T
        seconds = network.training_seconds(nodes, self._round, examples, measured).tolist()
        latency = network.server_latency(nodes, self._round).tolist()
        lost_down, lost_up = (lost.tolist() for lost in self.lost(nodes))
        devices = [self._devices[one.node] for one in exchanges]
        self.nodes.update_online([node for node in devices if node.next_change <= self.now])
        round = Round(self._round)
        self._round += 1
        for i, (one, node) in enumerate(zip(exchanges, devices, strict=True)):
            reader = Job(round, i, server, 0.0)
            down = Transfer(server, node, one.message_bytes + network.overhead_bytes, reader, i)
            up = Transfer(node, server, one.reply_bytes + network.overhead_bytes, reader, i)
            # Nodes poll out of step, so their downloads begin within one interval. The rest of
            # message_s comes after the upload.
            before_s = min(network.message_s, _NODE_POLL_S) * (i + 0.5) / len(exchanges)
            one.after_s = network.message_s - before_s
            down.latency, down.fails = latency[i] + before_s, lost_down[i]
            up.latency, up.fails = latency[i], lost_up[i]
            one.transfers = down, up
            self._exchanges[reader] = one, seconds[i] * one.trains
            queue = self._queues.setdefault(one.node, deque())
            queue.append(one)
            if len(queue) == 1:
                self._download(one)

    def arrive(self, transfer: Transfer) -> None:
        """Let the node train, or give its reply to the server."""
        transfer.arrived = self.now
        if transfer.receiver is self._server:
            exchange, _ = self._exchanges.pop(transfer.reader)
            self.at(self.now + exchange.after_s, self._end, exchange)
            return
        exchange, seconds = self._exchanges[transfer.reader]
        round = transfer.reader.round
        round.add(transfer.slot, transfer.receiver, seconds)
        exchange.job = job = round.jobs[transfer.slot]
        self._exchanges[job] = exchange, seconds
        self.schedule(job)

    def mark_missing(self, transfer: Transfer, reason: str) -> None:
        """Give up an exchange."""
        exchange, _ = self._exchanges.pop(transfer.reader)
        lost = LOST_REPLY if transfer.receiver is self._server else LOST_MESSAGE
        exchange.failure = {"lost": lost, "expired": TOO_LATE}.get(reason, OFFLINE)
        self._end(exchange)

    def _download(self, exchange: RoundTrip) -> None:
        if self.now < exchange.expires:
            self.fetch(exchange.transfers[0])
        else:
            self.mark_missing(exchange.transfers[0], "expired")

    def _upload(self, job: Job) -> None:
        exchange, _ = self._exchanges.pop(job)
        del job.round.jobs[job.slot]  # or else they would form a cycle that holds all of the round
        if not job.trained:
            self.mark_missing(exchange.transfers[1], "sender offline")
        elif self.now > exchange.expires:
            self.mark_missing(exchange.transfers[1], "expired")
        else:
            self.fetch(exchange.transfers[1])

    def _end(self, exchange: RoundTrip) -> None:
        if self.now > exchange.expires and not exchange.failure:
            exchange.failure = TOO_LATE
        queue = self._queues[exchange.node]
        queue.popleft()
        if queue:
            # As an event, not a call: many expired messages would exceed the recursion limit.
            self.at(self.now, self._download, queue[0])
        else:
            del self._queues[exchange.node]
        self._on_end(exchange)


def warn_of_absent_model(waited_s: float) -> None:
    """Warn if a run has waited for the nodes that had its model, while others were online."""
    if waited_s:
        text = (
            "The run waited %s simulated seconds because all nodes that had the model were "
            "offline. A server would have gone on with the others. It is rarer if more nodes train "
            "in a round."
        )
        log(WARNING, text, f"{waited_s:,.0f}")


def warn_of_waiting(waited_s: float) -> None:
    """Warn if a strategy has waited for more nodes while some were online."""
    if waited_s:
        text = (
            "The server waited %s simulated seconds for more nodes to come online, while "
            "Gossip goes on with those that are. To compare them, lower the strategy's minimum "
            "numbers of nodes, such as min_available_nodes and min_train_nodes."
        )
        log(WARNING, text, f"{waited_s:,.0f}")
