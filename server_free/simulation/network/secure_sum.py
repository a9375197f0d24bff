"""Simulates the time and traffic of a round's secure aggregation (masked sums among the nodes).

:mod:`flwr_gossip.addons.secure.protocol` defines a sum's steps: the members exchange keys
(*hello*), masked parts, the sums of these parts, acknowledgements, and the secrets that unmask the
total (*release*). Usually a small sum first finds the updates' range, and a second adds them up.

The sums begin when the last member has trained or is given up (offline beyond the timeout). In each
step, all members send to all, and the next step begins when all have their messages. A lost message
is sent again after the timeout. A member that is given up costs that timeout, and the others
restart the current sum, unless that happened in the first or the last step. The time for computing
masks is not counted.

Under the default masks, a roll call or an order names the members, and many members add in several
levels (:mod:`flwr_gossip.addons.secure.groups`). A group that loses its sum is missing from the
mean. If all do, the nodes that are left hold the round's starting model instead. An upper sum lacks
a group if all its members from that group drop out. Real nodes then keep different means until the
next round; here all get the one that most of them have.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain, permutations, product
from typing import NamedTuple

import numpy as np

from flwr_gossip.addons.secure.groups import Stage
from flwr_gossip.addons.secure.protocol import ATTEMPTS, Step, quorum_of
from flwr_gossip.addons.secure.sizes import (
    Level,
    SumSizes,
    pair_bytes,
    roll_call,
    roll_call_bytes,
    sum_levels,
)
from flwr_gossip.server_free.schedules import SMALLEST_GROUP

from .clock import Clock
from .jobs import Job, Node, RoundJobs, Transfer, mean_transfer_s
from .networks import Network, chances
from .pairs import Average, Pair
from .tree_average import DRAWS_PER_STEP, DRAWS_PER_TRY, GroupMember

ONLY_ZEROS = 1
"""The ``model_bytes`` of a member with a model but no real input, as without examples."""

_MAX_TRIES = 20
_NO_ROUND = RoundJobs(0)

Members = frozenset[int]


class SumEnd(NamedTuple):
    """The outcome of a round's secure sums.

    The inputs of ``members`` count, unless ``is_skipped``. ``holders`` stayed to the end.
    """

    members: frozenset[int]
    holders: frozenset[int]
    is_skipped: bool = False
    transfer_s: float = 0.0  # as in `SimulatedSum`


class SumWork(NamedTuple):
    """The inputs to the sums of a round with ``num_planned`` nodes.

    Only the nodes ``with_model`` have a model to add, and only those in ``hiding`` a real input.
    Unless the round ``is_planned``, an order names the members, so they need no roll call.
    """

    sizes: SumSizes
    body_bytes: int
    num_planned: int
    with_model: Collection[int]
    hiding: Collection[int]
    is_planned: bool = True

    @staticmethod
    def of(sizes: SumSizes, updates: Mapping[int, int], num_planned: int) -> SumWork:
        """Return the work for node -> the bytes of its update, which are 0 without a model."""
        with_model = {node for node, size in updates.items() if size}
        hiding = {node for node, size in updates.items() if size > ONLY_ZEROS}
        return SumWork(sizes, max(updates.values(), default=0), num_planned, with_model, hiding)


@dataclass(slots=True)
class Messages:
    """Simulates the transfers of a round, retries lost ones, and adds each to ``transfers``."""

    clock: Clock
    round: int
    transfers: list[Transfer]

    def exchange(
        self,
        nodes: Sequence[Node],
        size: int,
        step: int,
        then: Callable[[list[Transfer]], None],
        is_part: bool,
    ) -> None:
        """Let two or more nodes each send to all others; ``then`` gets the transfers at their end.

        A transfer for each pair would take quadratic time. So the messages for a reader are bundled
        into one transfer from its neighbour, with their longest latency, which loads all links
        alike. Parts take two bundles, since they slow each other down. A lost message goes alone.
        """
        network, count = self.clock.network, len(nodes)
        ids = np.array([node.node for node in nodes], np.int64)
        sources = (np.arange(count)[:, None] + np.arange(1, count)) % count  # a row for each reader
        pairs = ids[sources].ravel(), ids.repeat(count - 1), self.round + step * DRAWS_PER_STEP
        latencies = network.latency(*pairs).reshape(sources.shape).max(axis=1).tolist()
        is_lost = network.lost(*pairs).reshape(sources.shape)
        totals = ((~is_lost).sum(axis=1) * (size + network.overhead_bytes)).tolist()
        lost = [(nodes[sources[row, column]], nodes[row]) for row, column in np.argwhere(is_lost)]
        num_bundles = 2 if is_part and count > 2 else 1
        ended: list[Transfer] = []

        def on_end(transfer: Transfer) -> None:
            ended.append(transfer)
            if len(ended) == count * num_bundles + len(lost):
                then(ended)

        for row, bundle in product(range(count), range(num_bundles)):
            sender, receiver = nodes[(row + 1 + bundle) % count], nodes[row]
            sent = (totals[row] + bundle) // num_bundles
            self._begin(sender, receiver, sent, latencies[row], on_end, is_part, fails=False)
        if lost:
            self.send(lost, size, step, on_end, is_part)

    def send(
        self,
        pairs: Sequence[tuple[Node, Node]],
        size: int,
        step: int,
        then: Callable[[Transfer], None],
        is_part: bool = False,
        tries: int = 0,
    ) -> None:
        """Begin a transfer for each (sender, receiver); ``then`` gets each at its end."""

        def ended(transfer: Transfer) -> None:
            if transfer.reason == "lost" and tries < _MAX_TRIES:
                pair = transfer.sender, transfer.receiver
                self.send([pair], size, step, then, is_part, tries + 1)
            else:
                then(transfer)

        network = self.clock.network
        draw = self.round + step * DRAWS_PER_STEP + tries * DRAWS_PER_TRY
        drawn = chances(network, [(src.node, dst.node) for src, dst in pairs], draw)
        for pair, (latency, fails) in zip(pairs, drawn, strict=True):
            self._begin(*pair, size + network.overhead_bytes, latency, ended, is_part, fails)

    def _begin(
        self,
        sender: Node,
        receiver: Node,
        size: int,
        latency: float,
        then: Callable[[Transfer], None],
        is_part: bool,
        fails: bool,
    ) -> None:
        # A member may have no job in the next round, or lose it while the others still need it.
        reader = Job(_NO_ROUND, 0, receiver, 0.0)
        transfer = Transfer(sender, receiver, size, reader, 0, latency, is_part, False, fails, then)
        self.transfers.append(transfer)
        self.clock.fetch(transfer)


Steps = Generator[tuple[Members, Step, int], Members, SumEnd]
"""A group's work: yields its members, a step and its bytes, and gets those lost in that step."""


@dataclass(slots=True)
class SimulatedSum:
    """Simulates the sums of the available ``nodes``; ``transfer_s`` is the time of their parts."""

    messages: Messages
    nodes: Mapping[int, Node]
    work: SumWork
    on_end: Callable[[SumEnd], None]
    transfer_s: float = 0.0
    _num_steps: int = 0

    def begin(self) -> None:
        """Begin the first step."""
        work, nodes = self.work, frozenset(self.nodes)
        if work.sizes.secure:
            self._continue(self._sums(nodes, work.body_bytes), None, self.on_end)
        else:
            self._call_roll(nodes, roll_call(nodes) if work.is_planned else [])

    def _call_roll(self, present: Members, levels: Sequence[Level]) -> None:
        """Let the nodes find out which of them have a model, and then add up these."""
        if levels:
            calls = [self._call(present.intersection(stage.members)) for stage in levels[0]]
            self._side_by_side(calls, lambda ends: self._call_roll(_holders(ends), levels[1:]))
        elif members := present.intersection(self.work.hiding):
            first, *upper = sum_levels(members)
            least = SMALLEST_GROUP if upper else None
            self._side_by_side(
                [self._stage(stage, members, least) for stage in first],
                lambda ends: self._add_means(present - members, ends, upper),
            )
        else:
            self.on_end(SumEnd(present, present))

    def _add_means(self, idle: Members, ends: Sequence[SumEnd], levels: Sequence[Level]) -> None:
        """Add up the groups' means, level by level; the ``idle`` nodes have nothing to add."""
        means = {node: end.members for end in ends if not end.is_skipped for node in end.holders}
        if not means:
            self.on_end(SumEnd(idle | _holders(ends), _holders(ends), is_skipped=True))
        elif levels:
            sums = [self._upper_stage(stage, means) for stage in levels[0]]
            self._side_by_side(sums, lambda ends: self._add_means(idle, ends, levels[1:]))
        else:
            counts = Counter(means.values())
            usual = max(counts, key=lambda members: (counts[members], len(members)))
            self.on_end(SumEnd(idle | usual, frozenset(means)))

    def _side_by_side(self, groups: Sequence[Steps], then: Callable[[list[SumEnd]], None]) -> None:
        """Let groups work at once; ``then`` gets their ends."""
        ends: list[SumEnd] = []

        def ended(end: SumEnd) -> None:
            ends.append(end)
            if len(ends) == len(groups):
                then(ends)

        for steps in groups:
            self._continue(steps, None, ended)

    def _call(self, nodes: Members) -> Steps:
        nodes -= yield nodes, Step.HELLO, roll_call_bytes()
        return SumEnd(nodes, nodes)

    def _upper_stage(self, stage: Stage, means: Mapping[int, Members]) -> Steps:
        """Add up the most complete of each block's ``means``, which are node -> their inputs."""
        end = yield from self._stage(stage, frozenset(means), 1)
        held = ([means[node] for node in block if node in end.members] for block in stage.blocks)
        added = (max(inputs, key=len) for inputs in held if inputs)
        return end._replace(members=frozenset(chain(*added)))

    def _stage(self, stage: Stage, able: Members, least: int | None) -> Steps:
        work, members = self.work, able.intersection(stage.members)
        body_bytes = work.sizes.rescaled(work.body_bytes, work.num_planned, len(stage.blocks))
        return self._sums(members, body_bytes, least)

    def _sums(self, members: Members, body_bytes: int, least: int | None = 1) -> Steps:
        """Take a group through its sums, which begin with ``least`` members, or a majority."""
        work, included = self.work, members
        sums = partial(work.sizes.of_training, body_bytes=body_bytes)
        quorum = least or quorum_of(len(members))
        for number in range(len(sums(max(1, len(members))))):
            needed = min(quorum, SMALLEST_GROUP) if number else quorum
            for _ in range(ATTEMPTS):  # here each retry follows the loss of a member
                for step in sums(max(1, len(members)))[number]:
                    if len(members) < needed or self._are_too_few(members):
                        return SumEnd(members, members, is_skipped=True)
                    included = members
                    members -= yield members, step, sums(len(members))[number][step]
                    if members != included and step not in (Step.HELLO, Step.RELEASE):
                        break
                else:
                    break
                needed = min(needed, SMALLEST_GROUP)
                if step == Step.ACK:  # two members that have sent their tokens could read both sums
                    needed = SMALLEST_GROUP
            else:
                return SumEnd(frozenset(), members, is_skipped=True)
            if len(included - members) > 1:  # a sum can be opened without one member's release
                return SumEnd(frozenset(), members, is_skipped=True)
        return SumEnd(included, members.intersection(work.with_model))

    def _are_too_few(self, members: Members) -> bool:
        if not self.work.sizes.secure:
            return False
        num_hiding = len(members.intersection(self.work.hiding))
        num_models = len(members.intersection(self.work.with_model))
        # A majority keeps a split network from getting two results. With only two real inputs, each
        # member could subtract its own.
        return num_models < quorum_of(self.work.num_planned) or num_hiding < SMALLEST_GROUP

    def _continue(self, steps: Steps, gone: Members | None, then: Callable[[SumEnd], None]) -> None:
        try:
            members, step, size = next(steps) if gone is None else steps.send(gone)
        except StopIteration as end:
            then(end.value)
            return
        is_part = step in (Step.PARTS, Step.SUMS)

        def ended(transfers: list[Transfer]) -> None:
            given_up: set[int] = set()
            for ends in ((t.sender, t.receiver) for t in transfers if t.reason):
                given_up.update([end.node for end in ends if end.given_up] or [ends[0].node])
            self.transfer_s += mean_transfer_s(transfers) if is_part else 0.0
            self._continue(steps, frozenset(given_up), then)

        if len(members) < 2:
            ended([])
            return
        self._num_steps += 1
        nodes = [self.nodes[node] for node in sorted(members)]
        self.messages.exchange(nodes, size, self._num_steps, ended, is_part)


def _holders(ends: Sequence[SumEnd]) -> Members:
    return frozenset(node for end in ends for node in end.holders)


@dataclass(eq=False)
class SecureAverage:
    """A round's secure sums, after which readers without the mean fetch it.

    A timeline uses this instead of a :class:`.TreeAverage`. A member's ``model_bytes`` is the size
    of its update, and 0 without a model. If the sums were simulated already, as in a pause, their
    ``end`` is given.
    """

    messages: Messages
    sizes: SumSizes
    members: Mapping[int, GroupMember]
    """By slot, including slots that have only a reader."""
    mean_bytes: int
    end: SumEnd | None = None
    direct: dict[Pair, float] = field(default_factory=dict)
    """Always empty, since no reader gets an individual model."""
    _trained: dict[int, bool] = field(default_factory=dict)
    _sum: SimulatedSum | None = None
    _begun: dict[int, None] = field(default_factory=dict)
    _ended_at: dict[int, float] = field(default_factory=dict)
    _cut_off: dict[int, str] = field(default_factory=dict)  # the reasons of readers without a model

    def offer(self, slot: int, is_trained: bool) -> None:
        """Take note that a slot's training has ended; after the last one, the sums begin."""
        self._trained[slot] = is_trained
        holders = self._holders
        if len(self._trained) < len(holders) or self._sum or self.end:
            return
        nodes = {node.node: node for slot, node in holders.items() if self._trained[slot]}
        updates = {node.node: self.members[slot].model_bytes for slot, node in holders.items()}
        work = SumWork.of(self.sizes, {node: updates[node] for node in nodes}, len(holders))
        self._sum = SimulatedSum(self.messages, nodes, work, self._summed)
        self._sum.begin()

    def begin(self, slot: int) -> None:
        """Let the reader of a slot get the mean as soon as there is one."""
        if slot not in self._begun:
            self._begun[slot] = None
            if self.end:
                self._hand_over(slot, self.end)

    def give_up(self, slot: int) -> None:
        """End the wait of a reader whose job has ended."""
        self._ended_at.setdefault(slot, self.messages.clock.now)

    def average(self, slot: int) -> Average:
        """Return the average that the reader of a slot has got."""
        return Average(self._ended_at[slot], set() if slot in self._cut_off else self._included)

    def missing(self, slot: int) -> Mapping[int, str]:
        """Return slot -> the reason, for the models that the reader of a slot does without."""
        if slot in self._cut_off:
            return dict.fromkeys(self._holders, self._cut_off[slot])
        return self._absent

    @cached_property
    def _holders(self) -> dict[int, Node]:
        return {slot: member.holder for slot, member in self.members.items() if member.holder}

    @cached_property
    def _included(self) -> set[int]:
        members = self.end.members if self.end else ()
        return {slot for slot, node in self._holders.items() if node.node in members}

    @cached_property
    def _absent(self) -> dict[int, str]:
        absent = (slot for slot in self._holders if slot not in self._included)
        return {slot: "sender offline" if self._trained[slot] else "untrained" for slot in absent}

    def transfer_s(self) -> float:
        """Return the sum of the steps' mean times for a transfer of parts."""
        return self._sum.transfer_s if self._sum else 0.0

    def _summed(self, end: SumEnd) -> None:
        self.end = end
        for slot in self._begun:
            self._hand_over(slot, end)

    def _hand_over(self, slot: int, end: SumEnd) -> None:
        """Let a reader fetch the mean, or after a skipped sum the model before it."""
        reader = self.members[slot].reader
        if reader is None or reader.node.node in end.holders:
            self._arrive(slot)
            return
        slots = sorted(self._holders, key=lambda other: (other < slot, other))
        holders = (self._holders[other] for other in slots)
        self._fetch(slot, reader, [node for node in holders if node.node in end.holders])

    def _fetch(self, slot: int, reader: Job, sources: Sequence[Node]) -> None:
        def ended(transfer: Transfer) -> None:
            if transfer.reason and not reader.node.given_up:
                self._fetch(slot, reader, sources[1:])
            else:
                self._arrive(slot, transfer.reason)

        if not sources:
            self._arrive(slot, "sender offline")
        elif slot not in self._ended_at:
            # From round 2 on, each node of the round has the state of a server optimizer.
            is_new = all(m.holder is not reader.node for m in self.members.values())
            size = self.mean_bytes
            if is_new and self.messages.round > 1:
                size += max(m.own_bytes for m in self.members.values())
            self.messages.send([(sources[0], reader.node)], size, 0, ended)

    def _arrive(self, slot: int, reason: str = "") -> None:
        reader = self.members[slot].reader
        if reader and slot not in self._ended_at:
            self._ended_at[slot] = self.messages.clock.now
            if reason:
                self._cut_off[slot] = reason
            self.messages.clock.count_down(reader)


def evaluation_cost(
    network: Network, sizes: SumSizes, nodes: Sequence[int], round: int
) -> tuple[float, int]:
    """Return the seconds and the bytes of an evaluation's sum, for which all nodes are online."""
    if len(nodes) < SMALLEST_GROUP:
        return 0.0, 0
    sums = sizes.of_evaluation(len(nodes))
    num_steps = sum(map(len, sums))
    node_bytes = (len(nodes) - 1) * (pair_bytes(sums) + num_steps * network.overhead_bytes)
    senders, receivers = np.array(list(permutations(nodes, 2)), np.int64).T
    latency_s = network.latency(senders, receivers, round).max()
    slowest = np.min(network.rates(np.array(nodes, np.int64)))
    all_bytes = len(nodes) * node_bytes
    transfer_s = max(node_bytes / slowest, network.relay_s(all_bytes))
    return float(num_steps * latency_s + transfer_s), all_bytes
