"""The simulated clock: plays jobs and transfers in order of time, with timeouts for absent nodes.

A node that goes offline pauses: its training stops, and its transfers stall until it is back. Its
timeout starts as soon as it is needed, because a job is due on it or one of its transfers stalls.
After ``timeout_s`` seconds the other nodes give it up until it is back. Then its job ends without a
model, transfers from and to it count as missing, and later rounds do not wait for it again.

With ``max_staleness``, a node begins a round with the newest models that exist. If it is slow, it
first skips the rounds that a neighbour has already trained. This is the rule of a deployment (see
``clients/exchange/``), with one difference: there, a node may mix models of later rounds than it
asks for. Here it first joins the later round, and then mixes the models of its neighbours in that
round. So models depend only on those of earlier rounds, and can be computed in this order.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf, isnan, nan
from typing import Any

import numpy as np

from ...errors import NoNodesLeft
from .jobs import Flows, Job, Node, Round, Transfer
from .networks import Network

_SPARE_NODES = 1024


class Clock:
    """An event queue with the current time, the rounds in progress and the nodes that have work.

    Parameters
    ----------
    network : Network
    timeout_s : float
        Seconds after which an absent node or a failed transfer is given up. If infinite, the
        others wait forever.
    on_job_end : callable
        Called with every job that has ended or was given up.
    max_staleness : int (default: 0)
        How many rounds older a model may be than the one that a job needs.

    Attributes
    ----------
    last_round : int
        The last round of the segment. All nodes train it, and nobody mixes older models after it.
    stale : dict of (receiving slot, round, sending slot) to int
        The round of each older model that was fetched instead.
    """

    def __init__(
        self,
        network: Network,
        timeout_s: float,
        on_job_end: Callable[[Job], None],
        max_staleness: int = 0,
    ) -> None:
        self.network, self.timeout_s = network, timeout_s
        self.max_staleness, self.last_round = max_staleness, 0
        self.stale: dict[tuple[int, int, int], int] = {}
        self.now = 0.0
        self.rounds = {0: Round(0)}
        self._on_job_end = on_job_end
        self._has_outages = network.availability is not None
        self._nodes: dict[int, Node] = {}
        self._flows = Flows()
        self._events: list[tuple[float, int, Callable[[Any], None], Any]] = []
        self._order = count()  # events of the same time run in the order of their creation

    def nodes(self, indices: Sequence[int]) -> list[Node]:
        """Return the nodes with these indices, and create those that do not exist yet."""
        if len(self._nodes) > 4 * len(indices) + _SPARE_NODES:
            self._drop_idle_nodes()
        new = [index for index in indices if index not in self._nodes]
        upload, download = self.network.rates(np.array(new, dtype=np.int64))
        for index, up, down in zip(new, upload.tolist(), download.tolist(), strict=True):
            self._nodes[index] = node = Node(index, up, down)
            node.next_change = -inf if self._has_outages else inf
        found = [self._nodes[index] for index in indices]
        self._update_online([node for node in found if node.next_change <= self.now])
        return found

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
        self._at(self.now, self._start_job, job)

    def begin(self, job: Job) -> None:
        """With ``max_staleness``: let a node begin its next job."""
        # After the other events of this moment, so that nodes of the same speed see each other's
        # new models.
        self._at(self.now, self._join, job)

    def publish(self, job: Job) -> None:
        """Offer a job's h to its readers or, if it did not train, tell them that there is none."""
        # Without this, a job would hold the jobs of all later rounds in memory.
        transfers, job.outputs = job.outputs, []
        for transfer in transfers:
            if not job.trained:
                self._mark_missing(transfer, "untrained")
            elif transfer.sender is transfer.receiver:
                self._arrive(transfer)
            else:
                transfer.offered = True
                if transfer.reader.is_next:  # else it will fetch the model later
                    self._fetch(transfer)

    # --- events -------------------------------------------------------------------------------

    def _at(self, time: float, action: Callable[[Any], None], argument: Any) -> None:
        heappush(self._events, (time, next(self._order), action, argument))

    def _next_time(self) -> float:
        end = self._flows.next_end(self.now)
        return min(self._events[0][0], end) if self._events else end

    def _run_events(self, time: float) -> None:
        self.now = time
        while self._events and self._events[0][0] <= time:
            _, _, action, argument = heappop(self._events)
            action(argument)
        for transfer in self._flows.ended(time):
            if transfer.fails:  # the receiver notices only after a timeout
                self._at(
                    time + self.timeout_s, partial(self._mark_missing, reason="lost"), transfer
                )
            else:
                self._arrive(transfer)

    # --- jobs ---------------------------------------------------------------------------------

    def _start_job(self, job: Job) -> None:
        """Train if the node is online; otherwise wait for it, or give the job up."""
        if job.trained is not None:
            return
        node = job.node
        node.job = job
        self._monitor(node)
        if node.online:
            if isnan(job.start):  # else _monitor found the node back online and started the job
                self._train(job)
            return
        if node.given_up:
            if job.round.trained or not node.timeout_used:
                self._end_job(job, trained=False)
                return
            # No other node has trained in this round either, so nobody has learned that this node
            # is gone. Without a new timeout, rounds would pass in no time while all are offline.
            node.missed_since = None
        self._start_timeout(node)

    def _train(self, job: Job) -> None:
        """Begin the training, or continue it after an interruption."""
        if isnan(job.start):
            job.start = self.now
        job.finish = self.now + job.seconds
        self._at(job.finish, self._finish, job)

    def _finish(self, job: Job) -> None:
        # If the job was paused or given up in the meantime, this event is outdated.
        if job.trained is None and job.finish == self.now:
            self._end_job(job, trained=True)

    def _end_job(self, job: Job, trained: bool) -> None:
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
            if self._has_outages and round.trained == 1:
                for other in round.jobs.values():
                    if other.node.given_up:
                        self._at(self.now, self._abandon, other)
        if node.jobs:
            following = next(iter(node.jobs))
            if self.max_staleness:
                self.begin(following)
            for transfer in following.inputs:
                if transfer.offered:
                    self._fetch(transfer)
            self._input_settled(following)
        if node.awaited and not job.skipped:
            awaited, node.awaited = node.awaited, []
            for transfer in awaited:
                transfer.receiver.waited_s += self.now - transfer.since
                self._fetch_newest(transfer)
        self._on_job_end(job)

    def _abandon(self, job: Job) -> None:
        """Give up a job, and the node's earlier ones, if the node is still given up.

        Called when another node has finished the same round, so the others are ahead.
        """
        if job.trained is None and job.node.given_up:
            for earlier in tuple(job.node.jobs):
                if earlier.round.number <= job.round.number:
                    self._end_job(earlier, trained=False)

    def _input_settled(self, job: Job) -> None:
        """Count down what a job waits for, and make it due when nothing is left."""
        job.pending -= 1
        if not job.pending:
            self.schedule(job)

    # --- max_staleness ------------------------------------------------------------------------

    def _join(self, job: Job) -> None:
        """Fetch the models for a node's next job, or skip the rounds that others have trained."""
        if job.trained is not None:
            return
        newest = max((transfer.sender.newest for transfer in job.inputs), default=0)
        # Only nodes that are slow themselves skip rounds, not those that have waited for them.
        if newest > job.round.number and job.node.waited_s <= self.now / 2:
            for earlier in tuple(job.node.jobs):
                if earlier.round.number < min(newest + 1, self.last_round):
                    earlier.skipped = True
                    self._end_job(earlier, trained=False)
        if not job.skipped:
            for transfer in job.inputs:
                self._fetch_newest(transfer)

    def _fetch_newest(self, transfer: Transfer) -> None:
        """Fetch the newest model of a slot up to the needed round; if it is too old, wait first."""
        reader, sender, round = transfer.reader, transfer.sender, transfer.reader.round.number - 1
        if reader.trained is not None:  # given up while it waited
            return
        least = round if round == self.last_round else 1
        source = self.rounds[round].jobs[transfer.slot]
        # If the sender has skipped the round, its next model is waited for as in a deployment, but
        # belongs to a later round, so that an older one is mixed.
        more_to_come = source.trained is None or (source.skipped and sender.jobs)
        # Nodes wait only for others that have trained less. So they never wait for each other.
        up_to_date = transfer.receiver.newest == round
        if more_to_come and up_to_date and sender.newest < max(least, round - self.max_staleness):
            transfer.since = self.now
            sender.awaited.append(transfer)
            return
        used = sender.newest if source.trained is None else source.newest
        if used < least:
            self._mark_missing(transfer, "untrained")
            return
        if used < round:
            self.stale[reader.slot, round, transfer.slot] = used
        if sender is transfer.receiver:
            self._arrive(transfer)
        else:
            self._fetch(transfer)

    # --- transfers ----------------------------------------------------------------------------

    def _fetch(self, transfer: Transfer) -> None:
        """Start a transfer after its latency: its model is there, and its reader has asked."""
        if transfer.latency:
            self._at(self.now + transfer.latency, self._start_transfer, transfer)
        else:
            self._start_transfer(transfer)

    def _start_transfer(self, transfer: Transfer) -> None:
        if transfer.reader.trained is not None:
            return
        if self._has_outages:
            ends = (transfer.sender, transfer.receiver)
            for node in ends:
                self._monitor(node)
            absent = [node for node in ends if not node.online]
            if any(node.given_up for node in absent):
                self._mark_missing(transfer, _offline_end(transfer))
                return
            for node in absent:
                self._start_timeout(node)
        self._flows.start(transfer, self.now)

    def _arrive(self, transfer: Transfer) -> None:
        transfer.arrived = self.now
        if transfer.reader.trained is None:
            self._input_settled(transfer.reader)

    def _mark_missing(self, transfer: Transfer, reason: str) -> None:
        if transfer.reader.trained is None:
            transfer.reason = reason
            self._input_settled(transfer.reader)

    # --- availability -------------------------------------------------------------------------

    def _update_online(self, nodes: Sequence[Node]) -> None:
        """Look up which nodes are online now, and handle those that changed."""
        if not nodes:
            return
        indices = np.array([node.node for node in nodes])
        online, until = self.network.online(indices, self.now)
        for node, is_on, end in zip(nodes, online.tolist(), until.tolist(), strict=True):
            node.next_change = end
            if is_on != node.online:
                (self._go_online if is_on else self._go_offline)(node)

    def _monitor(self, node: Node) -> None:
        """Update a node that has work, now and whenever its availability may change.

        Idle nodes are not monitored, so that they cost nothing.
        """
        if node.next_change <= self.now:
            self._update_online([node])
        if node.next_check != node.next_change < inf:
            node.next_check = node.next_change
            self._at(node.next_change, self._check, node)

    def _check(self, node: Node) -> None:
        if node.job is not None or node.busy:
            self._monitor(node)

    def _go_offline(self, node: Node) -> None:
        self._flows.pause(node, self.now)
        job = node.job
        if job is not None and job.finish == self.now:
            job = None  # a job that ends at the very moment the node leaves counts as done
        if job is not None and not isnan(job.start):
            job.seconds, job.finish = job.finish - self.now, nan
        if job is not None or node.stalled:
            self._start_timeout(node)

    def _go_online(self, node: Node) -> None:
        self._flows.resume(node, self.now)
        node.missed_since, node.given_up = None, False
        if node.job is not None:
            self._train(node.job)

    def _start_timeout(self, node: Node) -> None:
        """Start the timeout of an offline node that is needed, unless it is running."""
        if node.missed_since is None:
            node.missed_since = self.now
            if self.timeout_s < inf:
                self._at(self.now + self.timeout_s, self._give_up_node, (node, self.now))

    def _give_up_node(self, timeout: tuple[Node, float]) -> None:
        """Handle the end of a timeout: ``(node, when the timeout started)``."""
        node, since = timeout
        if node.next_change <= self.now:
            self._update_online([node])
        if node.missed_since != since:  # it came back, and may have left again since
            return
        node.given_up, node.timeout_used = True, False
        for transfer in tuple(node.stalled):
            self._flows.stop(transfer, self.now)
            self._mark_missing(transfer, _offline_end(transfer))
        if node.job is not None:
            self._end_job(node.job, trained=False)
        for job in tuple(node.jobs):
            if job.round.trained:
                self._abandon(job)

    def _drop_idle_nodes(self) -> None:
        """Forget nodes without jobs in current rounds, to bound the memory.

        Nodes known to be offline are kept: the others must not wait for them again.
        """
        kept = [job.node for round in self.rounds.values() for job in round.jobs.values()]
        kept += [n for n in self._nodes.values() if not n.online and n.next_change > self.now]
        self._nodes = {node.node: node for node in kept}


def _offline_end(transfer: Transfer) -> str:
    return "receiver offline" if transfer.sender.online else "sender offline"
