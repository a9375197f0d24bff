"""Client sampling: a schedule says which node trains which slot (model) in each round.

A schedule is part of the plan. The built-in schedules are deterministic, so the ServerApp and the
clients compute the same active nodes independently.

``AllActive`` is decentralized SGD (Lian et al. 2017, arXiv:1705.09056); ``Teleport`` is the
random active set of Teleportation (Takezawa & Stich, ICLR 2025, arXiv:2501.15259,
Algorithm 1). ``Batches`` replaces that set in a run with secure sums. The random numbers are those
of :mod:`.support.rng`, which no library version changes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from logging import WARNING
from operator import itemgetter
from typing import Any, Protocol

from .errors import PlanError
from .migrations.pickles import with_later_fields
from .support.logs import log, node_list
from .support.rng import check_seed, sample
from .support.validation import as_int, check_int

__all__ = ["AllActive", "Batches", "Chosen", "Schedule", "Teleport", "check_seed", "sample"]

SMALLEST_GROUP = 3
"""The fewest members of a secure sum. With two, each could subtract its own input."""

VACANT = -1
"""Marks a slot that has no node in a round."""


class Schedule(Hashable, Protocol):
    """The active nodes of each round, as a pure function of the round and the live nodes.

    The ``plan`` of a strategy may have one of your own. Only the ServerApp calls it. A node that is
    not live counts as -1, and the topology then connects the other slots. Each round needs a node.
    If none of those named is live, another one takes slot 0::

        @dataclass(frozen=True)
        class InTurn:
            num_nodes: int
            num_slots: int = 2

            def active(self, round, live=None):
                return [(2 * round + slot) % self.num_nodes for slot in (0, 1)]

        class Scheduled(Teleportation):
            def plan(self, num_nodes, num_rounds):
                return replace(super().plan(num_nodes, num_rounds), schedule=InTurn(num_nodes))

        strategy = Scheduled(num_active=2)
    """

    @property
    def num_nodes(self) -> int:
        """Number of nodes n."""

    @property
    def num_slots(self) -> int:
        """Number of slots: n for ``AllActive``, k for ``Teleport``."""

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the node that trains each slot in ``round`` (from 1), or -1 for none.

        ``live`` lists the nodes that can be active, sorted; None means all nodes.
        """


@dataclass(frozen=True, slots=True)
class AllActive:
    """Every node is active in every round, in the slot with its own index."""

    num_nodes: int

    def __post_init__(self) -> None:
        object.__setattr__(self, "num_nodes", check_int("num_nodes", self.num_nodes))

    @property
    def num_slots(self) -> int:
        """Number of slots, n."""
        return self.num_nodes

    @property
    def turns(self) -> Turns:
        """As in :class:`Chosen`; the result of ``serverless`` may have either schedule."""
        return ((1, self.active(1)),)

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return (0, 1, ..., n-1), with -1 instead of each node that is not live."""
        _check_round(round)
        if live is None or len(live) == self.num_nodes:
            return tuple(range(self.num_nodes))
        present = set(live)
        return tuple(node if node in present else -1 for node in range(self.num_nodes))


@with_later_fields
@dataclass(frozen=True, slots=True)
class Teleport:
    """In each round, k of the n nodes are drawn at random without replacement and in random order.

    :meth:`active` takes O(k) time and memory, independent of n. If fewer than k nodes are live, the
    last slots have no node (-1) in that round. The draws begin after ``offset`` rounds of the
    seed's sequence.
    """

    num_nodes: int
    num_active: int
    seed: int = 0
    offset: int = 0

    def __post_init__(self) -> None:
        nodes = check_int("num_nodes", self.num_nodes)
        advice = f" (there are {nodes} nodes)"
        active = check_int("num_active", self.num_active, maximum=nodes, advice=advice)
        object.__setattr__(self, "num_nodes", nodes)
        object.__setattr__(self, "num_active", active)
        object.__setattr__(self, "seed", check_seed(self.seed))

    @property
    def num_slots(self) -> int:
        """Number of slots, k."""
        return self.num_active

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the node that trains each slot (Algorithm 1, line 3), or -1 for none."""
        _check_round(round)
        population = self.num_nodes if live is None else len(live)
        count = min(self.num_active, population)
        drawn = sample(self.seed, self.offset + round, population, count, purpose="teleport")
        nodes = drawn if live is None else [live[index] for index in drawn]
        return (*nodes, *(-1 for _ in range(self.num_active - count)))


@with_later_fields
@dataclass(frozen=True, slots=True)
class Batches:
    """The nodes are split at random, once, into batches, and one batch is active in each round.

    Secure sums over changing sets of nodes can be solved for a single node's input. Sums over fixed
    batches cannot (So et al. 2023, "Securing Secure Aggregation", arXiv:2106.03328).

    - The n first nodes form ``n // num_active`` batches, whose sizes differ by one at most. So a
      batch may be larger than ``num_active``. With fewer than twice that many nodes, all train.
    - With b batches, each has one turn in every b rounds, in an order that is drawn anew.
    - A batch trains without its absent members, or one lost site would keep the others' data out
      for good. With fewer than three nodes left it gets no turns, unless all batches are like that.
    - No batch ever gains a member, who would stand out. Nodes that join wait until there are
      ``num_active`` of them, and then form a new batch.

    ``joined`` has the round before which each late node was admitted, as in :class:`.Plan`. The
    last slots have no node (-1) in a round whose batch is smaller than the largest one. The turns
    begin after ``offset`` rounds of the seed's sequence.
    """

    num_nodes: int
    num_active: int
    seed: int = 0
    joined: tuple[int, ...] = ()
    offset: int = 0

    def __post_init__(self) -> None:
        nodes = check_int("num_nodes", self.num_nodes)
        num_initial = nodes - len(self.joined)
        advice = f" (the run has begun with {num_initial} nodes)"
        active = check_int("num_active", self.num_active, SMALLEST_GROUP, num_initial, advice)
        object.__setattr__(self, "num_nodes", nodes)
        object.__setattr__(self, "num_active", active)
        object.__setattr__(self, "seed", check_seed(self.seed))

    @property
    def num_slots(self) -> int:
        """Number of slots, which is the size of the largest batch."""
        num_initial = self.num_nodes - len(self.joined)
        return -(-num_initial // (num_initial // self.num_active))

    def batches(self, round: int) -> tuple[tuple[int, ...], ...]:
        """Return the batches that exist in a round, each sorted."""
        num_initial, size = self.num_nodes - len(self.joined), self.num_active
        admitted = num_initial + bisect_right(self.joined, round)
        starts = range(num_initial, admitted - size + 1, size)
        later = tuple(tuple(range(start, start + size)) for start in starts)
        return _split(num_initial, num_initial // size, self.seed) + later

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the node that trains each slot, or -1 for none."""
        _check_round(round)
        nodes: tuple[int, ...] = ()
        if batches := self._able(round, live):
            cycle, turn = divmod(self.offset + round - 1, len(batches))
            nodes = batches[sample(self.seed, cycle, len(batches), turn + 1, purpose="turns")[turn]]
        return nodes + (-1,) * (self.num_slots - len(nodes))

    def waiting(self, round: int, live: Collection[int]) -> set[int]:
        """Return the ``live`` nodes that get no turns, since their batch is too small."""
        return set(live).difference(*self._able(round, live))

    def _able(self, round: int, live: Collection[int] | None) -> Sequence[tuple[int, ...]]:
        """Return the live members of each batch that gets turns."""
        if live is None:
            return self.batches(round)
        present = set(live)
        batches = [tuple(node for node in b if node in present) for b in self.batches(round)]
        # If all batches are too small, use them anyway: their sums are then skipped, which tells
        # the user why nothing is trained.
        return [b for b in batches if len(b) >= SMALLEST_GROUP] or [b for b in batches if b]


@lru_cache(maxsize=8)
def _split(num_nodes: int, count: int, seed: int) -> tuple[tuple[int, ...], ...]:
    """Partition the nodes at random into ``count`` batches.

    Each count uses a different shuffle. Otherwise the batches for training and for evaluation could
    differ by single nodes.
    """
    order = sample(seed, count, num_nodes, num_nodes, purpose="batches")
    return tuple(tuple(sorted(order[index::count])) for index in range(count))


Turns = tuple[tuple[int, tuple[int, ...]], ...]
"""Pairs (first round, active nodes from then on), sorted by round."""


@dataclass(frozen=True, slots=True)
class Chosen:
    """A list of active sets: each of the ``turns`` holds from its round until the next one.

    With ``((1, (0, 1)), (5, (2, 3)))``, nodes 0 and 1 train rounds 1 to 4, and 2 and 3 the rest.
    The result of ``serverless`` has the nodes that a project's strategy has chosen in this form.
    Only there, a node that was chosen twice holds two slots.
    """

    num_nodes: int
    num_slots: int
    turns: Turns = ()

    @property
    def num_active(self) -> int:
        """As in :class:`Teleport`: the largest number of nodes in a round."""
        return self.num_slots

    def place(self, round: int) -> int:
        """Return the number of ``turns`` that have begun by ``round``."""
        return bisect_right(self.turns, round, key=itemgetter(0))

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the node that trains each slot, or -1 for none. Only live nodes are chosen."""
        _check_round(round)
        num_begun = self.place(round)
        nodes = self.turns[num_begun - 1][1] if num_begun else ()
        return nodes + (-1,) * (self.num_slots - len(nodes))

    def with_turn(self, round: int, nodes: Sequence[int]) -> Chosen:
        """Return the schedule in which ``nodes`` are active from ``round`` on."""
        turns = self.turns[: self.place(round - 1)]
        if tuple(nodes) != (turns[-1][1] if turns else ()):
            turns += ((round, tuple(nodes)),)
        return Chosen(self.num_nodes, max(self.num_slots, len(nodes)), turns)

    def check(self) -> None:
        """Raise ``PlanError`` unless a run can have had these turns."""
        previous = 0
        for first, nodes in self.turns:
            is_in_range = all(-1 <= node < self.num_nodes for node in nodes)
            if first <= previous or len(nodes) > self.num_slots or not is_in_range:
                raise PlanError(
                    f"the nodes from round {first} on are {nodes!r:.100}, but there must be at "
                    f"most {self.num_slots}, each between 0 and {self.num_nodes - 1}, starting "
                    f"after round {previous}."
                )
            previous = first


@dataclass(frozen=True, slots=True)
class Listed:
    """A user's schedule as explicit turns. Unlike a :class:`Chosen`, a run never extends it."""

    turns: Chosen

    @property
    def num_nodes(self) -> int:
        """Number of nodes n."""
        return self.turns.num_nodes

    @property
    def num_slots(self) -> int:
        """Number of slots k."""
        return self.turns.num_slots

    def active(self, round: int, live: Sequence[int] | None = None) -> tuple[int, ...]:
        """Return the node that trains each slot, or -1 for none."""
        return self.turns.active(round)


def checked_active(active: Any, num_nodes: int, num_slots: int, where: str) -> tuple[int, ...]:
    """Return a user's active nodes, one for each slot; raise ``PlanError`` if they are wrong."""
    if not hasattr(active, "__getitem__") or hasattr(active, "keys"):
        raise PlanError(f"{where}: active must be a list of nodes, got {active!r:.80}.")
    nodes: list[int] = []
    seen = set()
    for raw_node in active:
        node = as_int(raw_node)
        if node is None or not VACANT <= node < num_nodes:
            raise PlanError(
                f"{where}: active must contain nodes between 0 and {num_nodes - 1}, or -1 for a "
                f"slot without a node, got {raw_node!r:.80}."
            )
        if node in seen and node != VACANT:
            raise PlanError(f"{where}: active has node {node} twice; give it only one slot.")
        seen.add(node)
        nodes.append(node)
    if len(nodes) > num_slots:
        raise PlanError(
            f"{where}: active has {len(nodes)} nodes, but there are {num_slots} slots. Name fewer "
            "nodes, or raise num_active."
        )
    return (*nodes, *[VACANT] * (num_slots - len(nodes)))


def _check_round(round: int) -> None:
    if round < 1:
        raise PlanError(f"round is {round}; rounds count from 1.")


def batch_size(num_sampled: int, num_nodes: int) -> int:
    """Return the minimum size of the batches that replace a sample of ``num_sampled`` nodes."""
    return min(max(num_sampled, SMALLEST_GROUP), num_nodes)


def batches_text(batches: Batches) -> str:
    """Return "3 fixed batches of 3 or 4 nodes", or the corresponding text for a single batch."""
    sizes = [len(batch) for batch in batches.batches(1)]
    if len(sizes) == 1:
        return f"one batch of all {sizes[0]} nodes (two need {2 * batches.num_active} nodes)"
    return f"{len(sizes)} fixed batches of {' or '.join(map(str, sorted(set(sizes))))} nodes"


def warn_of_waiting(batches: Batches, round: int, nodes: Collection[int]) -> None:
    """Warn that these nodes, if there are any, are online but get no turns to train."""
    if nodes:
        text = (
            "From round %d on, there is no batch for %s to train in. With secure=True, a batch "
            "needs at least %d live members, and new nodes wait until there are %d for a new batch."
        )
        log(WARNING, text, round, node_list(nodes), SMALLEST_GROUP, batches.num_active)
