"""Views of topologies, for comparisons with networkx and with dense matrices."""

from dataclasses import replace

import networkx as nx
import numpy as np

from flwr_gossip.server_free.topologies import Topology


def edges(topology: Topology, round: int = 1) -> set[tuple[int, int]]:
    """Return (receiver, sender) of all positive weights off the diagonal."""
    pairs = np.argwhere(topology.matrix(round) > 0)
    return {(int(s), int(r)) for s, r in pairs if s != r}


def both_ways(graph: nx.Graph) -> set[tuple[int, int]]:
    return {pair for a, b in graph.edges if a != b for pair in ((a, b), (b, a))}


def without_formula(topology: Topology) -> Topology:
    """Return the topology with its rows only, as a graph that is not a formula has."""
    return replace(topology, modes_of=None)
