"""The speeds of the nodes' lines, as their transfers have shown them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from statistics import median_high

from ...server_free.arrays import speeds
from ...server_free.arrays.trees import MOST_IN_CELL
from ...server_free.messages import Report
from .connections import Pair

_RELAYED = 0.6
"""The speed of a node whose models pass a relay, unless it is slower: they share one line."""


@dataclass(slots=True)
class LineSpeeds:
    """Keeps the latest rate of each pair. A node's speed is the median of its pairs."""

    _rates: dict[Pair, float] = field(default_factory=dict)
    _relayed: dict[int, frozenset[int]] = field(default_factory=dict)  # reader -> holders

    def add(self, reports: Mapping[int, Report]) -> None:
        """Take note of the nodes' reports."""
        for reader, report in reports.items():
            if report.measured.fetches:
                self._relayed[reader] = frozenset(report.relayed)
            rates = report.measured.rates
            # These transfers have shared the reader's line.
            at_once = min(len(rates), MOST_IN_CELL - 1)
            self._rates |= {(reader, holder): at_once * rate for holder, rate in rates.items()}

    def speeds(self) -> dict[int, float]:
        """Return ``Sharing.speeds``."""
        received: defaultdict[int, list[float]] = defaultdict(list)
        sent: defaultdict[int, list[float]] = defaultdict(list)
        for (reader, holder), rate in self._rates.items():
            received[reader].append(rate)
            sent[holder].append(rate)
        rates = {
            node: min(median_high(one) for one in (received[node], sent[node]) if one)
            for node in {*received, *sent}
        }
        found = speeds.unusual(rates)
        relayed = frozenset[int]().union(*self._relayed.values())
        return found | {node: min(found.get(node, 1.0), _RELAYED) for node in sorted(relayed)}
