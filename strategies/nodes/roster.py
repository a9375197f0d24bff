"""The roster of a run: its nodes, which of them are missing, and which pairs cannot connect.

This is the only place where the ServerApp keeps who is missing. The plan has the history: the nodes
that were live in each segment.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING
from typing import Any

from flwr.serverapp import Grid

from ...server_free.errors import NoNodesLeft, PeerUnreachable
from ...server_free.messages import MissingModel
from ...server_free.peers.types import FAILED
from ...server_free.plans import Plan
from ...server_free.reachability import (
    MAX_TARGETS,
    NO_WAY,
    USE_A_RELAY,
    Probed,
    Relayed,
    Unreachable,
    choose_relays,
    pairs_table,
    targets,
)
from ...server_free.support.logs import brief, log, node_list
from .joining import Member

UNREACHABLE_MODES = ("report", "refuse", "relay")

_NUMBER = re.compile(r"(?<!line )\b\d+")
"""Numbers in a failure, except for line numbers, which tell two failures apart."""

_MAX_REASON = 80
"""Characters of a repeated failure in the log."""

_SILENT = frozenset({"unreachable", "silent", "not-started", "late"})
"""Kinds of missing models that describe the holder's state at the time of the request."""

_GONE = "gone"
"""The kind for a holder's client that has ended, in the segment to which the round belongs."""


@dataclass(slots=True)
class Roster:
    """The members of a run, by node number, and what is known about their failures.

    A node that failed is absent until it replies to a new join request. It may come back under
    another Flower node id; its identity shows which node it is.

    Parameters
    ----------
    mode : str (default: "report")
        What to do about pairs that cannot connect; one of ``UNREACHABLE_MODES``.
    failures : dict of int to list of str
        Node -> reasons of all its failures.

    Attributes
    ----------
    live : set of int
        The nodes that take part in the next segment.
    evaluating : set of int
        The nodes whose apps have an evaluate function, as far as is known.
    reached : dict of int to set of int
        Reader -> the holders whose peers it reached.
    unreachable : dict of (int, int) to Unreachable
        (reader, holder) -> why the reader cannot connect to the holder's peer.
    missing : list of MissingModel
        Models that the nodes newly report as missing in the current exchange of messages.
    first_read : int
        The first round whose models are read in this exchange.
    removed : set of int
        The nodes that the operator has removed for good.
    leaving : set of int
        The nodes that are to be removed, but still finish their last round.
    untested : set of int
        The nodes with a new peer, which the others probe in this exchange.
    """

    grid: Grid
    members: list[Member]
    mode: str = "report"
    failures: dict[int, list[str]] = field(default_factory=dict)
    live: set[int] = field(init=False)
    removed: set[int] = field(default_factory=set)
    leaving: set[int] = field(default_factory=set)
    evaluating: set[int] = field(init=False)
    reached: dict[int, set[int]] = field(default_factory=dict)
    unreachable: dict[tuple[int, int], Unreachable] = field(default_factory=dict)
    missing: list[MissingModel] = field(default_factory=list)
    first_read: int = 0
    untested: set[int] = field(default_factory=set)
    _nodes: dict[int, int] = field(default_factory=dict)  # Flower node id -> node
    _named: dict[str, set[int]] = field(default_factory=dict)  # failure -> nodes in the log
    _unnamed: dict[str, set[int]] = field(default_factory=dict)  # failure -> nodes not logged yet
    _away: set[int] = field(default_factory=set)  # nodes that failed, according to the log
    _replied: set[int] = field(default_factory=set)  # nodes that replied in this exchange
    _ever: set[tuple[int, int]] = field(default_factory=set)  # pairs that have connected before
    _unreached: dict[int, str] = field(default_factory=dict)  # node -> failed probe, this exchange
    _logged: set[tuple[int, int]] | None = None  # the pairs in the last table in the log

    def __post_init__(self) -> None:
        self.live = set(range(len(self.members)))
        self.evaluating = {n for n in self.live if self.members[n].join_reply.evaluates}
        self._nodes = {member.node_id: node for node, member in enumerate(self.members)}

    def node_of(self, node_id: int) -> int:
        """Return the number of the node with a Flower node id, or -1 if it is not in the roster."""
        return self._nodes.get(node_id, -1)

    @property
    def saving(self) -> list[int]:
        """The live nodes that save the final model."""
        return [node for node in sorted(self.live) if self.members[node].join_reply.saves]

    def mark_absent(self, node: int, reason: str, traceback: str = "") -> None:
        """Remove ``node`` from the live nodes and record the reason."""
        self.record_failure(node, reason, traceback)
        self.live.discard(node)
        self._away.add(node)

    def record_failure(self, node: int, reason: str, traceback: str = "") -> None:
        """Record a failure of ``node``, which stays live.

        Only the first of several similar failures is logged here, so that a mistake in the app
        does not fill the log. :meth:`log_exchange` names the other nodes, each of them once until
        it is back.
        """
        self.failures.setdefault(node, []).append(reason)
        kind = _NUMBER.sub("#", reason)  # similar failures differ in rounds, sizes, ...
        if kind in self._named:
            if node not in self._named[kind]:
                self._unnamed.setdefault(kind, set()).add(node)
            return
        self._named[kind] = {node}
        text = f"{reason}\n{traceback}" if traceback else reason
        log(WARNING, "node %d (%s) failed: %s", node, self.members[node].identity, text)

    def absent(self) -> dict[int, str]:
        """Return node -> last failure for the nodes that are not live."""
        failures = sorted(self.failures.items())
        working = self.live | (self.removed - self._away)  # the last models of these still count
        return {node: reasons[-1] for node, reasons in failures if node not in working}

    def check_alive(self) -> None:
        """Raise ``NoNodesLeft`` with the reasons if no node is live.

        Also if most have failed since a process of Flower's simulation died. Flower goes on sending
        it messages, so the run would end with the model of a few nodes, and look like a success.
        """
        lost = [node for node, reason in self.absent().items() if "ActorDiedError" in reason]
        if 2 * len(lost) > len(self.members):
            raise NoNodesLeft(
                "a process of Flower's simulation has died, often for lack of memory, and with it "
                f"{len(lost)} of {len(self.members)} nodes were lost. Let fewer clients run at the "
                "same time (client-resources in Flower's configuration), or run the app with: "
                "flwr-gossip simulate APP --nodes N --ray"
            )
        if self.live:
            return
        nodes: dict[str, list[int]] = {}
        for node, reasons in self.failures.items():
            nodes.setdefault(reasons[-1], []).append(node)
        if self.removed:
            nodes["removed by the operator"] = sorted(self.removed)
        lines = [f"{node_list(group)}: {reason}" for reason, group in nodes.items()]
        between = "\n  " if len(lines) > 1 else " "
        raise NoNodesLeft(f"no node is left in the training:{between}{between.join(lines[:20])}")

    def enter(self, node: int, member: Member) -> None:
        """Make ``member`` the live node with this number; the next free number adds a node."""
        # Its previous Flower node id may be another site's by now.
        self._nodes = {id: other for id, other in self._nodes.items() if other != node}
        self.members[node : node + 1] = [member]
        self._nodes[member.node_id] = node
        self.live.add(node)
        if member.join_reply.evaluates:
            self.evaluating.add(node)
        # Its peer may have a new address: what is known of its connections is out of date.
        self.reached.pop(node, None)
        for holders in self.reached.values():
            holders.discard(node)
        self.unreachable = {k: one for k, one in self.unreachable.items() if node not in k}

    # ----- what the nodes report about each other

    def start_exchange(self, first_read: int) -> None:
        """Forget the missing models of the previous exchange of messages.

        Reports about rounds before ``first_read`` are outdated: the holder may have come back.
        """
        self.first_read, self.missing, self._unreached = first_read, [], {}
        self._replied = set()

    def add_report(self, node: int, missing: Iterable[MissingModel], probed: Probed) -> None:
        """Add the missing models and the probe results that ``node`` reports."""
        self.missing += missing
        self._replied.add(node)
        self.reached.setdefault(node, set()).update(probed.reached)
        self._ever.update((node, holder) for holder in probed.reached)
        for holder in probed.reached:
            self.unreachable.pop((node, holder), None)
        for one in probed.unreachable:
            self.unreachable[node, one.holder] = one
            if (node, one.holder) in self._ever:
                where = f"node {one.holder}'s peer at {one.address}"
                self._unreached.setdefault(one.holder, f"{where} is unreachable now, {one.why}")

    def reported_dead(self) -> dict[int, str]:
        """Return node -> reason for the nodes that others report as dead in this exchange."""
        silent = {one.holder: one.reason for one in self.missing if self._means_dead(one)}
        return self._unreached | silent

    def _means_dead(self, missing: MissingModel) -> bool:
        """Return whether a missing model shows that its holder is not working now.

        The first models that a segment reads are those of the round before it. If their holder
        does not answer, it is down now. If its client has ended, that says nothing: it was the
        client of the previous segment, and a new one may be training already.
        """
        pair = missing.reader, missing.holder
        if pair in self.unreachable and pair not in self._ever:
            return False  # they never had a connection: the network between them is at fault
        if missing.kind == _GONE:
            return missing.round > self.first_read
        return missing.kind in _SILENT and missing.round >= self.first_read

    def log_exchange(self) -> None:
        """Log which nodes failed in this exchange, which are back, and the pairs that are new.

        A node that fails again whenever it is asked is away all the time, so it is logged once. It
        is back when it has replied, and nobody is missing its models.
        """
        for kind, nodes in self._unnamed.items():
            reason = brief(" ".join(self.failures[min(nodes)][-1].split()), _MAX_REASON)
            log(WARNING, "the same on %s: %s", node_list(nodes), reason)
            self._named[kind] |= nodes
        self._unnamed.clear()
        # A node whose training has failed says so itself.
        current = (one for one in self.missing if one.round >= self.first_read)
        missing = {one.holder: one for one in current if one.kind != FAILED}
        for holder in sorted(missing.keys() - self._away):
            log(WARNING, "models of node %d are missing: %s", holder, missing[holder].reason)
        self._away |= missing.keys()
        for node in sorted(self._away & self._replied & self.live - missing.keys()):
            log(INFO, "node %d (%s) is back.", node, self.members[node].identity)
            self._away.remove(node)
            for nodes in self._named.values():
                nodes.discard(node)
        if self._num_probed and self._logged != self.unreachable.keys():
            self._logged = set(self.unreachable)
            for line in self._pairs_table():
                log(WARNING if self.unreachable else INFO, line)

    # ----- pairs of nodes that cannot connect

    def by_connections(self, nodes: Iterable[int]) -> list[int]:
        """Return the nodes sorted: first those that stay, and can connect with most others."""
        lacking = Counter(node for pair in self.unreachable for node in pair)
        return sorted(nodes, key=lambda node: (node in self.leaving, lacking[node], node))

    @property
    def _num_probed(self) -> int:
        return len(self.unreachable) + sum(map(len, self.reached.values()))

    def relays(self) -> dict[tuple[int, int], int]:
        """Return (reader, holder) -> relaying node; empty unless the mode is "relay"."""
        if self.mode != "relay":
            return {}
        return choose_relays(self.unreachable, self.reached, self.live)

    def unreachable_pairs(self) -> list[Unreachable]:
        """Return the pairs that cannot connect, sorted, each with its relay."""
        relays = self.relays()
        pairs = self.unreachable.items()
        return sorted(replace(one, relay=relays.get(pair, -1)) for pair, one in pairs)

    def connection_fields(
        self,
        plan: Plan,
        node: int,
        relays: Mapping[tuple[int, int], int],
        first: bool,
        again: bool = False,
    ) -> Mapping[str, Any]:
        """Return the fields of a request that say how ``node`` reaches the peers of others.

        ``probe`` lists the nodes to probe: with its ``first`` message all that it will need, and
        ``again`` those that it could not reach. ``cut`` names the nodes that it does not read,
        ``unread_by`` those that do not read it, and ``relayed`` lists its relayed pairs.
        """
        pairs = {pair: one for pair, one in self.unreachable.items() if pair not in relays}
        cut = {
            holder: f"not reached from node {node}, {one.why}"
            for (reader, holder), one in pairs.items()
            if reader == node
        }
        probe = tuple(cut.keys() & self.live) if again else ()
        if first or self.untested:
            wanted = set(targets(plan, node, everyone=self.mode == "relay")) - self.removed
            probe = tuple(sorted(wanted if first else wanted & self.untested))
        unread_by = [reader for reader, holder in pairs if holder == node]
        # A pair that connects in one direction only is dropped in both: W must stay symmetric, or
        # some nodes count more than others. A node that nobody reaches may go on reading.
        if any(node in reached for reached in self.reached.values()):
            cut = {
                reader: f"node {reader} does not reach node {node}, so neither reads the other"
                for reader in unread_by
            } | cut
        own = [Relayed(*pair, relay) for pair, relay in relays.items() if node in (*pair, relay)]
        return {
            "probe": list(probe),
            "cut": cut,
            "unread_by": sorted({*unread_by, *cut}),
            "relayed": tuple(own),
        }

    def check_pairs(self) -> None:
        """Raise ``PeerUnreachable`` if the mode is "refuse" and a pair cannot connect."""
        if self.mode == "refuse" and self.unreachable:
            raise PeerUnreachable(
                "some peers cannot be reached by their neighbours; check --listen, --advertise, "
                'certificates and firewalls, or set unreachable="report":\n'
                + "\n".join(self._pairs_table())
            )

    def _pairs_table(self) -> list[str]:
        lines = pairs_table(self.unreachable_pairs(), self._num_probed)
        if any(len(reached) + 1 >= MAX_TARGETS for reached in self.reached.values()):
            lines.append(f"Each node probes at most {MAX_TARGETS} others, drawn at random.")
        if any(one.relay < 0 and one.kind in NO_WAY for one in self.unreachable_pairs()):
            lines.append(USE_A_RELAY)
        return lines
