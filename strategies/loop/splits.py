"""Decides about a split network, at the ServerApp and between two orders.

Every order runs to its end, so nodes that lose each other train apart. Each reports whose peers
were silent. If a silent node has answered the ServerApp, the network between them was at fault,
and all nodes probe each other. That gives the *sides*, the groups that are still connected.

After an outage that hit most nodes, or without a majority, the run waits: until all probes succeed,
or the sides no longer change and one has a majority, or half while no relay is down. After ten
minutes it takes the largest. If all nodes are back, the order is repeated from its start, so the
outage changes no result. Otherwise one side goes on, and the others' work is discarded. A few
broken pairs within a side cost only their models.

Nodes that the ServerApp has lost are on no side. It goes on without them while it hears at least
half; see :mod:`..control.machine.failure_detector`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence, Set
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING
from typing import NamedTuple

from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.errors import NoNodesLeft
from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.events import Event
from flwr_gossip.server_free.support.logs import log, node_list, time_text
from flwr_gossip.server_free.topologies.explicit import connected_parts
from flwr_gossip.strategies.control.stopping import Stop
from flwr_gossip.strategies.nodes.connections import Pair
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.nodes.roster import Roster
from flwr_gossip.strategies.runtimes.runtime import Runtime
from flwr_gossip.strategies.values.order import Order, SegmentOrder, UserRecords
from flwr_gossip.strategies.values.spec import RunSpec
from flwr_gossip.strategies.values.state import RunState

NO_MAJORITY_S = 600.0
"""Seconds after which a side with less than half of the nodes goes on."""

SETTLE = 2.0
"""Failed probes count once they have lasted for this many times ``peer_timeout``. Routers, relays
and TCP itself restore the connections at different times."""

_PROBE_AGAIN_S = 1.0

MOST_REPEATS = 3
"""How often one order may be repeated. Each time counts for epsilon."""


class Probes(NamedTuple):
    """The results when nodes have probed all live peers."""

    sides: list[set[int]]
    """Beginning with the largest, and among equal ones with that of the lowest node."""
    failed: set[Pair]
    lacks_relay: bool


@dataclass(slots=True)
class Splits:
    """Finds the sides of one deployment's network, and keeps only one of them in the roster."""

    roster: Roster
    runtime: Runtime
    state: RunState
    stop: Stop
    peer_timeout: float
    is_saving: Callable[[], bool]
    """Returns whether the run has a checkpoint."""
    send_probes: Callable[[Collection[int], ArrayLayout], Answers]
    """Has these nodes probe all live peers. The layout keeps the running order repeatable."""
    record: Callable[[Sequence[Event]], None]
    _broken: set[Pair] = field(default_factory=set)  # pairs that are known not to split the nodes

    def judge(self, order: Order, layout: ArrayLayout, answers: Answers, sent_at: float) -> bool:
        """Leave out all sides but one; return whether the order is spoiled for that one too.

        If nodes have lost each other, those that failed are live again afterwards, since they may
        only have lacked a model. The caller leaves them out unless it repeats the order.
        """
        lost = self._lost_pairs(answers)
        if lost <= self._broken:
            return False
        self.roster.live |= answers.reports.keys()
        return self._decide(order, layout, answers, lost, sent_at)

    def leave_out_still_apart(self, returned: Collection[int], layout: ArrayLayout) -> set[int]:
        """Leave out the ``returned`` nodes that still do not reach the others, and return them.

        Otherwise each of their returns would cost the others an order.
        """
        roster = self.roster
        doubted = roster.apart_until.keys() & returned
        others = roster.live - doubted
        if not (doubted and others):
            return set()
        sides = self._probe(doubted, layout).sides
        joined = {node for side in sides if not side.isdisjoint(others) for node in side}
        self._mark_apart(doubted - joined, others)
        for node in doubted & joined:
            del roster.apart_until[node]
        return doubted - joined

    def _lost_pairs(self, answers: Answers) -> set[Pair]:
        """Return who has found whose peer silent, although both have answered the order."""
        roster, nodes = self.roster, set(answers.reports)
        if 2 * len(nodes & roster.live) > len(nodes):  # the others are out of the run anyway
            nodes &= roster.live
        has_wrong_address = roster.connections.never_connected
        return {
            (node, holder)
            for node in nodes
            for holder in answers.reports[node].report.traffic.silent
            if holder in nodes and not has_wrong_address(node, holder)
        }

    def _decide(
        self, order: Order, layout: ArrayLayout, answers: Answers, lost: Set[Pair], sent_at: float
    ) -> bool:
        """Do the work of :meth:`judge`, once the nodes have ``lost`` further connections."""
        live = self.roster.live
        first = self._probe(live, layout)
        healed = {pair for pair in lost - first.failed if live.issuperset(pair)}
        was_outage = self._was_outage(healed, len(answers.reports), sent_at)
        probes = first
        if first.failed and (was_outage or 2 * len(first.sides[0]) <= len(live)):
            probes = self._await_side(first, layout)
        side = probes.sides[0]
        self._broken = {pair for pair in probes.failed if side.issuperset(pair)}
        if outsiders := live - side:
            text = "The nodes do not all reach each other. The run goes on with %s, and without %s."
            log(WARNING, text, node_list(side), node_list(outsiders))
            self._mark_apart(outsiders, side)
        if outsiders and order.model:  # they have voted on its mean
            return True
        has_gaps = any(side.issuperset(pair) for pair in lost - self._broken)
        return has_gaps and (was_outage or probes is not first)

    def _was_outage(self, healed: Set[Pair], num_nodes: int, since: float) -> bool:
        """Return whether pairs that connect again were cut by something that hit most nodes."""
        if 2 * len({reader for reader, _ in healed}) > num_nodes:
            return True
        if (leases := self.runtime.leases) is None:
            return False
        with leases.step() as control:
            return control.detector.had_outage(since)

    def _await_side(self, probes: Probes, layout: ArrayLayout) -> Probes:
        """Probe again and again until a side may go on; return the last results."""
        cause = _describe(probes)
        log(WARNING, "Pausing until the connections are back: %s.", cause)
        pause = Event.now("pause", self.state.last + 1, self.roster.live, cause)
        self.record((pause,))
        paused_at = changed_at = time.monotonic()
        while probes.failed and not self._may_go_on(probes, paused_at, changed_at):
            time.sleep(_PROBE_AGAIN_S)
            earlier, probes = probes, self._probe(self.roster.live, layout)
            changed_at = changed_at if probes.sides == earlier.sides else time.monotonic()
        self.record((pause.over(),))
        log(INFO, "The pause has ended after %s.", time_text(time.monotonic() - paused_at))
        return probes

    def _may_go_on(self, probes: Probes, paused_at: float, changed_at: float) -> bool:
        """Return whether the wait ends. A stop must not put a minority's work in the checkpoint."""
        now = time.monotonic()
        surplus = 2 * len(probes.sides[0]) - len(self.roster.live)
        is_enough = surplus > 0 or (surplus == 0 and not probes.lacks_relay)
        if self.stop.is_requested() and self.is_saving() and not is_enough:
            raise NoNodesLeft(f"the run was stopped while {_describe(probes)}.")
        if now - paused_at >= NO_MAJORITY_S or self.stop.is_requested():
            return True
        return is_enough and now - changed_at >= SETTLE * self.peer_timeout

    def _mark_apart(self, nodes: Set[int], side: Set[int]) -> None:
        for node in sorted(nodes):
            self.roster.mark_apart(node, f"it has lost its connection to {node_list(side)}")

    def _probe(self, nodes: Collection[int], layout: ArrayLayout) -> Probes:
        roster, answers = self.roster, self.send_probes(nodes, layout)
        roster.check_alive()
        roster.connections.forget_outages()
        live, reports = roster.live, answers.reports
        probed = {node: reports[node].report.traffic.probed for node in live & reports.keys()}
        links = [(node, h) for node, one in probed.items() for h in one.reached if h in live]
        failures = [f for one in probed.values() for f in one.unreachable if f.holder in live]
        heads, tails = [reader for reader, _ in links], [holder for _, holder in links]
        part_of = connected_parts(len(roster.members), heads, tails, "weak")
        sides: dict[int, set[int]] = {}
        for node in sorted(live):
            sides.setdefault(part_of[node], set()).add(node)
        return Probes(
            sorted(sides.values(), key=len, reverse=True) if failures else [set(live)],
            {(failure.reader, failure.holder) for failure in failures},
            any(failure.kind == "no-relay" for failure in failures),
        )


def _describe(probes: Probes) -> str:
    if len(probes.sides) > 1:
        return f"the network is split ({'; '.join(map(node_list, probes.sides[:4]))})"
    return f"{node_list({reader for reader, _ in probes.failed})} cannot reach all others"


def without_nodes(answers: Answers, nodes: Set[int]) -> Answers:
    """Return the answers as if ``nodes`` had not replied."""
    return replace(
        answers,
        replies={node: one for node, one in answers.replies.items() if node not in nodes},
        reports={node: one for node, one in answers.reports.items() if node not in nodes},
        missing=tuple(entry for entry in answers.missing if entry.reader not in nodes),
    )


def can_drop(plan: Plan, order: Order, records: UserRecords) -> bool:
    """Return whether the peers can drop an order's work, and no straggler is still at it."""
    is_part = (
        isinstance(order, SegmentOrder) and order.has_rounds and not order.has_whole_rounds(plan)
    )
    return not (is_part or records.early_cutoff)


def can_repeat(
    spec: RunSpec, plan: Plan, order: Order, records: UserRecords, answers: Answers, has_all: bool
) -> bool:
    """Return whether the peers can drop an order, and a second sum would reveal nothing.

    A masked sum stays if any node has its result. Else it is repeated only if the run still
    ``has_all`` the nodes with which the order began.
    """
    if not can_drop(plan, order, records):
        return False
    reports = [reported.report for reported in answers.reports.values()]
    if spec.is_masked and order.model and order.model.averagers:
        included = order.model.model.included_slots
        return has_all and all(included <= set(report.mixings.lacking) for report in reports)
    has_rounds = isinstance(order, SegmentOrder) and order.has_rounds
    if has_rounds and (spec.settings.secure or (spec.is_masked and not order.model)):
        return has_all and not any(r.rounds and not r.trainings.unpublished for r in reports)
    return True
