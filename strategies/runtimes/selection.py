"""Detects from the nodes' join replies whether a run is deployed or simulated.

Before training, the ServerApp opens the matching :class:`.Runtime` here. For a simulation, this
also starts the peer that all nodes share.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

from flwr_gossip.server_free.arrays.models import Model, num_bytes
from flwr_gossip.server_free.errors import PlanError, RosterError
from flwr_gossip.server_free.peers.types import NO_PEER
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.support.logs import size_text
from flwr_gossip.server_free.support.platforms import (
    check_peers_can_run,
    machine_bytes,
    this_process,
)
from flwr_gossip.strategies.nodes.joining import check_keys
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.values.order import Policy

from .deployment import Deployment
from .runtime import Runtime
from .shared_peer import SharedPeer, SumsOf


@contextmanager
def open_runtime(
    roster: Roster,
    plan: Plan,
    initial: Model,
    store: Path | None,
    policy: Policy,
    may_wait: Callable[[], bool],
    on_network: Callable[[str, Any], Runtime] | None,
    sums_of: SumsOf,
) -> Iterator[Runtime]:
    """Open the runtime in which the nodes run; a shared peer also keeps its models in ``store``.

    ``may_wait`` is passed to :class:`.Deployment`. If the network is simulated, ``on_network``
    builds the runtime from the runtime's kind and the shared peer.

    Raises ``PlanError`` if a shared peer has too little memory for the models of the plan's slots.
    """
    grid, kind = roster.grid, _kind_of(roster)
    if kind == "deployment":
        check_keys({node: roster.members[node] for node in sorted(roster.live)})
        yield Deployment(roster, may_wait, policy.evaluates_mean)
        return
    if kind != "sharded":  # one peer holds all models, so its limit is the machine's memory
        _check_memory(plan.num_slots, initial, machine_bytes())
    with _shared_peer(grid, kind, store) as host:
        if kind == "sharded":
            _check_memory(plan.num_slots, initial, host.max_bytes)
        if on_network:
            yield on_network(kind, host)
        else:
            concurrent = kind == "in-process" and getattr(grid, "max_workers", 1) >= plan.num_nodes
            yield SharedPeer(kind, not concurrent, host, policy, sums_of)


def _kind_of(roster: Roster) -> str:
    """Return the kind of the runtime; raise ``RosterError`` if the nodes fit none."""
    if getattr(roster.grid, "shared_peer", None):
        return "sharded"
    replies = [member.join_reply for member in roster.members]
    deployed = any(reply.peer for reply in replies)
    here = socket.gethostname()
    in_process = all(reply.process == this_process() for reply in replies)
    for node, reply in enumerate(replies):
        if not reply.peer and (deployed or not (in_process or reply.simulated)):
            raise RosterError(f"{roster.name(node)} {NO_PEER}")
        if not deployed and reply.host != here:
            raise RosterError(
                f"node {node} is simulated on machine {reply.host!r}, the ServerApp runs on "
                f"{here!r}. Flower's simulation of this strategy must stay on one machine; on a "
                "cluster, run the same app with: flwr-gossip simulate APP --nodes N --ray"
            )
    if deployed:
        return "deployment"
    return "in-process" if in_process else "simulation"


def _shared_peer(grid: Any, kind: str, store: Path | None) -> AbstractContextManager[Any]:
    peer: AbstractContextManager[Any]
    # Imported here, since a deployment does not need them, and only a simulation needs gRPC.
    if kind == "sharded":
        peer = grid.shared_peer()
    elif kind == "in-process":
        from flwr_gossip.server_free.peers.in_process_peer import InProcessPeer
        from flwr_gossip.server_free.peers.server.store import Store

        peer = InProcessPeer(machine_bytes(), Store(store) if store else None)
    else:
        from flwr_gossip.server_free.peers.server.peer_process import PeerProcess

        check_peers_can_run("Flower's simulation of this strategy")
        peer = PeerProcess(max_bytes=machine_bytes(), store=store)
    return peer


def _check_memory(num_slots: int, initial: Model, max_bytes: int) -> None:
    """Raise ``PlanError`` if a simulation has no memory for the models of two rounds."""
    needed = 2 * num_slots * num_bytes(initial)
    if needed > max_bytes:
        raise PlanError(
            f"the models of {num_slots:,} nodes take {size_text(needed)}, and there are only "
            f"{size_text(max_bytes)} of memory: simulate fewer nodes, or use Teleportation with a "
            "smaller num_active."
        )
