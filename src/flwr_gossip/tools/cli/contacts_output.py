"""Prints the statistics of a contact trace for ``flwr-gossip topology``.

A contact trace records when moving devices meet. It is cut into time windows of equal length, and
each window is the graph of one round.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from flwr_gossip.server_free.plans.contact_runs import ids_text
from flwr_gossip.server_free.support.logs import format_list, sanitize, time_text
from flwr_gossip.server_free.topologies import Topology
from flwr_gossip.server_free.topologies.contacts import contacts_of
from flwr_gossip.server_free.topologies.explicit import connected_parts


def contact_facts(topology: Topology) -> dict[str, Any]:
    """Return the properties of a trace as a JSON object. A pair counts once in a window."""
    contacts = contacts_of(topology)
    counts = [0] * contacts.num_windows
    for window in contacts.links:
        counts[window] = len(contacts.pairs(window))
    # Window 0 keeps the list from being empty.
    pairs = np.concatenate([contacts.pairs(window) for window in (0, *contacts.links)])
    parts = connected_parts(topology.num_nodes, pairs[:, 0], pairs[:, 1], "weak")
    return {
        "spec": topology.spec,
        "num_nodes": topology.num_nodes,
        "ids": topology._names,
        "max_degree": topology.max_degree,
        "period": topology.period,
        "window_s": contacts.window_s,
        "start_s": contacts.start_s,
        "contacts_per_window": counts,
        "never_meet": np.setdiff1d(np.arange(topology.num_nodes), pairs).tolist(),
        "num_parts": len(set(parts)),
    }


def print_contacts(facts: dict[str, Any]) -> None:
    """Print the result of :func:`contact_facts`."""
    counts, ids = facts["contacts_per_window"], facts["ids"]
    isolated = [sanitize(ids[node] or f"node {node}") for node in facts["never_meet"]]
    print(f"devices: {facts['num_nodes']:,}. {ids_text(ids)}")
    print(
        f"windows: {len(counts):,} of {time_text(facts['window_s'])} from time "
        f"{facts['start_s']:.15g} on, {counts.count(0):,} without contacts"
    )
    print(f"contacts per window: {np.mean(counts):,.1f} on average, at most {max(counts):,}")
    print(f"devices that never meet anyone: {format_list(isolated, 20) or 'none'}")
    if (num_groups := facts["num_parts"] - len(isolated)) > 1:
        print(f"groups that never reach each other: {num_groups:,}")
