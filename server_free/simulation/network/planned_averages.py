"""The averages in parts, or the secure sums, that the rounds of a timeline begin with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from math import ceil, isnan
from statistics import fmean
from typing import NamedTuple

from flwr_gossip.addons.secure.sizes import SumSizes
from flwr_gossip.server_free.arrays import parts
from flwr_gossip.server_free.plans import Plan

from .clock import Clock
from .jobs import Job, RoundJobs
from .networks import cutting_on
from .pairs import ArrivalTimes, MissingEdges, Pair
from .secure_sum import Messages, SecureAverage, SumEnd
from .tree_average import Group, GroupMember, KnownSpeeds, TreeAverage

Exchange = TreeAverage | SecureAverage


class SlotBytes(NamedTuple):
    """The bytes that the slots publish in a round; each field is slot -> its size."""

    model: Sequence[int]
    """The model as it is sent."""
    own: Sequence[int]
    """The arrays that only the slot's next holder fetches."""
    exact: Sequence[int]
    """The model without a codec."""


@dataclass(slots=True)
class PlannedAverages:
    """The exchanges of the rounds in progress; ``whole_bytes`` is as in :class:`.Timeline`."""

    whole_bytes: int
    speeds: KnownSpeeds
    is_final: bool = True
    """False if the plan's last round is only that before a pause."""
    _by_round: dict[int, dict[int, Exchange]] = field(default_factory=dict)  # then by slot

    def emptied(self, speeds: KnownSpeeds) -> PlannedAverages:
        """Return a copy without any exchange, which uses these ``speeds``."""
        return PlannedAverages(self.whole_bytes, speeds, self.is_final)

    def add(
        self, plan: Plan, clock: Clock, before: RoundJobs, round: RoundJobs, sizes: SlotBytes
    ) -> dict[int, Exchange]:
        """Create the exchanges whose readers are the jobs of ``round``, and return them by slot."""
        averages = self._by_round[round.number] = {}
        is_last = before.number == plan.num_rounds
        if not self.whole_bytes or (is_last and not plan._is_global(before.number)):
            return averages
        holders = [job.node.node for job in before.jobs.values()]
        cutting = cutting_on(clock.network, holders, max(sizes.exact))
        is_uncompressed = max(sizes.model) >= max(sizes.exact)
        for slot in round.jobs:
            if slot in averages:
                continue
            if slots := parts.group(
                plan,
                slot,
                before.number,
                self.whole_bytes,
                cutting,
                is_uncompressed=is_uncompressed,
            ):
                num_parts = parts.count_in_group(len(slots), self.whole_bytes, cutting)
                averages |= self._of_group(plan, clock, slots, num_parts, before, round, sizes)
        return averages

    def add_secure(
        self,
        clock: Clock,
        before: RoundJobs,
        round: RoundJobs,
        sizes: SlotBytes,
        secure: SumSizes,
        played: SumEnd | None,
    ) -> dict[int, Exchange]:
        """Do the same for a secure run; the sums may have been ``played`` already."""
        holders = {slot: job.node for slot, job in before.jobs.items()}
        members = {
            s: GroupMember(s, holders.get(s), round.jobs.get(s), sizes.model[s], sizes.own[s])
            for s in sorted({*holders, *round.jobs})
        }
        messages = Messages(clock, before.number, round.secure)
        average = SecureAverage(messages, secure, members, max(sizes.exact), played)
        self._by_round[round.number] = dict.fromkeys(members, average)
        return self._by_round[round.number]

    def before(self, round: int) -> Mapping[int, Exchange]:
        """Return slot -> its exchange before ``round``, for the slots that are in one."""
        return self._by_round.get(round, {})

    def sum_end(self, round: int) -> SumEnd | None:
        """Return the end of the secure sums before ``round``, if there are any."""
        average = next(iter(self.before(round).values()), None)
        return average.end if isinstance(average, SecureAverage) else None

    def end(self, round: int) -> None:
        """Learn the speeds from the exchanges of a round that has ended; drop the earlier ones."""
        for average in dict.fromkeys(self.before(round).values()):
            if isinstance(average, TreeAverage):
                self.speeds.add(average.rates())
        self._by_round.pop(round - 1, None)

    def of(self, round: int, slot: int) -> Exchange | None:
        """Return the exchange before ``round`` in which a slot is a member."""
        return self._by_round.get(round, {}).get(slot)

    def transfer_s(self, round: int) -> dict[int, float]:
        """Return slot -> :meth:`.TreeAverage.transfer_s` of its exchange before ``round``."""
        averages = self.before(round)
        seconds = {one: one.transfer_s() for one in set(averages.values())}
        return {slot: seconds[one] for slot, one in averages.items()}

    def repeated_s(self, round: int) -> float:
        """Return the longest :meth:`.TreeAverage.repeated_s` of the exchanges before ``round``."""
        averages = set(self.before(round).values())
        return max(
            (one.repeated_s() for one in averages if isinstance(one, TreeAverage)), default=0
        )

    def arrivals(self, round: int, readers: Sequence[Job]) -> Mapping[Pair, float]:
        """Return ``Step.arrivals`` for these jobs of a round."""
        by_slot = self.before(round)
        whole = (one for job in readers if job.slot not in by_slot for one in job.inputs)
        direct = {(one.reader.slot, one.slot): one.arrived for one in whole}
        direct = {pair: seconds for pair, seconds in direct.items() if not isnan(seconds)}
        if not by_slot:
            return direct
        averages = {j.slot: by_slot[j.slot].average(j.slot) for j in readers if j.slot in by_slot}
        for group in dict.fromkeys(by_slot.values()):
            direct |= {pair: at for pair, at in group.direct.items() if pair[0] in averages}
        return ArrivalTimes(direct, averages)

    def missing(self, round: int, readers: Sequence[Job]) -> MissingEdges:
        """Return ``Step.missing`` for these jobs of a round."""
        by_reader = {}
        for job in readers:
            if average := self.of(round, job.slot):
                reasons = average.missing(job.slot)
            else:
                reasons = {one.slot: one.reason for one in job.inputs if one.reason}
            if reasons:
                by_reader[job.slot] = reasons
        return MissingEdges(round - 1, by_reader)

    def _of_group(
        self,
        plan: Plan,
        clock: Clock,
        slots: Sequence[int],
        num_parts: int,
        before: RoundJobs,
        round: RoundJobs,
        sizes: SlotBytes,
    ) -> dict[int, TreeAverage]:
        members = [
            GroupMember(s, before.jobs[s].node, round.jobs.get(s), sizes.model[s], sizes.own[s])
            for s in slots
        ]
        exact = max(sizes.exact[slot] for slot in slots)
        sent = ceil(fmean([one.model_bytes for one in members if one.model_bytes] or [0]))
        # An algorithm with state would keep a codec's error, and so would the final model.
        is_final = self.is_final and round.number > plan.num_rounds
        is_exact = plan.algorithm._gossip_needs_exact_mean or is_final
        is_exact = is_exact or plan._averages(before.number)
        group = Group(members, num_parts, exact, average_bytes=exact if is_exact else sent)
        top = self.speeds.tree(group, min(round.number, plan.num_rounds))
        # Nodes that return fetch the averages too, unless peers keep those only for the owners.
        readers = {place for place, member in enumerate(members) if member.reader}
        if plan._is_global(before.number) and (top.children or not readers <= set(top.owners)):
            returned = (job for slot, job in round.jobs.items() if slot not in before.jobs)
            group = group._replace(guests=[GroupMember(job.slot, None, job, 0) for job in returned])
        average = TreeAverage(clock, group, top, before.number, clock.count_down)
        return {member.slot: average for member in (*members, *group.guests)}
