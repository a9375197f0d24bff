"""Majority quorum rules that decide which side of a network partition continues training.

These pure functions prevent a split brain. Both the clients and the ServerApp call them.

The *voters* of an order are the live nodes that have had an order before. When a model is missing
because its holder is silent, a client counts the voters that it can reach. With a majority, it
continues without that model. Otherwise it pauses, and reports the reachable nodes to the ServerApp.
So at most one side continues by itself, and the ServerApp chooses a side only if none can.

If exactly half reach each other, the ServerApp tells one half to continue, within a minute, unless
the relay is down. If all sides are smaller, it may let the largest continue after ten minutes.

The rule is the same for all topologies. In a sparse one, reaching a neighbour is not enough, since
both arcs of a broken ring would then keep training.

Pauses need leases. Without them, a site continues with the models that it gets, as it does if a
firewall refuses its connections instead of dropping them. The verdict says if two sides trained
separately. A link that breaks within a round can leave one site with a model that another is
missing. They then start that one round from different means, which ``result.missing_models``
records.

While the ServerApp is away, the nodes finish their order and wait, as under FedAvg. A strategy
still samples from all nodes. Pauses and outages do not count toward ``timeout``.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass

import msgspec

from flwr_gossip.server_free.support.logs import node_list

Nodes = frozenset[int]

NO_MAJORITY_S = 600.0
"""Seconds after which the ServerApp lets a side with less than half of the voters continue."""


@dataclass(frozen=True, slots=True)
class Headcount:
    """The result of a poll of the peers by one node, the *caller*, which always reaches itself."""

    reachable: Nodes
    down: Nodes = frozenset()
    """Nodes whose machines refuse the connection. They train on no side, and are not counted."""
    gone_on: Nodes = frozenset()
    """The reachable nodes that went on without the caller's models, or have a later order."""
    in_step: Nodes = frozenset()
    """The reachable nodes that work on the caller's order, and still expect the caller's models."""
    lacks_relay: bool = False
    """True if the run has relays, and none of them leads to the caller."""


class PauseState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a client that waits for the models of ``round`` from the nodes ``awaited``.

    The other fields come from its latest :class:`Headcount`; ``heard`` is the reachable nodes.
    """

    round: int
    awaited: Nodes
    heard: Nodes
    down: Nodes = frozenset()
    lacks_relay: bool = False

    @property
    def cause(self) -> str:
        """The reason as a clause, for logs and reports."""
        side = f"its side has no majority ({node_list(self.heard)})"
        return f"no relay leads to it, and {side}" if self.lacks_relay else side


def has_majority(voters: Set[int], reachable: Set[int], down: Set[int] = frozenset()) -> bool:
    """Return whether more than half of the voters that are not ``down`` are ``reachable``."""
    eligible = voters - down
    return 2 * len(eligible & reachable) > len(eligible)


def may_go_on(voters: Set[int], count: Headcount, holder: int) -> bool:
    """Return whether a client may continue without the model of a silent ``holder``."""
    return holder in count.down or has_majority(voters, count.reachable, count.down)


def is_cut_off(voters: Set[int], count: Headcount, unreached: Set[int]) -> bool:
    """Return whether a non-voting client must wait for ``unreached``, voters whose probes failed.

    Reaching one voter is enough to continue, since the client then belongs to that voter's side.
    """
    return voters.isdisjoint(count.reachable) and not unreached <= count.down


def is_left_behind(count: Headcount, has_paused: bool) -> bool:
    """Return whether a client must end its order because a neighbour has evicted a needed model.

    The nodes that went on must outnumber the other nodes that are still in step, or a single faulty
    node could end the order of any reader. After a pause, two are enough: in a large ring, only the
    nearby nodes know of it yet.
    """
    return len(count.gone_on) > len(count.in_step) or (has_paused and len(count.gone_on) >= 2)


@dataclass(frozen=True, slots=True)
class Standstill:
    """The ServerApp's view of an order in which nodes have paused."""

    voters: Nodes
    """The voters, without nodes that have become absent, unless these may train out of contact."""
    reached: Nodes
    """The live voters and paused non-voters that the ServerApp is in contact with."""
    pauses: Mapping[int, PauseState]
    """Node -> its pause, for the paused nodes in ``reached``."""
    has_more_rounds: bool
    """True if the order has further rounds, which a majority could train out of contact."""
    is_settled: bool
    """True if the pauses have been stable for long enough to rule out a short interruption."""
    paused_s: float
    """The age of the oldest pause."""
    finished: Nodes = frozenset()
    """The voters that have replied. Voters not sent the order count only once none is awaited."""


def side_to_go_on(state: Standstill) -> Nodes | None:
    """Return the side that the ServerApp lets continue without the other nodes, or None to wait."""
    if not (state.pauses and state.is_settled):
        return None
    down = frozenset().union(*(pause.down for pause in state.pauses.values())) - state.reached
    voters = (state.voters or state.reached) - down
    working = state.reached - state.pauses.keys()

    def rank(side: Nodes) -> tuple[int, bool, int]:
        # Prefer more voters, then the side that has not paused, then the lowest node.
        return len(side & voters), side == working, -min(side, default=0)

    sides = _sides(state.pauses, state.reached)
    largest = max(sides, key=rank)
    if has_majority(voters, largest):
        return largest
    # If a relay is down, the sites behind it may still be healthy. So the next two rules do not
    # apply, and the ServerApp waits for NO_MAJORITY_S.
    lacks_relay = any(pause.lacks_relay for pause in state.pauses.values())
    if not lacks_relay and has_majority(voters, state.finished & working):
        return working
    # A node that has not paused may belong to a majority.
    is_clear = working <= largest and not lacks_relay
    if is_clear and 2 * len(largest & voters) == len(voters):
        return largest
    if state.paused_s < NO_MAJORITY_S:
        return None
    # A majority that the ServerApp cannot reach may still be training.
    if state.has_more_rounds and has_majority(voters, voters - state.reached):
        return None
    return max([*sides, working], key=rank)


def _sides(pauses: Mapping[int, PauseState], reached: Nodes) -> list[Nodes]:
    """Return the strongly connected components, within ``reached``, that contain a paused node.

    Within a component, models can get from each node to any other. A node that has not paused is
    assumed to reach the nodes that reach it.
    """
    reaches: dict[int, set[int]] = {node: set() for node in reached}
    reached_by: dict[int, set[int]] = {node: set() for node in reached}
    for node, pause in pauses.items():
        for other in pause.heard & reached:
            reaches[node].add(other)
            reached_by[other].add(node)
            if other not in pauses:
                reaches[other].add(node)
                reached_by[node].add(other)
    sides: list[Nodes] = []
    for node in sorted(pauses):
        if not any(node in side for side in sides):
            sides.append(_closure(node, reaches) & _closure(node, reached_by))
    return sides


def _closure(start: int, edges: Mapping[int, Set[int]]) -> Nodes:
    reachable = {start}
    unvisited = [start]
    while unvisited:
        new = edges[unvisited.pop()] - reachable
        reachable |= new
        unvisited += new
    return frozenset(reachable)
