"""The ServerApp's side of the option ``relay``, which connects sites without a public port.

A relay is a server that tunnels traffic between peers. From the relay's secret *token*, the
ServerApp derives a *ticket* that admits one node of one run. It also remembers which pairs cannot
connect directly.

Before round 1, the sites try the relays. If half of them or more reach none, the run ends: within
half a minute if the port is closed or the token is wrong, and 20 s later if nothing answers.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from logging import INFO, WARNING

from flwr.app import ConfigRecord

from flwr_gossip.server_free.connectivity import outages
from flwr_gossip.server_free.errors import PeerUnreachable, RosterError
from flwr_gossip.server_free.messages import RECORD
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.peers.addresses import is_closed_to
from flwr_gossip.server_free.peers.tunnel.tickets import Token, find_token
from flwr_gossip.server_free.reachability import (
    USE_A_RELAY,
    RelayAccess,
    pair_list,
    tunnels_at_once,
)
from flwr_gossip.server_free.support.logs import WaitLog, log, node_list, sanitize, warn_once

from .joining import Member, join_request
from .pending_messages import PendingMessages
from .roster import Roster

CHECK_S = 60.0
"""How long the sites may take to try the relays. One that takes longer is not counted."""

_RETRY_S = 5.0
"""The pause between two checks of relays that are away."""

_LOCAL_ADDRESS = (
    "%s advertises %s, a loopback or link-local address. Other machines do not dial that, and use "
    "the relay. Give --advertise the address at which they reach it, or leave the flag out."
)


@dataclass(slots=True)
class Relays:
    """The relays of a run.

    Parameters
    ----------
    tokens : dict of str to Token
        Address -> the token of that relay. It never leaves the ServerApp's memory.
    indirect : dict of int to tuple of int
        Reader -> the holders that it reaches only through a relay, according to its last report.
    """

    roster: Roster
    tokens: dict[str, Token]
    indirect: dict[int, tuple[int, ...]] = field(default_factory=dict)
    _logged: set[tuple[int, int]] = field(default_factory=set)
    _warned: set[str] = field(default_factory=set)

    def access(
        self, training: str, node: int, starting: Collection[int], start_s: float
    ) -> RelayAccess:
        """Return the tickets and routing hints for a request to ``node``, valid only for it."""
        return RelayAccess(
            tickets=self._tickets(training, node),
            closed=tuple(n for n in range(len(self.roster.members)) if self._is_closed(n, node)),
            indirect=self.indirect.get(node, ()),
            starting=tuple(starting),
            start_s=start_s,
        )

    def worth_probing(self, node: int, holders: Collection[int]) -> list[int]:
        """Return the ``holders`` with a public port, and the next few after ``node`` without one.

        Any two sites at a relay can connect, so it is enough that each site is in some probe.
        """
        members = self.roster.members
        closed = [holder for holder in holders if self._is_closed(holder, node)]
        closed.sort(key=lambda holder: (holder - node) % len(members))
        return sorted(set(holders).difference(closed[tunnels_at_once(len(members)) :]))

    def check(self, may_wait: Callable[[], bool]) -> None:
        """Let the sites try the relays; raise ``PeerUnreachable`` if half of them reach none.

        The ServerApp cannot test this itself, since the address is the one that the sites see.
        While ``may_wait`` returns True, the test is retried for as long as in any outage.
        """
        deadline = time.monotonic() + outages.OUTAGE_S
        wait_log = WaitLog()
        has_waited = False
        while failed := self._try_at_sites():
            text = (
                f"relay is {', '.join(self.tokens)!r}, which {node_list(failed)} cannot use: "
                f"{sanitize(failed[min(failed)], 600)}. Give the HOST:PORT at which the sites "
                "reach `flwr-gossip relay`, and check that it runs and that its port is open."
            )
            if 2 * len(failed) < len(self.roster.live):
                log(WARNING, "%s", text)
                self.roster.connections.doubt(failed)  # they may have direct routes
                return
            # A stop request also ends the wait with this error, which keeps the checkpoint.
            if not may_wait() or time.monotonic() >= deadline:
                raise PeerUnreachable(text)
            if not has_waited:
                log(WARNING, "%s The resumed run waits for it.", text)
                has_waited = True
            wait_log.update(f"{node_list(failed)} cannot use a relay: still waiting")
            time.sleep(_RETRY_S)

    def _try_at_sites(self) -> dict[int, str]:
        """Return node -> the reason why it reaches no relay; warn if ``--direct`` cannot work."""
        roster, pending = self.roster, PendingMessages(self.roster.grid)
        run = secrets.token_hex(16)  # a test must not displace a node's real registration
        ids = {node: roster.members[node].node_id for node in sorted(roster.live)}
        pending.push([join_request(id, self._tickets(run, node)) for node, id in ids.items()])
        failed: dict[int, str] = {}
        only_relayed: dict[str, list[int]] = {}  # by reason
        wait_log = WaitLog()
        for replies in pending.poll(CHECK_S):
            for reply in replies:
                # Other errors of a node show with its first segment.
                record = None if reply.has_error() else reply.content.get(RECORD)
                if not isinstance(record, ConfigRecord):
                    continue
                node = roster.node_of(reply.metadata.src_node_id)
                if failure := record.get("failure"):
                    failed[node] = str(failure)
                elif reason := record.get("only_relayed"):
                    only_relayed.setdefault(sanitize(str(reason), 600), []).append(node)
            if not pending.messages:
                break
            silent = node_list(map(roster.node_of, pending.node_ids))
            wait_log.update(f"still waiting for {silent} to test the connection to the relay")
        for cause, nodes in only_relayed.items():
            log(WARNING, "At %s, --direct has no effect with %s.", node_list(nodes), cause)
        return failed

    def add_reports(self, reports: Mapping[int, Report]) -> None:
        """Record how the nodes reach each other, and log newly relayed pairs."""
        self.indirect |= {node: report.traffic.indirect for node, report in reports.items()}
        pairs = {
            (node, holder) for node, report in reports.items() for holder in report.traffic.relayed
        }
        if new_pairs := pairs - self._logged:
            self._logged |= new_pairs
            log(INFO, "Through a relay (%s): %s.", ", ".join(self.tokens), pair_list(new_pairs))

    def _is_closed(self, holder: int, reader: int) -> bool:
        """Return whether a reader must not dial a holder; warn if its address is the reason."""
        member = self.roster.members[holder]
        reply = member.join_reply
        is_closed = is_closed_to(self.roster.members[reader].join_reply.host, reply)
        if is_closed and not reply.closed:
            warn_once(self._warned, member.name, _LOCAL_ADDRESS, member.name, sanitize(reply.peer))
        return is_closed

    def _tickets(self, run: str, node: int) -> tuple[bytes, ...]:
        return tuple(
            token.ticket(relay, run, node, self.roster.removed).encode()
            for relay, token in self.tokens.items()
        )


def open_relays(addresses: Sequence[str], roster: Roster) -> Relays | None:
    """Return the relays of a deployment, or None if it names none.

    Raises ``PlanError`` if a token is not found, and the errors of :func:`check_routes`.
    """
    check_routes(addresses, {node: roster.members[node] for node in sorted(roster.live)})
    if not addresses and any(member.join_reply.closed for member in roster.members):
        text = "Peers without a public port connect only because they are on one machine. %s"
        log(INFO, text, USE_A_RELAY)
    return Relays(roster, tokens_of(addresses)) if addresses else None


def tokens_of(addresses: Sequence[str]) -> dict[str, Token]:
    """Return address -> the token of that relay; raises ``PlanError`` if one is not found."""
    return {relay: find_token(relay, n, len(addresses)) for n, relay in enumerate(addresses)}


def check_routes(relays: Collection[str], members: Mapping[int, Member]) -> None:
    """Raise an error if these nodes cannot be in one run that has these ``relays``.

    It is ``RosterError`` if a relay would get plain text, and ``PeerUnreachable`` if there is no
    relay although a peer needs one.
    """
    replies = {node: member.join_reply for node, member in members.items()}
    closed = [node for node, reply in replies.items() if reply.closed]
    # On one machine, loopback does connect.
    if closed and not relays and len({reply.host for reply in replies.values()}) > 1:
        raise PeerUnreachable(
            f"other machines cannot read the models of {node_list(closed)}, since there is no "
            f"public port. {USE_A_RELAY}"
        )
    if relays and (insecure := [node for node, reply in replies.items() if not reply.tls]):
        raise RosterError(
            f"relay is {', '.join(relays)!r}, which would see the models of {node_list(insecure)} "
            "in plain text. Start the peers without --insecure; they then make their own keys."
        )
