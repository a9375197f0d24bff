"""The speeds of the nodes' lines, as their transfers have shown them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from flwr_gossip.server_free.arrays import speeds
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.reachability import hard_to_reach

_RELAYED = 0.6
"""The speed of a node whose models pass a relay, unless it is slower: they share one line."""


@dataclass(slots=True)
class LinkSpeeds:
    """Keeps the rate of each node's line from the initial model and the averages so far."""

    _rates: dict[int, float] = field(default_factory=dict)
    _peak_rates: dict[int, float] = field(default_factory=dict)  # of all orders, by holder
    _relayed_peak_rates: dict[int, float] = field(default_factory=dict)  # those through a relay
    _relayed: dict[int, frozenset[int]] = field(default_factory=dict)  # reader -> holders

    def add(self, reports: Mapping[int, Report]) -> None:
        """Take note of the nodes' reports."""
        for reader, report in reports.items():
            if report.measured.fetches:
                # A pair keeps its route while it is unused, as when neither of the two owns a part.
                used = report.traffic.is_relayed
                unused = self._relayed.get(reader, frozenset()).difference(used) if used else ()
                self._relayed[reader] = frozenset(report.traffic.relayed).union(unused)
            for holder, rate in report.measured.peak_rates.items():
                peaks = (
                    self._relayed_peak_rates
                    if holder in report.traffic.relayed
                    else self._peak_rates
                )
                peaks[holder] = max(peaks.get(holder, 0.0), rate)
        self.add_rates({reader: report.measured.rates for reader, report in reports.items()})

    def add_rates(self, rates: Mapping[int, Mapping[int, float]]) -> None:
        """Take note of reader -> holder -> the bytes per second of its parts."""
        self._rates = speeds.updated(self._rates, rates)

    def peak(self, node: int) -> float:
        """Return the rate of a node's quickest transfer; 0 if none was timed."""
        return max(self._peak_rates.get(node, 0.0), self._relayed_peak_rates.get(node, 0.0))

    def slowest(self, nodes: Iterable[int], on_loopback: Collection[int]) -> float | None:
        """Return ``Cutting.line_rate`` for these nodes; None if none of them was timed.

        Each counts with its quickest transfer, so that a busy moment does not make a line slow.
        A direct transfer from a peer ``on_loopback`` shows only the processor. But a closed site
        has such an address too, and its line shows in the transfers through a relay.
        """
        rates = []
        for node in nodes:
            direct = 0.0 if node in on_loopback else self._peak_rates.get(node, 0.0)
            rates.append(max(direct, self._relayed_peak_rates.get(node, 0.0)))
        return min(filter(None, rates), default=None)

    def speeds(self) -> dict[int, float]:
        """Return ``Sharing.speeds``."""
        found = speeds.unusual(self._rates)
        pairs = {(reader, holder): 1 for reader, own in self._relayed.items() for holder in own}
        return found | {node: min(found.get(node, 1.0), _RELAYED) for node in hard_to_reach(pairs)}
