"""Traces whose training is in the final model, and gives the verdict on a run."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise

from flwr.app import Message, MetricRecord

from ...server_free.arrays.models import content_digest
from ...server_free.arrays.weighting import EXAMPLES
from ...server_free.flower_internals import from_record
from ...server_free.messages import FOR_ALL_NODES, MAX_TEXT, SITS_OUT, MissingModel
from ...server_free.plans import VACANT, Plan
from ...server_free.runs.verdict import MissingTally, Verdict
from ...server_free.support.logs import brief
from ..nodes.messenger import Answers
from ..nodes.roster import Roster
from ..results import GossipResult, SearchResult
from ..run.outcome import Outcome
from ..run.spec import RunSpec
from ..run.state import RunState
from ..runtimes.runtime import Runtime
from ..settings import Settings

_NOT_YET, _NO_EXAMPLES = -1, 0
"""Stand for the first trained round of a node that has had a turn, but has trained nothing."""

_EARLIER = re.compile(r"(slot \d+|this node's model) of round (\d{1,18})\b")
"""A ``MissingModel.used`` that names the model of an earlier round."""


class Provenance:
    """Notes the rounds that the nodes of a run have trained, and judges the final model."""

    def __init__(self, roster: Roster, runtime: Runtime) -> None:
        self._roster = roster
        self._runtime = runtime
        self._skipped: set[tuple[int, int]] = set()  # (node, round) of turns without training

    def add_segment(self, spec: RunSpec, state: RunState, first: int, answers: Answers) -> Outcome:
        """Return the nodes whose first training was in the segment from ``first`` on."""
        done = {node: set(one.report.rounds) for node, one in answers.reports.items()}
        for round in range(first, answers.last + 1):
            reporting = done.keys() & state.plan.active(round)
            self._skipped.update((node, round) for node in reporting if round not in done[node])
        first_trained = {}
        for node in answers.asked:
            before = state.first_trained.get(node, _NOT_YET)
            if before > 0:
                continue
            # A node without a report may have trained before it failed. If it has not, the others
            # report its models as missing.
            round = first
            if reported := answers.reports.get(node):
                rounds = reported.report.rounds
                round = rounds[0] if rounds else before
                if rounds and _has_no_examples(answers.replies[node], spec.settings):
                    round = _NO_EXAMPLES
            if round != state.first_trained.get(node):
                first_trained[node] = round
        return Outcome(first_trained=first_trained)

    def why_no_exchange(self, spec: RunSpec, result: GossipResult) -> str:
        """Return the reason and the remedy if connections have kept all models from arriving."""
        if result.traffic.bytes_between_clients or spec.settings.rehearsal:
            return ""
        if self._runtime.network:  # no connection can be at fault
            return ""
        # A node that has failed had no model to send, and the others go on without it.
        between = (one for one in result.missing_models if one.holder != one.reader)
        failed = self._roster.failures
        blocked = (one for one in between if result.unreachable or one.holder not in failed)
        if (one := next(blocked, None)) is None:
            return ""
        check = "--listen, --advertise, certificates and firewalls"
        if spec.settings.relay:
            check = "that the option relay has the relay's address, and that the sites can reach it"
        return (
            f"Node {one.reader} got none from node {one.holder}: {brief(one.reason, MAX_TEXT)}. "
            f"Check {check}."
        )

    def verdict(self, spec: RunSpec, state: RunState, final: Answers, num_compared: int) -> Verdict:
        """Judge a run that is over.

        ``final`` are the answers to its last order, and ``num_compared`` is the number of models in
        its last consensus distance.
        """
        result = state.result
        verdict = Verdict(num_compared=num_compared)
        if spec.has_final_model or isinstance(result, SearchResult):
            reached, left_out = self._reached(spec, state)
            layout = state.layout(spec)
            initial = content_digest(layout.arranged(from_record(spec.initial.shared)))
            has_missing = any(one.holder != one.reader for one in result.missing_models)
            lacking = (node for node, one in final.reports.items() if one.report.lacks_mean)
            verdict = Verdict(
                no_exchange=self._runtime.time.has_no_arrivals() and has_missing,
                is_untrained=not reached or result.digest == initial,
                older_round=result.served_round if result.served_round < state.last else 0,
                left_out=tuple(sorted(left_out)),
                without_final_model=tuple(sorted(lacking)),
                num_compared=num_compared,
            )
        # Nodes that were removed, or have spent their privacy budget, are absent on purpose.
        failed = self._roster.failures.keys() - self._roster.removed - result.without_budget
        tally = _missing_rounds(state.plan, state.last, result.missing_models, failed)
        return tally.added_to(verdict, state.last)

    def _reached(self, spec: RunSpec, state: RunState) -> tuple[set[int], set[int]]:
        """Return the nodes whose training is in the final model, and those whose is not."""
        result, firsts = state.result, state.first_trained
        trained = {node: round for node, round in firsts.items() if round > 0}
        reached: set[int] = set()
        contributors = _delivered if spec.orders_models else _contributors
        for round, nodes in contributors(state.plan, result):
            begun = (node for node in nodes if trained.get(node, round + 1) <= round)
            reached.update(node for node in begun if (node, round) not in self._skipped)
            if len(reached) == len(trained):  # usually after the last round alone
                break
        left_out = {node for node, round in firsts.items() if round != _NO_EXAMPLES} - reached
        if left_out and isinstance(result, SearchResult):  # others have trained other candidates
            turns = map(state.plan.active, range(1, state.last + 1))
            left_out &= {active[slot] for active in turns for slot in result.slots}
        return reached, left_out


def reopened(state: RunState) -> Outcome:
    """Return the outcome that prepares the state of an earlier run for a new verdict."""
    first_trained: dict[int, int] = {}
    if not state.first_trained:  # older checkpoints do not have them
        for round in range(state.last, 0, -1):
            first_trained |= {node: round for node in state.plan.active(round) if node != VACANT}
    return Outcome(verdict=Verdict(), first_trained=first_trained)


def _has_no_examples(reply: Message, settings: Settings) -> bool:
    """Return whether all trainings in a reply have the weight 0."""
    if settings.weighting != EXAMPLES:
        return False
    sizes = reply.content.metric_records.get("metrics", MetricRecord()).get(
        settings.weighted_by_key
    )
    return isinstance(sizes, list) and not any(sizes)


def _missing_rounds(
    plan: Plan, last: int, missing: Iterable[MissingModel], failed: set[int]
) -> MissingTally:
    """Count the rounds up to ``last`` that lacked models.

    Once the plan goes on without a node that has ``failed``, nobody reports its models as missing
    any more. These rounds lack them all the same.
    """
    holders: defaultdict[int, set[int]] = defaultdict(set)
    for one in missing:
        if not one.reason.endswith(SITS_OUT):
            holders[one.round].add(one.holder)
            # If all trainings have failed, the slot that stands in for them has no entry.
            slot = one.untrained_slot
            if slot is not None and 0 < one.round <= last and slot < plan.num_slots:
                holders[one.round] |= {plan.active(one.round)[slot]} - {VACANT}
    newcomers = range(plan.num_nodes - len(plan.joined), plan.num_nodes)
    joined = dict(zip(newcomers, plan.joined, strict=True))
    firsts = [first for first, _ in plan.live if first <= last] or [1]
    tally = MissingTally()
    for first, end in pairwise([*firsts, last + 1]):
        live = plan.live_in(first)
        absent = set() if live is None else failed.difference(live)
        absent = {node for node in absent if joined.get(node, 1) <= first}
        reported = [holders[round] for round in range(first, end) if round in holders]
        for nodes in reported:
            tally.add(nodes | absent)
        tally.add(absent, end - first - len(reported))
    return tally


def _delivered(plan: Plan, result: GossipResult) -> Iterator[tuple[int, list[int]]]:
    """Yield each round, the last first, with the nodes whose models of it have arrived.

    Whether a project's strategy has given them a weight is its own affair.
    """
    missing = {(one.round, one.holder) for one in result.missing_models}
    for round in range(result.served_round, 0, -1):
        nodes = (node for node in plan.active(round) if node != VACANT)
        yield round, [node for node in nodes if (round, node) not in missing]


def _contributors(plan: Plan, result: GossipResult) -> Iterator[tuple[int, list[int]]]:
    """Yield each round, the last first, with the nodes whose models of it are in the final model.

    This follows the models backwards along the plan, except for those that did not arrive.
    """
    missing_in: defaultdict[int, list[MissingModel]] = defaultdict(list)
    for one in result.missing_models:
        missing_in[one.round].append(one)
    replacements: defaultdict[int, set[int]] = defaultdict(set)  # round -> slots
    slots = set(result.served_slots)
    readers = plan.active(result.served_round) if result.served_round else ()
    for round in range(result.served_round, 0, -1):
        cut = set()
        unread = {one.slot for one in missing_in[round] if one.used == FOR_ALL_NODES}
        for one in missing_in[round]:
            # Other nodes mix a slot's models only to evaluate them.
            if one.reader_slot not in slots or readers[one.reader_slot] != one.reader:
                continue
            # After a failed training, the model with which it began may take its place.
            if one.untrained_slot != one.slot:
                cut.add((one.slot, one.reader_slot))
            if (found := _EARLIER.match(one.used)) and 0 < (earlier := int(found[2])) <= round:
                is_own = found[1].startswith("this")
                slot = plan.slot(one.reader, earlier) if is_own else one.reader_slot
                replacements[earlier].update(() if slot is None else (slot,))
        holders, (topology, own_round) = plan.active(round), plan.topology_in(round)
        # A slot usually reads itself, so that the readers of a dense graph are rarely needed.
        slots = replacements.pop(round, set()) | {
            slot
            for slot, node in enumerate(holders)
            if node != VACANT and slot not in unread
            if (slot in slots and (slot, slot) not in cut)
            or any(s in slots and (slot, s) not in cut for s in topology.readers(slot, own_round))
        }
        readers = holders
        yield round, [holders[slot] for slot in slots]
