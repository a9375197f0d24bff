"""Lets the user's ``configure_round`` choose each round's active nodes and mixing weights.

The ServerApp calls it before each round, validates the answer, and stores it in the plan if it
differs from the planned round. A slot without a node *rests*.

A resumed run gets these decisions and the nodes' statuses from the checkpoint. It repeats only the
call for the unfinished round, since the strategy's saved attributes predate that call. If the
answer is the same, the sites' work on that round is reused.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from logging import WARNING
from math import isclose

from flwr_gossip.server_free.arrays.weighting import EXAMPLES
from flwr_gossip.server_free.decisions import Decision, checked_row, occupied_slots_in
from flwr_gossip.server_free.errors import PlanError
from flwr_gossip.server_free.flower_internals import metrics_of
from flwr_gossip.server_free.plans import VACANT, Plan
from flwr_gossip.server_free.rules import NodeStatus, Round
from flwr_gossip.server_free.schedules import AllActive, checked_active
from flwr_gossip.server_free.support.logs import log, warn_once
from flwr_gossip.server_free.support.validation import as_int
from flwr_gossip.server_free.topologies.base import Weights
from flwr_gossip.server_free.topologies.explicit import connected_parts
from flwr_gossip.server_free.topologies.live import is_given_sequence
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.planning.mean_model import is_shared
from flwr_gossip.strategies.planning.resting import PlannedWeights, drop_vacant_slots, rows_around
from flwr_gossip.strategies.values.outcome import NodeChange, ProgressChange

from .training_run import TrainingRun

ConfigureRound = Callable[[int, Round, Mapping[int, NodeStatus]], Round]

_UNEQUAL = (
    "configure_round in round %d: the weights for the model of slot %d sum to %.3g, and those for "
    "slot %d to %.3g. With such weights, the nodes do not have equal weight in the final model."
)
_RESTING = (
    "configure_round in round %d: slot %d rests, and has weights only for slots that rest. These "
    "have no model, so it continues from its planned neighbours."
)
_GROUPS = (
    "configure_round has kept %d groups apart since round %d, but the final model is the mean of "
    "all. For each node to keep its own, set final_average=False."
)


@dataclass(slots=True)
class Steering:
    """Calls ``configure``, the user's ``configure_round``, throughout one run."""

    run: TrainingRun
    configure: ConfigureRound
    weigh_equally: Callable[[], bool]
    """Switches from the default weights to equal ones; returns False if the user chose them."""
    _warned: set[str] = field(default_factory=set)

    def follow(self, plan: Plan) -> None:
        """Let the run and its clock go on with a result of :meth:`next_plan`."""
        self.run.apply(ProgressChange(plan=plan))
        self.run.apply(*self.run.runtime.time.follow(plan, self.run.state.last + 1))

    def next_plan(self) -> Plan:
        """Return the plan with the next round as the user wants it, or raise ``PlanError``."""
        plan, round = self.run.state.plan, self.run.state.last + 1
        live = plan.live_in(round)
        nodes = range(plan.num_nodes) if live is None else live
        planned = Round(plan.active(round), PlannedWeights(plan, round))
        answer = self.configure(round, planned, {node: self._status(node) for node in nodes})
        where = f"configure_round in round {round}"
        if not isinstance(answer, Round):
            raise PlanError(
                f"{where} must return a Round, "
                f"got {answer!r:.80}: return planned, or Round(active, weights)."
            )
        if answer is planned:
            return plan
        active = checked_active(answer.active, plan.num_nodes, plan.num_slots, where)
        _check_nodes(active, set(nodes), isinstance(plan.schedule, AllActive), where)
        rows = _rows(plan, round, Round(active, answer.weights), planned, where)
        is_fitted = bool(rows) and answer.weights == planned.weights
        if rows and not is_fitted:
            self._warn_of_resting(Round(active, answer.weights), planned, round)
        if is_fitted and plan._has_complete_graph and self.run.spec.settings.weighting == EXAMPLES:
            # FedAvg's mean of the nodes that train, which no node's own weight may distort.
            occupied = occupied_slots_in(active)
            rows = (dict.fromkeys(occupied, 1 / len(occupied)),) * plan.num_slots
        elif rows:
            self._check_shares(rows, active, round, where)
        elif active == planned.active:
            return plan
        return replace(plan, decided=(*plan.decided, Decision(round, active, rows, is_fitted)))

    def statuses(self, answers: Answers) -> NodeChange:
        """Return the statuses of the nodes that were active in the round of these answers."""
        run, round = self.run, answers.last
        trained = run.metrics_by_round(answers.replies.values()).get(round, {})
        timings = run.runtime.timings(answers) if trained else {}
        failed = set(run.state.plan.active(round)) - trained.keys() - {VACANT}
        statuses = {node: replace(self._status(node), last_failure=round) for node in failed}
        for node, records in trained.items():
            mixer_metrics = answers.reports[node].report.mixings.mixer_metrics.get(round, {})
            metrics = metrics_of(records)
            for name in sorted(mixer_metrics.keys() & metrics.keys()):
                text = "configure_round gets the training's %r, not the mixer's: rename one."
                warn_once(self._warned, name, text, name)
            seconds, uplink = timings[node]
            previous = self._status(node)
            statuses[node] = NodeStatus(
                previous.name,
                round,
                mixer_metrics | metrics,
                seconds,
                uplink,
                previous.last_failure,
            )
        return NodeChange(statuses=statuses)

    def warn_of_groups(self) -> None:
        """Warn if the final mean merges groups that were disconnected in the run's second half."""
        plan, last = self.run.state.plan, self.run.state.last
        decisions = [d for d in plan.decided if d.rows and last // 2 < d.round <= last]
        # A sparse topology is disconnected over a few rounds even without custom weights.
        if not plan._has_decided_rows:
            return
        if len(decisions) < last - last // 2 or not (decisions and is_shared(self.run.spec, plan)):
            return
        edges = {(slot, to) for d in decisions for slot, row in enumerate(d.rows) for to in row}
        heads, tails = zip(*edges, strict=True)
        num_groups = len(set(connected_parts(plan.num_slots, heads, tails, "weak")))
        if num_groups > 1:
            log(WARNING, _GROUPS, num_groups, decisions[0].round)

    def _warn_of_resting(self, answer: Round, planned: Round, round: int) -> None:
        resting = {slot for slot, node in enumerate(answer.active) if node == VACANT}
        for slot in sorted(resting):
            sources = {other for other, weight in answer.weights.get(slot, {}).items() if weight}
            if sources and sources <= resting and planned.active[slot] != VACANT:
                warn_once(self._warned, _RESTING, _RESTING, round, slot)

    def _status(self, node: int) -> NodeStatus:
        run = self.run
        return run.state.statuses.get(node) or NodeStatus(
            name=run.roster.members[node].join_reply.name or None
        )

    def _check_shares(
        self, rows: Sequence[Weights], active: Sequence[int], round: int, where: str
    ) -> None:
        """Warn if the column sums differ; raise if the weights break weighting by examples."""
        occupied = occupied_slots_in(active)
        entries = [
            (slot, other, weight) for slot in occupied for other, weight in rows[slot].items()
        ]
        if self.run.spec.settings.weighting == EXAMPLES:
            is_symmetric = all(isclose(w, rows[other].get(slot, 0.0)) for slot, other, w in entries)
            is_kept = is_symmetric and isinstance(self.run.state.plan.schedule, AllActive)
            if not (is_kept or (round == 1 and self.weigh_equally())):
                raise PlanError(
                    f"{where} changes the weights or empties a slot, but weights by examples "
                    "allow that only in Gossip, with symmetric weights. Write weighting='equal', "
                    "and use the nodes' metric 'num-examples' in your weights."
                )
        sums = dict.fromkeys(occupied, 0.0)
        for _, other, weight in entries:
            sums[other] += weight
        low, high = min(occupied, key=sums.__getitem__), max(occupied, key=sums.__getitem__)
        if not isclose(sums[low], sums[high], abs_tol=1e-4):
            warn_once(self._warned, "", _UNEQUAL, round, low, sums[low], high, sums[high])


def _check_nodes(active: Sequence[int], live: set[int], is_gossip: bool, where: str) -> None:
    if set(active) == {VACANT}:
        raise PlanError(f"{where}: active has no node; name at least one, or use should_stop.")
    for slot, node in enumerate(active):
        if node != VACANT and node not in live:
            raise PlanError(
                f"{where}: active has node {node}, which cannot train now. Choose among the keys "
                "of nodes."
            )
        if is_gossip and node not in (slot, VACANT):
            raise PlanError(
                f"{where}: active has node {node} in slot {slot}, but in Gossip each node keeps "
                "its slot. Write -1 for a node that rests, or use Teleportation."
            )


def _rows(plan: Plan, round: int, answer: Round, planned: Round, where: str) -> tuple[Weights, ...]:
    """Validate the weights, and return the mixing matrix's rows; () if they are as planned."""
    active, weights = answer.active, answer.weights
    slots = range(len(active))
    has_same_slots = all((active[s] == VACANT) == (planned.active[s] == VACANT) for s in slots)
    if weights is planned.weights and has_same_slots:
        return ()
    if not isinstance(weights, Mapping):
        raise PlanError(f"{where}: weights must be a dict of slot to dict, got {weights!r:.80}.")
    for slot in weights:
        if as_int(slot) not in slots:
            raise PlanError(
                f"{where}: the keys of weights must be slots between 0 and {slots[-1]}, "
                f"got {slot!r}. These are places in active, not nodes."
            )
    checked = {
        slot: checked_row(weights.get(slot, {}), slot, slots, where)
        for slot in slots
        if active[slot] != VACANT or weights.get(slot)
    }
    if not has_same_slots and weights == planned.weights:
        rows = rows_around(plan, round, active)
    else:
        rows = drop_vacant_slots(plan, round, checked, active)
    # If the user has supplied a graph for each round, a resting node keeps its model.
    for slot in () if is_given_sequence(plan.topology) else slots:
        if not rows[slot] and planned.weights[slot]:
            raise PlanError(
                f"{where}: slot {slot} has no node, and no path to a slot that has one, so its "
                "model would be lost. Give it weights for slots that have a node."
            )
    is_planned = has_same_slots and all(rows[slot] == planned.weights[slot] for slot in slots)
    return () if is_planned else rows
