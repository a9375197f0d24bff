"""The runtime of a run: which peers serve the models of its nodes.

- "deployment": every SuperNode has its own peer.
- "simulation": in Flower's simulation, one gRPC peer serves all virtual nodes. The ServerApp starts
  it in a process of its own, since a process with a gRPC server must not fork, and data loaders do.
- "in-process": all clients run in this process and share one peer in memory, without gRPC.
- "sharded": each process of a ``ShardedGrid`` has such a peer for its own nodes.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ..server_free.arrays.models import Model, num_bytes
from ..server_free.errors import PlanError, RosterError
from ..server_free.options import Place
from ..server_free.peers.client.auto import NO_PEER
from ..server_free.plans import Plan
from ..server_free.simulation.network.networks import Network
from ..server_free.support.logs import size_text
from ..server_free.support.platforms import check_peers_can_run, machine_bytes
from .nodes.membership import check_keys
from .nodes.roster import Roster

if TYPE_CHECKING:
    from ..server_free.peers.in_process_peer import InProcessPeer
    from ..server_free.peers.server.subprocess import PeerProcess


@dataclass(frozen=True, slots=True)
class Runtime:
    """The kind of a runtime and its shared peer.

    Parameters
    ----------
    kind : str
        "deployment", "simulation", "in-process" or "sharded".
    sequential : bool
        True if clients may run one after another. A message can then ask for one round only:
        in a second one, a client would wait for neighbours that start after it has ended.
    host : optional
        The shared peer; None if every node has its own.
    network : Network, optional
        The simulated network of the grid.
    """

    kind: str
    sequential: bool
    host: InProcessPeer | PeerProcess | None = None
    network: Network | None = None

    @property
    def by_flower(self) -> bool:
        """True if Flower runs the clients, and not a grid of this package."""
        return self.kind in ("deployment", "simulation")

    @property
    def deployed(self) -> bool:
        """True if every node has its own peer."""
        return self.host is None

    @property
    def places(self) -> tuple[Place, ...]:
        """The names of this runtime in the table of options."""
        place = Place[self.kind.upper().replace("-", "_")]
        has_few_workers = place is Place.IN_PROCESS and self.sequential
        places = (place, Place.FEW_WORKERS) if has_few_workers else (place,)
        return (*places, Place.CLOCK) if self.network else places


@contextmanager
def open_runtime(
    roster: Roster, plan: Plan, initial: Model, store: Path | None
) -> Iterator[Runtime]:
    """Open the runtime in which the nodes run; a shared peer also keeps its models in ``store``.

    Raises ``PlanError`` if a shared peer has too little memory for the models of the plan's slots.
    """
    network = getattr(roster.grid, "network", None)
    if shared_peer := getattr(roster.grid, "shared_peer", None):
        with shared_peer() as host:
            _check_memory(plan.num_slots, initial, host.max_bytes)
            yield Runtime("sharded", sequential=True, host=host, network=network)
        return
    replies = [member.join_reply for member in roster.members]
    deployed = any(reply.peer for reply in replies)
    here, process = socket.gethostname(), os.getpid()
    in_process = all((reply.host, reply.process) == (here, process) for reply in replies)
    for node, reply in enumerate(replies):
        if not reply.peer and (deployed or not (in_process or reply.simulated)):
            raise RosterError(f"node {node} ({roster.members[node].identity}) {NO_PEER}")
        if not deployed and reply.host != here:
            raise RosterError(
                f"node {node} is simulated on machine {reply.host!r}, the ServerApp runs on "
                f"{here!r}. Flower's simulation of this strategy must stay on one machine; on a "
                "cluster, run the same app with: flwr-gossip simulate APP --nodes N --ray"
            )
    if deployed:
        check_keys({node: roster.members[node] for node in sorted(roster.live)})
        yield Runtime("deployment", sequential=False)
        return
    # The shared peer holds all models, so its limit is the machine's memory.
    max_bytes = machine_bytes()
    _check_memory(plan.num_slots, initial, max_bytes)
    shared: InProcessPeer | PeerProcess
    # Imported here, since a deployment does not need them, and only a simulation needs gRPC.
    if in_process:
        from ..server_free.peers.in_process_peer import InProcessPeer
        from ..server_free.peers.server.store import Store

        kind, shared = "in-process", InProcessPeer(max_bytes, Store(store) if store else None)
    else:
        from ..server_free.peers.server.subprocess import PeerProcess

        check_peers_can_run("Flower's simulation of this strategy")
        kind, shared = "simulation", PeerProcess(max_bytes=max_bytes, store=store)
    # The clock of a network decides on each round anew.
    concurrent = getattr(roster.grid, "max_workers", 1) >= plan.num_nodes and not network
    with shared as host:
        yield Runtime(kind, kind == "simulation" or not concurrent, host, network)


def _check_memory(num_slots: int, initial: Model, max_bytes: int) -> None:
    """Raise ``PlanError`` if a simulation has no memory for the models of two rounds."""
    needed = 2 * num_slots * num_bytes(initial)
    if needed > max_bytes:
        raise PlanError(
            f"the models of {num_slots:,} nodes take {size_text(needed)}, and there are only "
            f"{size_text(max_bytes)} of memory: simulate fewer nodes, or use Teleportation with a "
            "smaller num_active."
        )
