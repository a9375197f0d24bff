"""Base-(k+1) graphs: time-varying topologies of degree k with finite-time consensus.

For any number of nodes n, one period (a cycle of mixing matrices, or *phases*) computes the exact
average.

Y. Takezawa, R. Sato, H. Bao, K. Niwa, M. Yamada, "Beyond Exponential Graph:
Communication-Efficient Topologies for Decentralized Learning via Finite-time Convergence",
NeurIPS 2023, arXiv:2305.11420. Each row is computed from the node's index alone.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from itertools import accumulate
from math import isqrt, prod

from flwr_gossip.server_free.support.validation import check_int

from .base import Topology, Weights, built_in, cayley, check_num_nodes

Factors = tuple[int, ...]


@built_in
def base_graph(num_nodes: int, max_degree: int) -> Topology:
    """Return the Base-(k+1) graph with k = ``max_degree`` (Algorithm 3).

    One period computes the exact average for any number of nodes. It has at most
    2 log_{k+1}(n) + 2 rounds (Theorem 1), and never more than :func:`simple_base_graph`.
    W is symmetric in every phase.

    Let n = p * q, where p is the largest divisor without a prime factor above k + 1. First, each of
    p groups of q consecutive nodes averages by the simple graph. Then q groups, each with one node
    of every former group, average by the hyper-hypercube. If the simple graph of all n nodes has a
    shorter period, it is used instead.
    """
    return _graph("base-graph", num_nodes, max_degree, in_groups=True)


@built_in
def simple_base_graph(num_nodes: int, max_degree: int) -> Topology:
    """Return the Simple Base-(k+1) graph with k = ``max_degree`` (Algorithm 2).

    It has the properties of :func:`base_graph`, which uses it within its groups. Its period is
    m + 1 + p <= 2 log_{k+1}(n) + 2, where (k+1)^p is the largest power up to n, and m is p + 1 if
    n >= 2 (k+1)^p, else p. If n has no prime factor above k + 1, it is the hyper-hypercube.
    """
    return _graph("simple-base-graph", num_nodes, max_degree, in_groups=False)


def _graph(form: str, num_nodes: int, max_degree: int, in_groups: bool) -> Topology:
    spec = f"{form}:{max_degree}"
    max_degree = check_int(f"{spec}: max_degree", max_degree)
    num_nodes = check_num_nodes(spec, num_nodes)
    num_groups = _smooth_part(num_nodes, max_degree + 1)
    if num_groups == num_nodes:
        return hyper_hypercube(spec, num_nodes, max_degree)
    period, row = _simple_graph(num_nodes, max_degree)
    outer_factors, group_size = _fewest_factors(num_groups, max_degree + 1), num_nodes // num_groups
    inner_period, inner_row = _simple_graph(group_size, max_degree)

    def row_in_groups(node: int, phase: int) -> Weights:
        group, index = divmod(node, group_size)
        if phase < inner_period:
            weights = inner_row(index, phase)
            return {group * group_size + other: weight for other, weight in weights.items()}
        groups = _digit_group(group, outer_factors, phase - inner_period)
        return _equal_weights([other * group_size + index for other in groups])

    if in_groups and inner_period + len(outer_factors) <= period:
        period, row = inner_period + len(outer_factors), row_in_groups
    return Topology(spec, num_nodes, period, row, None, max_degree, symmetric=True)


def hyper_hypercube(spec: str, num_nodes: int, max_degree: int) -> Topology:
    """Return the k-peer hyper-hypercube (Algorithm 1): each phase averages over one digit.

    ``num_nodes`` must not have a prime factor above k + 1.
    """
    factors = _fewest_factors(num_nodes, max_degree + 1)
    sides = factors[::-1] or (1,)  # cayley counts the last side fastest, phases the lowest first
    shifts = [
        [tuple(step * (axis == other) for other in range(len(sides))) for step in range(side)]
        for axis, side in reversed(list(enumerate(sides)))
    ]
    return cayley(spec, sides, [dict.fromkeys(phase, 1.0 / len(phase)) for phase in shifts])


def _simple_graph(num_nodes: int, max_degree: int) -> tuple[int, Callable[[int, int], Weights]]:
    """Return the period and the row function of the Simple Base-(k+1) graph.

    Let n = a_1 (k+1)^p_1 + a_2 (k+1)^p_2 + ..., p_1 > p_2 > .... Block l has a_l parts of
    (k+1)^p_l consecutive nodes. First, every block averages internally. Then, for l = 1, 2, ...,
    each node of the later blocks averages with one node of every part of block l. The mean over
    each part is then the mean of all nodes, and the part averages internally in the phases that
    follow. The first block finishes last. A finished block keeps averaging, which leaves its mean.
    """
    clique, powers = max_degree + 1, [1]
    while powers[-1] * clique <= num_nodes:
        powers.append(powers[-1] * clique)
    sizes = [size for size in reversed(powers) if num_nodes // size % clique]  # of a block's parts
    lengths = [num_nodes // size % clique * size for size in sizes]
    starts = list(accumulate(lengths, initial=0))
    block_factors = [_fewest_factors(length, clique) for length in lengths]
    part_factors = [_fewest_factors(size, clique) for size in sizes]

    def row(node: int, phase: int) -> Weights:
        node_block = bisect_right(starts, node) - 1
        meeting = phase - len(block_factors[0])  # the block that averages with the later blocks
        block = meeting if 0 <= meeting < node_block else node_block
        start, end, size = starts[block], starts[block + 1], sizes[block]
        total, num_later = num_nodes - start, num_nodes - end
        if block < node_block:  # a partner in every part of the block
            partners = range(start + node - end, end, size)
            return {**dict.fromkeys(partners, size / total), node: num_later / total}
        if meeting == block and num_later:
            part, offset = divmod(node - start, size)
            if offset < num_later:
                return {end + offset: size / total, node: (total - size) / total}
            # The nodes without a partner average with each other.
            unpaired = size - num_later
            index = part * unpaired + offset - num_later
            first = index - index % clique
            group = range(first, min(first + clique, lengths[block] // size * unpaired))
            return _equal_weights(
                [start + i // unpaired * size + num_later + i % unpaired for i in group]
            )
        factors, step = block_factors[block], phase
        if meeting >= 0:
            factors, step = part_factors[block] or factors, meeting - block - 1
        offset = (node - start) % prod(factors)
        return _equal_weights(
            [node - offset + other for other in _digit_group(offset, factors, step)]
        )

    return len(block_factors[0]) + 1 + len(part_factors[0]), row


def _digit_group(index: int, factors: Factors, phase: int) -> range:
    """Return ``index`` and the indices that differ from it only in the phase's digit.

    Indices are mixed-radix numbers, with ``factors`` as their radices.
    """
    if not factors:
        return range(index, index + 1)
    digit = phase % len(factors)
    side, stride = factors[digit], prod(factors[:digit])
    first = index - index // stride % side * stride
    return range(first, first + side * stride, stride)


def _equal_weights(nodes: list[int]) -> Weights:
    return dict.fromkeys(nodes, 1.0 / len(nodes))


def _smooth_part(number: int, limit: int) -> int:
    """Return the largest divisor of ``number`` without a prime factor above ``limit``."""
    cofactor = number
    for factor in range(2, min(limit, number) + 1):
        while cofactor % factor == 0:
            cofactor //= factor
    return number // cofactor


def _fewest_factors(number: int, limit: int) -> Factors:
    """Return the shortest factorization of ``number`` with factors up to ``limit``, sorted.

    Ties go to the smallest sum, since a factor is the number of models that are averaged in a
    phase. ``number`` must not have a prime factor above ``limit``.
    """
    low = [d for d in range(1, isqrt(number) + 1) if number % d == 0]
    divisors = sorted({*low, *(number // d for d in low)})
    best: dict[int, Factors] = {1: ()}
    for divisor in divisors[1:]:
        splits = [
            (*best[divisor // last], last)
            for last in divisors
            if 1 < last <= limit and divisor % last == 0 and divisor // last in best
        ]
        if splits:
            best[divisor] = min(splits, key=lambda split: (len(split), sum(split), split))
    return tuple(sorted(best[number]))
