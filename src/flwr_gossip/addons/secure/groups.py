"""Divides the masked mean of many nodes into small sums, which bounds each node's work.

Up to ``MOST_MEMBERS`` nodes add their updates in one sum. More nodes form *blocks*, each of which
computes its own mean first. Further sums then add up the blocks' means. These sums run side by
side, and each has two or three members of every block, so that a dropout loses no block. Unless one
loses all of these, they add the same numbers, so all nodes end with the same bits.

Blocks are as small as they may be without a further level. A dropout makes its whole block repeat
the sum, during which the next one may drop out.

The members of a block see its mean. So a strategy with means of its own, which may differ by one
node or get noise afterwards, has them added ``in_one_sum``.
"""

from __future__ import annotations

from typing import NamedTuple

MOST_MEMBERS = 32
"""The largest number of updates, or of blocks, in one sum."""
SMALLEST_BLOCK = 8

Nodes = tuple[int, ...]


class Stage(NamedTuple):
    """One sum of a node, in which the ``members`` add up one model for each of the ``blocks``."""

    members: Nodes
    blocks: tuple[Nodes, ...]


def blocks_of(nodes: Nodes, in_one_sum: bool = False) -> tuple[Nodes, ...]:
    """Return the blocks whose means make up the mean of ``nodes``: single nodes if they are few."""
    size = 1
    while size * MOST_MEMBERS < len(nodes) and not in_one_sum:
        size *= MOST_MEMBERS
    count = -(-len(nodes) // size)
    if size == MOST_MEMBERS:
        count = max(count, min(len(nodes) // SMALLEST_BLOCK, MOST_MEMBERS))
    return tuple(nodes[index::count] for index in range(count))


def sums_of(nodes: Nodes, node: int, in_one_sum: bool = False) -> list[Stage]:
    """Return the sums through which ``node`` gets the mean of ``nodes``, in their order."""
    blocks = blocks_of(nodes, in_one_sum)
    if len(blocks) == len(nodes):
        return [Stage(nodes, blocks)]
    own = next(block for block in blocks if node in block)
    num_sums = max(1, min(map(len, blocks)) // 2)
    index = own.index(node) % num_sums
    members = sorted(member for block in blocks for member in block[index::num_sums])
    return [*sums_of(own, node), Stage(tuple(members), blocks)]
