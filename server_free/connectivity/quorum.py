"""Decides who goes on when connections are lost, as pure functions.

The *voters* of an order are the live nodes that have had an order before. A client that misses a
model because of silence counts them. With a majority it goes on without that model. Otherwise
it pauses, and tells the ServerApp whom it hears. So at most one side goes on by itself, and the
ServerApp chooses one only if none can.

If exactly half reach each other, the ServerApp tells one half to go on, within a minute, unless the
relay is away. If all groups are smaller, it may let the largest go on after ten minutes.

The rule is the same for all topologies. Hearing a neighbour is not enough in a sparse one, since
both arcs of a broken ring would then train on.

Pauses need leases. Without them, a site goes on with the models that it gets. So it does if a
firewall refuses its connections instead of dropping them. The verdict says if two sides trained
apart. A link that breaks within a round can leave one site with a model that another lacks. They
then start that one round from different means, and ``result.missing_models`` says who lacked what.

While the ServerApp is away, a strategy that orders each round waits, as under FedAvg. It still
samples from all nodes. Pauses and outages do not count toward ``timeout``.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from dataclasses import dataclass

import msgspec

from flwr_gossip.server_free.support.logs import node_list

Nodes = frozenset[int]

NO_MAJORITY_S = 600.0
"""Seconds after which the ServerApp lets a side go on that has less than half of the voters."""


@dataclass(frozen=True, slots=True)
class Headcount:
    """The answers that one node has got from the peers of others; it always hears itself."""

    reachable: Nodes
    down: Nodes = frozenset()
    """Their machines refuse the connection. So they train on no side, and are not counted."""
    gone_on: Nodes = frozenset()
    """Those of ``reachable`` that have done without the caller's models, or have a later order."""
    in_step: Nodes = frozenset()
    """Those of ``reachable`` that work on the caller's order, and count on the caller."""
    lacks_relay: bool = False
    """True if the run has relays, and none of them leads to the caller."""


class PauseState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of a client that waits for the models of ``round`` from the nodes ``awaited``.

    The other fields are those of its latest :class:`Headcount`.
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


def has_majority(voters: Set[int], heard: Set[int], down: Set[int] = frozenset()) -> bool:
    """Return whether more than half of the voters that are not ``down`` are ``heard``."""
    counted = voters - down
    return 2 * len(counted & heard) > len(counted)


def may_go_on(voters: Set[int], count: Headcount, holder: int) -> bool:
    """Return whether a client may do without the model of a silent ``holder``."""
    return holder in count.down or has_majority(voters, count.reachable, count.down)


def is_cut_off(voters: Set[int], count: Headcount, unreached: Set[int]) -> bool:
    """Return whether a client without a vote must wait for the voters that its probes have missed.

    Hearing one voter is enough, since the client then belongs to that one's side.
    """
    return voters.isdisjoint(count.reachable) and not unreached <= count.down


def is_left_behind(count: Headcount, has_paused: bool) -> bool:
    """Return whether a client whose neighbour has dropped a model must end its order.

    The others must outnumber it and its side, or a single faulty node could end the order of any
    reader. After a pause two are enough: in a large ring, only the nodes nearby know of it yet.
    """
    return len(count.gone_on) > len(count.in_step) or (has_paused and len(count.gone_on) >= 2)


@dataclass(frozen=True, slots=True)
class Standstill:
    """All that the ServerApp knows about an order in which nodes have paused."""

    voters: Nodes
    """Without those that have become absent, unless they may train on unheard."""
    reached: Nodes
    """The live nodes that the ServerApp hears, also those that have no vote."""
    pauses: Mapping[int, PauseState]
    """Node -> its pause, for those among ``reached``."""
    is_standing: bool
    """True if the order has further rounds, which a majority could train unheard."""
    is_settled: bool
    """True if the pauses have not changed for long enough to be more than a short break."""
    paused_s: float
    """The age of the oldest pause."""
    finished: Nodes = frozenset()
    """The voters that have replied. Those without a part count only once no voter is awaited."""


def side_to_go_on(state: Standstill) -> Nodes | None:
    """Return the nodes that the ServerApp lets go on without all others, or None to wait."""
    if not (state.pauses and state.is_settled):
        return None
    down = frozenset().union(*(one.down for one in state.pauses.values())) - state.reached
    voters = (state.voters or state.reached) - down
    working = state.reached - state.pauses.keys()

    def rank(side: Nodes) -> tuple[int, bool, int]:
        return len(side & voters), side == working, -min(side, default=0)

    sides = _sides(state.pauses, state.reached)
    largest = max(sides, key=rank)
    if has_majority(voters, largest):
        return largest
    # A relay says nothing about its sites.
    lacks_relay = any(one.lacks_relay for one in state.pauses.values())
    if not lacks_relay and has_majority(voters, state.finished & working):
        return working
    # A node that has not paused may belong to a majority.
    is_clear = working <= largest and not lacks_relay
    if is_clear and 2 * len(largest & voters) == len(voters):
        return largest
    if state.paused_s < NO_MAJORITY_S:
        return None
    if state.is_standing and has_majority(voters, voters - state.reached):
        return None
    return max([*sides, working], key=rank)


def _sides(pauses: Mapping[int, PauseState], reached: Nodes) -> list[Nodes]:
    """Return the groups around paused nodes in which models can get from each node to any other.

    A node that has not paused is taken to hear those that hear it.
    """
    hears: dict[int, set[int]] = {node: set() for node in reached}
    heard_by: dict[int, set[int]] = {node: set() for node in reached}
    for node, pause in pauses.items():
        for other in pause.heard & reached:
            hears[node].add(other)
            heard_by[other].add(node)
            if other not in pauses:
                hears[other].add(node)
                heard_by[node].add(other)
    sides: list[Nodes] = []
    for node in sorted(pauses):
        if not any(node in side for side in sides):
            sides.append(_closure(node, hears) & _closure(node, heard_by))
    return sides


def _closure(start: int, edges: Mapping[int, Set[int]]) -> Nodes:
    found = {start}
    unvisited = [start]
    while unvisited:
        new = edges[unvisited.pop()] - found
        found |= new
        unvisited += new
    return frozenset(found)
