"""The steps of a round that is ordered one by one: train, average, evaluate."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from flwr.app import ConfigRecord, RecordDict
from msgspec import structs

from flwr_gossip.addons.late_sites.server.late_sites import Attendance, LateSites
from flwr_gossip.server_free.arrays.layouts import Names
from flwr_gossip.server_free.arrays.models import content_digest
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import ReplyForm
from flwr_gossip.server_free.plans import VACANT, with_turn
from flwr_gossip.server_free.sections.model_orders import ModelAtNodes
from flwr_gossip.strategies.loop.evaluating import Evaluated, evaluate_at_nodes
from flwr_gossip.strategies.loop.preparation import readmit
from flwr_gossip.strategies.loop.segments import SegmentLoop
from flwr_gossip.strategies.nodes.messenger import Answers
from flwr_gossip.strategies.planning.mean_model import occupied_slots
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

from .model_store import ModelRef, ModelStore
from .uploads import shared_form


@dataclass(frozen=True, slots=True)
class Cohort:
    """The nodes of one order, which all get the same model."""

    model: ModelRef
    slots: Mapping[int, int]
    """Node -> the slot that it trains. An evaluation needs only the nodes."""
    records: UserRecords


class TrainedReply(NamedTuple):
    """The records of a node's reply to a training, and the form of its model if it tells that."""

    records: RecordDict
    form: ReplyForm | None


class Silent(NamedTuple):
    """The nodes without a reply: those that have missed the timeout, and those not waited for."""

    overdue: set[int]
    unawaited: set[int]

    def union(self, other: Silent) -> Silent:
        """Return the nodes of both."""
        return Silent(self.overdue | other.overdue, self.unawaited | other.unawaited)


class RoundReplies(NamedTuple):
    """Slot -> its training, and the nodes without a reply."""

    by_slot: dict[int, TrainedReply]
    silent: Silent


class DirectedSteps:
    """Has the steps of one run carried out; ``name`` is that of the strategy.

    With ``wait_for``, late nodes are left out unless it ``reuses`` their updates.
    """

    def __init__(self, loop: SegmentLoop, name: str, reuses: bool) -> None:
        self._loop = loop
        self._run = loop.run
        self.store = ModelStore(loop.run, name)
        self._late = LateSites(loop.run, reuses)
        self._attendance: Attendance | None = None  # of the latest round, if it could close early
        self._start: ModelAtNodes | None = None
        self._averaged: frozenset[int] = frozenset()  # the slots in its latest mean

    @property
    def closes_early(self) -> bool:
        """True if orders need not wait for all their nodes. A training has then only one wave."""
        return self._late.share < 1

    @property
    def reuses_updates(self) -> bool:
        """True if the updates of late nodes are added to the models of later rounds."""
        return self.closes_early and self._late.reuses

    def train(self, round: int, nodes: Sequence[int], waves: Sequence[Cohort]) -> RoundReplies:
        """Let the waves train; ``nodes`` has the node of each slot."""
        run, store = self._run, self.store
        is_one_order = len(waves) == 1 and self._late.working.busy.isdisjoint(nodes)
        fused = [store.make_ready(w.model, nodes if is_one_order else (), True) for w in waves]
        run.apply(ProgressChange(plan=with_turn(run.state.plan, round, nodes)))
        order = run.planner.next_order(run.spec, run.state, self._loop.policy)
        self._attendance, self._averaged = None, frozenset()
        trained: dict[int, TrainedReply] = {}
        silent = Silent(set(), set())
        for wave, averagers in zip(waves, fused, strict=True):
            answers = self._train_wave(order, wave, averagers, nodes)
            # These may include trainings that began in an earlier round.
            ended = run.metrics_by_round(answers.replies.values()).get(answers.last, {})
            for node, records in ended.items():
                form = answers.reports[node].report.model.form
                trained[wave.slots[node]] = TrainedReply(records, form)
            silent = silent.union(_silent(wave, answers))
        if waves:
            timely = trained.keys() - (self._attendance.stand_ins if self._attendance else ())
            averagers = tuple(n if slot in timely else VACANT for slot, n in enumerate(nodes))
            store.add_round(round, averagers, frozenset(silent.overdue))
            store.add_start(round, [wave.model for wave in waves])
        else:
            self._loop.carry_out(structs.replace(order, tasks={}), UserRecords(ConfigRecord()))
        if silent.unawaited and self.closes_early:
            self._late.announce(round, silent.unawaited)
        return RoundReplies(dict(sorted(trained.items())), silent)

    def end_training(self) -> None:
        """Tell the records that the round has its metrics; raise if the run is hopeless."""
        self._loop.check_nodes()
        self._loop.end_training()
        self._loop.check_exchange()

    def mean(self, round: int, weights: Mapping[int, float], names: Names) -> ModelAtNodes | None:
        """Return the mean of the latest round's replies with these weights, by slot.

        It is None if late nodes cannot be given a weight; see :meth:`.Attendance.completed`.
        """
        attendance, chosen = self._attendance, {slot: float(one) for slot, one in weights.items()}
        complete = attendance.completed(chosen) if attendance else chosen
        if complete is None:
            return None
        self._averaged = frozenset(complete)
        self._run.apply(NodeChange(contributions=(Contributions(weights={round: complete}),)))
        mean = ModelAtNodes(round=round, weights=complete, names=names)
        if attendance and attendance.stand_ins:
            return structs.replace(
                mean,
                stand_ins=attendance.stand_ins,
                start=self._start,
                catch_up=attendance.catch_up(complete),
            )
        return mean

    def evaluate(self, wave: Cohort) -> tuple[Evaluated, Silent]:
        """Return the evaluations of a wave's nodes, and the nodes without a reply."""
        run, store = self._run, self.store
        closing = self._late.for_evaluation()
        busy = self._late.working.busy if closing else frozenset()
        nodes = self._free_first([node for node in wave.slots if node not in busy])
        model = store.order(wave.model, nodes, False, store.make_ready(wave.model, nodes, False))
        sender = store.sender_of(wave.model, nodes)
        model = store.with_sender(model, sender)
        tasks = {node: EvaluationTask(slot=0, collect=node == sender) for node in nodes}
        order = EvaluationOrder(round=run.state.last, tasks=tasks, model=model)
        records = replace(wave.records, late=store.last.late, early_cutoff=closing)
        evaluated = evaluate_at_nodes(run, order, records)
        store.add_answers(wave.model, model, run.answers, is_evaluation=True)
        silent = _silent(wave, run.answers)
        if closing:
            self._note_working(run.answers)
            self._late.warn_of_evaluation(order.round, silent.unawaited)
        return evaluated, silent

    def end_round(self) -> None:
        """Record which updates have stood in for late nodes, and which may do so from now on."""
        attendance, self._attendance = self._attendance, None
        if attendance:
            self._run.apply(*attendance.outcome(self._averaged))

    def secure(self, ref: ModelRef) -> None:
        """Let a resumed run go on with this model."""
        self._run.apply(ModelOrderChange(current=self.store.secured(ref)))

    def serve(self, ref: ModelRef) -> None:
        """Fetch a model, and make it the result after the last round so far."""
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
        self._run.apply(ModelChange(served=served))

    def finish(self, ref: ModelRef) -> None:
        """Fetch the final model, and let the nodes save it."""
        run, roster = self._run, self._run.roster
        readmit(run)
        self.serve(ref)
        self._loop.check_exchange()
        # Only now: the peers must not take a late node for absent while its update is read.
        self._check_late()
        lacking = self._save_at_nodes(ref) | self.store.diverged(ref)
        self._check_late()  # a late site has saved only after its training has ended
        self._late.finish()
        lacking |= self._late.working.busy - roster.live
        run.apply(ModelOrderChange(without_final_model=frozenset(lacking - roster.removed)))

    def _save_at_nodes(self, ref: ModelRef) -> set[int]:
        """Let the sites that keep final models save this one; return those that lack it."""
        run, roster = self._run, self._run.roster
        keeping = {node for node, one in enumerate(roster.members) if one.join_reply.saves}
        if not (run.spec.has_final_model and keeping):
            return set()
        # Sites that are absent now get it later from any node that has taken part in this order.
        nodes = sorted(roster.live if len(roster.live) < len(roster.members) else roster.saving)
        model = self.store.order(ref, nodes, False, self.store.make_ready(ref, nodes, False))
        tasks = dict.fromkeys(nodes, EvaluationTask(slot=0, evaluate=False))
        # Copies may differ in their counters and last bits. All must save the one of the result.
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
        self.store.add_answers(ref, model, run.answers, is_evaluation=True)
        return keeping - {n for n, one in run.answers.reports.items() if not one.report.failure}

    def _check_late(self) -> None:
        run = self._run
        if late := run.carrier.messenger.late:
            late.check()
        if failures := run.roster.take_failures():
            events = absences(run.roster, failures, (), run.state.last + 1)
            run.apply(NodeChange(failures=failures), NewEvents(events))

    def _train_wave(
        self, order: SegmentOrder, wave: Cohort, averagers: tuple[int, ...], turn: Sequence[int]
    ) -> Answers:
        store, late = self.store, self._late
        closing = late.for_training(wave.slots, store.is_initial(wave.model))
        nodes = [node for node in wave.slots if node not in late.working.training]
        model = store.order(wave.model, self._free_first(nodes), True, averagers)
        places = late.take_buffers(nodes) if closing else {}
        model = structs.replace(model, update_places=places)
        if self._run.runtime.deployed and not model.is_initial:
            # Each node needs the model again, to add a late node's update to it.
            model = structs.replace(model, keepers=model.keepers.union(places))
        tasks = {node: Task(trains_slot=wave.slots[node]) for node in nodes}
        own = structs.replace(order, tasks=tasks, model=model)
        answers = self._loop.carry_out(own, replace(wave.records, early_cutoff=closing))
        store.add_answers(wave.model, model, _timely(answers))
        if closing:
            self._note_working(answers)
            self._attendance = late.attendance(order.first, turn, answers)
            late.note_left_out(self._attendance)
            self._start = store.as_start(wave.model)
        return answers

    def _free_first(self, nodes: Sequence[int]) -> list[int]:
        """Return the nodes in an order in which no busy one has to pass a model on."""
        busy = self._late.working.busy
        return sorted(nodes, key=busy.__contains__)

    def _note_working(self, answers: Answers) -> None:
        self._late.add(answers.working)
        self.store.avoid(answers.working.busy)


def _timely(answers: Answers) -> Answers:
    """Return the answers without the reports on earlier orders."""
    asked = set(answers.recipients)
    return replace(answers, reports={n: one for n, one in answers.reports.items() if n in asked})


def _silent(wave: Cohort, answers: Answers) -> Silent:
    """Return the wave's nodes without a reply. One that was not asked is at an older order."""
    silent, working = wave.slots.keys() - answers.replies.keys(), answers.working
    overdue = silent.intersection(answers.recipients) - working.late - working.busy
    return Silent(overdue, silent - overdue)
