"""The ServerApp's part of the option ``relay``: tickets, and a memory of the indirect pairs."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from logging import INFO

from ..server_free.errors import PeerUnreachable, RosterError
from ..server_free.logs import log, node_list
from ..server_free.peers.tunnel.tickets import Token, find_token
from ..server_free.reachability import USE_A_RELAY, RelayAccess, pair_list
from .joining import Member
from .roster import Roster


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

    def access(
        self, training: str, node: int, starting: Collection[int], start_s: float
    ) -> RelayAccess:
        """Return the part of a request with which ``node``, and no other, uses the relays."""
        removed = self.roster.removed
        tickets = (one.ticket(relay, training, node, removed) for relay, one in self.tokens.items())
        return RelayAccess(
            tickets=tuple(ticket.encode() for ticket in tickets),
            closed=tuple(n for n, one in enumerate(self.roster.members) if one.join_reply.closed),
            indirect=self.indirect.get(node, ()),
            starting=tuple(starting),
            start_s=start_s,
        )

    def log_new(self, pairs: Collection[tuple[int, int]]) -> None:
        """Log those of the relayed pairs (reader, holder) that are not in the log yet."""
        if new := set(pairs) - self._logged:
            self._logged |= new
            log(INFO, "Through a relay (%s): %s.", ", ".join(self.tokens), pair_list(new))


def open_relays(addresses: Sequence[str], roster: Roster) -> Relays | None:
    """Return the relays of a deployment, or None if it names none.

    Raises ``PlanError`` if a token is not found, and the errors of :func:`check_routes`.
    """
    check_routes(addresses, {node: roster.members[node] for node in sorted(roster.live)})
    if not addresses and any(member.join_reply.closed for member in roster.members):
        text = "Peers without a public port connect only because they are on one machine. %s"
        log(INFO, text, USE_A_RELAY)
    tokens = {one: find_token(one, n, len(addresses)) for n, one in enumerate(addresses)}
    return Relays(roster, tokens) if tokens else None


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
    if relays and (plain := [node for node, reply in replies.items() if not reply.tls]):
        raise RosterError(
            f"relay is {', '.join(relays)!r}, which would see the models of {node_list(plain)} "
            "in plain text. Start the peers without --insecure; they then make their own keys."
        )
