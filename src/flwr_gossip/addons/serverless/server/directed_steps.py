"""Sends the orders of a round that the ServerApp directs, while the models stay at the nodes.

The loops of ``serverless`` and of Gossip with ``wait_for`` call :class:`DirectedSteps`. In each
round, they call ``train``, then ``end_training``, then ``mean`` and ``evaluate`` as often as they
like, and ``end_round``. They call ``finish`` once, when the last round is trained and evaluated.

A *slot* numbers one training of a round. Callers name a model by a :class:`.ModelRef`, a handle
from ``store``, which knows the nodes that have it. A mean is only a recipe until an order needs it.
So each order takes three calls to the store: ``make_ready`` has the model computed or uploaded,
``order`` tells the nodes where to get it, and ``add_answers`` notes who has it afterwards. If the
order's own nodes can compute a mean, ``make_ready`` only returns them, as its *averagers*.

With ``wait_for``, an order has a *cutoff*: it closes once enough nodes have replied. The others are
*late*, and stay *busy* until they have finished. An earlier update of a late node may *stand in*
for its model in the mean. :class:`.LateSites` decides all that, and this module passes it on.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from flwr.app import ConfigRecord, RecordDict
from msgspec import structs

from flwr_gossip.addons.late_sites.server.late_sites import Attendance, LateSites
from flwr_gossip.addons.secure.server.masked_run import MaskedRun, failed_trainings
from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import ReplyForm
from flwr_gossip.server_free.plans import VACANT, occupied_slots, with_turn
from flwr_gossip.server_free.sections.model_orders import AT_SERVER, ModelAtNodes, ModelOrder
from flwr_gossip.strategies.loop.evaluating import Evaluated, evaluate_at_nodes
from flwr_gossip.strategies.loop.preparation import readmit
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.records.chronicle import absences
from flwr_gossip.strategies.values.order import (
    EvaluationOrder,
    EvaluationTask,
    SegmentOrder,
    Task,
    UserRecords,
)
from flwr_gossip.strategies.values.outcome import (
    Contributions,
    ModelChange,
    ModelOrderChange,
    NewEvents,
    NodeChange,
    ProgressChange,
    ServedModel,
)

from .access import ModelRef
from .model_orders import is_masked
from .model_store import ModelStore
from .sum_log import SumLog
from .uploads import shared_form

_USUAL_EXPONENT = 32


@dataclass(frozen=True, slots=True)
class Cohort:
    """The nodes of one order, which all get the same model."""

    model: ModelRef
    slots: Mapping[int, int]
    """Node -> the slot that it trains. An evaluation needs only the nodes."""
    records: UserRecords
    """The user's config and other records, which go with the order."""


class TrainedReply(NamedTuple):
    """A node's train reply: its records, and the form of its model if reported."""

    records: RecordDict
    form: ReplyForm | None
    non_finite: Sequence[str]


class Silent(NamedTuple):
    """Nodes without a reply: ``overdue`` ones timed out, ``unawaited`` ones were not waited for."""

    overdue: set[int]
    unawaited: set[int]

    def union(self, other: Silent) -> Silent:
        """Merge the two results."""
        return Silent(self.overdue | other.overdue, self.unawaited | other.unawaited)


class DirectedSteps:
    """Sends the orders for each step of one run; ``name`` is the strategy's name.

    With ``wait_for``, ``reuses`` says whether late nodes contribute stale updates or are left out.
    """

    def __init__(self, loop: SegmentLoop, name: str, reuses: bool) -> None:
        self._loop = loop
        self._run = loop.run
        self.store = ModelStore(loop.run, name, SumLog(loop.run))
        self._late = LateSites(loop.run, reuses)
        self._attendance: Attendance | None = None  # of the latest round, if it could close early
        self._start: ModelAtNodes | None = None  # the model that the nodes trained in that round
        self._averaged: frozenset[int] = frozenset()  # the slots in the round's latest mean
        self._sent: ModelRef | None = None  # until the end of the training that begins with it

    @property
    def closes_early(self) -> bool:
        """True if orders need not wait for all their nodes. A round then has only one cohort."""
        return self._late.share < 1

    @property
    def reuses_updates(self) -> bool:
        """True if the updates of late nodes are added to the models of later rounds."""
        return self.closes_early and self._late.reuses

    def train(
        self, round: int, nodes: Sequence[int], cohorts: Sequence[Cohort]
    ) -> tuple[dict[int, TrainedReply], Silent]:
        """Have the cohorts train, one after another; ``nodes`` has the node of each slot.

        Returns the replies by slot, and the nodes without a reply. The replies have no arrays: the
        trained models stay at the nodes, where :meth:`mean` can refer to them. Afterwards ``round``
        is the run's last round, even without cohorts.
        """
        run, store = self._run, self.store
        # Nodes can average within their order to train only if all of them begin it at once.
        is_one_order = len(cohorts) == 1 and self._late.working.busy.isdisjoint(nodes)
        candidates = nodes if is_one_order else ()
        by_cohort = [store.make_ready(c.model, candidates, trains=True) for c in cohorts]
        run.apply(ProgressChange(plan=with_turn(run.state.plan, round, nodes)))
        order = run.planner.next_order(run.spec, run.state, self._loop.policy)
        self._attendance, self._averaged = None, frozenset()
        trained: dict[int, TrainedReply] = {}
        silent = Silent(set(), set())
        self._sent = cohorts[0].model if cohorts else None
        for index, (cohort, averagers) in enumerate(zip(cohorts, by_cohort, strict=True)):
            # Another form would cost the other cohorts their models, except the initial one.
            keeps_form = len(cohorts) > 1 and (index > 0 or round > 1)
            cohort = replace(cohort, records=replace(cohort.records, keeps_form=keeps_form))
            answers = self._train_cohort(order, cohort, averagers, nodes)
            # These may include trainings that began in an earlier round.
            ended = run.metrics_by_round(answers.replies.values()).get(answers.last, {})
            for node, records in ended.items():
                facts = answers.reports[node].report.model
                trained[cohort.slots[node]] = TrainedReply(records, facts.form, facts.non_finite)
            silent = silent.union(_silent(cohort, answers))
        if cohorts:
            # A slot with a stand-in has no model of this round, so its node does not average.
            timely = trained.keys() - (self._attendance.stand_ins if self._attendance else ())
            averagers = tuple(n if slot in timely else VACANT for slot, n in enumerate(nodes))
            store.add_round(round, averagers, frozenset(silent.overdue))
            store.add_start(round, {slot: c.model for c in cohorts for slot in c.slots.values()})
            if run.spec.is_masked and run.runtime.deployed:
                run.apply(failed_trainings(run.roster, round, nodes, trained, silent.overdue))
        else:  # an order to nobody, so that the round is counted
            self._loop.carry_out(structs.replace(order, tasks={}), UserRecords(ConfigRecord()))
        if silent.unawaited and self.closes_early:
            self._late.announce(round, silent.unawaited)
        return dict(sorted(trained.items())), silent

    def replay(
        self,
        round: int,
        nodes: Sequence[int],
        trained: Collection[int],
        silent: Silent,
        starts: Mapping[int, ModelRef],
    ) -> None:
        """Count a round in which the slots ``trained`` have trained for an earlier run."""
        run = self._run
        run.apply(ProgressChange(plan=with_turn(run.state.plan, round, nodes)))
        order = run.planner.next_order(run.spec, run.state, self._loop.policy)
        self._loop.carry_out(structs.replace(order, tasks={}), UserRecords(ConfigRecord()))
        averagers = tuple(node if slot in trained else VACANT for slot, node in enumerate(nodes))
        self.store.add_round(round, averagers, frozenset(silent.overdue))
        self.store.add_start(round, starts)

    def end_training(self) -> None:
        """Close the training after the caller has added metrics; raise if the run cannot go on."""
        sent, self._sent = self._sent, None
        self._loop.checks.check_nodes(lambda: self.serve(sent) if sent else None)
        self._loop.end_training()
        if not self._run.state.is_over:  # else `finish` does, when the last mean has been computed
            self._loop.checks.check_exchange()

    def mean(self, round: int, weights: Mapping[int, float], names: Names) -> ModelAtNodes | None:
        """Return the recipe for the mean of the latest round's replies, with ``weights`` by slot.

        No order is sent, but the run records the weights. ``names`` names the mean's arrays. The
        result is None if updates are reused and the weights are not proportional to the examples,
        since those of late nodes are then unknown.
        """
        attendance, requested = self._attendance, {slot: float(w) for slot, w in weights.items()}
        all_weights = attendance.completed(requested) if attendance else requested
        if all_weights is None:
            return None
        self._averaged = frozenset(all_weights)
        self._run.apply(NodeChange(contributions=(Contributions(weights={round: all_weights}),)))
        if self._run.spec.is_masked:
            nodes = self._run.state.plan.active(round)
            members = {nodes[slot] for slot, weight in all_weights.items() if weight}
            self._run.addon(MaskedRun).add_mean(round, members)
            # The integers of a sum are precise only for usual weights.
            _, exponent = math.frexp(max(all_weights.values()))
            if abs(exponent) > _USUAL_EXPONENT:
                all_weights = {slot: math.ldexp(w, -exponent) for slot, w in all_weights.items()}
        mean = ModelAtNodes(round=round, weights=all_weights, names=names)
        return attendance.with_stand_ins(mean, self._start) if attendance else mean

    def evaluate(self, cohort: Cohort) -> tuple[Evaluated, Silent]:
        """Have a cohort evaluate. Return its results, and the nodes without a reply.

        If the order has a cutoff, busy nodes are not asked. The caller records the metrics.
        """
        run, store = self._run, self.store
        cutoff = self._late.for_evaluation()
        busy = self._late.working.busy if cutoff else frozenset()
        nodes = self._free_first([node for node in cohort.slots if node not in busy])
        averagers = store.make_ready(cohort.model, nodes, trains=False)
        model = store.order(cohort.model, nodes, trains=False, averagers=averagers)
        # If the strategy is likely to read the model, this node returns it with its reply.
        sender = store.sender_of(cohort.model, nodes)
        model = store.with_sender(model, sender)
        tasks = {node: EvaluationTask(slot=0, collect=node == sender) for node in nodes}
        order = EvaluationOrder(round=run.state.last, tasks=tasks, model=model)
        records = replace(cohort.records, late=store.last.late, early_cutoff=cutoff)
        evaluated = evaluate_at_nodes(run, order, records)
        store.add_answers(cohort.model, model, run.answers, purpose="evaluate")
        silent = _silent(cohort, run.answers)
        if cutoff:
            self._note_working(run.answers)
            self._late.warn_of_evaluation(order.round, silent.unawaited)
        return evaluated, silent

    def end_round(self) -> None:
        """Record which updates have stood in for late nodes, and which may in later rounds."""
        attendance, self._attendance = self._attendance, None
        if attendance:
            self._run.apply(*attendance.outcome(self._averaged))

    def make_resumable(self, ref: ModelRef) -> None:
        """Make this the model from which a resumed run continues; call before a checkpoint."""
        self.store.take_form(ref)
        current = self.store.for_resume(ref)
        if current.number == AT_SERVER:
            self._run.remember(self._served(ref))
        self._run.apply(ModelOrderChange(current=current))

    def serve(self, ref: ModelRef) -> None:
        """Fetch a model to the ServerApp, and make it the run's result so far."""
        self.store.take_form(ref)
        self._run.apply(self._served(ref))

    def _served(self, ref: ModelRef) -> ModelChange:
        record, initial, state = self.store.record(ref), self._run.spec.initial, self._run.state
        if self.store.is_initial(ref):  # its shapes need not be those of the run
            digest = content_digest(initial.layout.arranged(from_record(initial.shared)))
            served = ServedModel(state.last, (), digest, record)
        else:
            model, names = shared_form(record, initial, state.names)
            served = ServedModel(
                round=state.last,
                slots=tuple(occupied_slots(state.plan, state.last)),
                digest=content_digest(structs.replace(initial.layout, names=names).arranged(model)),
                arrays=record,
                sent_bytes=initial.sent_bytes(model),
            )
        return ModelChange(served=served)

    def finish(self, ref: ModelRef) -> None:
        """Make this model the run's result, let the sites save it, and record which lack it."""
        run, roster = self._run, self._run.roster
        readmit(run)  # nodes that have returned get the model too
        self.serve(ref)
        self._loop.checks.check_trained()  # the last sum comes after the last training
        self._loop.checks.check_exchange()
        # Not earlier: the peers must not treat a late node as absent while its update is read.
        self._check_late()
        # A node has diverged if lost transfers have left it with another average.
        unsaved = self._save_at_nodes(ref) | self.store.diverged(ref)
        self._check_late()  # a late site has saved only after its training has ended
        self._late.finish()
        unsaved |= self._late.working.busy - roster.live
        run.apply(ModelOrderChange(without_final_model=frozenset(unsaved - roster.removed)))

    def _save_at_nodes(self, ref: ModelRef) -> set[int]:
        """Have the sites that keep final models save ``ref``; return the sites that did not."""
        run, roster = self._run, self._run.roster
        savers = {node for node, member in enumerate(roster.members) if member.join_reply.saves}
        if not (run.spec.has_common_model and savers):
            return set()
        # Sites that are absent now get it later from any node that has taken part in this order.
        nodes = sorted(roster.live if len(roster.live) < len(roster.members) else roster.saving)
        if is_masked(run) and not (nodes := sorted(self.store.readers.among(ref, set(nodes)))):
            return savers
        averagers = self.store.make_ready(ref, nodes, trains=False)
        model = self.store.order(ref, nodes, trains=False, averagers=averagers)
        tasks = dict.fromkeys(nodes, EvaluationTask(slot=0, evaluate=False))
        # Copies may differ in counters and last bits, so all sites save the ServerApp's copy.
        if run.runtime.deployed and (sender := self.store.sent_by(ref)) in tasks:
            with_source = EvaluationTask(slot=0, evaluate=False, holders=[sender])
            tasks |= dict.fromkeys(tasks.keys() - {sender}, with_source)
        order = EvaluationOrder(
            round=run.state.last,
            tasks=tasks,
            digest=run.state.result.digest,
            is_signed=True,
            save_as=run.carrier.strategy,
            model=model,
        )
        evaluate_at_nodes(run, order, UserRecords(ConfigRecord()))
        self.store.add_answers(ref, model, run.answers, purpose="evaluate")
        return savers - {n for n, r in run.answers.reports.items() if not r.report.failure}

    def _check_late(self) -> None:
        """Record the late nodes that have failed or timed out by now, without waiting for any."""
        run = self._run
        if late := run.carrier.messenger.late:
            late.check()
        if failures := run.roster.take_failures():
            events = absences(run.roster, failures, (), run.state.last + 1)
            run.apply(NodeChange(failures=failures), NewEvents(events))

    def _train_cohort(
        self,
        order: SegmentOrder,
        cohort: Cohort,
        averagers: tuple[int, ...],
        slot_nodes: Sequence[int],
    ) -> Answers:
        """Send ``order`` to the cohort's nodes, except those that still train for an older one."""
        store, late = self.store, self._late
        cutoff = late.for_training(cohort.slots, store.is_initial(cohort.model))
        nodes = [node for node in cohort.slots if node not in late.working.training]
        model = store.order(cohort.model, self._free_first(nodes), trains=True, averagers=averagers)
        # Each peer has two buffers ("places") for updates, so a new one spares the one being read.
        buffers = late.take_buffers(nodes) if cutoff else {}
        model = structs.replace(model, update_places=buffers)
        if self._run.runtime.deployed and not model.is_initial:
            # Each node needs the model again, to add a late node's update to it.
            model = structs.replace(model, keepers=model.keepers.union(buffers))
        tasks = {node: Task(trains_slot=cohort.slots[node]) for node in nodes}
        cohort_order = structs.replace(order, tasks=tasks, model=model)
        records = replace(cohort.records, early_cutoff=cutoff)
        answers = self._loop.carry_out(cohort_order, records)
        timely = replace(_timely(answers), last=order.last)
        store.add_answers(cohort.model, model, timely, purpose="train")
        if form := answers.new_form:
            store.leave_nodes()
            self._run.adopt(form)
            # The nodes have kept the model from which they began.
            cohort_order = structs.replace(cohort_order, model=ModelOrder(update_places=buffers))
            answers = self._loop.carry_out(cohort_order, replace(records, repeats=True))
        if cutoff:
            self._note_working(answers)
            self._attendance = late.attendance(order.first, slot_nodes, answers)
            late.note_left_out(self._attendance)
            self._start = store.as_start(cohort.model)
        return answers

    def _free_first(self, nodes: Sequence[int]) -> list[int]:
        """Sort busy nodes last in the broadcast tree, so that they need not forward a model."""
        busy = self._late.working.busy
        return sorted(nodes, key=busy.__contains__)

    def _note_working(self, answers: Answers) -> None:
        """Remember the nodes that are still busy, so that later orders do not rely on them."""
        self._late.add(answers.working)
        self.store.avoid(answers.working.busy)


def _timely(answers: Answers) -> Answers:
    """Return the answers without the reports on earlier orders."""
    recipients = set(answers.recipients)
    return replace(answers, reports={n: r for n, r in answers.reports.items() if n in recipients})


def _silent(cohort: Cohort, answers: Answers) -> Silent:
    """Return the cohort's nodes without a reply. Non-recipients still work on an older order."""
    silent, working = cohort.slots.keys() - answers.replies.keys(), answers.working
    overdue = silent.intersection(answers.recipients) - working.late - working.busy
    return Silent(overdue, silent - overdue)
