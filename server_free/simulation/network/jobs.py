"""The work in a network simulation: training jobs, and transfers that share the nodes' bandwidth.

A *job* is the training of a slot in a round. A *transfer* brings one of the models that a job mixes
before it begins. :mod:`.timeline` creates both, and :mod:`.clock` runs them. In an all-reduce,
:mod:`.exact_mean` creates the transfers, which carry parts of models.

Each node divides its upload rate equally among its running uploads, and its download rate among its
downloads. A transfer runs at the smaller of its two shares. Max-min fairness would also give the
bandwidth that one transfer leaves unused to the others, so simulated times are never too short. In
return, a change affects only the transfers of two nodes, not all of them. Both models agree if all
transfers have the same size and start in waves, and either all uploads or all downloads are the
bottleneck, as is common in Gossip and Teleportation.

An all-reduce can fill all uploads and all downloads at once. Real connections then end at different
times, and links are idle while the next step waits for the last one. So a part is slower if it
shares both the sender's and the reader's link. It loses ``CROWDING_LOSS`` of its rate, times the
ratio of its smaller share to its larger one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count
from math import inf, isnan, nan
from statistics import fmean

CROWDING_LOSS = 0.2
"""Fitted to the case ``equal`` of ``benchmarks/slow_line.py``; its other cases check it."""


@dataclass(slots=True, eq=False)
class Node:
    """A node with its transfers, its jobs and the state of its timeout.

    Dictionaries serve as ordered sets: with plain sets, runs would not be reproducible.

    Attributes
    ----------
    node : int
    up, down : float
        Upload and download rate in bytes per second, above 0, may be infinite.
    up_share, down_share : float
        The part of these rates that each running transfer gets. Dense graphs need them often.
    out, into, stalled : dict of Transfer
        Running uploads, running downloads, and transfers that wait for an offline node.
    job : Job or None
        The current job: it trains, or would train if the node were online.
    jobs : dict of Job
        All unfinished jobs, in order.
    next_change, next_check : float
        The earliest time at which its availability may change, and the time of the next check.
    missed_since : float or None
        When its timeout started: it was offline, and another node or a job needed it.
    given_up : bool
        Whether its timeout has ended, so that nobody waits for it any longer.
    timeout_used : bool
        Whether the latest timeout has already ended one of its jobs.
    newest : int
        The latest round that it has trained.
    """

    node: int
    up: float
    down: float
    up_share: float = inf
    down_share: float = inf
    online: bool = True
    out: dict[Transfer, None] = field(default_factory=dict)
    into: dict[Transfer, None] = field(default_factory=dict)
    stalled: dict[Transfer, None] = field(default_factory=dict)
    job: Job | None = None
    jobs: dict[Job, None] = field(default_factory=dict)
    next_change: float = inf
    next_check: float = nan
    missed_since: float | None = None
    given_up: bool = False
    timeout_used: bool = False
    newest: int = 0

    @property
    def busy(self) -> bool:
        """True if the node has running or stalled transfers."""
        return bool(self.out or self.into or self.stalled)


@dataclass(slots=True, eq=False)
class Job:
    """The training of one slot in one round.

    Attributes
    ----------
    seconds : float
        Training time that remained when the training last began or was interrupted.
    pending : int
        Number of transfers and earlier jobs of the node that it still waits for.
    start, finish : float
        Simulated times. ``start`` is NaN before it begins; ``finish`` is also NaN while the node is
        offline.
    early_start, early_finish : float
        With overlap: when the training began without the models, and when it ended, if that was
        before they were there; else NaN. ``start`` and ``finish`` then enclose the rest of it.
    trained : bool or None
        None until it has ended (True), or was given up or skipped (False).
    skipped : bool
        Whether a slow node has left out this round.
    newest : int
        The latest round that the node had trained when this job ended.
    inputs : list of Transfer
        The models that it mixes.
    outputs : list of Transfer
        The transfers of its model to the next round's jobs, once that round exists.
    total_s : float
        The whole training time, without pauses.
    """

    round: RoundJobs
    slot: int
    node: Node
    seconds: float
    pending: int = 0
    start: float = nan
    finish: float = nan
    early_start: float = nan
    early_finish: float = nan
    trained: bool | None = None
    skipped: bool = False
    newest: int = 0
    inputs: list[Transfer] = field(default_factory=list)
    outputs: list[Transfer] = field(default_factory=list)
    total_s: float = field(init=False)

    def __post_init__(self) -> None:
        self.total_s = self.seconds

    @property
    def is_next(self) -> bool:
        """True if its node has finished all earlier jobs."""
        return next(iter(self.node.jobs), None) is self

    @property
    def training(self) -> tuple[float, float]:
        """The times at which the training began and ended."""
        start = self.start if isnan(self.early_start) else self.early_start
        return start, self.finish if isnan(self.early_finish) else self.early_finish


@dataclass(slots=True, eq=False)
class Transfer:
    """The transfer of a slot's h to the job that mixes it. Within a node it costs nothing.

    Attributes
    ----------
    sender, receiver : Node
    size : int
        Number of bytes.
    reader : Job
        The job that needs the model.
    slot : int
        The slot whose model it is.
    is_part : bool
        Whether it belongs to an average in parts (an all-reduce).
    offered : bool
        Whether the model is trained, so that the reader can fetch it.
    fails : bool
        Whether the connection breaks just before the last byte.
    then : callable, optional
        Gets the transfer when it has ended or failed. By default the reader counts it down.
    started_at, arrived : float
        Times of the request and of the arrival; NaN if there was none.
    reason : str
        Why the model is missing; empty if it is not.
    left : float
        Bytes that remained to be sent at the time ``since``.
    due, scheduled : float
        When it ends at its present rate, and the time of its entry in the queue of :class:`Flows`.
    """

    sender: Node
    receiver: Node
    size: int
    reader: Job
    slot: int
    latency: float = 0.0
    is_part: bool = False
    offered: bool = False
    fails: bool = False
    then: Callable[[Transfer], None] | None = None
    started_at: float = nan
    arrived: float = nan
    reason: str = ""
    left: float = field(init=False)
    rate: float = 0.0
    since: float = 0.0
    due: float = inf
    scheduled: float = inf

    def __post_init__(self) -> None:
        self.left = float(self.size)

    @staticmethod
    def between(sender: Node, receiver: Node, size: int, latency: float) -> Transfer:
        """Return a transfer that belongs to no job, and so goes on when the receiver's jobs end."""
        return Transfer(sender, receiver, size, Job(_NO_ROUND, 0, receiver, 0.0), 0, latency)

    @property
    def is_stalled(self) -> bool:
        """True if the sender or the receiver is offline."""
        return not (self.sender.online and self.receiver.online)

    @property
    def sent(self) -> int:
        """Number of bytes that the sender has sent."""
        return round(self.size - self.left)


@dataclass(slots=True, eq=False)
class RoundJobs:
    """The jobs of a round, by slot.

    Attributes
    ----------
    unfinished, trained : int
        Number of jobs that have not ended, and of those that ended with a model.
    ended_at : float
        Time at which the latest job ended or was given up.
    of_means : list of Transfer
        The transfers of the exact means before the round, which belong to none of its jobs.
    """

    number: int
    jobs: dict[int, Job] = field(default_factory=dict)
    unfinished: int = 0
    trained: int = 0
    ended_at: float = 0.0
    of_means: list[Transfer] = field(default_factory=list)

    def add(self, slot: int, node: Node, seconds: float) -> Job:
        """Add and return a job. A node runs one at a time, in the order in which they are added."""
        self.jobs[slot] = job = Job(self, slot, node, seconds, pending=bool(node.jobs))
        node.jobs[job] = None
        self.unfinished += 1
        return job

    @property
    def transfers(self) -> list[Transfer]:
        """All transfers that bring models or averages to the jobs of this round."""
        return [transfer for job in self.jobs.values() for transfer in job.inputs] + self.of_means


_NO_ROUND = RoundJobs(0)


def mean_transfer_s(transfers: Iterable[Transfer]) -> float:
    """Return the mean duration of the transfers that arrived from other nodes; 0 without any."""
    times = [transfer.arrived - transfer.started_at for transfer in transfers]
    return fmean([seconds for seconds in times if not isnan(seconds)] or [0.0])


def direct_rate(transfer: Transfer) -> float:
    """Return the rate that the sender's and the receiver's links allow a running transfer."""
    sender, receiver = transfer.sender, transfer.receiver
    up, down = sender.up_share, receiver.down_share
    rate, other = (up, down) if up < down else (down, up)
    if transfer.is_part and other < inf and len(sender.out) > 1 and len(receiver.into) > 1:
        rate *= 1 - CROWDING_LOSS * rate / other
    return rate


class Flows:
    """All transfers, in a priority queue by the time at which they end.

    :meth:`start`, :meth:`stop`, :meth:`pause` and :meth:`resume` only note what changed. The next
    call of :meth:`next_end` divides the bandwidth anew, once for all changes of a moment.
    """

    def __init__(self) -> None:
        # A transfer is in the heap at the time `scheduled`, which is never later than its true end
        # `due`. If a transfer slows down, its entry is left there and corrected when it reaches the
        # top. That saves most of the pushes.
        self._heap: list[tuple[float, int, Transfer]] = []
        self._order = count()
        self._up: dict[Node, None] = {}  # nodes whose set of uploads has changed
        self._down: dict[Node, None] = {}  # nodes whose set of downloads has changed

    def start(self, transfer: Transfer, now: float) -> None:
        """Start a new transfer; it stalls at once if one of its nodes is offline."""
        transfer.started_at = now - transfer.latency
        if transfer.is_stalled:
            transfer.sender.stalled[transfer] = transfer.receiver.stalled[transfer] = None
        else:
            self._insert(transfer, now)

    def stop(self, transfer: Transfer, now: float) -> None:
        """Cancel a transfer; its ``left`` is then the number of bytes that were not sent."""
        if transfer.is_stalled:
            del transfer.sender.stalled[transfer], transfer.receiver.stalled[transfer]
        else:
            self._remove(transfer, now)

    def pause(self, node: Node, now: float) -> None:
        """Take a node offline: its transfers stall, unless they end at this moment."""
        for transfer in (*node.out, *node.into):
            if transfer.due > now:
                self._remove(transfer, now)
                transfer.sender.stalled[transfer] = transfer.receiver.stalled[transfer] = None
        node.online = False

    def resume(self, node: Node, now: float) -> None:
        """Bring a node back online: its transfers continue if their other node is online too."""
        node.online = True
        for transfer in tuple(node.stalled):
            if not transfer.is_stalled:
                del transfer.sender.stalled[transfer], transfer.receiver.stalled[transfer]
                self._insert(transfer, now)

    def next_end(self, now: float) -> float:
        """Return the time at which the next transfer ends, infinity if none is running."""
        if self._up or self._down:
            self._divide_bandwidth(now)
        heap = self._heap
        while heap:
            time, _, transfer = heap[0]
            if transfer.scheduled == time == transfer.due:
                return time
            heappop(heap)
            if transfer.scheduled == time:
                self._schedule(transfer)
        return inf

    def ended(self, now: float) -> list[Transfer]:
        """Remove and return the transfers that have ended by ``now``, in a reproducible order."""
        done = []
        while self._heap and self._heap[0][0] <= now:
            time, _, transfer = heappop(self._heap)
            if transfer.scheduled == time == transfer.due:
                self._remove(transfer, now)
                transfer.left = 0.0
                done.append(transfer)
            elif transfer.scheduled == time:
                self._schedule(transfer)
        return done

    def _insert(self, transfer: Transfer, now: float) -> None:
        transfer.since = now
        transfer.sender.out[transfer] = transfer.receiver.into[transfer] = None
        self._up[transfer.sender] = self._down[transfer.receiver] = None

    def _remove(self, transfer: Transfer, now: float) -> None:
        del transfer.sender.out[transfer], transfer.receiver.into[transfer]
        self._up[transfer.sender] = self._down[transfer.receiver] = None
        self._update_left(transfer, now)
        transfer.rate = 0.0
        transfer.due = transfer.scheduled = inf

    def _divide_bandwidth(self, now: float) -> None:
        """Update the shares of nodes that changed, and the rates of their transfers."""
        uploads = [transfer for node in self._up for transfer in node.out]
        downloads = [transfer for node in self._down for transfer in node.into]
        self._update_shares()
        self._update_rates((*uploads, *downloads), now)

    def _update_rates(self, transfers: Iterable[Transfer], now: float) -> None:
        for transfer in transfers:
            rate = direct_rate(transfer)
            if rate != transfer.rate:
                self._update_left(transfer, now)
                transfer.rate = rate
                transfer.due = now + transfer.left / rate
                if transfer.due < transfer.scheduled:
                    self._schedule(transfer)

    def _update_shares(self) -> None:
        for node in self._up:
            node.up_share = node.up / (len(node.out) or 1)
        for node in self._down:
            node.down_share = node.down / (len(node.into) or 1)
        self._up.clear()
        self._down.clear()

    def _update_left(self, transfer: Transfer, now: float) -> None:
        if now > transfer.since and transfer.rate:
            transfer.left = max(0.0, transfer.left - transfer.rate * (now - transfer.since))
        transfer.since = now

    def _schedule(self, transfer: Transfer) -> None:
        transfer.scheduled = transfer.due
        heappush(self._heap, (transfer.due, next(self._order), transfer))
