"""Ends the segment in progress when the user asks a deployment to stop."""

from __future__ import annotations

from logging import WARNING

from msgspec import structs

from ..server_free.errors import GossipError, PeerUnreachable, one_line
from ..server_free.messages import SegmentRequest
from ..server_free.peers.types import MAX_HOLD_S
from ..server_free.support.logs import log, node_list
from .messenger import Messenger

_NO_NODE = (1 << 31) - 1
"""The ServerApp's number at a relay."""


def shorten_segment(messenger: Messenger, first: int, last: int) -> int:
    """Ask the peers to end the segment soon, adapt its requests, and return its last round."""
    requests = messenger.requests
    try:
        end = _ask_peers(messenger, first, last)
    except (GossipError, OSError) as error:
        text = "The run stops only at the end of the segment, after round %d: %s."
        log(WARNING, text, last, one_line(error))
        return last
    for node_id, request in requests.items():  # replies are validated against these
        requests[node_id] = structs.replace(request, last=end)
    return end


def _ask_peers(messenger: Messenger, first: int, last: int) -> int:
    # Not at the top: runs in one process need no gRPC.
    from ..server_free.peers.client.channels import Target
    from ..server_free.peers.client.stop import SegmentStop
    from ..server_free.peers.event_loop import LoopThread

    planner, roster = messenger.planner, messenger.roster
    requests = [one for one in messenger.requests.values() if isinstance(one, SegmentRequest)]
    nodes = sorted(roster.live.intersection(one.node for one in requests))
    replies = {node: roster.members[node].join_reply for node in nodes}
    if issued := [node for node, one in replies.items() if one.tls and not one.certificate]:
        raise PeerUnreachable(
            f"the ServerApp cannot call peers with issued certificates ({node_list(issued)})"
        )
    if not nodes:
        return last
    peers = {node: Target(one.peer, one.certificate) for node, one in replies.items()}
    closed = [node for node, one in replies.items() if one.closed]
    tokens = planner.relays.tokens if planner.relays else {}
    tickets = [token.ticket(relay, planner.training, _NO_NODE) for relay, token in tokens.items()]
    hold_s = min(MAX_HOLD_S, planner.timeout_s / 8)  # well before a neighbour counts as late
    stop = SegmentStop(planner.training, requests[0].segment, first, last, planner.identity, hold_s)
    loop = LoopThread.acquire()
    try:
        return loop.run(stop.run(peers, closed, tickets))
    finally:
        loop.release()
