"""Traces whose training is in the final model, and gives the verdict on a run."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import pairwise
from logging import WARNING

from flwr.app import Message, MetricRecord

from ...server_free.arrays.models import content_digest
from ...server_free.arrays.weighting import EXAMPLES
from ...server_free.errors import PeerUnreachable
from ...server_free.flower_internals import from_record
from ...server_free.messages import FOR_ALL_NODES, MAX_TEXT, SITS_OUT, MissingModel
from ...server_free.plans import VACANT, Plan
from ...server_free.runs.verdict import MissingTally, Verdict
from ...server_free.support.logs import brief, log
from ..results import GossipResult, SearchResult
from ..run import TrainingRun

_NOT_YET, _NO_EXAMPLES = -1, 0
"""Stand for the first trained round of a node that has had a turn, but has trained nothing."""

_EARLIER = re.compile(r"(slot \d+|this node's model) of round (\d{1,18})\b")
"""A ``MissingModel.used`` that names the model of an earlier round."""


class Provenance:
    """Notes the rounds that the nodes of a run have trained, and judges the final model."""

    def __init__(self, training: TrainingRun) -> None:
        self._training = training
        self._has_warned = False
        result = training.result
        result.verdict = Verdict()  # not that of an earlier run, which this one extends
        if training.last and not result._first_trained:  # older checkpoints do not have them
            turns = range(training.last, 0, -1)
            firsts = {node: t for t in turns for node in training.plan.active(t) if node != VACANT}
            result._first_trained += firsts.items()
        self._first = dict(result._first_trained)
        self._skipped: set[tuple[int, int]] = set()  # (node, round) of turns without training

    def add_segment(self, first: int, replies: Iterable[Message]) -> None:
        """Note which nodes have trained in the segment from ``first`` on."""
        training = self._training
        done = {node: set(one.report.rounds) for node, one in training.messenger.reports.items()}
        for round in range(first, training.last + 1):
            reporting = done.keys() & training.plan.active(round)
            self._skipped.update((node, round) for node in reporting if round not in done[node])
        settings = training.planner.settings
        by_node = {training.roster.node_of(one.metadata.src_node_id): one for one in replies}
        for request in training.messenger.requests.values():
            node = request.node
            before = self._first.get(node, _NOT_YET)
            if before > 0:
                continue
            # A node without a report may have trained before it failed. If it has not, the others
            # report its models as missing.
            round = first
            if reported := training.messenger.reports.get(node):
                rounds = reported.report.rounds
                round = rounds[0] if rounds else before
                if rounds and settings.weighting == EXAMPLES:
                    metrics = by_node[node].content.metric_records.get("metrics", MetricRecord())
                    sizes = metrics.get(settings.weighted_by_key)
                    if isinstance(sizes, list) and not any(sizes):
                        round = _NO_EXAMPLES
            if round != self._first.get(node):
                self._first[node] = round
                training.result._first_trained.append((node, round))

    def check_exchange(self) -> None:
        """Raise ``PeerUnreachable`` if the run is over and has exchanged no model; warn before.

        Until then, the nodes may still get a connection.
        """
        training, result = self._training, self._training.result
        if result.traffic.bytes_between_clients or training.planner.settings.rehearsal:
            return
        if training.clock:  # no connection can be at fault
            return
        # A node that has failed had no model to send, and the others go on without it.
        between = (one for one in result.missing_models if one.holder != one.reader)
        blocked = (
            one for one in between if result.unreachable or one.holder not in result.failures
        )
        if (one := next(blocked, None)) is None:
            return
        check = "--listen, --advertise, certificates and firewalls"
        if training.planner.settings.relay:
            check = "that the option relay has the relay's address, and that the sites can reach it"
        advice = (
            f"Node {one.reader} got none from node {one.holder}: {brief(one.reason, MAX_TEXT)}. "
            f"Check {check}."
        )
        if training.is_over:
            result.verdict = Verdict(no_exchange=True)
            raise PeerUnreachable(f"{result.verdict} {advice}")
        if not self._has_warned:
            self._has_warned = True
            log(WARNING, "No model was exchanged so far; without one the run will fail. %s", advice)

    def judge(self) -> None:
        """Add the verdict to the result if the run is over; call this after the evaluation."""
        training, result = self._training, self._training.result
        if training.is_over:
            # Nodes that were removed, or have spent their privacy budget, are away on purpose.
            failed = result.failures.keys() - training.roster.removed - result.without_budget
            tally = _missing_rounds(training.plan, training.last, result.missing_models, failed)
            result.verdict = tally.added_to(self._judge_final_model(), training.last)

    def _judge_final_model(self) -> Verdict:
        training, result = self._training, self._training.result
        num_compared = len(training.evaluations.sketches.get(training.last, ()))
        if not (training.mean.has_final_model or isinstance(result, SearchResult)):
            return Verdict(num_compared=num_compared)
        trained = {node: round for node, round in self._first.items() if round > 0}
        reached: set[int] = set()
        for round, nodes in _contributors(training.plan, result):
            begun = (node for node in nodes if trained.get(node, round + 1) <= round)
            reached.update(node for node in begun if (node, round) not in self._skipped)
            if len(reached) == len(trained):  # usually after the last round alone
                break
        left_out = {node for node, round in self._first.items() if round != _NO_EXAMPLES} - reached
        if left_out and isinstance(result, SearchResult):  # others have trained other candidates
            turns = map(training.plan.active, range(1, training.last + 1))
            left_out &= {active[slot] for active in turns for slot in result.slots}
        layout = training.planner.arrays.layout
        initial = content_digest(layout.arranged(from_record(training.planner.initial.shared)))
        reports = training.messenger.reports
        is_cut_off = training.clock is not None and not training.clock.totals.has_arrivals
        return Verdict(
            no_exchange=is_cut_off and any(m.holder != m.reader for m in result.missing_models),
            is_untrained=not reached or result.digest == initial,
            older_round=result.served_round if result.served_round < training.last else 0,
            left_out=tuple(sorted(left_out)),
            without_final_model=tuple(n for n in sorted(reports) if reports[n].report.lacks_mean),
            num_compared=num_compared,
        )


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
            stand_in = re.fullmatch(r"the untrained model of slot (\d{1,9})", one.used)
            if stand_in and 0 < one.round <= last and int(stand_in[1]) < plan.num_slots:
                holders[one.round] |= {plan.active(one.round)[int(stand_in[1])]} - {VACANT}
    newcomers = range(plan.num_nodes - len(plan.joined), plan.num_nodes)
    joined = dict(zip(newcomers, plan.joined, strict=True))
    firsts = [first for first, _ in plan.live if first <= last] or [1]
    tally = MissingTally()
    for first, end in pairwise([*firsts, last + 1]):
        live = plan.live_in(first)
        away = set() if live is None else failed.difference(live)
        away = {node for node in away if joined.get(node, 1) <= first}
        reported = [holders[round] for round in range(first, end) if round in holders]
        for nodes in reported:
            tally.add(nodes | away)
        tally.add(away, end - first - len(reported))
    return tally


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
            if one.used != f"the untrained model of slot {one.slot}":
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
