"""The member list that the ServerApp sends to the peers, and which kinds of keys go together."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ...server_free.errors import RosterError
from ...server_free.membership import Membership
from ...server_free.support.logs import node_list
from .joining import Member


def member_list(
    members: Sequence[Member], removed: Collection[int], version: int, server: str
) -> Membership:
    """Return the list for the peers; ``version`` must grow from one message to the next."""
    certificates = tuple(member.join_reply.certificate for member in members)
    return Membership(
        version, certificates if any(certificates) else (), frozenset(removed), server
    )


def check_keys(members: Mapping[int, Member]) -> None:
    """Raise ``RosterError`` if some of these nodes have self-made keys and others do not."""
    own = [node for node, member in members.items() if member.join_reply.certificate]
    if not own or len(own) == len(members):
        return
    kinds: dict[str, list[int]] = {}
    for node, member in members.items():
        kind = "issued certificates (--ssl-...)" if member.join_reply.tls else "--insecure"
        kinds.setdefault("self-made keys" if node in own else kind, []).append(node)
    groups = [
        f"{kind} on {node_list(nodes)} ({members[nodes[0]].identity}{', ...' if nodes[1:] else ''})"
        for kind, nodes in kinds.items()
    ]
    raise RosterError(
        f"these peers cannot talk to each other: {'; '.join(groups)}. Start all peers without "
        "--insecure and --ssl-..., or all with certificates of one CA."
    )
