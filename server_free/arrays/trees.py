"""The trees along which the parts of an exact average are added up, one for each part.

The *members* of a group are divided into *cells* of at most 16. In each cell, every part has an
*owner*, who fetches that part from the members and adds it up. A larger group has further levels:
cells of at most 16 cells, in which one of the part's owners adds up their sums. The owner in the
top cell has the part's average, and it goes down the same tree.

So each part crosses each edge once in each direction, and g members send 2 (g - 1) models in all.
A member that owns nothing sends one model and receives one, as it would with a server. Its calls
do not grow with the group, and those of an owner grow with the number of levels.

The cells depend only on the size of the group, and a model has at most 16 parts. A run does without
levels if it knows of two nodes that cannot connect. Speeds decide who computes a sum, but not the
order of its terms. The nodes time their parts, also those of the initial model, and later orders
follow these times. Sites behind a relay get less work too.

If nodes fail, parts may lack different models, and a group with levels makes further passes. While
nodes keep leaving, passes along many trees never agree. Then all parts take :func:`one_tree`: it is
slower, but each owner sees all parts of a model, and can leave it out as a whole.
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

_MOST_DISPUTED = 2
"""If more models are in only some parts than a broken link explains, it would happen again."""

NOBODY = -1
"""The owner of a part in a cell of which no member is there."""


@dataclass(frozen=True, slots=True, eq=False)
class Subgroup:
    """Some consecutive members of a group, which are numbered from 0."""

    members: range
    owners: tuple[int, ...]
    """Part -> the member that adds it up."""
    children: tuple[Subgroup, ...] = ()
    """The cells into which it is divided; none on level 0, whose owners fetch from the members."""
    level: int = 0

    def path(self, member: int) -> list[Subgroup]:
        """Return the cells that have a member, from level 0 up to this one."""
        below = (child.path(member) for child in self.children if member in child.members)
        return [*next(below, []), self]

    def subgroups(self) -> Iterator[Subgroup]:
        """Yield all cells up to this one, each after its children."""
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
    """Return the top cell of a group.

    Parameters
    ----------
    speeds : tuple of float
        Member -> the bandwidth of its line, in any unit; 0 if it cannot own a part.
    num_parts : int
        The parts of a model, which have equal sizes.
    is_flat : bool (default: False)
        Whether to have one cell, however large the group is.
    """
    size = len(speeds)
    depth = 1 if is_flat else next(one for one in count(1) if MAX_SUBGROUP_SIZE**one >= size)
    return _cell(range(size), depth - 1, speeds, num_parts, sent=[num_parts] * size)


def needs_one_tree(num_passes: int, num_disputed: int) -> bool:
    """Return whether the next pass takes one tree, given how many models only some parts have."""
    return num_passes + 1 == MAX_PASSES or num_disputed > _MOST_DISPUTED


@lru_cache(maxsize=16)
def one_tree(top: Subgroup, without: frozenset[int]) -> Subgroup:
    """Return the same cells with one owner in each: a fast member, but none of ``without``."""
    owned = Counter(owner for cell in top.subgroups() if not cell.level for owner in cell.owners)
    speeds = [0.0 if member in without else owned[member] for member in top.members]

    def widened(cell: Subgroup) -> Subgroup:
        children = tuple(map(widened, cell.children))
        return Subgroup(cell.members, cell.owners * len(top.owners), children, cell.level)

    return widened(_cell(top.members, top.level, speeds, 1, sent=[1] * len(speeds)))


class Edge(NamedTuple):
    """The parts that go up from a member to an owner, and whose averages come back.

    On level 0 they are parts of the member's model, and above it sums.
    """

    level: int
    term: int
    owner: int
    num_parts: int


def edges(top: Subgroup) -> Iterator[Edge]:
    """Yield the edges of all trees: the transfers of an average in which nothing fails.

    On level 0, those from an owner to itself are among them: another node may have its model.
    """
    for cell in top.subgroups():
        owned = [(part, owner) for part, owner in enumerate(cell.owners) if owner != NOBODY]
        pairs = Counter((term, owner) for part, owner in owned for term in cell.contributors(part))
        for (term, owner), num_parts in pairs.items():
            if term != owner or not cell.level:
                yield Edge(cell.level, term, owner, num_parts)


def _cell(
    members: range, level: int, speeds: Sequence[float], num_parts: int, sent: list[int]
) -> Subgroup:
    """Return a cell, and add the parts that its owners send to ``sent``, which is by member."""
    children: tuple[Subgroup, ...] = ()
    if level:
        width = next(one for one in count(1) if one ** (level + 1) >= len(members))
        cuts = (len(members) * place // width for place in range(width + 1))
        children = tuple(
            _cell(members[start:stop], level - 1, speeds, num_parts, sent)
            for start, stop in pairwise(cuts)
        )
    unowned = Subgroup(members, (), children, level)
    owners = []
    for part in range(num_parts):
        terms = unowned.contributors(part)
        work = len(terms) - 1
        turn = part % max(1, len(terms))  # among equals, each gets one in turn
        able = [member for member in (*terms[turn:], *terms[:turn]) if speeds[member]]
        owner = min(able, key=lambda one: (sent[one] + work) / speeds[one], default=NOBODY)
        if owner != NOBODY:
            sent[owner] += work
        owners.append(owner)
    return Subgroup(members, tuple(owners), children, level)
