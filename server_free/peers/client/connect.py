"""Creates the peer client through which a ClientApp publishes and fetches models.

A node's *local peer* runs beside its client, stores the models that the client publishes and serves
them to other nodes. :func:`connect` returns a :class:`PeerClient`, which lives for one Flower
message. The local peer's address selects the transport: ``memory:<id>`` stays inside this process,
and everything else uses gRPC.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from flwr_gossip.server_free.peers.types import PeerInfo, RunContext
from flwr_gossip.server_free.support.platforms import check_peers_can_run

from .interface import Notices as Notices
from .interface import PeerClient as PeerClient
from .resource_cache import current_resource_cache


def connect(
    local: str,
    context: RunContext,
    *,
    timeout_s: float = 10.0,
    return_s: float = 10.0,
    overlaps: bool = False,
    notices: Notices | None = None,
) -> PeerClient:
    """Connect to the local peer at the address ``local`` and return the client.

    Registers the training and its key there. If ``context.segment`` is not empty, the client also
    attaches to that segment: the peer then notices when this process ends, however it ends, and can
    notify the nodes that wait for its models. See also :func:`.resource_cache.keep_connections`.

    Parameters
    ----------
    local : str
        ``"memory:<id>"``, ``"unix:/path"`` or ``"host:port"``.
    context : RunContext
        The training, and the role of this client in it.
    timeout_s : float (default: 10.0)
        How long the local peer may take to answer.
    return_s : float (default: 10.0)
        How long the local peer may be unavailable later, while it restarts.
    overlaps : bool (default: False)
        Whether transfers overlap with training. Training may fork, so gRPC then runs in a child
        process (:mod:`.subprocess`).
    notices : Notices, optional
        Brings the news of which nodes need not be waited for.

    Raises
    ------
    PeerUnreachable
        If the local peer does not answer in time.
    """
    if local.startswith("memory:"):
        from flwr_gossip.server_free.peers.in_process_peer import InProcessPeerClient

        return InProcessPeerClient(local, context)
    check_peers_can_run(f"a client of the peer at {local!r}")
    from .grpc_client import GrpcPeerClient
    from .moving import MovingPeerClient
    from .subprocess import PeerClientProcess

    spares = current_resource_cache.get()

    def make(client_class: Callable[..., PeerClient]) -> PeerClient:
        return client_class(
            local, context, timeout_s=timeout_s, return_s=return_s, spares=spares, notices=notices
        )

    if overlaps:
        return make(PeerClientProcess)
    has_tunnels = context.relays is not None and any(
        n != context.node for n in context.relays.closed
    )
    return MovingPeerClient(make, spares) if has_tunnels else make(GrpcPeerClient)


def describe(local: str, *, timeout_s: float = 10.0) -> PeerInfo:
    """Return the self-description of the peer at ``local``; raises as :func:`connect` does."""
    if local.startswith("memory:"):
        from flwr_gossip.server_free.peers.in_process_peer import find_host

        return find_host(local).info
    check_peers_can_run(f"a client of the peer at {local!r}")
    from .grpc_client import ask_once

    return ask_once(local, timeout_s, lambda peer: peer.describe())


def why_no_relay(local: str, tickets: Collection[bytes], direct: bool = False) -> str:
    """Return why no relay accepts the ``tickets`` of the peer at ``local``, or "" if one does.

    With ``direct``, the relay must also be able to introduce the peer to other sites.
    """
    from .grpc_client import ask_once
    from .routes import DIAGNOSE_S

    return ask_once(local, 10.0, lambda peer: peer.try_relays(tickets, DIAGNOSE_S, direct))
