"""Decides which of the paused nodes continue; see :mod:`.connectivity.quorum`.

The other nodes become absent before any is told to go on. So even if they train on unheard, only
one side has a part in the result.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from logging import WARNING
from typing import NamedTuple

from flwr_gossip.server_free.connectivity.quorum import (
    Nodes,
    PauseState,
    Standstill,
    has_majority,
    side_to_go_on,
)
from flwr_gossip.server_free.messages.leases import Absences
from flwr_gossip.server_free.support.logs import node_list, time_text

from .actions import Action, Log, Tell
from .failure_detector import FailureDetector

SETTLE = 3.0
"""The pauses must stay the same for so many ``peer_timeout`` before a side is chosen."""

RESUME_S = 600.0
"""Seconds for which a node may go on pausing after its side was chosen. Its client hangs then, and
no timeout would end the wait, since pauses do not count."""

QUIET_S = 2.5
"""A line has a heartbeat in each second, so it is not unheard before this time."""


class OrderState(NamedTuple):
    """An order whose replies are awaited. Nodes have the numbers of its run."""

    node_ids: Sequence[int]
    """The Flower node id of each node."""
    nodes: Mapping[int, int]
    """Flower node id -> node."""
    live: Nodes
    voters: Nodes
    recipients: Nodes
    awaited: Set[int]
    """Those of ``recipients`` that have not replied."""
    pauses: Mapping[int, PauseState]
    silence_s: float
    is_standing: bool
    """True if it has further rounds, which a majority could train unheard."""
    has_turns: bool = False
    """True if nodes take turns, so that it helps them to know who is unheard."""

    def numbers(self, node_ids: Iterable[int]) -> Nodes:
        """Return the nodes of this run that have these Flower node ids."""
        return frozenset(self.nodes[one] for one in node_ids if one in self.nodes)


class Ruling(NamedTuple):
    """The result of one look at an order."""

    pauses: Mapping[int, PauseState]
    """Those of the nodes that were not left out before."""
    dismissed: Mapping[int, str]
    """Node -> reason, for those left out now. An awaited one gets an error as its reply."""
    absent: Mapping[int, str]
    """Those that are left out and not awaited. They must be absent before ``actions`` are done."""
    actions: Sequence[Action]


@dataclass(slots=True)
class Arbiter:
    """Follows the pauses in one order."""

    _told: dict[int, Nodes] = field(default_factory=dict)
    _named: Nodes = frozenset()  # as ``Absences.unheard``
    _failed: Nodes = frozenset()  # as ``Absences.failed``
    _name_at: float = 0.0
    _left_out: dict[int, str] = field(default_factory=dict)  # with the reasons
    _chosen_at: dict[int, float] = field(default_factory=dict)  # of those that still pause
    _hears: Mapping[int, Nodes] = field(default_factory=dict)
    _changed_at: float = 0.0
    _paused_at: float = math.inf  # so while no node pauses
    _decided_at: float = -math.inf

    def poll(self, now: float, order: OrderState, detector: FailureDetector) -> Ruling:
        """Decide on the current pauses."""
        if not (order.pauses or self._paused_at < math.inf or self._left_out):
            return Ruling({}, {}, {}, self._name_absent(now, order, detector))
        live = order.live.difference(self._left_out)
        pauses = {node: pause for node, pause in order.pauses.items() if node in live}
        self._paused_at = min(self._paused_at, now) if pauses else math.inf
        voters = (live | order.numbers(detector.in_doubt())) & order.voters
        reached = voters.union(pauses) - order.numbers(detector.unheard())
        side = side_to_go_on(self._standstill(now, order, voters, reached, pauses))
        dismissed = self._not_resuming(now, pauses.keys() & (side or ()))
        actions: list[Action] = []
        if side is not None and (others := _outside(side, voters & live, pauses)):
            text = (
                f"The nodes do not all reach each other. The run goes on with {node_list(side)}, "
                f"and without {node_list(others)}."
            )
            actions.append(Log(WARNING, text))
            # The pause of the others now counts anew, or a further split would end it at once.
            self._decided_at = now
            dismissed |= dict.fromkeys(others, f"it has lost its connection to {node_list(side)}")
        self._left_out |= dismissed
        leaving = order.live.intersection(self._left_out)
        if leaving.isdisjoint(order.awaited):
            actions += self._tell_to_go_on(order, order.live - leaving, pauses, side is not None)
        absent = {node: self._left_out[node] for node in sorted(leaving - order.awaited)}
        return Ruling(pauses, dismissed, absent, actions + self._name_absent(now, order, detector))

    def _standstill(
        self,
        now: float,
        order: OrderState,
        voters: Nodes,
        reached: Nodes,
        pauses: Mapping[int, PauseState],
    ) -> Standstill:
        hears = {node: pauses[node].heard if node in pauses else reached for node in reached}
        if hears != self._hears:
            self._hears = hears
            self._changed_at = now
        replied = order.recipients - order.awaited
        return Standstill(
            voters=voters,
            reached=reached,
            pauses={node: pause for node, pause in pauses.items() if node in reached},
            is_standing=order.is_standing,
            is_settled=now - self._changed_at >= SETTLE * order.silence_s,
            paused_s=now - max(self._paused_at, self._decided_at),
            finished=voters if voters.isdisjoint(order.awaited) else voters & replied,
        )

    def _not_resuming(self, now: float, chosen: Set[int]) -> dict[int, str]:
        """Return node -> reason for the paused nodes of the chosen side that take too long."""
        self._chosen_at = {node: self._chosen_at.get(node, now) for node in chosen}
        reason = f"it still pauses {time_text(RESUME_S)} after it was told to go on"
        return {node: reason for node, at in self._chosen_at.items() if now - at >= RESUME_S}

    def _tell_to_go_on(
        self, order: OrderState, live: Nodes, pauses: Mapping[int, PauseState], is_chosen: bool
    ) -> list[Action]:
        absent = frozenset(range(len(order.node_ids))) - live
        notes = []
        for node in sorted(pauses.keys() & live):
            pause, told = pauses[node], self._told.get(node, frozenset())
            # Within the chosen side, single pairs may have lost each other.
            without = absent | (pause.awaited - pause.heard) if is_chosen else absent
            if not without <= told:
                self._told[node] = told | without
                notes.append(self._note(order, node))
        return notes

    def _name_absent(
        self, now: float, order: OrderState, detector: FailureDetector
    ) -> list[Action]:
        """Tell the nodes who has failed and who is unheard, so that they do not wait in vain."""
        if now < self._name_at:
            return []
        self._name_at = now + 0.5
        unheard = order.numbers(detector.quiet(max(QUIET_S, order.silence_s)))
        if not (order.has_turns and has_majority(order.voters, order.voters - unheard)):
            unheard = frozenset()
        failed = order.recipients - order.live
        if unheard == self._named and failed == self._failed:
            return []
        self._named = unheard
        self._failed = failed
        return [self._note(order, node) for node in order.awaited]

    def _note(self, order: OrderState, node: int) -> Action:
        given_up = self._told.get(node, frozenset())
        return Tell(order.node_ids[node], Absences(given_up, self._named, self._failed))


def _outside(side: Nodes, voters: Nodes, pauses: Mapping[int, PauseState]) -> Nodes:
    # Nobody calls on a node without a vote, so it belongs to the side that it hears.
    apart = {node for node, pause in pauses.items() if side.isdisjoint(pause.heard)}
    return (voters | apart) - side
