"""Times any exact mean, by playing the steps that its protocol describes on the nodes' links.

A transfer begins when both of its nodes have reached its step, so fast nodes work while others
still train. A lost transfer is repeated after the timeout. A node that stays offline for so long is
given up, and the others repeat what it has spoiled:

- After an all-to-all exchange, its members repeat, as much as the description says.
- After single transfers, some nodes may have parts that others lack. All finish the steps, and
  repeat them without that node. Real nodes also fetch around the gap, which takes longer.

Once any node has the mean, a dropout costs only the timeout. So all get the same mean, where real
nodes may end with different ones.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from math import inf
from typing import NamedTuple

import numpy as np

from flwr_gossip.server_free.arrays.mean_steps import SERVER, AllToAll, MeanSteps, Move, Nodes
from flwr_gossip.server_free.arrays.trees import MAX_PASSES

from .clock import DRAWS_PER_STEP, Clock
from .jobs import Node, Transfer, mean_transfer_s
from .networks import Network

Protocol = Callable[[Nodes, int], MeanSteps]
"""Returns the steps of a mean without these nodes, after so many passes that were spoiled."""

_MOST_BUNDLES = 16


class MeanEnd(NamedTuple):
    """The outcome of a mean: the models of ``members`` count, and the ``holders`` have it.

    If it ``is_skipped`` for lack of members, they have the round's starting model instead.
    """

    members: Nodes
    holders: Nodes
    is_skipped: bool = False
    transfer_s: float = 0.0
    """The sum of the steps' mean times for a transfer of parts."""
    repeated_s: float = 0.0


@dataclass(slots=True, eq=False)
class _Task:
    """A transfer or an all-to-all exchange, which begins when no node is ``awaited`` any more."""

    step: int
    work: Move | AllToAll
    awaited: set[int]
    num_running: int = 0
    num_repeated: int = 0


class _Attempt:
    """The progress of one pass through the steps, by the nodes that are not ``gone``."""

    def __init__(self, plan: MeanSteps, nodes: Nodes, gone: Nodes) -> None:
        self.plan = plan
        self.members = set(nodes - gone)
        self.working = set(self.members)
        self.is_skipped = not plan.is_enough(self.members, False)
        self.is_spoiled = self.has_gap_at_server = self.has_begun = self.has_parts = False
        # If one of these nodes leaves, some of the others may have parts that the rest lack.
        self.spoilers: set[int] = set()
        self.unsent = Counter[int]()  # the tasks that a node's model depends on
        self.unreceived = Counter[tuple[int, int]]()  # by node and step
        self.tasks = defaultdict[tuple[int, int], list[_Task]](list)  # the same
        self.num_for_server = 0
        self.uploaders: set[int] = set()
        for step, works in enumerate(plan.steps):
            for work in works:
                if len(ends := {*work.senders, *work.receivers}) > 1:
                    self._add(_Task(step, work, ends - {SERVER}))
        only_reading = {node for node, _ in self.unreceived} - self.unsent.keys()
        self.awaited = self.members - only_reading  # nobody has the mean before these have entered
        self.held: list[int] = []

    def _add(self, task: _Task) -> None:
        for node in task.awaited:
            self.tasks[node, task.step].append(task)
        if SERVER in task.work.receivers:  # no node waits for the server
            self.num_for_server += 1
            self.uploaders.update(task.work.senders)
        else:
            self.unsent.update(task.work.senders if task.work.has_inputs else ())
            if task.step and isinstance(task.work, Move):  # it passes on the parts of others
                self.spoilers.update(task.work.senders)
            self.unreceived.update((node, task.step) for node in task.work.receivers)


@dataclass(eq=False, repr=False)
class ExactMean:
    """One mean on the clock, whose ``nodes`` each :meth:`enter` or :meth:`leave`.

    ``on_mean`` gets each node as soon as it has the mean, and ``on_end`` the outcome once all have
    it or are gone. All transfers are added to ``transfers``.
    """

    clock: Clock
    round: int
    protocol: Protocol
    nodes: Mapping[int, Node]
    on_mean: Callable[[int], None] = lambda node: None
    on_end: Callable[[MeanEnd], None] = lambda end: None
    transfers: list[Transfer] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.end: MeanEnd | None = None
        self._attempt: _Attempt
        self._is_outdated = False  # planning waits for the next node to enter, since it is costly
        self._entered: dict[int, None] = {}
        self._gone: set[int] = set()
        self._holders: set[int] = set()
        self._num_repetitions, self._repeated_at = 0, inf
        self._parts = defaultdict[int, list[Transfer]](list)  # by step
        self._begin()

    @property
    def members(self) -> Nodes:
        """The nodes whose models count; certain as soon as any node has the mean."""
        return frozenset(self._attempt.members)

    @property
    def is_at_server(self) -> bool:
        """Whether the server has got all that the steps send to it."""
        return self.is_server_done() and not self._attempt.has_gap_at_server

    def is_server_done(self) -> bool:
        """Return whether the server has nothing left to wait for."""
        return not self._attempt.num_for_server

    def enter(self, node: int) -> None:
        """Let a node begin, since it has no earlier work left."""
        if node not in self._entered:
            if self._is_outdated:
                self._begin()
            self._entered[node] = None
            self._reach(node, 0)
            self._count_in(node)

    def leave(self, node: int) -> None:
        """Go on without a node."""
        if node in self._gone or self.end:
            return
        attempt = self._attempt
        self._gone.add(node)
        if not (attempt.has_begun or self._holders):  # so no work is lost
            self._is_outdated = True
            if self._entered or attempt.members <= self._gone:
                self._begin()
            return
        attempt.has_gap_at_server |= node in attempt.uploaders
        if attempt.unsent[node] and not self._holders:
            attempt.members.discard(node)
            attempt.is_skipped |= not attempt.plan.is_enough(attempt.members, attempt.has_parts)
            attempt.is_spoiled |= node in attempt.spoilers
        for step in range(len(attempt.plan.steps)):
            self._arrive(node, step)
        self._count_in(node)
        self._finish(attempt, node)

    def _begin(self) -> None:
        gone, self._is_outdated = frozenset(self._gone), False
        plan = self.protocol(gone, self._num_repetitions)
        self._attempt = _Attempt(plan, frozenset(self.nodes) - {SERVER}, gone)
        self._attempt.awaited.difference_update(self._entered)
        for node in self._entered:
            self._reach(node, 0)
        if not self._attempt.working:
            self._end()

    def _count_in(self, node: int) -> None:
        """Note that a node has entered or left; after the last one, let the others finish."""
        attempt = self._attempt
        attempt.awaited.discard(node)
        while attempt.held and not attempt.awaited:
            self.clock.at(self.clock.now, partial(self._finish, attempt), attempt.held.pop(0))

    def _reach(self, node: int, first: int) -> None:
        """Take a node through the steps from ``first`` on, until it has to wait."""
        attempt = self._attempt
        if node in self._gone:
            return
        for step in range(first, len(attempt.plan.steps)):
            self._arrive(node, step)
            if attempt.unreceived[node, step]:
                return
        self.clock.at(self.clock.now, partial(self._finish, attempt), node)

    def _arrive(self, node: int, step: int) -> None:
        for task in self._attempt.tasks.pop((node, step), ()):
            task.awaited.remove(node)
            if not task.awaited:  # as an event, since the node may be in the middle of a step
                self.clock.at(self.clock.now, partial(self._start, self._attempt), task)

    def _start(self, attempt: _Attempt, task: _Task) -> None:
        if attempt is not self._attempt:
            return
        work, draw = task.work, self.round + (task.step + 1) * DRAWS_PER_STEP
        senders = [node for node in work.senders if node not in self._gone]
        if attempt.is_skipped or (attempt.has_gap_at_server and SERVER in work.receivers):
            senders = []
        transfers = []
        if isinstance(work, Move) and senders and work.receiver not in self._gone:
            transfers = self.clock.drawn([work], self.nodes, draw)
        elif isinstance(work, AllToAll) and len(senders) > 1:
            # With few bundles, the server's copy would occupy too much of each link.
            is_read = any(SERVER in other.receivers for other in attempt.plan.steps[task.step])
            most = _MOST_BUNDLES if is_read else 1 + work.is_part
            # Fewer members have larger parts.
            size = work.size * len(work.senders) // len(senders) if work.is_part else work.size
            transfers = self._bundles(senders, size, most, draw)
        attempt.has_begun |= task.step >= attempt.plan.first_binding_step
        attempt.has_parts |= work.is_part
        task.num_running = len(transfers)
        for transfer in transfers:
            transfer.is_part = work.is_part
            self.clock.deliver(transfer, draw, partial(self._ended, attempt, task), self.transfers)
        if not transfers:
            self._complete(task)

    def _bundles(self, members: Sequence[int], size: int, most: int, draw: int) -> list[Transfer]:
        """Return a few transfers for each member, which load the links as an all-to-all does.

        One for each pair would take quadratic time. A bundle has its receiver's longest latency.
        Parts need two, since they slow each other down. A lost message goes alone.
        """
        count, ids = len(members), np.array(members, np.int64)
        senders = ids[(np.arange(count)[:, None] + np.arange(1, count)) % count]  # by receiver
        drawn = self.clock.chances(senders.ravel(), ids.repeat(count - 1), draw)
        latency, is_lost = (values.reshape(senders.shape) for values in drawn)
        totals = ((~is_lost).sum(axis=1) * (size + self.clock.network.overhead_bytes)).tolist()
        longest, num_bundles, bundles = latency.max(axis=1).tolist(), min(count - 1, most), []
        for row, column in product(range(count), range(num_bundles)):
            ends = self.nodes[int(senders[row, column])], self.nodes[members[row]]
            share = (totals[row] + column) // num_bundles
            bundles.append(Transfer.between(*ends, share, longest[row]))
        lost = [Move(int(senders[i, j]), members[i], size) for i, j in np.argwhere(is_lost)]
        return bundles + self.clock.drawn(lost, self.nodes, draw)

    def _ended(self, attempt: _Attempt, task: _Task, transfer: Transfer) -> None:
        if transfer.receiver.node == SERVER:
            attempt.has_gap_at_server |= bool(transfer.reason)
        elif transfer.reason:
            is_receiver = transfer.reason == "receiver offline"
            self.leave((transfer.receiver if is_receiver else transfer.sender).node)
            task.num_repeated = task.work.num_repeated if isinstance(task.work, AllToAll) else 0
        elif transfer.is_part:
            self._parts[task.step].append(transfer)
            attempt.spoilers.update(task.work.senders if isinstance(task.work, Move) else ())
        task.num_running -= 1
        if attempt is self._attempt and not task.num_running:
            self._complete(task)

    def _complete(self, task: _Task) -> None:
        attempt = self._attempt
        if task.num_repeated:
            task.num_repeated -= 1
            self._start(attempt, task)
            return
        if SERVER in task.work.receivers:
            attempt.num_for_server -= 1
            return
        attempt.unsent.subtract(task.work.senders if task.work.has_inputs else ())
        for node in task.work.receivers:
            attempt.unreceived[node, task.step] -= 1
            if not attempt.unreceived[node, task.step]:
                self._reach(node, task.step + 1)

    def _finish(self, attempt: _Attempt, node: int) -> None:
        """Note that a node has nothing left to wait for; after the last one, end or repeat."""
        if attempt is not self._attempt or node not in attempt.working:
            return
        if attempt.awaited and node not in self._gone:
            attempt.held.append(node)
            return
        attempt.working.remove(node)
        repeats = attempt.is_spoiled and not attempt.is_skipped
        repeats &= self._num_repetitions + 1 < MAX_PASSES
        is_holder = node in attempt.plan.holders or attempt.is_skipped
        if is_holder and node not in self._gone and not repeats:
            self._holders.add(node)
            self.on_mean(node)
        if attempt.working:
            return
        if repeats:
            self._num_repetitions += 1
            self._repeated_at = min(self._repeated_at, self.clock.now)
            self._begin()
        else:
            self._end()

    def _end(self) -> None:
        self.end = MeanEnd(
            self.members,
            frozenset(self._holders - self._gone),
            is_skipped=self._attempt.is_skipped,
            transfer_s=sum(map(mean_transfer_s, self._parts.values())),
            repeated_s=max(0.0, self.clock.now - self._repeated_at),
        )
        self.on_end(self.end)


def cost_alone(network: Network, plan: MeanSteps, round: int) -> tuple[float, int]:
    """Return the seconds and the bytes of a mean whose nodes are online and have no other work."""
    clock = Clock(replace(network, availability=None, loss_probability=0.0), inf, lambda _: None)
    nodes = sorted(plan.holders)
    mean = ExactMean(clock, round, lambda *_: plan, {n.node: n for n in clock.nodes.get(nodes)})
    for node in nodes:
        mean.enter(node)
    while not mean.end:
        clock.advance()
    return clock.now, sum(transfer.sent for transfer in mean.transfers)
