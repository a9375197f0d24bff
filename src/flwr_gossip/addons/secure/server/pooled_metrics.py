"""Warns if the project uses a secure sum's metrics for anything but their weighted mean.

Under secure aggregation, all replies that the ServerApp gets have the group's mean, so a total, a
minimum or a filter is not what it would be with each site's own values. The replies therefore
record which lines of code read a metric. Each such line must lead to one mean among the returned
metrics, and no other fraction may be returned. A line of ``aggregate_train`` or ``aggregate_fit``
itself always gets a warning, since it may choose models; also for the number of examples.

To tell that mean from others, the replies differ slightly: two counts by a thousandth or by one,
and all floats by under a millionth. The total of the counts and the weighted means stay the same.

The check is cautious: it also warns of a mean that is only printed, rounded or scaled, or taken in
a ``start`` of the project. It does not see a filter by the number of examples in other code, or one
that a function for metrics applies to values that it has read once and then averages.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping
from numbers import Integral, Real
from statistics import fmean
from typing import Any

import numpy as np
from flwr.app import RecordDict

from flwr_gossip.server_free.flower_internals import metrics_of, record_with
from flwr_gossip.server_free.flower_internals.record_contents import WatchedValues
from flwr_gossip.server_free.messages import OLD_RESULT
from flwr_gossip.server_free.support.logs import sanitize, warn_once

_SPREAD = 1e-6
"""Its square must exceed the tolerance, or a root mean square would pass for the mean."""
_TOLERANCE = 1e-14

_LIBRARIES = ("flwr", __name__.partition(".")[0])
_ACCESSORS = frozenset(dir(dict))
"""The methods through which Python's and Flower's mappings read for their callers."""
_CHOOSING = {"aggregate_train", "aggregate_fit"}

_WARNING = (
    "With secure=True, each reply has the group's mean of the metric %r, and your code may need "
    "more than that mean. A sum, a minimum, a filter or other weights give another result than "
    "without secure. For each site's own value, set site_metrics=True."
)
_OF_TOTAL = (
    "With secure=True, each reply has an even share of the total of the metric %r, since it is an "
    "integer. Its sum over the nodes with examples is right, but a weighted mean, a minimum or a "
    "filter may not be. For a weighted mean, report it as a float; for each site's own value, set "
    "site_metrics=True."
)


class PooledMetrics:
    """Instruments the ``replies`` of one sum; the project's code gets ``contents`` instead.

    ``key`` is the metric with the examples, and ``warned`` has the run's warnings so far. With
    ``totals``, integers are even shares of their totals.
    """

    def __init__(
        self,
        replies: Mapping[int, RecordDict],
        key: str,
        warned: set[str],
        by_examples: bool = True,
        *,
        totals: bool,
    ) -> None:
        self._key = key
        self._totals = totals
        self._warned = warned
        self._readers = defaultdict[str, set[object]](set)  # None stands for Flower's or our code
        # Several records may have a metric of one name, and a list has several numbers.
        self._means = defaultdict[str, set[tuple[float, ...]]](set)
        self._is_checked = False
        self.counts = _perturb_counts(
            {n: count_in(reply, key) for n, reply in sorted(replies.items())}
        )
        # Every third one differs, so that the median is not the mean, however many there are.
        offsets = {n: 0.0 if rank % 3 else _SPREAD for rank, n in enumerate(self.counts)}
        weights = [count if by_examples and count > 0 else 1 for count in self.counts.values()]
        centre = fmean(offsets.values(), weights) if replies else 0.0
        self.contents = {
            n: self._watched(reply, self.counts[n], 1 + offsets[n] - centre)
            for n, reply in replies.items()
        }

    def check(self, returned: object = None) -> None:
        """Warn of the metrics whose use the ``returned`` metrics do not explain."""
        self._is_checked = True
        numbers = list(_numbers(returned))
        floats = [number for number in numbers if not isinstance(number, Integral)]
        totals = [sum(self.counts.values()), len(self.counts)]
        expected = np.array([*totals, *_numbers(self._means)], float)
        has_others = not all(_num_close(number, expected) for number in floats)
        for name, readers in list(self._readers.items()):
            if self._is_total(name):  # Flower's own code takes a weighted mean of it
                self._warn(name)
            elif readers == {None}:
                continue
            elif name in self._means:
                largest = [max(mean, key=abs, default=0.0) for mean in self._means[name]]
                if has_others or sum(_num_close(mean, floats) for mean in largest) < len(readers):
                    self._warn(name)
            elif any(n in numbers and not _num_close(n, expected) for n in self.counts.values()):
                self._warn(name)

    def _watched(self, content: RecordDict, count: float, factor: float) -> RecordDict:
        watched = RecordDict()
        for key, record in content.items():
            values = WatchedValues()
            values.note = self._note
            for name, value in record.items():
                if name == ("num_examples" if key == OLD_RESULT else self._key):
                    values[name] = count
                else:
                    values[name] = _scaled(value, factor)
                    self._means[name].add(tuple(_numbers(value)))
            kind: Any = type(record)
            watched[key] = record_with(values, kind)
        return watched

    def _note(self, name: str) -> None:
        frame = sys._getframe(1)
        while frame.f_back and frame.f_code.co_name in _ACCESSORS:
            frame = frame.f_back
        if frame.f_globals.get("__name__", "").partition(".")[0] in _LIBRARIES:
            self._readers[name].add(None)
            return
        self._readers[name].add((frame.f_code.co_filename, frame.f_lineno))
        may_choose = _CHOOSING.intersection(frame.f_code.co_qualname.split("."))
        if may_choose or (self._is_checked and name in self._means):
            self._warn(name)

    def _is_total(self, name: str) -> bool:
        return self._totals and set(map(type, _numbers(self._means.get(name)))) == {int}

    def _warn(self, name: str) -> None:
        warn_of_pooled(self._warned, name, _OF_TOTAL if self._is_total(name) else _WARNING)


def warn_of_pooled(warned: set[str], name: str, text: str = _WARNING) -> None:
    """Warn once that code of the project may take the mean of a metric for a site's own value."""
    warn_once(warned, f"pooled {name}", text, sanitize(name))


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


def _num_close(number: float, among: Any) -> int:
    return int(np.isclose(number, among, rtol=_TOLERANCE, atol=0, equal_nan=True).sum())
