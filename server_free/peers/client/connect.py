"""The choice of a peer client's transport.

A node's *own peer* runs beside its client, holds the models that the client publishes and serves
them to other nodes. :func:`connect` returns a :class:`PeerClient`, which lives for one Flower
message. The address of the own peer selects the transport: ``memory:<id>`` stays inside this
process, everything else uses gRPC.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from flwr_gossip.server_free.peers.types import PeerInfo, RunContext
from flwr_gossip.server_free.support.platforms import check_peers_can_run

from .interface import Pausing as Pausing
from .interface import PeerClient as PeerClient
from .resource_cache import current_resource_cache


def connect(
    local: str,
    context: RunContext,
    *,
    timeout_s: float = 10.0,
    return_s: float = 10.0,
    overlaps: bool = False,
    pausing: Pausing | None = None,
) -> PeerClient:
    """Connect to the own peer at ``local`` and return the client.

    Registers the training and its key there. If ``context.segment`` is not empty, the client also
    attaches to that segment: from then on the peer notices when this process ends, however it ends,
    and can tell the nodes that wait for its models. See also
    :func:`.resource_cache.keep_connections`.

    Parameters
    ----------
    local : str
        ``"memory:<id>"``, ``"unix:/path"`` or ``"host:port"``.
    context : RunContext
        The training, and the role of this client in it.
    timeout_s : float (default: 10.0)
        How long the own peer may take to answer.
    return_s : float (default: 10.0)
        How long the own peer may be unavailable later, while it restarts.
    overlaps : bool (default: False)
        Whether models travel during a training, which may fork; see :mod:`.subprocess`.
    pausing : Pausing, optional
        Without it, the model of a silent holder is always missing.

    Raises
    ------
    PeerUnreachable
        If the own peer does not answer in time.
    """
    if local.startswith("memory:"):
        from flwr_gossip.server_free.peers.in_process_peer import InProcessPeerClient

        return InProcessPeerClient(local, context)
    check_peers_can_run(f"a client of the peer at {local!r}")
    from .grpc_client import GrpcPeerClient
    from .moving import MovingPeerClient
    from .subprocess import PeerClientProcess

    spares = current_resource_cache.get()

    def make(kind: Callable[..., PeerClient]) -> PeerClient:
        return kind(
            local, context, timeout_s=timeout_s, return_s=return_s, spares=spares, pausing=pausing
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

    return ask_once(local, timeout_s, lambda own: own.describe())


def why_no_relay(local: str, tickets: Collection[bytes], direct: bool = False) -> str:
    """Return why no relay of ``tickets`` admits the peer at ``local``, or "" if one does.

    With ``direct``, the relay must also be able to introduce it to other sites.
    """
    from .grpc_client import ask_once
    from .routes import DIAGNOSE_S

    return ask_once(local, 10.0, lambda own: own.try_relays(tickets, DIAGNOSE_S, direct))
