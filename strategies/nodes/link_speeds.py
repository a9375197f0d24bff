"""Tracks each node's bandwidth at the ServerApp, from the transfers that readers have timed.

A deployment uses the estimates to decide into how many parts an all-reduce splits a model, and to
let faster nodes reduce more parts.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from flwr_gossip.server_free.arrays import speeds
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.reachability import hard_to_reach

_RELAYED_SPEED = 0.6
"""The cap on the relative speed of a node whose models pass a relay.

All relayed models share the relay's link, so such a node should reduce fewer parts.
"""


@dataclass(slots=True)
class LinkSpeeds:
    """Estimates each node's bandwidth from the initial broadcast and the averages so far."""

    _rates: dict[int, float] = field(default_factory=dict)
    _peak_rates: dict[int, float] = field(default_factory=dict)  # of all orders, by holder
    _relayed_peak_rates: dict[int, float] = field(default_factory=dict)  # the same, through a relay
    _relayed: dict[int, frozenset[int]] = field(default_factory=dict)  # reader -> holders

    def add(self, reports: Mapping[int, Report]) -> None:
        """Record the transfer rates and the relayed pairs in the nodes' reports."""
        for reader, report in reports.items():
            if report.measured.fetches:
                # A pair keeps its route while it is unused, as when neither of the two owns a part.
                latest_routes = report.traffic.is_relayed
                previous = self._relayed.get(reader, frozenset())
                unused = previous.difference(latest_routes) if latest_routes else ()
                self._relayed[reader] = frozenset(report.traffic.relayed).union(unused)
            for holder, rate in report.measured.peak_rates.items():
                is_relayed = holder in report.traffic.relayed
                peaks = self._relayed_peak_rates if is_relayed else self._peak_rates
                peaks[holder] = max(peaks.get(holder, 0.0), rate)
        self.add_rates({reader: report.measured.rates for reader, report in reports.items()})

    def add_rates(self, rates: Mapping[int, Mapping[int, float]]) -> None:
        """Update the estimates from reader -> holder -> bytes per second of the holder's parts."""
        self._rates = speeds.updated(self._rates, rates)

    def peak(self, node: int) -> float:
        """Return the rate of a node's quickest transfer; 0 if none was timed."""
        return max(self._peak_rates.get(node, 0.0), self._relayed_peak_rates.get(node, 0.0))

    def slowest(self, nodes: Iterable[int], on_loopback: Collection[int]) -> float | None:
        """Return the lowest bandwidth among these nodes, in bytes/s; None if none was timed.

        This becomes ``Cutting.line_rate``. Each node counts with its quickest transfer, so that a
        load spike does not make its link look slow. A direct transfer from a peer in
        ``on_loopback`` measures only the CPU. But a site without a public port has a loopback
        address too, and its transfers through a relay do measure its link.
        """
        rates = []
        for node in nodes:
            direct = 0.0 if node in on_loopback else self._peak_rates.get(node, 0.0)
            rates.append(max(direct, self._relayed_peak_rates.get(node, 0.0)))
        return min(filter(None, rates), default=None)

    def speeds(self) -> dict[int, float]:
        """Return node -> speed relative to the median, for outliers and the main relay users."""
        outliers = speeds.unusual(self._rates)
        pairs = {
            (reader, holder): 1 for reader, holders in self._relayed.items() for holder in holders
        }
        return outliers | {
            node: min(outliers.get(node, 1.0), _RELAYED_SPEED) for node in hard_to_reach(pairs)
        }
