"""Estimates each node's bandwidth from timed transfers, to balance the work of an all-reduce.

Readers time the model parts that they fetch (:class:`TimedParts`). From their reports, the
ServerApp keeps a moving average of each node's bandwidth (:func:`updated`). It turns these into
relative *speeds* (:func:`unusual`), so that faster nodes reduce more parts.

A few nodes with a small model exchange it whole on fast links, and in parts on slow links, which
halves the traffic for four nodes. Real nodes switch to parts only once they have timed their links,
after about two rounds.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import inf, log2
from statistics import median_high, median_low

from .trees import MAX_SUBGROUP_SIZE

MIN_STREAMED_BYTES = 1 << 18
"""A part of at least this size is timed from the arrival of its header.

A smaller part arrives with its header, so it is timed from the request, and only if it was ready by
then.
"""

MIN_TIMED_S = 0.1
"""A small part counts as taking at least this long: shorter times reflect CPUs more than links."""

SLOW_BYTES_PER_S = 1e6
"""The rate that deadlines assume for a link that has not been measured."""

_TYPICAL_FACTOR = 2.0
"""A link within this factor of the median counts as typical, since measurements are rough."""

_MAX_DOUBLINGS = 4

_NEW_RATE_WEIGHT = 0.25
"""The weight of the newest rate in the moving average.

A slow link can look fast in an all-reduce in which its node owns no part, since few transfers share
it. The node must not get parts again for that alone.
"""

_MAX_RATE = 50e6
"""Rates are capped at this many bytes per second, since the CPU is the limit beyond it."""


@dataclass(frozen=True, slots=True)
class TimedParts:
    """The size and transfer time of a reader's parts from one holder. Overlaps count once."""

    nbytes: int = 0
    seconds: float = 0.0
    min_s: float = 0.0
    """The sum of ``MIN_TIMED_S`` over the small parts."""
    latest: tuple[float, float] = (-inf, -inf)
    """The start and end of the latest interval in which parts were in transit."""

    def plus(self, nbytes: int, since: float, until: float, count: int = 1) -> TimedParts:
        """Return a copy that includes the ``count`` latest parts, which have ``nbytes`` in all."""
        begin, end = self.latest if since <= self.latest[1] else (since, since)
        seconds = self.seconds + max(0.0, begin - since) + until - end
        min_s = count * MIN_TIMED_S if nbytes < count * MIN_STREAMED_BYTES else 0.0
        span = min(begin, since), until
        return TimedParts(self.nbytes + nbytes, seconds, self.min_s + min_s, span)

    @property
    def rate(self) -> float:
        """The bytes per second."""
        seconds = max(self.min_s, self.seconds)
        return self.nbytes / seconds if seconds > 0 else inf


def link_bandwidths(rates: Mapping[int, Mapping[int, float]]) -> dict[int, float]:
    """Return node -> its bandwidth in bytes per second, in the slower direction.

    ``rates`` is reader -> holder -> the rate at which the holder's parts arrived. A single reader
    cannot tell whose link is the bottleneck, so the result is empty then.
    """
    rates = {reader: by_holder for reader, by_holder in rates.items() if by_holder}
    if len(rates) < 2:
        return {}
    # Concurrent transfers share a link, including untimed transfers. So estimate their number from
    # the reader that has timed the most holders.
    concurrency = min(max(map(len, rates.values())), MAX_SUBGROUP_SIZE - 1)
    upload_rates: defaultdict[int, list[float]] = defaultdict(list)
    for by_holder in rates.values():
        for holder, rate in by_holder.items():
            upload_rates[holder].append(rate)
    uploads = {node: median_high(samples) for node, samples in upload_rates.items()}
    # Uploads are usually the bottleneck, so only the fastest transfer reflects the download rate.
    downloads = {node: max(by_holder.values()) for node, by_holder in rates.items()}
    typical = median_high(uploads.values())  # for a direction that was not timed
    return {
        node: concurrency * min(uploads.get(node, typical), downloads.get(node, typical))
        for node in sorted(uploads.keys() | downloads.keys())
    }


def updated(old: Mapping[int, float], rates: Mapping[int, Mapping[int, float]]) -> dict[int, float]:
    """Blend new ``rates`` into the bandwidths ``old``, by a geometric moving average."""
    new = {node: min(max(rate, 1.0), _MAX_RATE) for node, rate in link_bandwidths(rates).items()}
    blended = {n: old[n] * (new[n] / old[n]) ** _NEW_RATE_WEIGHT for n in new if n in old}
    return {**old, **new, **blended}


def fastest_first(nodes: Iterable[int], speeds: Mapping[int, float]) -> list[int]:
    """Sort nodes by their ``speeds`` from :func:`unusual`; equally fast nodes keep their order."""
    return sorted(nodes, key=lambda node: -speeds.get(node, 1.0))


def unusual(rates: Mapping[int, float]) -> dict[int, float]:
    """Return node -> its speed, for the outliers whose bandwidth is far from the median.

    A speed is the ratio to that median, rounded to a power of 2.
    """
    rates = {node: min(rate, _MAX_RATE) for node, rate in rates.items() if rate > 0}
    median = median_low(rates.values()) if rates else 1.0
    return {
        node: 2.0 ** max(-_MAX_DOUBLINGS, min(_MAX_DOUBLINGS, round(log2(rate / median))))
        for node, rate in sorted(rates.items())
        if not 1 / _TYPICAL_FACTOR < rate / median < _TYPICAL_FACTOR
    }
