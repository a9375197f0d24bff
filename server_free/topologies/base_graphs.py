"""Base-(k+1) graphs, which have degree k and compute the exact average of any n in one period.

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
    common = _smooth_part(num_nodes, max_degree + 1)
    if common == num_nodes:
        return hyper_hypercube(spec, num_nodes, max_degree)
    period, row = _simple(num_nodes, max_degree)
    across, rest = _fewest_factors(common, max_degree + 1), num_nodes // common
    inside, row_inside = _simple(rest, max_degree)

    def row_in_groups(node: int, phase: int) -> Weights:
        group, place = divmod(node, rest)
        if phase < inside:
            found = row_inside(place, phase)
            return {group * rest + other: weight for other, weight in found.items()}
        groups = _averaging(group, across, phase - inside)
        return _equal([other * rest + place for other in groups])

    if in_groups and inside + len(across) <= period:
        period, row = inside + len(across), row_in_groups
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


def _simple(num_nodes: int, max_degree: int) -> tuple[int, Callable[[int, int], Weights]]:
    """Return the period and the rows of the simple graph.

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
    of_block = [_fewest_factors(length, clique) for length in lengths]
    of_part = [_fewest_factors(size, clique) for size in sizes]

    def row(node: int, phase: int) -> Weights:
        own = bisect_right(starts, node) - 1
        meeting = phase - len(of_block[0])  # the block that meets the later ones
        block = meeting if 0 <= meeting < own else own
        start, end, size = starts[block], starts[block + 1], sizes[block]
        total, later = num_nodes - start, num_nodes - end
        if block < own:  # a partner in every part of the block
            partners = range(start + node - end, end, size)
            return {**dict.fromkeys(partners, size / total), node: later / total}
        if meeting == block and later:
            part, place = divmod(node - start, size)
            if place < later:
                return {end + place: size / total, node: (total - size) / total}
            # The nodes without a partner average with each other.
            spare = size - later
            index = part * spare + place - later
            first = index - index % clique
            group = range(first, min(first + clique, lengths[block] // size * spare))
            return _equal([start + i // spare * size + later + i % spare for i in group])
        factors, step = of_block[block], phase
        if meeting >= 0:
            factors, step = of_part[block] or factors, meeting - block - 1
        place = (node - start) % prod(factors)
        return _equal([node - place + other for other in _averaging(place, factors, step)])

    return len(of_block[0]) + 1 + len(of_part[0]), row


def _averaging(place: int, factors: Factors, phase: int) -> range:
    """Return the places whose mixed-radix digits differ from those of ``place`` in one digit."""
    if not factors:
        return range(place, place + 1)
    digit = phase % len(factors)
    side, stride = factors[digit], prod(factors[:digit])
    first = place - place // stride % side * stride
    return range(first, first + side * stride, stride)


def _equal(nodes: list[int]) -> Weights:
    return dict.fromkeys(nodes, 1.0 / len(nodes))


def _smooth_part(number: int, limit: int) -> int:
    """Return the largest divisor of ``number`` without a prime factor above ``limit``."""
    rest = number
    for factor in range(2, min(limit, number) + 1):
        while rest % factor == 0:
            rest //= factor
    return number // rest


def _fewest_factors(number: int, limit: int) -> Factors:
    """Return the shortest factorization of ``number`` with factors up to ``limit``, sorted.

    Of several, it is the one with the smallest sum, since a factor is the number of models that are
    averaged in a phase. ``number`` must not have a prime factor above ``limit``.
    """
    low = [d for d in range(1, isqrt(number) + 1) if number % d == 0]
    divisors = sorted({*low, *(number // d for d in low)})
    found: dict[int, Factors] = {1: ()}
    for divisor in divisors[1:]:
        splits = [
            (*found[divisor // last], last)
            for last in divisors
            if 1 < last <= limit and divisor % last == 0 and divisor // last in found
        ]
        if splits:
            found[divisor] = min(splits, key=lambda split: (len(split), sum(split), split))
    return tuple(sorted(found[number]))
