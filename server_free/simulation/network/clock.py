"""The event loop of the network simulation: runs jobs and transfers, and times out offline nodes.

A *job* is the training of a slot in a round, and a *transfer* brings it a model to mix. The
timelines create both and advance this clock.

A node that goes offline pauses: its training stops, and its transfers stall until it is back. Its
timeout starts as soon as it is needed, because a job is due on it or one of its transfers stalls.
Idle readers ask early, so for them it starts a round sooner.
After ``timeout_s`` seconds the other nodes give it up until it is back. Then its job ends without a
model, transfers from and to it count as missing, and later rounds do not wait for it again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf, isnan, nan
from typing import Any

import numpy as np

from flwr_gossip.server_free.arrays.mean_steps import Move
from flwr_gossip.server_free.errors import NoNodesLeft

from .distributions import Bools, Floats, Ints
from .jobs import Flows, Job, Node, RoundJobs, Transfer
from .networks import Network
from .server_link import ServerFlows

DRAWS_PER_TRY, DRAWS_PER_STEP = 1 << 26, 1 << 20
"""Added to a round, so that repeated transfers and its other steps get other random numbers."""

MAX_TRIES = 20

_SPARE_NODES = 1024


class Clock:
    """An event queue with the current time, the rounds in progress and their transfers.

    It calls ``on_job_end`` with every job that has ended or was given up. :class:`Nodes` describes
    the other parameters.
    """

    def __init__(
        self, network: Network, timeout_s: float, on_job_end: Callable[[Job], None]
    ) -> None:
        self.network = network
        self.now = 0.0
        self.rounds = {0: RoundJobs(0)}
        relay_rate = network.relay_bytes_per_s
        self.flows = ServerFlows(Node(-1, inf, inf), relay_rate) if relay_rate else Flows()
        self.nodes = Nodes(self, network, timeout_s)
        self._on_job_end = on_job_end
        self._events: list[tuple[float, int, Callable[[Any], None], Any]] = []
        self._order = count()  # events of the same time run in the order of their creation

    def advance(self) -> None:
        """Advance to the next event, and run all events of that moment."""
        time = self._next_time()
        if time == inf:  # happens only with a single node: others would have a timeout running
            raise NoNodesLeft("the only node is offline for good.")
        self._run_events(time)

    def advance_to(self, time_s: float) -> None:
        """Run all events up to a time, and set the clock to it."""
        while (time := self._next_time()) <= time_s:
            self._run_events(time)
        self.now = time_s

    def schedule(self, job: Job) -> None:
        """Make a job due now. It must not be waiting for anything."""
        # As an event, not a call: a long chain of jobs would exceed the recursion limit.
        self.at(self.now, self._start_job, job)

    def publish(self, job: Job) -> None:
        """Offer a job's model to its readers or, if it did not train, mark the model as missing."""
        # Without this, a job would hold the jobs of all later rounds in memory.
        transfers, job.outputs = job.outputs, []
        for transfer in transfers:
            if not job.trained:
                self.mark_missing(transfer, "untrained")
            elif transfer.sender is transfer.receiver:
                self.arrive(transfer)
            else:
                transfer.offered = True
                if transfer.reader.is_next:  # else it will fetch the model later
                    self.fetch(transfer)

    # --- events -------------------------------------------------------------------------------

    def at(self, time: float, action: Callable[[Any], None], argument: Any) -> None:
        """Call ``action(argument)`` at a time."""
        heappush(self._events, (time, next(self._order), action, argument))

    def _next_time(self) -> float:
        end = self.flows.next_end(self.now)
        return min(self._events[0][0], end) if self._events else end

    def _run_events(self, time: float) -> None:
        self.now = time
        while self._events and self._events[0][0] <= time:
            _, _, action, argument = heappop(self._events)
            action(argument)
        for transfer in self.flows.ended(time):
            if transfer.fails:  # the receiver notices only after a timeout
                lost = partial(self.mark_missing, reason="lost")
                self.at(time + self.nodes.timeout_s, lost, transfer)
            else:
                self.arrive(transfer)

    # --- jobs ---------------------------------------------------------------------------------

    def _start_job(self, job: Job) -> None:
        """Train if the node is online; otherwise wait for it, or give the job up."""
        if job.trained is not None:
            return
        node = job.node
        node.job = job
        self.nodes.monitor(node)
        if node.online:
            if isnan(job.start):  # else monitor() found the node back online and started the job
                self.train(job)
            return
        if node.given_up:
            if job.round.trained or not node.timeout_used:
                self.end_job(job, trained=False)
                return
            # No other node has trained in this round either, so nobody has learned that this node
            # is offline. Without a new timeout, rounds would pass in no time while all are.
            node.missed_since = None
        self.nodes.start_timeout(node)

    def train(self, job: Job) -> None:
        """Begin the training, or continue it after an interruption."""
        if isnan(job.start):
            job.start = self.now
            self._train_early(job)
        job.finish = self.now + job.seconds
        self.at(job.finish, self._finish, job)

    def _train_early(self, job: Job) -> None:
        """Count the time that the node was online, and trained, while its models were arriving."""
        time = job.early_start
        while time < self.now:  # never without overlap: the time is NaN
            is_online, until = self.nodes.state_at(job.node, time)
            end = min(until, self.now)
            if is_online and job.seconds <= end - time:
                job.early_finish, job.seconds = time + job.seconds, 0.0
                return
            job.seconds -= is_online * (end - time)
            time = end

    def _finish(self, job: Job) -> None:
        # If the job was paused or given up in the meantime, this event is outdated.
        if job.trained is None and job.finish == self.now:
            self.end_job(job, trained=True)

    def end_job(self, job: Job, trained: bool) -> None:
        """End a job, with or without a model, and let its node fetch the models for the next."""
        job.trained = trained
        node, round = job.node, job.round
        job.newest = node.newest = round.number if trained else node.newest
        del node.jobs[job]
        if node.job is job:
            node.job = None
        round.unfinished -= 1
        round.ended_at = self.now
        if not trained:
            node.timeout_used = True
        else:
            round.trained += 1
            if self.nodes.has_outages and round.trained == 1:
                for other in round.jobs.values():
                    if other.node.given_up:
                        self.at(self.now, self.nodes.abandon, other)
        if node.jobs:
            following = next(iter(node.jobs))
            for transfer in following.inputs:
                if transfer.offered:
                    self.fetch(transfer)
            self.count_down(following)
        self._on_job_end(job)

    def count_down(self, job: Job) -> None:
        """Count one of a job's dependencies as done, and make the job due after the last one."""
        job.pending -= 1
        if not job.pending:
            self.schedule(job)

    # --- transfers ----------------------------------------------------------------------------

    def chances(self, senders: Ints, receivers: Ints, draw: int) -> tuple[Floats, Bools]:
        """Return the latencies of transfers, and which are lost; ``draw`` selects the numbers."""
        network = self.network
        return network.latency(senders, receivers, draw), network.lost(senders, receivers, draw)

    def drawn(self, moves: Sequence[Move], nodes: Mapping[int, Node], draw: int) -> list[Transfer]:
        """Return a transfer for each move, with its :meth:`chances`."""
        if not moves:
            return []
        senders, receivers, _ = np.array(moves, np.int64).T
        latencies, is_lost = (values.tolist() for values in self.chances(senders, receivers, draw))
        transfers = []
        for move, latency, fails in zip(moves, latencies, is_lost, strict=True):
            ends, size = (nodes[move.sender], nodes[move.receiver]), move.size
            transfer = Transfer.between(*ends, size + self.network.overhead_bytes, latency)
            transfer.fails = fails
            transfers.append(transfer)
        return transfers

    def deliver(
        self,
        transfer: Transfer,
        draw: int,
        then: Callable[[Transfer], None],
        begun: list[Transfer],
        tries: int = MAX_TRIES,
    ) -> None:
        """Begin a transfer, and repeat it while it is lost; ``then`` gets the last at its end.

        Each is added to ``begun``.
        """

        def ended(_: Transfer) -> None:
            if transfer.reason != "lost" or not tries:
                then(transfer)
                return
            nodes = {node.node: node for node in (transfer.sender, transfer.receiver)}
            move = Move(
                transfer.sender.node,
                transfer.receiver.node,
                transfer.size - self.network.overhead_bytes,
            )
            (again,) = self.drawn([move], nodes, draw + DRAWS_PER_TRY)
            again.is_part = transfer.is_part
            self.deliver(again, draw + DRAWS_PER_TRY, then, begun, tries - 1)

        transfer.then = ended
        begun.append(transfer)
        self.fetch(transfer)

    def fetch(self, transfer: Transfer) -> None:
        """Start a transfer after its latency: its model is there, and its reader has asked."""
        if transfer.latency:
            self.at(self.now + transfer.latency, self._start_transfer, transfer)
        else:
            self._start_transfer(transfer)

    def _start_transfer(self, transfer: Transfer) -> None:
        if transfer.reader.trained is not None:
            return
        if self.nodes.has_outages:
            ends = (transfer.sender, transfer.receiver)
            for node in ends:
                self.nodes.monitor(node)
            offline = [node for node in ends if not node.online]
            if any(node.given_up for node in offline):
                self.mark_missing(transfer, _offline_end(transfer))
                return
            for node in offline:
                self.nodes.start_timeout(node)
        self.flows.start(transfer, self.now)

    def arrive(self, transfer: Transfer) -> None:
        """Give a model to its reader."""
        transfer.arrived = self.now
        if transfer.reader.trained is None:
            self._settle(transfer)

    def mark_missing(self, transfer: Transfer, reason: str) -> None:
        """Let a reader go on without a model."""
        if transfer.reader.trained is None:
            transfer.reason = reason
            self._settle(transfer)

    def _settle(self, transfer: Transfer) -> None:
        then, transfer.then = transfer.then, None
        if then:
            then(transfer)
        else:
            self.count_down(transfer.reader)


class Nodes:
    """Pauses, resumes and gives up the work of a clock as its nodes go offline and come back.

    An offline node or a failed transfer is given up after ``timeout_s`` seconds. If that is
    infinite, the others wait forever.
    """

    def __init__(self, clock: Clock, network: Network, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.has_outages = network.availability is not None
        self._clock = clock
        self._network = network
        self._nodes: dict[int, Node] = {}

    def get(self, indices: Sequence[int]) -> list[Node]:
        """Return the nodes with these indices, creating any that do not exist yet."""
        if len(self._nodes) > 4 * len(indices) + _SPARE_NODES:
            self._drop_idle_nodes()
        new = [index for index in indices if index not in self._nodes]
        upload, download = self._network.rates(np.array(new, dtype=np.int64))
        for index, up, down in zip(new, upload.tolist(), download.tolist(), strict=True):
            self._nodes[index] = node = Node(index, up, down)
            node.next_change = -inf if self.has_outages else inf
        nodes = [self._nodes[index] for index in indices]
        self.update_online([node for node in nodes if node.next_change <= self._clock.now])
        return nodes

    def abandon(self, job: Job) -> None:
        """Give up a job, and the node's earlier ones, if the node is still given up.

        Called when another node has finished the same round, so the others are ahead.
        """
        if job.trained is None and job.node.given_up:
            for queued in tuple(job.node.jobs):
                if queued.round.number <= job.round.number:
                    self._clock.end_job(queued, trained=False)

    def update_online(self, nodes: Sequence[Node]) -> None:
        """Look up which nodes are online now, and pause or resume their work accordingly."""
        if not nodes:
            return
        indices = np.array([node.node for node in nodes])
        online, until = self._network.online(indices, self._clock.now)
        for node, is_on, end in zip(nodes, online.tolist(), until.tolist(), strict=True):
            node.next_change = end
            if is_on != node.online:
                (self._go_online if is_on else self._go_offline)(node)

    def state_at(self, node: Node, time: float) -> tuple[bool, float]:
        """Return whether a node was online at a time, and until when that lasted."""
        if not self.has_outages:
            return True, inf
        online, until = self._network.online(np.array([node.node]), time)
        return bool(online[0]), float(until[0])

    def monitor(self, node: Node) -> None:
        """Update a node that has work, now and whenever its availability may change.

        Idle nodes are not monitored, so that they cost nothing.
        """
        if node.next_change <= self._clock.now:
            self.update_online([node])
        if node.next_check != node.next_change < inf:
            node.next_check = node.next_change
            self._clock.at(node.next_change, self._check, node)

    def miss(self, node: Node, readers: Sequence[int]) -> None:
        """Start the timeout of an offline node if a reader of its next model has no other work."""
        if not all(reader in self._nodes and self._nodes[reader].jobs for reader in readers):
            self.start_timeout(node)

    def _check(self, node: Node) -> None:
        if node.job is not None or node.busy:
            self.monitor(node)

    def _go_offline(self, node: Node) -> None:
        self._clock.flows.pause(node, self._clock.now)
        job = node.job
        if job is not None and job.finish == self._clock.now:
            job = None  # a job that ends at the very moment the node leaves counts as done
        if job is not None and not isnan(job.start):
            job.seconds, job.finish = job.finish - self._clock.now, nan
        if job is not None or node.stalled:
            self.start_timeout(node)

    def _go_online(self, node: Node) -> None:
        self._clock.flows.resume(node, self._clock.now)
        node.missed_since, node.given_up = None, False
        if node.job is not None:
            self._clock.train(node.job)

    def start_timeout(self, node: Node) -> None:
        """Start the timeout of an offline node that is needed, unless it is running."""
        if node.missed_since is None:
            node.missed_since = now = self._clock.now
            if self.timeout_s < inf:
                self._clock.at(now + self.timeout_s, self._give_up_node, (node, now))

    def _give_up_node(self, timeout: tuple[Node, float]) -> None:
        """Handle the end of a timeout: ``(node, when the timeout started)``."""
        node, since = timeout
        if node.next_change <= self._clock.now:
            self.update_online([node])
        if node.missed_since != since:  # it came back, and may have left again since
            return
        node.given_up, node.timeout_used = True, False
        for transfer in tuple(node.stalled):
            self._clock.flows.stop(transfer, self._clock.now)
            self._clock.mark_missing(transfer, _offline_end(transfer))
        if node.job is not None:
            self._clock.end_job(node.job, trained=False)
        for job in tuple(node.jobs):
            if job.round.trained:
                self.abandon(job)

    def _drop_idle_nodes(self) -> None:
        """Forget nodes without jobs in current rounds, to bound the memory.

        Nodes known to be offline are kept: the others must not wait for them again.
        """
        retained = [
            job.node for round in self._clock.rounds.values() for job in round.jobs.values()
        ]
        now = self._clock.now
        retained += [n for n in self._nodes.values() if not n.online and n.next_change > now]
        self._nodes = {node.node: node for node in retained}


def _offline_end(transfer: Transfer) -> str:
    return "receiver offline" if transfer.sender.online else "sender offline"
