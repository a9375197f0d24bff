"""The speeds of the nodes' lines, by which the work of an exact average is divided."""

from __future__ import annotations

from collections.abc import Mapping
from math import log2
from statistics import median_low

MIN_TIMED_BYTES = 1 << 18
"""The time of a smaller part tells more about latency and busy processors than about a line."""

_USUAL = 2.0
"""A line within this factor of the median counts as a usual one, since measurements are rough."""

_MOST_DOUBLINGS = 4

_FAST = 50e6
"""Bytes per second from which lines count alike, since the processors are the limit then."""


def unusual(rates: Mapping[int, float]) -> dict[int, float]:
    """Return node -> its speed, for the nodes whose bytes per second are far from the median.

    A speed is the ratio to that median, rounded to a power of 2.
    """
    rates = {node: min(rate, _FAST) for node, rate in rates.items() if rate > 0}
    usual = median_low(rates.values()) if rates else 1.0
    return {
        node: 2.0 ** max(-_MOST_DOUBLINGS, min(_MOST_DOUBLINGS, round(log2(rate / usual))))
        for node, rate in sorted(rates.items())
        if not 1 / _USUAL < rate / usual < _USUAL
    }
