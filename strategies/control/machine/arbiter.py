"""Resolves a network partition at the ServerApp: chooses which side continues training.

A node that misses a model and cannot reach a majority of the *voters*, the live nodes that have had
an order before, *pauses* and reports whom it hears. :mod:`.connectivity.quorum` has the rules for
choosing a side.

To prevent a split brain, the other nodes become absent before any node is told to continue. Even if
they keep training out of contact, only one side contributes to the result.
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
"""A side is chosen only after the pauses were stable for this many times ``peer_timeout``."""

RESUME_S = 600.0
"""Seconds for which a node may keep pausing after its side was chosen.

Its client is hanging then, and no other timeout would end the wait, since pauses suspend timeouts.
"""

QUIET_S = 2.5
"""The minimum silence for a node to count as unheard. Connections have one heartbeat a second."""


class OrderState(NamedTuple):
    """A snapshot of an order that awaits replies. Nodes go by their numbers in the run."""

    node_ids: Sequence[int]
    """The Flower node id of each node."""
    nodes: Mapping[int, int]
    """Flower node id -> node."""
    live: Nodes
    voters: Nodes
    recipients: Nodes
    awaited: Set[int]
    """The ``recipients`` that have not replied."""
    pauses: Mapping[int, PauseState]
    silence_s: float
    has_more_rounds: bool
    """True if the order has further rounds, which a majority could train out of contact."""
    has_turns: bool = False
    """True if nodes take turns training, so that it helps them to know who is unheard."""

    def numbers(self, node_ids: Iterable[int]) -> Nodes:
        """Return the nodes of this run that have these Flower node ids."""
        return frozenset(self.nodes[id] for id in node_ids if id in self.nodes)


class Ruling(NamedTuple):
    """The result of one :meth:`Arbiter.poll`."""

    pauses: Mapping[int, PauseState]
    """The pauses of the nodes that were not excluded earlier."""
    dismissed: Mapping[int, str]
    """Node -> reason, for the newly excluded nodes. An awaited node gets an error as its reply."""
    absent: Mapping[int, str]
    """The excluded nodes that are not awaited. Mark them absent before ``actions`` run."""
    actions: Sequence[Action]


@dataclass(slots=True)
class Arbiter:
    """Tracks the pauses during one order, and decides which nodes to exclude."""

    # Node -> the nodes that it has been told to continue without.
    _given_up: dict[int, Nodes] = field(default_factory=dict)
    _unheard: Nodes = frozenset()  # last sent as ``Absences.unheard``
    _failed: Nodes = frozenset()  # last sent as ``Absences.failed``
    _notify_at: float = 0.0
    _excluded: dict[int, str] = field(default_factory=dict)  # with the reasons
    _chosen_at: dict[int, float] = field(default_factory=dict)  # for chosen nodes that still pause
    _hears: Mapping[int, Nodes] = field(default_factory=dict)
    _changed_at: float = 0.0
    _paused_at: float = math.inf  # infinity while no node pauses
    _decided_at: float = -math.inf

    def poll(self, now: float, order: OrderState, detector: FailureDetector) -> Ruling:
        """Choose a side if the pauses call for it, and return whom to exclude and to notify."""
        if not (order.pauses or self._paused_at < math.inf or self._excluded):
            return Ruling({}, {}, {}, self._announce_absences(now, order, detector))
        live = order.live.difference(self._excluded)
        pauses = {node: pause for node, pause in order.pauses.items() if node in live}
        self._paused_at = min(self._paused_at, now) if pauses else math.inf
        voters = (live | order.numbers(detector.in_doubt())) & order.voters
        reached = voters.union(pauses) - order.numbers(detector.unheard())
        side = side_to_go_on(self._standstill(now, order, voters, reached, pauses))
        dismissed = self._not_resuming(now, pauses.keys() & (side or ()))
        actions: list[Action] = []
        if side is not None and (outsiders := _outside(side, voters & live, pauses)):
            text = (
                f"The nodes do not all reach each other. The run goes on with {node_list(side)}, "
                f"and without {node_list(outsiders)}."
            )
            actions.append(Log(WARNING, text))
            # Restart the clock of the remaining pauses, or a further split would end them at once.
            self._decided_at = now
            reason = f"it has lost its connection to {node_list(side)}"
            dismissed |= dict.fromkeys(outsiders, reason)
        self._excluded |= dismissed
        leaving = order.live.intersection(self._excluded)
        if leaving.isdisjoint(order.awaited):
            actions += self._tell_to_go_on(order, order.live - leaving, pauses, side is not None)
        absent = {node: self._excluded[node] for node in sorted(leaving - order.awaited)}
        actions += self._announce_absences(now, order, detector)
        return Ruling(pauses, dismissed, absent, actions)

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
            has_more_rounds=order.has_more_rounds,
            is_settled=now - self._changed_at >= SETTLE * order.silence_s,
            paused_s=now - max(self._paused_at, self._decided_at),
            finished=voters if voters.isdisjoint(order.awaited) else voters & replied,
        )

    def _not_resuming(self, now: float, paused: Set[int]) -> dict[int, str]:
        """Return node -> reason for the paused nodes of the chosen side that take too long."""
        self._chosen_at = {node: self._chosen_at.get(node, now) for node in paused}
        reason = f"it still pauses {time_text(RESUME_S)} after it was told to go on"
        return {node: reason for node, at in self._chosen_at.items() if now - at >= RESUME_S}

    def _tell_to_go_on(
        self, order: OrderState, live: Nodes, pauses: Mapping[int, PauseState], is_chosen: bool
    ) -> list[Action]:
        """Tell the paused ``live`` nodes whom to continue without, if that has changed."""
        absent = frozenset(range(len(order.node_ids))) - live
        notices = []
        for node in sorted(pauses.keys() & live):
            pause, given_up = pauses[node], self._given_up.get(node, frozenset())
            # Even within the chosen side, individual pairs may be disconnected.
            without = absent | (pause.awaited - pause.heard) if is_chosen else absent
            if not without <= given_up:
                self._given_up[node] = given_up | without
                notices.append(self._notice(order, node))
        return notices

    def _announce_absences(
        self, now: float, order: OrderState, detector: FailureDetector
    ) -> list[Action]:
        """Tell the nodes who has failed and who is unheard, so that they do not wait in vain."""
        if now < self._notify_at:
            return []
        self._notify_at = now + 0.5
        unheard = order.numbers(detector.quiet(max(QUIET_S, order.silence_s)))
        if not (order.has_turns and has_majority(order.voters, order.voters - unheard)):
            unheard = frozenset()
        failed = order.recipients - order.live
        if unheard == self._unheard and failed == self._failed:
            return []
        self._unheard = unheard
        self._failed = failed
        return [self._notice(order, node) for node in order.awaited]

    def _notice(self, order: OrderState, node: int) -> Action:
        given_up = self._given_up.get(node, frozenset())
        return Tell(order.node_ids[node], Absences(given_up, self._unheard, self._failed))


def _outside(side: Nodes, voters: Nodes, pauses: Mapping[int, PauseState]) -> Nodes:
    """Return the voters and paused nodes that do not belong to the chosen ``side``."""
    # Nobody probes a node without a vote, so it belongs to the side that it hears.
    apart = {node for node, pause in pauses.items() if side.isdisjoint(pause.heard)}
    return (voters | apart) - side
