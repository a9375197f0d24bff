"""Changes of the roster between two segments: nodes return, join, or are removed."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from logging import INFO
from pathlib import Path

from msgspec.structs import replace

from ...server_free.errors import GossipError, RosterError
from ...server_free.plans import Plan
from ...server_free.runs.reader import REMOVED
from ...server_free.support.logs import brief, log, warn_once
from .joining import Member, check_newcomer, join_request, read_join_reply, send_join_requests
from .membership import check_keys
from .relays import check_routes
from .replies import PendingMessages
from .roster import Roster

_REPEAT_S = 10.0
"""Seconds until an unanswered join request is first repeated."""

_LOOK_S = 1.0
"""Seconds between two looks for new SuperNodes during a segment."""


@dataclass(slots=True)
class Arrivals:
    """Asks the SuperNodes that take no part in a run who they are, and enters them in the roster.

    Attributes
    ----------
    admits : bool
        Whether nodes that are not in the roster may join.
    wait_s : float
        Seconds for which a segment waits for the reply of a new SuperNode, once for each.
    relays : collection of str
        The addresses of the run's relays.
    folder : Path, optional
        The run folder, into which ``flwr-gossip remove`` writes.
    on_change : callable
        Called when nodes were added or removed, before any node learns of it.
    moved : set of int
        The nodes with a peer that the other peers do not know yet.
    """

    roster: Roster
    admits: bool
    wait_s: float
    relays: Collection[str] = ()
    folder: Path | None = None
    on_change: Callable[[], None] = lambda: None
    moved: set[int] = field(default_factory=set)
    requests: PendingMessages = field(init=False)
    _asked_at: dict[int, float] = field(default_factory=dict)  # Flower node id -> last request
    _seen: set[int] = field(default_factory=set)  # Flower node ids that were waited for
    _ignored: set[int] = field(default_factory=set)  # Flower node ids that are not asked again
    _logged: set[str] = field(default_factory=set)
    _next_look: float = 0.0

    def __post_init__(self) -> None:
        self.requests = PendingMessages(self.roster.grid)
        self._seen = {member.node_id for member in self.roster.members}
        self._next_look = time.monotonic() + _LOOK_S

    def look(self) -> None:
        """Ask new SuperNodes during a segment, so that their replies are there when it ends."""
        if time.monotonic() >= self._next_look:
            self._next_look = time.monotonic() + _LOOK_S
            send_join_requests(self.requests, self._seen)

    def poll(self, plan: Plan, first: int | None) -> tuple[Plan, list[int]]:
        """Return the plan with the nodes that join in round ``first``, and those that came back.

        ``first`` is None after the last round. A node that replies too late is returned by a later
        call.
        """
        roster, returned = self.roster, []
        for member in self._replies(ask=first is not None):
            node = next(
                (n for n, m in enumerate(roster.members) if m.identity == member.identity), -1
            )
            try:
                if node >= 0:
                    returned += [node] if self._take_back(node, member) else []
                elif first is not None:
                    plan = self._admit(member, plan, first)
            except GossipError as error:
                self._warn(str(error))
        if first is not None:
            self._ask()
        return plan, returned

    def read_removals(self) -> set[int]:
        """Return the nodes that the operator has newly named; the roster has them as leaving."""
        roster, named = self.roster, set[str]()
        if self.folder:
            with suppress(OSError):  # usually there is no such file
                named.update((self.folder / REMOVED).read_text("utf-8", "replace").splitlines())
        nodes = {node for node, one in enumerate(roster.members) if one.identity in named}
        roster.leaving = nodes - roster.removed
        return roster.leaving

    def remove(self) -> set[int]:
        """Remove the nodes that the operator has named, and return the new ones among them."""
        roster, nodes = self.roster, self.read_removals()
        for node in sorted(nodes):
            log(INFO, "node %d (%s) is removed from the run.", node, roster.members[node].identity)
        roster.removed |= nodes
        roster.live -= nodes
        return nodes

    def _replies(self, ask: bool) -> list[Member]:
        """Return the nodes that have sent a valid reply, in an order that does not vary."""
        if ask and self.admits:
            send_join_requests(self.requests, self._seen)
        new = self.requests.node_ids - self._seen
        self._seen |= new
        members: dict[int, Member] = {}
        for replies in self.requests.poll(self.wait_s):
            for reply in replies:
                self._forget(reply.metadata.src_node_id)
                try:
                    if member := read_join_reply(reply):
                        members[member.node_id] = member
                except GossipError as error:
                    self._warn(str(error))
            if not (ask and self.admits and new & self.requests.node_ids):
                break
        return sorted(members.values(), key=lambda m: (m.join_reply.name, m.join_reply.partition))

    def _take_back(self, node: int, member: Member) -> bool:
        """Let ``member`` continue as ``node``; return False if it does so already."""
        roster, before = self.roster, self.roster.members[node]
        if node in roster.removed:
            self._ignored.add(member.node_id)
            raise RosterError(f"Ignored {member.identity}, which was removed from this run.")
        if before.join_reply.peer and not member.join_reply.peer:
            raise RosterError(f"node {node} is back without a gossip-peer in its node-config.")
        if node in roster.live and before.node_id == member.node_id:
            return False
        if node in roster.live and before.node_id in roster.grid.get_node_ids():
            raise RosterError(
                f"Flower node {member.node_id} claims {member.identity}, like node {node}, and is "
                "ignored while that one is online. Each node needs an identity of its own."
            )
        self._check_peer(node, member)
        if replace(member.join_reply, process=0) != replace(before.join_reply, process=0):
            self.moved.add(node)
        roster.enter(node, member)
        return True

    def _admit(self, member: Member, plan: Plan, first: int) -> Plan:
        """Return the plan with a further node; raise ``GossipError`` if it cannot join."""
        if not self.admits:
            self._ignored.add(member.node_id)
            raise RosterError(
                f"Ignored {member.identity}, which is not in the roster of this run. New nodes "
                "join a run that has admit_new_nodes=True."
            )
        check_newcomer(member, self.roster.members[0])
        node = plan.num_nodes
        self._check_peer(node, member)
        plan = plan.with_newcomers([first])
        self.roster.enter(node, member)
        self.moved.add(node)
        log(INFO, "node %d (%s) joins in round %d.", node, brief(member.identity), first)
        return plan

    def _check_peer(self, node: int, member: Member) -> None:
        """Raise ``RosterError`` if the other peers must not or cannot accept that of ``member``."""
        members, key = self.roster.members, member.join_reply.certificate
        if key and any(members[one].join_reply.certificate == key for one in self.roster.removed):
            raise RosterError(f"Ignored {member.identity}, which has the key of a removed site.")
        together = {other: members[other] for other in sorted(self.roster.live)} | {node: member}
        try:
            check_keys(together)
            check_routes(self.relays, together)
        except GossipError as error:
            raise RosterError(f"Ignored {member.identity} as node {node}: {error}") from None

    def _ask(self) -> None:
        """Ask the SuperNodes that take no part, and again at doubling intervals if they are silent.

        Flower hands out a message once. After an outage, it may go to a connection that the
        SuperNode has given up, and the node would then stay absent for the rest of the run.
        """
        roster, now = self.roster, time.monotonic()
        settled = (roster.members[node].node_id for node in roster.live | roster.removed)
        send_join_requests(self.requests, self._ignored.union(settled))
        sent = Counter(one.metadata.dst_node_id for one in self.requests.messages.values())
        self._asked_at = {node_id: self._asked_at.get(node_id, now) for node_id in sent}
        for node_id, count in sent.items():
            if now - self._asked_at[node_id] >= _REPEAT_S * 2 ** (count - 1):
                self.requests.push([join_request(node_id)])
                self._asked_at[node_id] = now

    def _forget(self, node_id: int) -> None:
        """Stop waiting for further replies of a node that has replied to one of its requests."""
        pending = self.requests.messages.items()
        self.requests.messages = {k: m for k, m in pending if m.metadata.dst_node_id != node_id}
        self._asked_at.pop(node_id, None)

    def _warn(self, text: str) -> None:
        warn_once(self._logged, text, "%s", text)  # a node is asked again before each segment
