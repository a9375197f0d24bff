"""Builds the reduction trees of a hierarchical all-reduce, one tree for each part of the model.

The *members* of a group, the nodes that need the same average, are divided into *subgroups* of at
most 16. In each subgroup, every part has an *owner*, who fetches that part from the members and
adds it up. A larger group has further levels: a subgroup there consists of at most 16 lower
subgroups, and one of the part's owners adds up their partial sums. The owner in the top subgroup
has the part's average, which goes back down the same tree. Clients and the simulated clock compute
the same trees.

Each part crosses each edge once in each direction, so g members send 2 (g - 1) models in all. A
member that owns nothing sends one model and receives one, as it would with a server. Its number of
calls does not grow with the group, and an owner's grows with the number of levels.

The subgroups depend only on the size of the group, and a model has at most 16 parts. A run uses a
single level if it knows of two nodes that cannot connect. Link speeds decide who computes a sum,
but not the order of the additions. The nodes time their parts, including the initial model's, and
the ServerApp's later orders use these times. Sites behind a relay get less work too.

If nodes fail, different models may be missing from different parts, and a group with several levels
repeats the all-reduce in further *passes*. While nodes keep leaving, passes along many trees never
agree. Then all parts use :func:`one_tree`: it is slower, but each owner sees all parts of a model,
and can exclude it as a whole.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import count, pairwise
from typing import NamedTuple

MAX_SUBGROUP_SIZE = 16

MAX_PASSES = 3

_MAX_DISPUTED = 2
"""A broken link explains this many models that only some parts lack. More would recur."""

NOBODY = -1
"""The owner of a part in a subgroup in which no member is available."""


@dataclass(frozen=True, slots=True, eq=False)
class Subgroup:
    """A range of consecutive members of a group, whose members are numbered from 0."""

    members: range
    owners: tuple[int, ...]
    """Part index -> the member that adds up that part."""
    children: tuple[Subgroup, ...] = ()
    """The subgroups one level below; none on level 0, whose owners fetch from the members."""
    level: int = 0

    def path(self, member: int) -> list[Subgroup]:
        """Return the subgroups that contain ``member``, from level 0 up to ``self``."""
        below = (child.path(member) for child in self.children if member in child.members)
        return [*next(below, []), self]

    def subgroups(self) -> Iterator[Subgroup]:
        """Yield all subgroups of this subtree, each after its children."""
        for child in self.children:
            yield from child.subgroups()
        yield self

    def contributors(self, part: int) -> Sequence[int]:
        """Return the members from which the owner of a part fetches it, the owner included."""
        if not self.children:
            return self.members
        return [child.owners[part] for child in self.children if child.owners[part] != NOBODY]


@lru_cache(maxsize=64)
def tree(speeds: tuple[float, ...], num_parts: int, is_flat: bool = False) -> Subgroup:
    """Build the trees of a group, and return the top subgroup.

    Parameters
    ----------
    speeds : tuple of float
        Member -> its bandwidth, in any unit; 0 if it cannot own a part.
    num_parts : int
        The number of parts of a model, which have equal sizes.
    is_flat : bool (default: False)
        Whether to use a single subgroup, however large the group is.
    """
    size = len(speeds)
    depth = 1 if is_flat else next(n for n in count(1) if MAX_SUBGROUP_SIZE**n >= size)
    return _build_subgroup(range(size), depth - 1, speeds, num_parts, sent=[num_parts] * size)


def needs_one_tree(num_passes: int, num_disputed: int) -> bool:
    """Return whether the next pass needs :func:`one_tree`.

    ``num_disputed`` counts the models that are missing from some parts, but not from all.
    """
    return num_passes + 1 == MAX_PASSES or num_disputed > _MAX_DISPUTED


@lru_cache(maxsize=16)
def one_tree(top: Subgroup, excluded: frozenset[int]) -> Subgroup:
    """Return the same subgroups, each with one fast, not ``excluded`` member owning all parts."""
    # The number of parts that a member owns on level 0 serves as its speed.
    owned = Counter(owner for sub in top.subgroups() if not sub.level for owner in sub.owners)
    speeds = [0.0 if member in excluded else owned[member] for member in top.members]

    def own_all_parts(subgroup: Subgroup) -> Subgroup:
        children = tuple(map(own_all_parts, subgroup.children))
        return Subgroup(
            subgroup.members, subgroup.owners * len(top.owners), children, subgroup.level
        )

    return own_all_parts(_build_subgroup(top.members, top.level, speeds, 1, sent=[1] * len(speeds)))


class Edge(NamedTuple):
    """The parts that the member ``term`` sends up to ``owner``, and whose averages come back.

    On level 0 they are parts of the member's model, and on higher levels partial sums.
    """

    level: int
    term: int
    owner: int
    num_parts: int


def edges(top: Subgroup) -> Iterator[Edge]:
    """Yield the edges of all trees: the transfers of an all-reduce in which nothing fails.

    Level 0 includes the edge from an owner to itself, because the model of the owner's slot may be
    at another node.
    """
    for subgroup in top.subgroups():
        owned = [(part, owner) for part, owner in enumerate(subgroup.owners) if owner != NOBODY]
        pairs = Counter(
            (sender, owner) for part, owner in owned for sender in subgroup.contributors(part)
        )
        for (sender, owner), num_parts in pairs.items():
            if sender != owner or not subgroup.level:
                yield Edge(subgroup.level, sender, owner, num_parts)


def _build_subgroup(
    members: range, level: int, speeds: Sequence[float], num_parts: int, sent: list[int]
) -> Subgroup:
    """Build a subgroup, greedily giving each part to the member that would finish sending first.

    ``sent`` counts the parts that each member sends, and is updated in place.
    """
    children: tuple[Subgroup, ...] = ()
    if level:
        width = next(n for n in count(1) if n ** (level + 1) >= len(members))
        cuts = (len(members) * i // width for i in range(width + 1))
        children = tuple(
            _build_subgroup(members[start:stop], level - 1, speeds, num_parts, sent)
            for start, stop in pairwise(cuts)
        )
    unowned = Subgroup(members, (), children, level)
    owners = []
    for part in range(num_parts):
        contributors = unowned.contributors(part)
        work = len(contributors) - 1
        offset = part % max(1, len(contributors))  # break ties round-robin
        eligible = [
            member for member in (*contributors[offset:], *contributors[:offset]) if speeds[member]
        ]
        owner = min(eligible, key=lambda m: (sent[m] + work) / speeds[m], default=NOBODY)
        if owner != NOBODY:
            sent[owner] += work
        owners.append(owner)
    return Subgroup(members, tuple(owners), children, level)
