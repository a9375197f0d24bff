"""The ServerApp's connectivity map: which nodes can reach which peers, according to probes.

Nodes probe the peers of others and report the results. A pair is directed, from a reader to the
holder of a model. If a pair cannot connect, the run ends with an error ("refuse") or logs it
("report").
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Set
from dataclasses import dataclass, field
from logging import INFO, WARNING
from typing import Any

from flwr_gossip.server_free.errors import PeerUnreachable
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.reachability import (
    MAX_TARGETS,
    NO_WAY,
    USE_A_RELAY,
    Probed,
    Unreachable,
    pairs_table,
    targets,
)
from flwr_gossip.server_free.support.logs import log
from flwr_gossip.server_free.support.names import node_name

UNREACHABLE_MODES = ("report", "refuse")

OR_REPORT = (
    'To train without the models that cannot be fetched, set unreachable="report". With '
    "serverless, that needs secure=False, which turns the masks off."
)

Pair = tuple[int, int]
"""A reader and a holder."""


@dataclass(slots=True)
class Connections:
    """The results of the probes so far."""

    mode: str = "report"
    """One of ``UNREACHABLE_MODES``: the rule for pairs that cannot connect."""
    _untested: set[int] = field(default_factory=set)  # new or in doubt, until a node probes them
    _reached: dict[int, set[int]] = field(default_factory=dict)  # reader -> holders
    _unreachable: dict[Pair, Unreachable] = field(default_factory=dict)
    _ever_connected: set[Pair] = field(default_factory=set)  # pairs that have connected before
    _logged: set[Pair] | None = None  # the pairs in the last table in the log

    def add(self, node: int, probed: Probed) -> list[Unreachable]:
        """Add the probes of a node, and return the failed ones of pairs that once connected."""
        self._reached.setdefault(node, set()).update(probed.reached)
        self._untested.difference_update(probed.reached, (f.holder for f in probed.unreachable))
        for holder in probed.reached:
            self._ever_connected.add((node, holder))
            self._unreachable.pop((node, holder), None)
        for failure in probed.unreachable:
            self._unreachable[node, failure.holder] = failure
        return [f for f in probed.unreachable if (node, f.holder) in self._ever_connected]

    def forget(self, node: int) -> None:
        """Forget the probes of a node that returns; test it again if it has failed them so far."""
        if any(holder == node and self.never_connected(r, node) for r, holder in self._unreachable):
            self._untested.add(node)
        self._reached.pop(node, None)
        for holders in self._reached.values():
            holders.discard(node)
        self._unreachable = {k: v for k, v in self._unreachable.items() if node not in k}

    def doubt(self, nodes: Iterable[int]) -> None:
        """Note that the peers of these nodes may be unreachable."""
        self._untested.update(nodes)

    def take_untested(self, online: Set[int]) -> set[int]:
        """Return the ``online`` nodes whose peers are new or in doubt, for the caller to probe."""
        untested = self._untested.intersection(online)
        self._untested -= untested
        return untested

    def relocate(self, nodes: Set[int]) -> None:
        """Note that these nodes have new peers, about which earlier connections say nothing."""
        self._untested |= nodes
        self._ever_connected = {pair for pair in self._ever_connected if nodes.isdisjoint(pair)}

    def discard(self, failures: Iterable[Unreachable]) -> None:
        """Forget failed probes that are about to be repeated."""
        for failure in failures:
            del self._unreachable[failure.reader, failure.holder]

    def forget_outages(self) -> None:
        """Forget the failed probes of pairs that have connected before."""
        for pair in self._unreachable.keys() & self._ever_connected:
            del self._unreachable[pair]

    def never_connected(self, reader: int, holder: int) -> bool:
        """Return whether all probes of this pair have failed."""
        pair = reader, holder
        return pair in self._unreachable and pair not in self._ever_connected

    def num_unreachable(self) -> Counter[int]:
        """Return node -> the number of its pairs that cannot connect."""
        return Counter(node for pair in self._unreachable for node in pair)

    def unreachable(self) -> list[Unreachable]:
        """Return the pairs that cannot connect, sorted."""
        return sorted(self._unreachable.values())

    def not_reached_by(self, node: int) -> dict[int, str]:
        """Return holder -> reason for the peers that ``node`` cannot reach."""
        return {
            holder: f"not reached from node {node}, {failure.why}"
            for (reader, holder), failure in self._unreachable.items()
            if reader == node
        }

    def request_fields(self, node: int) -> dict[str, Any]:
        """Return the fields of a request that say how ``node`` reaches the peers of others.

        ``cut`` names the nodes that ``node`` does not read, and ``unread_by`` the nodes that do not
        read it.
        """
        cut = self.not_reached_by(node)
        unread_by = [reader for reader, holder in self._unreachable if holder == node]
        # A pair that connects in one direction only is dropped in both: W must stay symmetric, or
        # some nodes count more than others. A node that nobody reaches may go on reading, as long
        # as it keeps up. Nobody waits for it, so keeping models for it could fill a peer.
        if any(node in reached for reached in self._reached.values()):
            cut = {
                reader: f"node {reader} does not reach node {node}, so neither reads the other"
                for reader in unread_by
            } | cut
        return {"cut": cut, "unread_by": sorted({*unread_by, *cut})}

    def blocked(self, plan: Plan, live: Set[int]) -> list[Unreachable]:
        """Return the live pairs that the plan needs, but that have never had any route.

        A pair that has connected before is in an outage, which the run outlasts.
        """
        failures = [
            failure
            for failure in self.unreachable()
            if {failure.reader, failure.holder} <= live
            if self.never_connected(failure.reader, failure.holder)
        ]
        needed = {reader: targets(plan, reader) for reader in {f.reader for f in failures}}
        return [failure for failure in failures if failure.holder in needed[failure.reader]]

    def error(self, failure: Unreachable) -> PeerUnreachable:
        """Return the error that ends a run because of this pair."""
        return PeerUnreachable(
            f"{node_name(failure.holder)} is online, but {node_name(failure.reader)} cannot reach "
            f"its peer. Check --listen, --advertise, certificates and firewalls. {OR_REPORT}\n"
            + "\n".join(self._table())
        )

    def log_changes(self) -> None:
        """Log the table of unreachable pairs, unless they are unchanged since the last table."""
        if self._num_probed and self._logged != self._unreachable.keys():
            self._logged = set(self._unreachable)
            level = WARNING if self._unreachable and self.mode == "report" else INFO
            for line in self._table():
                log(level, line)

    @property
    def _num_probed(self) -> int:
        return len(self._unreachable) + sum(map(len, self._reached.values()))

    def _table(self) -> list[str]:
        unreachable = self.unreachable()
        lines = pairs_table(unreachable, self._num_probed)
        if any(len(reached) + 1 >= MAX_TARGETS for reached in self._reached.values()):
            lines.append(f"Each node probes at most {MAX_TARGETS} others, drawn at random.")
        if any(pair.kind in NO_WAY for pair in unreachable):
            lines.append(USE_A_RELAY)
        return lines
