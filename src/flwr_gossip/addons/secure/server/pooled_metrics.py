"""Stops a run whose result depends on single sites' metrics, which a secure sum has hidden.

Under secure aggregation, all replies that the ServerApp gets have the group's mean, so a total, a
minimum or a filter is not what it would be with each site's own values. Logging them does no harm,
and their weighted mean is right. Two things tell these uses apart:

- The replies differ slightly: two counts by a thousandth or by one, and all floats by a
  ten-thousandth at most. The total of the counts and the weighted means stay the same, so a minimum
  or a plain mean among the returned metrics is close to the mean without being equal to it.
- The project's code gets numbers that report what it does with them.

Comparing a site's value with a threshold counts as a filter. The check errs on the side of stopping
if it loses track of a metric, as after ``float`` or in NumPy: in ``aggregate_train`` and
``aggregate_fit``, unless the mean is returned, and elsewhere, if an unknown number is. It misses a
filter on such converted values if they are counts, or if their mean is returned.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from functools import partial
from numbers import Integral, Real
from statistics import fmean
from typing import Any, NoReturn

import numpy as np
from flwr.app import RecordDict

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import metrics_of, record_with
from flwr_gossip.server_free.flower_internals.record_contents import WatchedValues
from flwr_gossip.server_free.messages import OLD_RESULT
from flwr_gossip.server_free.support.logs import sanitize
from flwr_gossip.server_free.support.watched_numbers import COMPARISONS, WatchedNumber, watched

_SPREAD = 1e-4
"""Large enough that models weighted by a metric fail the check of the strategy's weights."""
_TOLERANCE = 1e-14

_LIBRARIES = ("flwr", __name__.partition(".")[0])
_ACCESSORS = frozenset(dir(dict))
"""The methods through which Python's and Flower's mappings read for their callers."""
_CHOOSING = {"aggregate_train", "aggregate_fit"}

_OF_MEAN = (
    "With secure=True, each reply has the group's mean of the metric {!r}, but your code needs "
    "more than that mean: a sum, a minimum, a filter or other weights would give a wrong result. "
    "For each site's own value, set site_metrics=True."
)
_OF_TOTAL = (
    "With secure=True, each reply has an even share of the total of the metric {!r}, since it is "
    "an integer. Its sum is right, but a weighted mean, a minimum or a filter would be wrong. For "
    "a weighted mean, report it as a float; for each site's own value, set site_metrics=True."
)


class _Use(Enum):
    """An operation of the project's code on a site's value."""

    WEIGHTED = auto()  # multiplied by the site's examples
    ADDED = auto()
    RANKED = auto()  # compared with another site's
    FILTERED = auto()  # compared with a threshold
    OTHER = auto()


class PooledMetrics:
    """Instruments the ``replies`` of one sum; the project's code gets ``contents`` instead.

    ``key`` is the metric with the examples. With ``totals``, integers are even shares of their
    totals.
    """

    def __init__(self, replies: Mapping[int, RecordDict], key: str, *, totals: bool) -> None:
        self._key = key
        self._totals = totals
        self._readers = defaultdict[str, set[object]](set)  # None stands for Flower's or our code
        self._uses = defaultdict[str, set[_Use]](set)
        self._choosing: set[str] = set()  # the metrics read by code that can choose replies
        # Several records may have a metric of one name, and a list has several numbers.
        self._means = defaultdict[str, set[tuple[float, ...]]](set)
        self._is_checked = False
        self.counts = _perturb_counts(
            {n: count_in(reply, key) for n, reply in sorted(replies.items())}
        )
        total = sum(self.counts.values()) or 1
        self._weights = {w for count in self.counts.values() for w in (count, count / total)}
        # Every third one differs, so that the median is not the mean, however many there are.
        offsets = {n: 0.0 if rank % 3 else _SPREAD for rank, n in enumerate(self.counts)}
        weights = [count if count > 0 else 1 for count in self.counts.values()]
        centre = fmean(offsets.values(), weights) if replies else 0.0
        self.contents = {
            n: self._watched(reply, self.counts[n], 1 + offsets[n] - centre)
            for n, reply in replies.items()
        }

    def check(self, returned: object) -> None:
        """Raise ``PlanError`` if a site's value has chosen replies, or changed what is returned."""
        self._is_checked = True
        numbers = [n.plain if isinstance(n, WatchedNumber) else n for n in _numbers(returned)]
        means = np.array(list(_numbers(self._means)), float)
        with np.errstate(all="ignore"):  # a percentage, an error rate, an RMSE or a perplexity
            derived = np.concatenate([100 * means, 1 - means, np.sqrt(means), np.exp(means)])
        expected = [sum(self.counts.values()), len(self.counts), *means, *derived]
        unknown = [number for number in numbers if not _num_close(number, expected)]
        for name in list(self._readers):
            if name not in self._means:  # the number of examples
                is_changed = _Use.RANKED in self._uses[name] and bool(
                    set(unknown).intersection(self.counts.values())
                )
            elif self._is_total(name):
                is_changed = self._is_share_reported(name, numbers, unknown)
            else:
                is_changed = self._is_value_reported(name, unknown)
            if is_changed or self._may_choose(name, numbers):
                self._stop(name)

    def check_unseen(self) -> None:
        """Like :meth:`check`, for a loop of the project, which may report whatever it computes."""
        self._is_checked = True
        for name in self._means:
            harmless = {_Use.ADDED if self._is_total(name) else _Use.WEIGHTED, _Use.OTHER}
            if self._uses[name] - harmless:
                self._stop(name)

    def check_weights(self) -> None:
        """Name the metric, if any, by which the strategy may have dropped or weighted replies."""
        for name in sorted(self._choosing.intersection(self._means)):
            if self._uses[name]:
                self._stop(name)

    def _is_value_reported(self, name: str, unknown: list[Any]) -> bool:
        uses = self._uses[name]
        floats = [number for number in unknown if not isinstance(number, Integral)]
        if (floats and uses - {_Use.WEIGHTED}) or (unknown and _Use.RANKED in uses):
            return True
        if uses == {_Use.WEIGHTED} and len(self._readers[name] - {None}) == 1:
            return False  # a number near the weighted mean has been rounded from it
        # A single value, or a plain mean or a sum by a function that notes no use.
        near = np.outer([1, 100, len(self.counts)], list(_numbers(self._means[name])))
        is_near = any(_num_close(number, near, 2 * _SPREAD) for number in floats)
        return is_near and self._readers[name] != {None}

    def _is_share_reported(self, name: str, numbers: list[Any], unknown: list[Any]) -> bool:
        uses = self._uses[name]
        if unknown and uses & {_Use.WEIGHTED, _Use.RANKED}:
            return True
        shares = list(_numbers(self._means[name]))
        is_share = any(min(shares) - 1e-9 <= number <= max(shares) + 1e-9 for number in numbers)
        return is_share and bool(uses - {_Use.ADDED} or None in self._readers[name])

    def _may_choose(self, name: str, numbers: list[Any]) -> bool:
        uses = self._uses[name]
        if _Use.FILTERED in uses:
            return True
        if name not in self._choosing or name not in self._means or _Use.OTHER not in uses:
            return False
        # Each line that has read the metric must have led to one of the returned means.
        largest = [max(mean, key=abs, default=0.0) for mean in self._means[name]]
        num_means = sum(_num_close(mean, numbers) for mean in largest)
        return not self._is_total(name) and num_means < len(self._readers[name])

    def _watched(self, content: RecordDict, count: float, factor: float) -> RecordDict:
        records = RecordDict()
        for key, record in content.items():
            values = WatchedValues()
            values.read = self._read
            for name, value in record.items():
                if name == ("num_examples" if key == OLD_RESULT else self._key):
                    values[name] = count
                else:
                    values[name] = _scaled(value, factor)
                    self._means[name].add(tuple(_numbers(value)))
            kind: Any = type(record)
            records[key] = record_with(values, kind)
        return records

    def _read(self, name: str, value: Any) -> Any:
        if self._is_checked:
            return value
        frame = sys._getframe(1)
        while frame.f_back and frame.f_code.co_name in _ACCESSORS:
            frame = frame.f_back
        if frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
            self._readers[name].add(None)
            return value
        self._readers[name].add((frame.f_code.co_filename, frame.f_lineno))
        if _CHOOSING.intersection(frame.f_code.co_qualname.split(".")):
            self._choosing.add(name)
        return watched(value, partial(self._note, name))

    def _note(self, name: str, operation: str, *others: Any) -> None:
        if self._is_checked:
            return
        use = self._use_of(name, operation, others[0] if others else None)
        self._uses[name].add(use)
        if use is _Use.FILTERED:  # at once, since a filter that drops all replies may crash
            self._stop(name)

    def _use_of(self, name: str, operation: str, other: Any) -> _Use:
        is_of_site = isinstance(other, WatchedNumber)
        other = other.plain if is_of_site else other
        if operation in COMPARISONS:
            # A search for an extreme begins with infinity, and a test for empty sites is harmless.
            bounds = (math.inf, -math.inf) if name in self._means else (math.inf, 0, 1)
            is_bound = isinstance(other, Real) and other in bounds
            return _Use.RANKED if is_of_site or is_bound else _Use.FILTERED
        if operation == "mul" and isinstance(other, Real) and other in self._weights:
            return _Use.WEIGHTED
        return _Use.ADDED if operation == "add" else _Use.OTHER

    def _is_total(self, name: str) -> bool:
        return self._totals and set(map(type, _numbers(self._means.get(name)))) == {int}

    def _stop(self, name: str) -> NoReturn:
        raise PlanError((_OF_TOTAL if self._is_total(name) else _OF_MEAN).format(sanitize(name)))


def count_in(content: RecordDict, key: str) -> float:
    """Return the number of examples in a reply, or 1."""
    count = metrics_of(content).get(key, 1)
    return count if isinstance(count, int | float) else 1


def _perturb_counts(counts: dict[int, float]) -> dict[int, float]:
    """Return the counts with a higher first one and a lower second one, if that stays above 0."""
    if len(counts) < 2:
        return counts
    high, low, *_ = counts
    step = counts[high] / 1000
    if isinstance(counts[high], int):
        step = max(1, int(step))
    if counts[low] <= step:
        return counts
    return counts | {high: counts[high] + step, low: counts[low] - step}


def _scaled(value: Any, factor: float) -> Any:
    if isinstance(value, list):
        return [_scaled(element, factor) for element in value]
    return value * factor if isinstance(value, float) else value


def _numbers(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, list | tuple | set):
        for element in value:
            yield from _numbers(element)
    elif isinstance(value, Real):
        yield value


def _num_close(number: float, among: Any, tolerance: float = _TOLERANCE) -> int:
    return int(np.isclose(number, among, rtol=tolerance, atol=0, equal_nan=True).sum())
