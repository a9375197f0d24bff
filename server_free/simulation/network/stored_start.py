"""Simulates the start of a round from the averages that nodes stored during a pause.

If a run pauses to evaluate the average of all nodes, the next round fetches that average instead of
mixing again. :mod:`...plans.stored_averages` says from which holders.

A real node that gets the average from none of its sources fetches the models of all other holders.
Here it has their average at once. A slot also keeps its momentum if that transfer fails.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from flwr_gossip.server_free.plans.stored_averages import StoredAverages

from .clock import Clock
from .jobs import Job, RoundJobs, Transfer
from .networks import chances
from .planned_averages import SlotBytes


@dataclass(slots=True)
class StoredStart:
    """Brings each job its average. ``missing_models`` is slot -> what its stored average omits."""

    clock: Clock
    previous_jobs: RoundJobs
    sizes: SlotBytes
    stored: StoredAverages
    unstored: Collection[int]
    missing_models: Mapping[int, Mapping[int, str]]
    missing: dict[int, Mapping[int, str]] = field(default_factory=dict)
    """Slot -> the models missing from its job's average, and the reasons."""

    def begin(self, job: Job) -> None:
        """Let a job fetch the average and its slot's state, unless its node has them."""
        slot, sources = job.slot, [job.slot]
        holder = self.previous_jobs.jobs.get(slot)
        if not (holder and holder.node is job.node) or slot in self.unstored:
            sources = self.stored.sources(job.node.node, slot, self.unstored)
        job.pending += 1
        if holder and sources[0] != slot and slot not in self.missing_models[sources[0]]:
            job.pending += 1
            self._fetch(job, slot, 0)
        self._ask(job, sources, {})

    def _ask(self, job: Job, sources: Sequence[int], failed: dict[int, str]) -> None:
        source = sources[0]

        def ended(transfer: Transfer) -> None:
            missing = self.missing_models[source]
            if transfer.reason:
                failed[source] = transfer.reason
                if sources[1:]:
                    self._ask(job, sources[1:], failed)
                    return
                missing = {**missing, **failed}
            self.missing[job.slot] = missing
            self.clock.count_down(job)

        self._fetch(job, source, max(self.sizes.exact), ended)

    def _fetch(
        self, job: Job, source: int, size: int, then: Callable[[Transfer], None] | None = None
    ) -> None:
        clock, sender = self.clock, self.previous_jobs.jobs[source].node
        size += self.sizes.local_state[source] * (source == job.slot) + clock.network.overhead_bytes
        transfer = Transfer(sender, job.node, size, job, source, then=then)
        job.inputs.append(transfer)
        if sender is job.node:
            clock.at(clock.now, clock.arrive, transfer)
            return
        pair = sender.node, job.node.node
        ((transfer.latency, transfer.fails),) = chances(
            clock.network, [pair], self.previous_jobs.number
        )
        clock.at(clock.now, clock.fetch, transfer)
