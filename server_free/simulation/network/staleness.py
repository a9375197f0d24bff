"""Simulates bounded staleness: which models a timeline's nodes fetch if they do not wait.

With ``max_staleness``, a node begins a round with the newest models that exist. If it is slow, it
first skips the rounds that a neighbour has already trained. This is the rule of a deployment (see
``clients/exchange/``), with one difference: there, a node may mix models of later rounds than it
asks for. Here it first joins the later round, and then mixes the models of its neighbours in that
round. So models depend only on those of earlier rounds, and can be computed in this order.
"""

from __future__ import annotations

from collections import defaultdict

from .clock import Clock
from .jobs import Job, Node, Transfer
from .pairs import MissingEdge


class StaleFetcher:
    """Fetches the newest models for each job, and lets slow nodes skip rounds.

    All nodes train the ``last`` round of a segment, and nobody mixes older models after it.
    """

    def __init__(self, clock: Clock, max_staleness: int, last: int = 0) -> None:
        self._clock = clock
        self._max_staleness = max_staleness
        self._last = last
        self._used: dict[MissingEdge, int] = {}
        # transfers that wait for a newer model of the node
        self._awaited = defaultdict[Node, list[Transfer]](list)
        self._waited_s = defaultdict[Node, float](float)  # for models that were not trained

    def on(self, clock: Clock) -> StaleFetcher:
        """Return a fetcher for the same segment on another clock."""
        return StaleFetcher(clock, self._max_staleness, self._last)

    def begin_segment(self, last: int) -> None:
        """Note the last round of the next segment."""
        self._last = last

    def begin(self, job: Job) -> None:
        """Let a node begin its next job.

        It does so after the other events of this moment, so that nodes of the same speed see each
        other's new models.
        """
        self._clock.at(self._clock.now, self._join, job)

    def on_job_end(self, job: Job) -> None:
        """Let the job's node go on, and serve the readers that have waited for it."""
        node = job.node
        if node.jobs:
            self.begin(next(iter(node.jobs)))
        if not job.skipped:
            for transfer in self._awaited.pop(node, ()):
                self._waited_s[transfer.receiver] += self._clock.now - transfer.since
                self._fetch_newest(transfer)

    def take(self, round: int) -> dict[MissingEdge, int]:
        """Return the round of each stale model that was mixed; forget edges before ``round``."""
        stale = self._used
        self._used = {edge: older for edge, older in stale.items() if edge[1] >= round}
        return stale

    def _join(self, job: Job) -> None:
        """Fetch the models for a node's next job, or skip the rounds that others have trained."""
        if job.trained is not None:
            return
        newest = max((transfer.sender.newest for transfer in job.inputs), default=0)
        # Only nodes that are slow themselves skip rounds, not those that have waited for them.
        if newest > job.round.number and self._waited_s[job.node] <= self._clock.now / 2:
            for queued in tuple(job.node.jobs):
                if queued.round.number < min(newest + 1, self._last):
                    queued.skipped = True
                    self._clock.end_job(queued, trained=False)
        if not job.skipped:
            for transfer in job.inputs:
                self._fetch_newest(transfer)

    def _fetch_newest(self, transfer: Transfer) -> None:
        """Fetch the newest model of a slot up to the needed round; if it is too old, wait first."""
        reader, sender, round = transfer.reader, transfer.sender, transfer.reader.round.number - 1
        if reader.trained is not None:  # given up while it waited
            return
        min_round = round if round == self._last else 1
        source = self._clock.rounds[round].jobs[transfer.slot]
        # If the sender has skipped the round, its next model is waited for as in a deployment, but
        # belongs to a later round, so that an older one is mixed.
        more_to_come = source.trained is None or (source.skipped and sender.jobs)
        # Nodes wait only for others that have trained less. So they never wait for each other.
        up_to_date = transfer.receiver.newest == round
        if (
            more_to_come
            and up_to_date
            and sender.newest < max(min_round, round - self._max_staleness)
        ):
            transfer.since = self._clock.now
            self._awaited[sender].append(transfer)
            return
        model_round = sender.newest if source.trained is None else source.newest
        if model_round < min_round:
            # No node skips a segment's last round, so a reader that lacks it has been offline.
            is_early = more_to_come and round == self._last
            self._clock.mark_missing(transfer, "receiver offline" if is_early else "untrained")
            return
        if model_round < round:
            self._used[reader.slot, round, transfer.slot] = model_round
        if sender is transfer.receiver:
            self._clock.arrive(transfer)
        else:
            self._clock.fetch(transfer)
