"""Describes an exact mean by its transfers, from which simulations get its time and its traffic.

The all-reduce is described here, and the masked sums in :mod:`flwr_gossip.addons.secure.sizes`. If
one of these protocols changes, its description is all that a simulation needs to follow.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence, Set
from itertools import chain
from math import ceil
from typing import NamedTuple

from . import trees
from .speeds import fastest_first

SERVER = -1

Nodes = frozenset[int]


class Move(NamedTuple):
    """A transfer between two nodes, one of which may be ``SERVER``."""

    sender: int
    receiver: int
    size: int

    @property
    def senders(self) -> Sequence[int]:
        """As in :class:`AllToAll`."""
        return self[:1]

    @property
    def receivers(self) -> Sequence[int]:
        """As in :class:`AllToAll`."""
        return self[1:2]

    @property
    def has_inputs(self) -> bool:
        """True, since a part that a node does not pass on has its own model."""
        return True

    @property
    def is_part(self) -> bool:
        """True between nodes, where a mean moves only parts of models."""
        return self.receiver != SERVER


class AllToAll(NamedTuple):
    """Each node sends ``size`` bytes to each other one: a part of a model, or a short message.

    If one leaves, the others exchange so much ``num_repeated`` more times. Its model stays in the
    mean unless this step still ``has_inputs``.
    """

    senders: Sequence[int]
    size: int
    is_part: bool = False
    num_repeated: int = 0
    has_inputs: bool = True

    @property
    def receivers(self) -> Sequence[int]:
        """The same nodes as the ``senders``."""
        return self.senders


class MeanSteps(NamedTuple):
    """The transfers of a mean in which nothing fails, after which the ``holders`` have it.

    A node begins a step when it has received all of the earlier ones.
    """

    steps: Sequence[Sequence[Move | AllToAll]]
    holders: Nodes
    is_enough: Callable[[Set[int], bool], bool] = lambda members, has_parts: True
    """Whether the mean goes on with these members, before or after they have exchanged parts."""
    first_binding_step: int = 0
    """Until this step begins, the steps are planned anew without a node that leaves."""

    def received_bytes(self) -> Counter[int]:
        """Return node -> the bytes that it receives."""
        received = Counter[int]()
        for one in chain(*self.steps):
            senders = set(one.senders)
            for node in one.receivers:
                received[node] += (len(senders) - (node in senders)) * one.size
        return received


class Member(NamedTuple):
    """A slot in an all-reduce: the node that has its model, and the node that needs the mean.

    Either may be None. Only the reader fetches ``own_bytes``, such as the slot's momentum.
    """

    holder: int | None
    reader: int | None
    model_bytes: int
    own_bytes: int = 0


class AllReduce(NamedTuple):
    """An all-reduce along :mod:`.trees`, with the bytes of all parts of a sum and of the mean.

    With ``read_bytes``, the fastest reader then sends so many to the server.
    """

    members: Sequence[Member]
    num_parts: int
    sum_bytes: int
    mean_bytes: int
    speeds: Mapping[int, float] = {}
    read_bytes: int = 0

    def steps(self, gone: Nodes = frozenset(), num_passes: int = 0) -> MeanSteps:
        """Return the steps without the nodes that are ``gone``: up the trees, and down again."""
        if trees.needs_one_tree(num_passes, num_disputed=0):
            return self._replace(num_parts=1).steps(gone)
        readers = [member.reader for member in self.members if member.reader is not None]
        places = {node: index for index, node in enumerate(readers) if node not in gone}
        if not places:
            return MeanSteps([], frozenset())
        # A node that is gone keeps its place in the trees, but owns no part.
        speeds = tuple(self.speeds.get(node, 1.0) * (node in places) for node in readers)
        top = trees.tree(speeds, self.num_parts)
        up, down = ([list[Move]() for _ in range(top.level + 1)] for _ in range(2))
        for level, term, owner, count in trees.edges(top):
            child, parent = readers[term], readers[owner]
            if child in places:
                down[level].append(Move(parent, child, count * self.part_bytes(self.mean_bytes)))
            if level:
                up[level].append(Move(child, parent, count * self.part_bytes(self.sum_bytes)))
        place = min(places.values())
        for holder, reader, model_bytes, own_bytes in self.members:
            place = place if reader is None else places.get(reader, place)  # else a neighbour's
            if holder is not None and holder not in gone:
                owners = Counter(readers[owner] for owner in top.path(place)[0].owners)
                sizes = Counter(
                    {node: n * self.part_bytes(model_bytes) for node, n in owners.items()}
                )
                if own_bytes and reader == readers[place]:
                    sizes[readers[place]] += own_bytes
                up[0] += [Move(holder, node, size) for node, size in sizes.items()]
        upload = Move(fastest_first(sorted(places), self.speeds)[0], SERVER, self.read_bytes)
        steps = [*up, *reversed(down), [upload] if self.read_bytes else []]
        return MeanSteps(steps, frozenset(places))

    def part_bytes(self, size: int) -> int:
        """Return the size of one part of a model."""
        return ceil(size / self.num_parts)
