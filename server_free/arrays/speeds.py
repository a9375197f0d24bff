"""The speeds of the nodes' lines, by which the work of an exact average is divided.

Few nodes with a small model exchange it whole on fast links, and in parts on slow ones, which
halves the traffic of a mean of four. Real nodes change to parts only once they have timed their
links, after about two rounds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf, log2
from statistics import median_high, median_low

from .trees import MAX_SUBGROUP_SIZE

MIN_STREAMED_BYTES = 1 << 18
"""A part of this size is timed from its header on. A smaller one arrives with its header, so it is
timed from the request on, and only if it was ready then."""

MIN_TIMED_S = 0.1
"""Small parts that take less count alike: their times tell more about processors than lines."""

SLOW_BYTES_PER_S = 1e6
"""The rate that deadlines assume for a link that has not been measured."""

_USUAL = 2.0
"""A line within this factor of the median counts as a usual one, since measurements are rough."""

_MOST_DOUBLINGS = 4

_NEWEST = 0.25
"""The weight of the newest rate. A slow line can look fast in an average in which it owns no part,
since few transfers share it. It must not get parts again for that alone."""

_FAST = 50e6
"""Bytes per second from which lines count alike, since the processors are the limit then."""


@dataclass(frozen=True, slots=True)
class TimedParts:
    """The parts that a reader has got from one holder. Time that they share counts once."""

    nbytes: int = 0
    seconds: float = 0.0
    min_s: float = 0.0
    """The sum of ``MIN_TIMED_S`` over the small parts."""
    latest: tuple[float, float] = (-inf, -inf)
    """The latest span in which parts were on their way."""

    def plus(self, nbytes: int, since: float, until: float, count: int = 1) -> TimedParts:
        """Return a copy with ``count`` more parts, which have ``nbytes`` in all and came last."""
        begin, end = self.latest if since <= self.latest[1] else (since, since)
        seconds = self.seconds + max(0.0, begin - since) + until - end
        least_s = count * MIN_TIMED_S if nbytes < count * MIN_STREAMED_BYTES else 0.0
        span = min(begin, since), until
        return TimedParts(self.nbytes + nbytes, seconds, self.min_s + least_s, span)

    @property
    def rate(self) -> float:
        """The bytes per second."""
        seconds = max(self.min_s, self.seconds)
        return self.nbytes / seconds if seconds > 0 else inf


def link_bandwidths(rates: Mapping[int, Mapping[int, float]]) -> dict[int, float]:
    """Return node -> the bytes per second of its line, in the slower direction.

    ``rates`` is reader -> holder -> the rate of its parts. A single reader cannot tell whose line
    is the limit, so the result is empty then.
    """
    rates = {reader: by_holder for reader, by_holder in rates.items() if by_holder}
    if len(rates) < 2:
        return {}
    # Untimed parts fill a line too, so the reader that has timed most holders stands for all.
    at_once = min(max(map(len, rates.values())), MAX_SUBGROUP_SIZE - 1)
    sent: defaultdict[int, list[float]] = defaultdict(list)
    for by_holder in rates.values():
        for holder, rate in by_holder.items():
            sent[holder].append(rate)
    uploads = {node: median_high(one) for node, one in sent.items()}
    # Uploads are usually the limit, so only the fastest transfer tells about a download.
    downloads = {node: max(by_holder.values()) for node, by_holder in rates.items()}
    usual = median_high(uploads.values())  # for a direction that was not timed
    return {
        node: at_once * min(uploads.get(node, usual), downloads.get(node, usual))
        for node in sorted(uploads.keys() | downloads.keys())
    }


def updated(
    known: Mapping[int, float], rates: Mapping[int, Mapping[int, float]]
) -> dict[int, float]:
    """Return node -> the bytes per second of its line, after one more exchange with ``rates``."""
    found = {node: min(max(rate, 1.0), _FAST) for node, rate in link_bandwidths(rates).items()}
    blended = {n: known[n] * (found[n] / known[n]) ** _NEWEST for n in found if n in known}
    return {**known, **found, **blended}


def fastest_first(nodes: Iterable[int], speeds: Mapping[int, float]) -> list[int]:
    """Return the nodes by the result of :func:`unusual`; equal ones keep their order."""
    return sorted(nodes, key=lambda node: -speeds.get(node, 1.0))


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
