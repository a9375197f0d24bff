"""``flwr-gossip topology``: recommend a topology, or describe one.

Nothing is trained: the ranking and the properties, such as the spectral gap, come from theory. Its
parameter gamma says how long SGD remembers gradient noise.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from rich.console import Console

from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.support.logs import BYTES_PER_MBIT
from flwr_gossip.server_free.support.pictures import check_picture, save_picture
from flwr_gossip.server_free.support.validation import check_size
from flwr_gossip.server_free.theory.advice import DEFAULT_GAMMA, recommend
from flwr_gossip.server_free.theory.plots import check_drawable, draw_curves, draw_topology
from flwr_gossip.server_free.topologies import Topology, from_spec
from flwr_gossip.server_free.topologies.contacts import has_contacts
from flwr_gossip.server_free.topologies.specs import maker_of

from .contacts_output import contact_facts, print_contacts
from .flags import TopologyOptions, parse_size
from .topology_output import advice_facts, facts, print_advice, print_topology, read_losses

if TYPE_CHECKING:
    from matplotlib.figure import Figure

DEFAULT_TOP = 15
GAMMAS = (0.5, 0.9, 0.95, 0.99, 0.999)
WIDTH = 100
"""Width of the output in columns if it does not go to a terminal."""

MAX_CURVES = 8

_OPTIONS = {
    "num_nodes": "--nodes",
    "num_active": "--active",
    "heterogeneity": "--heterogeneity",
    "max_degree": "--max-degree",
    "max_bytes": "--max-bytes",
    "model_bytes": "--model-bytes",
    "train_s": "--train-seconds",
    "latency_s": "--latency-seconds",
    "bytes_per_s": "--node-mbits",
}
"""Argument of ``recommend`` -> the option of the command."""


def run_topology(options: TopologyOptions) -> None:
    """Print the recommendation or the description, and save the plot if one is wanted.

    Raises ``ValueError`` or ``OSError`` for mistakes in the options.
    """
    if options.plot is not None:
        check_picture(options.plot)  # now, and not after minutes of computing
    console = Console()
    if not console.is_terminal:
        console = Console(width=WIDTH)
    if options.spec is None:
        draw = _advise(options, console)
    else:
        draw = _show(options, options.spec, console)
    if options.plot is not None:
        save_picture(draw(), options.plot)
        if not options.as_json:
            print(f"Picture: {options.plot}")


def _show(options: TopologyOptions, spec: str, console: Console) -> Callable[[], Figure]:
    """Describe a topology, and return the function that plots it."""
    make, nodes = maker_of(spec), options.nodes
    if has_contacts(spec):
        return _show_contacts(options, make(nodes))
    if nodes is None and not spec.startswith("edges:"):
        sides = re.fullmatch(r"(?:torus|grid):(\d{1,9})x(\d{1,9})", spec, flags=re.ASCII)
        if sides is not None:
            nodes = int(sides[1]) * int(sides[2])
        elif spec == "davis-southern-women":
            nodes = 32
        else:
            raise PlanError(f"say how many nodes {spec!r} has: --nodes N.")
    topology = make(None if nodes is None else check_size("the number of nodes", nodes))
    if options.plot is not None:
        check_drawable(topology)
    gamma = DEFAULT_GAMMA if options.gamma is None else options.gamma
    properties = facts(topology, sorted({*GAMMAS, gamma}))
    if options.as_json:
        print(json.dumps(properties, indent=2))
    else:
        print_topology(console, topology, properties, options.matrix)
    return partial(draw_topology, topology, gamma=gamma)


def _show_contacts(options: TopologyOptions, topology: Topology) -> Callable[[], Figure]:
    """Describe a contact trace. It has no spectrum to speak of, since it need not repeat."""
    if options.plot is not None or options.matrix or options.gamma is not None:
        raise PlanError("--plot, --matrix and --gamma do not apply to contacts: leave them out.")
    if options.as_json:
        print(json.dumps(contact_facts(topology), indent=2))
    else:
        print_contacts(contact_facts(topology))
    return partial(draw_topology, topology)


def _advise(options: TopologyOptions, console: Console) -> Callable[[], Figure]:
    """Recommend a topology, and return the function that plots the best candidates' curves."""
    if options.nodes is None:
        raise PlanError("say how many nodes there are: --nodes N.")
    complete, topologies = None, None
    if options.losses is not None:
        complete, topologies = read_losses(options.losses, options.nodes)
    limit, size, mbits = options.max_bytes, options.model_bytes, options.node_mbits
    try:
        with Console(stderr=True).status("Comparing topologies ..."):
            advice = recommend(
                options.nodes,
                gamma=options.gamma,
                complete_losses=complete,
                losses=topologies,
                heterogeneity=1.0 if options.heterogeneity is None else options.heterogeneity,
                max_degree=options.max_degree,
                max_bytes=None if limit is None else parse_size(limit, "--max-bytes"),
                model_bytes=None if size is None else parse_size(size, "--model-bytes"),
                train_s=options.train_seconds,
                latency_s=options.latency_seconds,
                bytes_per_s=None if mbits is None else mbits * BYTES_PER_MBIT,
                num_active=options.active or _at_most_half(options.nodes),
            )
    except PlanError as error:
        message = re.sub(r"\w+", lambda word: _OPTIONS.get(word[0], word[0]), str(error))
        raise PlanError(message) from None
    if options.as_json:
        print(json.dumps(advice_facts(advice, options.top), indent=2))
    else:
        print_advice(console, advice, options.top or DEFAULT_TOP, options.explain)
    drawn = list(dict.fromkeys((c.spec, c.num_active) for c in advice.candidates))
    curves = [(f"{spec}, {k} nodes", from_spec(spec, k)) for spec, k in drawn[:MAX_CURVES]]
    title = f"{advice.num_nodes} nodes: the topologies of the first candidates"
    return partial(draw_curves, curves, gamma=advice.gamma, title=title)


def _at_most_half(num_nodes: int) -> list[int]:
    """Return the numbers of active nodes to rank. More would send more than Gossip does."""
    half = max(1, num_nodes // 2)
    return [*(1 << power for power in range(half.bit_length())), half]
