"""Counter-based random numbers, which are a pure function of a seed, a round and a purpose.

Nodes compute random schedules and topologies independently, so all must draw the same numbers,
whatever their processor and library versions. The bits come from Philox4x64-10 (Salmon et al.
2011), whose stream numpy guarantees. The functions here derive everything else by integer
arithmetic, comparisons and exact products. They avoid functions such as the logarithm, whose last
bit differs between platforms.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator

import numpy as np
from numpy.typing import NDArray

from flwr_gossip.server_free.errors import PlanError

from .validation import as_int

Words = Callable[[int], NDArray[np.uint64]]
"""``count -> (count,) uint64``: the next random words of a stream, uniform and independent."""

_LOW = (1 << 64) - 1


def random_words(seed: int, round: int, purpose: str, start: int = 0) -> Words:
    """Return the random stream of a seed, a round and a purpose, from word ``start`` on.

    It is Philox4x64-10 with a hash of purpose and seed as its key; the round is the highest word of
    its counter. Streams of different seeds, rounds or purposes are independent. The words do not
    depend on how many are requested at a time.
    """
    digest = hashlib.sha256(f"flwr-gossip {purpose} {seed}".encode()).digest()
    key = np.frombuffer(digest[:16], dtype="<u8")
    step, skipped = divmod(start, 4)  # Philox generates 4 words per step
    generator = np.random.Philox(counter=np.array([step, 0, 0, round], dtype=np.uint64), key=key)
    if skipped:
        generator.random_raw(skipped)
    return lambda count: generator.random_raw(count)


def iter_words(stream: Words) -> Iterator[int]:
    """Yield the words of a stream one by one, as integers below 2^64."""
    while True:
        yield from stream(16).tolist()


def randbelow(bits: Iterator[int], bound: int) -> int:
    """Return an unbiased integer in 0..bound-1 (Lemire 2019, arXiv:1805.10941, Algorithm 5)."""
    product = next(bits) * bound
    if (product & _LOW) < bound:
        threshold = (1 << 64) % bound
        while (product & _LOW) < threshold:
            product = next(bits) * bound
    return product >> 64


def sample(seed: int, round: int, population: int, count: int, purpose: str) -> list[int]:
    """Draw ``count`` of ``range(population)`` without replacement, in random order, in O(count).

    This is a Fisher-Yates shuffle of a virtual list, of which only the changed entries are stored.
    """
    bits = iter_words(random_words(seed, round, purpose))
    swapped: dict[int, int] = {}
    drawn = []
    for index in range(count):
        other = index + randbelow(bits, population - index)
        drawn.append(swapped.get(other, other))
        swapped[other] = swapped.get(index, index)
    return drawn


def shuffled(stream: Words, items: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the items, (m,) int64, in random order: sorted by one random word each.

    Items with equal words keep their order, a bias of at most m^2 / 2^65.
    """
    return items[np.argsort(stream(len(items)), kind="stable")]


def uniforms(stream: Words, count: int) -> NDArray[np.float64]:
    """Return uniform numbers in [0, 1), (count,) float64, from the upper 53 bits of each word."""
    upper: NDArray[np.float64] = (stream(count) >> np.uint64(11)).astype(np.float64)
    return upper * 2.0**-53


def check_seed(seed: int) -> int:
    """Return the seed; raises ``PlanError`` unless it is an integer from 0 to 2^63 - 1."""
    number = as_int(seed)
    if number is None or not 0 <= number < 1 << 63:
        raise PlanError(f"seed must be an integer between 0 and 2^63 - 1, got {seed!r}.")
    return number
