"""Simulates the time and traffic of a round's secure aggregation (masked sums among the nodes).

:mod:`flwr_gossip.addons.secure.protocol` defines a sum's steps: the members exchange keys
(*hello*), masked parts, the sums of these parts, acknowledgements, and the secrets that unmask the
total (*release*). Usually a small sum first finds the updates' range, and a second adds them up.

The sums begin when the last member has trained or is given up (offline beyond the timeout). In each
step, all members send to all, and the next step begins when all have their messages. A lost message
is sent again after the timeout. A member that is given up costs that timeout, and the others
restart the current sum, unless that happened in the first or the last step. The time for computing
masks is not counted.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import permutations
from typing import NamedTuple

import numpy as np

from flwr_gossip.addons.secure.protocol import ATTEMPTS, Step, quorum_of
from flwr_gossip.addons.secure.sizes import StepBytes, SumSizes, pair_bytes
from flwr_gossip.server_free.schedules import SMALLEST_GROUP

from .clock import Clock
from .jobs import Job, Node, RoundJobs, Transfer, mean_transfer_s
from .networks import Network, chances
from .pairs import Average, Pair
from .tree_average import DRAWS_PER_STEP, DRAWS_PER_TRY, GroupMember

ONLY_ZEROS = 1
"""The ``model_bytes`` of a member with a model but no real input, as without examples."""

_MAX_TRIES = 20


class SumEnd(NamedTuple):
    """The outcome of a round's secure sums.

    The inputs of ``members`` count, unless ``is_skipped``. ``holders`` stayed to the end.
    """

    members: frozenset[int]
    holders: frozenset[int]
    is_skipped: bool = False


class SumWork(NamedTuple):
    """The inputs to the sums of a round with ``num_planned`` nodes.

    Only the nodes ``with_model`` have a model to add, and only those in ``hiding`` a real input.
    """

    sizes: SumSizes
    body_bytes: int
    num_planned: int
    with_model: Collection[int]
    hiding: Collection[int]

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
        # A member may have no job in the next round, or lose it while the others still need it.
        readers = {node: Job(RoundJobs(0), 0, node, 0.0) for node in {pair[1] for pair in pairs}}
        for (sender, receiver), (seconds, fails) in zip(pairs, drawn, strict=True):
            sent = size + network.overhead_bytes
            transfer = Transfer(sender, receiver, sent, readers[receiver], 0, seconds, is_part)
            transfer.fails, transfer.then = fails, ended
            self.transfers.append(transfer)
            self.clock.fetch(transfer)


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
        self._continue(self._steps(), None)

    def _steps(self) -> Generator[tuple[frozenset[int], Step, int], frozenset[int], SumEnd]:
        """Yield the members, the step and its bytes; receive the members lost in that step."""
        work, members = self.work, frozenset(self.nodes)
        included = members
        for number in range(len(self._sums(members))):
            for _ in range(ATTEMPTS):
                for step in self._sums(members)[number]:
                    if self._are_too_few(members):
                        return SumEnd(members, members, is_skipped=True)
                    included = members
                    members -= yield members, step, self._sums(members)[number][step]
                    if members != included and step not in (Step.HELLO, Step.RELEASE):
                        break
                else:
                    break
            else:
                return SumEnd(frozenset(), members, is_skipped=True)
            if len(included - members) > 1:  # a sum can be opened without one member's release
                return SumEnd(frozenset(), members, is_skipped=True)
        return SumEnd(included, members.intersection(work.with_model))

    def _sums(self, members: Collection[int]) -> list[StepBytes]:
        return self.work.sizes.of_training(max(1, len(members)), self.work.body_bytes)

    def _are_too_few(self, members: frozenset[int]) -> bool:
        num_hiding = len(members.intersection(self.work.hiding))
        num_models = len(members.intersection(self.work.with_model))
        # A majority keeps a split network from getting two results. With only two real inputs, each
        # member could subtract its own.
        return num_models < quorum_of(self.work.num_planned) or num_hiding < SMALLEST_GROUP

    def _continue(
        self,
        steps: Generator[tuple[frozenset[int], Step, int], frozenset[int], SumEnd],
        gone: frozenset[int] | None,
    ) -> None:
        try:
            members, step, size = next(steps) if gone is None else steps.send(gone)
        except StopIteration as end:
            self.on_end(end.value)
            return
        pairs = list(permutations((self.nodes[node] for node in sorted(members)), 2))
        is_part = step in (Step.PARTS, Step.SUMS)
        ended: list[Transfer] = []
        given_up: set[int] = set()

        def on_transfer(transfer: Transfer) -> None:
            ended.append(transfer)
            if transfer.reason:
                ends = transfer.sender, transfer.receiver
                given_up.update([end.node for end in ends if end.given_up] or [ends[0].node])
            if len(ended) == len(pairs):
                self.transfer_s += mean_transfer_s(ended) if is_part else 0.0
                self._continue(steps, frozenset(given_up))

        self._num_steps += 1
        self.messages.send(pairs, size, self._num_steps, on_transfer, is_part)


@dataclass(slots=True, eq=False)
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
    _absent: dict[int, str] | None = None

    def offer(self, slot: int, is_trained: bool) -> None:
        """Take note that a slot's training has ended; after the last one, the sums begin."""
        self._trained[slot] = is_trained
        holders = {slot: m.holder for slot, m in self.members.items() if m.holder}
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
        occupied = {slot for slot, m in self.members.items() if m.holder}
        return Average(self._ended_at[slot], occupied - self.missing(slot).keys())

    def missing(self, slot: int) -> Mapping[int, str]:
        """Return slot -> the reason, for the models that the reader of a slot does without."""
        holders = {slot: m.holder.node for slot, m in self.members.items() if m.holder}
        if slot in self._cut_off:
            return dict.fromkeys(holders, self._cut_off[slot])
        if self._absent is None:  # one mapping for all readers
            members = self.end.members if self.end else ()
            self._absent = {
                slot: "sender offline" if self._trained[slot] else "untrained"
                for slot, node in holders.items()
                if node not in members
            }
        return self._absent

    def transfer_s(self) -> float:
        """Return the sum of the steps' mean times for a transfer of parts."""
        return self._sum.transfer_s if self._sum else 0.0

    def _summed(self, end: SumEnd) -> None:
        self.end = end
        for slot in self._begun:
            self._hand_over(slot, end)

    def _hand_over(self, slot: int, end: SumEnd) -> None:
        """Let a reader fetch the mean, or after a skipped sum the model before it."""
        slots = sorted(self.members, key=lambda other: (other < slot, other))
        holders = (self.members[other].holder for other in slots)
        sources = [node for node in holders if node and node.node in end.holders]
        reader = self.members[slot].reader
        if reader is None or reader.node in sources:
            self._arrive(slot)
        else:
            self._fetch(slot, reader, sources)

    def _fetch(self, slot: int, reader: Job, sources: Sequence[Node]) -> None:
        def ended(transfer: Transfer) -> None:
            if transfer.reason and not reader.node.given_up:
                self._fetch(slot, reader, sources[1:])
            else:
                self._arrive(slot, transfer.reason)

        if not sources:
            self._arrive(slot, "sender offline")
        elif slot not in self._ended_at:
            # The state of a server optimizer, which each node of the round has.
            is_new = all(m.holder is not reader.node for m in self.members.values())
            size = self.mean_bytes + is_new * max(m.own_bytes for m in self.members.values())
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
