"""Discrete-event simulation of server-based training, such as FedAvg.

Each message to a node is a round trip: a download, a training job and an upload. The clock for
server-directed runs (:mod:`.transfer_clock`) shares the base class :class:`WaitingClock`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from logging import WARNING
from math import inf
from typing import NoReturn

import numpy as np

from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.support.logs import log, time_text

from .clock import Clock
from .distributions import Bools
from .jobs import Job, Node, RoundJobs, Transfer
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
        self.num_nodes = num_nodes
        self.is_out_of_time = False
        self.waited_s = 0.0  # for more nodes, while some were online
        self._server = Node(-1, rate, rate)
        self.flows = ServerFlows(self._server, network.relay_bytes_per_s)
        self._max_seconds = max_seconds
        self._devices = self.nodes.get(range(num_nodes))
        self._presence = Presence(network, range(num_nodes))
        self.round = 1  # counts the calls of send, for the random numbers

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

    def lost(self, nodes: Sequence[int], round: int) -> tuple[list[bool], list[bool]]:
        """Return which messages of a round to these nodes are lost, and which replies."""
        devices = np.array(nodes, np.int64)
        server = np.full_like(devices, self.num_nodes)  # in the random numbers, it comes last
        lost = self.network.lost
        return lost(server, devices, round).tolist(), lost(devices, server, round).tolist()

    def await_nodes(self, min_nodes: int) -> None:
        """Advance until this many nodes are online; raise ``NoNodesLeft`` if they do not come."""
        time = self.now
        for _ in range(MAX_POLLS):
            if time > self._max_seconds and self.round > 1:
                self.run_until(time)  # raises OutOfTime
            if time == inf:
                break
            if self.online(time).sum() >= min_nodes:
                started_at = self.now
                self.run_until(time)
                self.waited_s += (time - started_at) * (min_nodes > 1)
                return
            time = max(time + 1.0, self._presence.next_change())  # Flower looks once a second
        how_long = "again" if time == inf else f"in the next {time_text(time - self.now)}"
        raise NoNodesLeft(
            f"after {time_text(self.now)} of simulated time the server waits for more nodes, but "
            f"{min_nodes} of {len(self._devices)} are never online at once {how_long}. Lower the "
            "strategy's minimum numbers of nodes."
        )


class ServerClock(WaitingClock):
    """Simulates round trips, and calls ``on_end`` when the server has a reply or gives up on it.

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
        self._queues: dict[int, deque[RoundTrip]] = {}  # by node, which works on the first one

    def send(self, trips: Sequence[RoundTrip]) -> None:
        """Send messages now. Their order matters only among messages to the same node."""
        if self.is_out_of_time:
            raise OutOfTime
        trips = sorted(trips, key=lambda trip: trip.node)
        network, server = self.network, self._server
        nodes = np.array([trip.node for trip in trips], np.int64)
        examples, measured = np.array([(trip.examples, trip.measured_s) for trip in trips]).T
        seconds = network.training_seconds(nodes, self.round, examples, measured).tolist()
        latency = network.server_latency(nodes, self.round).tolist()
        lost_down, lost_up = self.lost(nodes.tolist(), self.round)
        devices = [self._devices[trip.node] for trip in trips]
        self.nodes.update_online([node for node in devices if node.next_change <= self.now])
        round = RoundJobs(self.round)
        self.round += 1
        for i, (trip, node) in enumerate(zip(trips, devices, strict=True)):
            reader = Job(round, i, server, 0.0)
            down = Transfer(server, node, trip.message_bytes + network.overhead_bytes, reader, i)
            up = Transfer(node, server, trip.reply_bytes + network.overhead_bytes, reader, i)
            # Nodes poll out of step, so their downloads begin within one interval. The rest of
            # message_s comes after the upload.
            before_s = min(network.message_s, _NODE_POLL_S) * (i + 0.5) / len(trips)
            down.latency, down.fails = latency[i] + before_s, lost_down[i]
            up.latency, up.fails = latency[i], lost_up[i]
            down.then = partial(self._train, seconds[i] * trip.trains)
            up.then = partial(self._reply, network.message_s - before_s)
            trip.transfers = down, up
            queue = self._queues.setdefault(trip.node, deque())
            queue.append(trip)
            if len(queue) == 1:
                self._download(trip)

    def _download(self, trip: RoundTrip) -> None:
        if self.now < trip.expires:
            self.fetch(trip.transfers[0])
        else:
            self._end(trip, TOO_LATE)

    def _train(self, seconds: float, down: Transfer) -> None:
        trip = self._queues[down.receiver.node][0]
        if down.reason:
            self._end(trip, LOST_MESSAGE if down.reason == "lost" else OFFLINE)
        else:
            trip.job = down.reader.round.add(down.slot, down.receiver, seconds)
            self.schedule(trip.job)

    def _upload(self, job: Job) -> None:
        trip = self._queues[job.node.node][0]
        del job.round.jobs[job.slot]  # or else they would form a cycle that holds all of the round
        if not job.trained:
            self._end(trip, OFFLINE)
        elif self.now > trip.expires:
            self._end(trip, TOO_LATE)
        else:
            self.fetch(trip.transfers[1])

    def _reply(self, after_s: float, up: Transfer) -> None:
        trip = self._queues[up.sender.node][0]
        if up.reason:
            self._end(trip, LOST_REPLY if up.reason == "lost" else OFFLINE)
        else:
            self.at(self.now + after_s, self._end, trip)

    def _end(self, trip: RoundTrip, failure: str = "") -> None:
        trip.failure = failure or (TOO_LATE if self.now > trip.expires else "")
        queue = self._queues[trip.node]
        queue.popleft()
        if queue:
            # As an event, not a call: many expired messages would exceed the recursion limit.
            self.at(self.now, self._download, queue[0])
        else:
            del self._queues[trip.node]
        self._on_end(trip)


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
            "The server waited %s simulated seconds for more nodes to come online. To go on with "
            "those that are, as a plain Gossip() does, lower the strategy's minimum numbers of "
            "nodes, such as min_available_nodes and min_train_nodes."
        )
        log(WARNING, text, f"{waited_s:,.0f}")
