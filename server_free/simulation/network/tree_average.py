"""Simulates the time and traffic of a hierarchical all-reduce, in planned and server-directed runs.

Models are split into parts, and each part is reduced along its own tree. :mod:`.tree_steps` says
what each member of the group fetches, and this module turns that into transfers on the clock. There
is no barrier between the steps. All parts that a step gets from one node are one transfer, and
partial sums travel without a codec. A member that is given up (offline beyond the timeout) while it
fetches, or while others wait for it, does no further work.

Step ``MODEL`` offers the trained models. Later steps pass sums up the trees and averages down, but
track only which models each lacks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from math import ceil, inf, isnan
from statistics import fmean
from typing import NamedTuple

from flwr_gossip.server_free.arrays import speeds, trees
from flwr_gossip.server_free.arrays.trees import NOBODY, Subgroup, edges

from .clock import Clock
from .jobs import Job, Node, Transfer
from .networks import Network, chances
from .pairs import Average, Pair
from .tree_steps import MODEL, NONE, MissingMembers, TreeSteps, Work

DRAWS_PER_TRY, DRAWS_PER_STEP = 1 << 26, 1 << 20
"""Added to a round, so that repeated transfers and its other steps get other random numbers."""

_OWN = -1
"""A pseudo part index for the arrays that only the next holder of a slot fetches."""

_KEPT_ORDERS = 3
"""A timeline is at most this many orders ahead of a round whose exchange is simulated again."""


class GroupMember(NamedTuple):
    """One slot of a group that averages together.

    Attributes
    ----------
    holder : Node, optional
        The node that has its model; None if that model does not count.
    reader : Job, optional
        The job that needs the average; None if the slot is vacant or its node has failed.
    model_bytes, own_bytes : int
        The size of its model as it is sent, and of the arrays that only the reader fetches.
    """

    slot: int
    holder: Node | None
    reader: Job | None
    model_bytes: int
    own_bytes: int = 0


class Group(NamedTuple):
    """The members in the order of their slots, and the bytes of all parts of a sum or average.

    The ``guests`` have no place in the trees, and only fetch the averages.
    """

    members: Sequence[GroupMember]
    num_parts: int
    sum_bytes: int
    average_bytes: int
    guests: Sequence[GroupMember] = ()


@dataclass(slots=True)
class KnownSpeeds:
    """The nodes' link speeds as the ServerApp knows them from the reports of earlier orders.

    A speed is a bandwidth relative to the median. Faster nodes reduce more parts.
    """

    _rates: dict[int, float] = field(default_factory=dict)
    _orders: tuple[tuple[int, dict[int, float]], ...] = ((0, {}),)  # by their first round

    def copy(self) -> KnownSpeeds:
        """Return a copy, to try out further steps."""
        return KnownSpeeds(dict(self._rates), self._orders)

    def add(self, rates: Mapping[int, Mapping[int, float]]) -> None:
        """Note reader -> holder -> the rate of its parts, in an exchange that has ended."""
        self._rates = speeds.updated(self._rates, rates)

    def latest(self) -> dict[int, float]:
        """Return node -> its speed, if that is not 1, after all exchanges so far."""
        return speeds.unusual(self._rates)

    def begin_order(self, first: int) -> None:
        """Begin an order at round ``first``, which uses the speeds from all exchanges so far."""
        previous = [order for order in self._orders if order[0] < first]
        self._orders = (*previous[-_KEPT_ORDERS:], (first, self.latest()))

    def in_order(self, round: int) -> dict[int, float]:
        """Return the speeds that go with the order that has ``round``."""
        return next((by_node for first, by_node in reversed(self._orders) if first <= round), {})

    def tree(self, group: Group, round: int) -> Subgroup:
        """Return the trees of a group that averages in the order that has ``round``."""
        by_node = self.in_order(round)
        readers = (member.reader for member in group.members)
        of_members = tuple(by_node.get(job.node.node, 1.0) if job else 0.0 for job in readers)
        return trees.tree(of_members, group.num_parts)


@dataclass(slots=True, eq=False)
class _Fetch:
    """The parts that a member fetches at once, and how many transfers it still waits for."""

    member: int
    answers: list[MissingMembers | None]
    pending: int


class _Request(NamedTuple):
    """One transfer of a fetch; ``parts`` is part -> its index among the answers."""

    fetch: _Fetch
    step: int
    source: int
    parts: dict[int, int]
    is_ready: bool
    """True if the source had the parts when it was asked."""


@dataclass(eq=False, repr=False)
class TreeAverage:
    """Simulates the all-reduce of one group. Its transfers become ``inputs`` of the readers' jobs.

    Parameters
    ----------
    top : Subgroup
        The root of the group's trees.
    round : int
        Selects the random numbers.
    on_end : callable
        Gets each reader when it has the average, or has gone offline.
    repeats : int (default: 0)
        How often a lost transfer is repeated.
    """

    clock: Clock
    group: Group
    top: Subgroup
    round: int
    on_end: Callable[[Job], None]
    repeats: int = 0

    def __post_init__(self) -> None:
        # A member is identified by its index in this list.
        self._members = members = [*self.group.members, *self.group.guests]
        self._indices = {m.slot: i for i, m in enumerate(members)}
        self._holders = {i: m.holder for i, m in enumerate(members) if m.holder}
        self._readers = {i: m.reader for i, m in enumerate(members) if m.reader}
        self._steps = TreeSteps(self.top, self._holders, self._publish, self._note_repeat)
        self._repeated_at = inf
        self._working: dict[int, Work[MissingMembers]] = {}
        self._ended: dict[int, MissingMembers | None] = {}  # None if it has no average
        self._ended_at: dict[int, float] = {}
        self._present: dict[MissingMembers, frozenset[int]] = {}  # the slots that an average has
        self.direct: dict[Pair, float] = {}
        """When a reader had parts of a slot's own model, if it has fetched any."""
        self._trained: dict[int, bool] = {}
        self._published: dict[tuple[int, int], dict[int, MissingMembers]] = {}  # by member and step
        self._waiting = defaultdict[tuple[int, int], list[_Request]](list)  # the same
        self._reasons = defaultdict[int, dict[int, str]](dict)  # by reader, or NOBODY, and source
        self._missing: dict[MissingMembers, dict[int, str]] = {}  # the reasons that readers share
        self._times = defaultdict[int, list[float]](list)  # of the transfers, by step
        self._timed: dict[tuple[int, int], speeds.TimedParts] = {}  # by reader and holder
        self._links = _Links(self.clock.network, self.round, is_repeated=self.repeats > 0)
        nodes = {index: job.node for index, job in self._readers.items()}
        self._links.draw_edges(self.top, self._holders, nodes)

    def offer(self, slot: int, is_trained: bool) -> None:
        """Let the readers fetch the model of a slot, or notify them that there is none."""
        index = self._indices[slot]
        self._trained[index] = is_trained
        self._serve_waiting(index, MODEL)

    def begin(self, slot: int) -> None:
        """Let the reader of a slot begin its work, unless it has begun already."""
        index, members = self._indices[slot], self.group.members
        if index in self._working or index in self._ended:
            return
        nearest = min(bisect_left(members, slot, key=lambda m: m.slot), len(members) - 1)
        has_own = self._members[index].own_bytes and index in self._holders
        self._working[index] = self._steps.of(
            index, nearest, [(MODEL, index, _OWN)] * bool(has_own)
        )
        if any((index, step) in self._waiting for step in self._steps.all):
            self.watch(slot)
        self._continue(index, None)

    def watch(self, slot: int) -> None:
        """Let the timeout of a working reader run whenever it is offline, since others wait."""
        index = self._indices[slot]
        if index in self._working and not self._readers[index].node.on_give_up:
            self.clock.nodes.watch(self._readers[index].node, partial(self._fail, index))

    def give_up(self, slot: int) -> None:
        """End the work of a reader whose job has ended, if it still has any."""
        if self._indices[slot] not in self._ended:
            self._end(self._indices[slot], None)

    def has_average(self, slot: int) -> bool:
        """Return whether the reader of a slot has done all its work."""
        return self._ended.get(self._indices[slot]) is not None

    def missing_models(self, slot: int) -> MissingMembers:
        """Return the indices of the members whose models are missing for the reader of a slot."""
        index = self._indices[slot]
        if (missing := self._ended.get(index)) is not None:
            return missing
        node, holders = self._readers[index].node, self._holders
        return frozenset(n for n in holders if holders[n] is not node or not self._trained.get(n))

    def average(self, slot: int) -> Average:
        """Return the average that the reader of a slot has got."""
        missing = self.missing_models(slot)
        if missing not in self._present:  # one set for all readers
            indices = self._holders.keys() - missing
            self._present[missing] = frozenset(self._members[i].slot for i in indices)
        return Average(self._ended_at[self._indices[slot]], self._present[missing])

    def missing(self, slot: int) -> Mapping[int, str]:
        """Return slot -> the reason, for the models that the reader of a slot does without."""
        missing, reasons = self.missing_models(slot), self._reasons[self._indices[slot]]
        if not self.has_average(slot):
            return self._explained(missing, reasons)
        if missing not in self._missing:
            self._missing[missing] = self._explained(missing, self._reasons[NOBODY])
        shared, seen = (
            self._missing[missing],
            self._explained(missing.intersection(reasons), reasons),
        )
        return shared if seen.items() <= shared.items() else shared | seen

    def transfer_s(self) -> float:
        """Return the sum of the steps' mean times for a transfer."""
        return sum(map(fmean, self._times.values()))

    def repeated_s(self) -> float:
        """Return for how long the exchange went on after a member had begun to repeat parts."""
        return max(0.0, max(self._ended_at.values(), default=0.0) - self._repeated_at)

    def rates(self) -> dict[int, dict[int, float]]:
        """Return the reader's node -> the holder -> the bytes per second of its parts."""
        rates = defaultdict[int, dict[int, float]](dict)
        for (reader, holder), timed in self._timed.items():
            rates[reader][holder] = timed.rate
        return rates

    def _explained(self, missing: MissingMembers, reasons: Mapping[int, str]) -> dict[int, str]:
        by_slot = {}
        for source in sorted(missing):
            reason = "untrained" if self._trained.get(source) is False else reasons.get(source)
            by_slot[self._members[source].slot] = reason or "receiver offline"
        return by_slot

    # --- the members on the clock ---------------------------------------------------------------

    def _continue(self, member: int, answers: list[MissingMembers | None] | None) -> None:
        """Let a member work until it needs further parts, and ask for them."""
        if member in self._ended:
            return
        work = self._working[member]
        try:
            asks = next(work) if answers is None else work.send(answers)
        except StopIteration as end:
            lacks_own = self._members[member].own_bytes and member in self._reasons[member]
            self._end(member, end.value | {member} if lacks_own else end.value)
            self.on_end(self._readers[member])
            return
        by_source = defaultdict[tuple[int, int], dict[int, int]](dict)
        for position, (step, source, part) in enumerate(asks):
            by_source[step, source][part] = position
        fetch = _Fetch(member, [None] * len(asks), pending=len(by_source) + 1)
        for (step, source), parts in by_source.items():
            request = _Request(fetch, step, source, parts, self._is_decided(source, step))
            if request.is_ready:
                self._serve(request)
            else:
                self._waiting[source, step].append(request)
                if step != MODEL:
                    self.watch(self._members[source].slot)
        self._settle(fetch)

    def _settle(self, fetch: _Fetch) -> None:
        fetch.pending -= 1
        if not fetch.pending:  # as an event, since the member may be in the middle of a step
            self.clock.at(self.clock.now, partial(self._continue, fetch.member), fetch.answers)

    def _is_decided(self, source: int, step: int) -> bool:
        if step == MODEL:
            return source in self._trained
        return source == NOBODY or source in self._ended or (source, step) in self._published

    def _publish(self, index: int, step: int, parts: dict[int, MissingMembers]) -> None:
        self._published[index, step] = parts
        self._serve_waiting(index, step)

    def _note_repeat(self) -> None:
        self._repeated_at = min(self._repeated_at, self.clock.now)

    def _end(self, index: int, missing: MissingMembers | None) -> None:
        self._ended[index] = missing
        self._ended_at[index] = self.clock.now
        if self._working.pop(index, None):
            self.clock.nodes.unwatch(self._readers[index].node)
        for step in self._steps.all:  # it will not do these steps any more
            self._serve_waiting(index, step)

    def _fail(self, index: int) -> None:
        self._end(index, None)
        self.on_end(self._readers[index])

    def _serve_waiting(self, index: int, step: int) -> None:
        for request in self._waiting.pop((index, step), ()):
            self._serve(request)

    def _serve(self, request: _Request, tries: int = 0) -> None:
        """Begin the transfer of the requested parts, as far as the source has them."""
        fetch, step, source, parts, _ = request
        if fetch.member in self._ended:
            return
        if step != MODEL:
            available = self._published.get((source, step), {})
        elif self._trained[source] and source not in self._reasons[fetch.member]:
            available = dict.fromkeys(parts, NONE)
        else:
            available = {}
        sent = {part: available[part] for part in parts if part in available}
        if not sent:
            self._settle(fetch)
            return
        reader, member = self._readers[fetch.member], self._members[source]
        sender = self._holders[source] if step == MODEL else self._readers[source].node
        size = self._size(member, step, sent) + self.clock.network.overhead_bytes
        transfer = Transfer(sender, reader.node, size, reader, member.slot, is_part=True)
        if sender is reader.node:
            self._ended_transfer(request, sent, tries, transfer)
            return
        link = sender.node, reader.node.node
        transfer.latency, transfer.fails = self._links.of(link, self._steps.is_average(step), tries)
        transfer.then = partial(self._ended_transfer, request, sent, tries)
        reader.inputs.append(transfer)
        self.clock.fetch(transfer)

    def _ended_transfer(
        self, request: _Request, sent: dict[int, MissingMembers], tries: int, transfer: Transfer
    ) -> None:
        fetch, step, source, parts, _ = request
        if fetch.member in self._ended:
            return
        if transfer.reason == "receiver offline":
            self._fail(fetch.member)
            return
        if transfer.reason == "lost" and tries < self.repeats:
            self._serve(request, tries + 1)
            return
        if not transfer.reason:
            for part, missing in sent.items():
                fetch.answers[parts[part]] = missing
            if step == MODEL:
                pair = (self._members[fetch.member].slot, transfer.slot)
                self.direct.setdefault(pair, self.clock.now)
            if not isnan(transfer.started_at):
                self._times[step].append(transfer.arrived - transfer.started_at)
                self._time_parts(request, len(sent), transfer)
        elif step == MODEL:
            self._reasons[fetch.member][source] = self._reasons[NOBODY][source] = transfer.reason
        self._settle(fetch)

    def _time_parts(self, request: _Request, count: int, transfer: Transfer) -> None:
        """Time the parts of a transfer as a real reader does."""
        since = transfer.started_at
        # A large part is timed from its header, a small one from the request if it was ready.
        if transfer.size >= count * speeds.MIN_STREAMED_BYTES:
            since += transfer.latency
        elif request.step != MODEL or not request.is_ready:
            return
        pair = (transfer.receiver.node, transfer.sender.node)
        timed = self._timed.get(pair, speeds.TimedParts())
        self._timed[pair] = timed.plus(transfer.size, since, transfer.arrived, count)

    def _size(self, source: GroupMember, step: int, parts: dict[int, MissingMembers]) -> int:
        group = self.group
        total_bytes = group.average_bytes if self._steps.is_average(step) else group.sum_bytes
        part_bytes = ceil((source.model_bytes if step == MODEL else total_bytes) / group.num_parts)
        return sum(source.own_bytes if part == _OWN else part_bytes for part in parts)


@dataclass(slots=True)
class _Links:
    """The latency of each transfer of a round's exchange, and whether it is lost."""

    network: Network
    round: int
    is_repeated: bool
    _drawn: dict[tuple[Pair, int], tuple[float, bool]] = field(default_factory=dict)

    def draw_edges(
        self, top: Subgroup, holders: Mapping[int, Node], nodes: Mapping[int, Node]
    ) -> None:
        """Draw the numbers of all edges at once, which is much faster than one at a time."""
        up, down = [], []
        for level, member, owner, _ in edges(top):
            if sender := (nodes if level else holders).get(member):
                up.append((sender.node, nodes[owner].node))
            if member in nodes:
                down.append((nodes[owner].node, nodes[member].node))
        self._draw(up, self._number(False, 0))
        self._draw(down, self._number(True, 0))

    def of(self, link: Pair, is_average: bool, tries: int) -> tuple[float, bool]:
        """Return the latency of a transfer from a sender to a receiver, and whether it fails."""
        number = self._number(is_average, tries)
        if (link, number) not in self._drawn:
            self._draw([link], number)
        return self._drawn[link, number]

    def _number(self, is_average: bool, tries: int) -> int:
        # Unless transfers are repeated, a loss cuts a link for the round, as with whole models.
        is_later = is_average and self.is_repeated
        return self.round + is_later * DRAWS_PER_STEP + tries * DRAWS_PER_TRY

    def _draw(self, pairs: Iterable[Pair], number: int) -> None:
        links = [(sender, receiver) for sender, receiver in pairs if sender != receiver]
        for link, drawn in zip(links, chances(self.network, links, number), strict=True):
            self._drawn[link, number] = drawn
