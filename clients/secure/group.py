"""Replaces a node's trained model and its metrics by the means of its group."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import msgspec
from flwr.app import ArrayRecord, RecordDict

from ...server_free.arrays.models import Model, content_digest
from ...server_free.arrays.weighting import is_examples
from ...server_free.errors import ModelError
from ...server_free.plans import VACANT
from ...server_free.secure.masks import Vector
from ...server_free.secure.metrics import Layout, MetricSum, Reply
from ...server_free.secure.orders import MOST_WITHHELD, Secure, SumReport, quorum_of
from ...server_free.secure.protocol import SMALLEST_GROUP, Group, Member, Opened, Skipped, Terms
from ...server_free.secure.updates import Base
from ...server_free.support.logs import RateLimitedLog, brief
from ..outcomes import EvaluationOutcome, Fault, TrainingOutcome
from ..session import Session
from .ledger import Ledger
from .transport import Purpose, Transport


class _About(msgspec.Struct, frozen=True, array_like=True):
    """A member's public statement."""

    has_model: bool = False
    layout: Layout = Layout()


class Pooled(NamedTuple):
    """The result of a training's sums."""

    mean: Model | None
    """None if the sum was skipped, or if this node had no model."""
    training: TrainingOutcome
    absent: tuple[int, ...] = ()
    """The slots whose models are not in the mean."""
    failed: tuple[int, ...] = ()
    """Those of them whose nodes were there, but had no model."""


class _Input(NamedTuple):
    """A node's own numbers."""

    weight: float
    reply: Reply | None
    has_model: bool = True

    @property
    def hides(self) -> bool:
        """True if others cannot guess them."""
        return self.weight > 0 and self.reply is not None


@dataclass(frozen=True, slots=True)
class SecureGroup:
    """The sums of one node during one message; ``minimum`` is the smallest group that it joins."""

    session: Session
    secure: Secure
    minimum: int
    ledger: Ledger
    log: RateLimitedLog = field(default_factory=RateLimitedLog)

    def pool_training(
        self,
        round: int,
        start: Model,
        records: RecordDict,
        trained: Model | None,
        training: TrainingOutcome,
    ) -> Pooled:
        """Return the group's mean of a training from ``start``, which has got these ``records``.

        A node without a ``trained`` model adds zeros: it counts toward the majority, and does its
        share of the work.
        """
        options, active = self.session.run.options, self.session.plan.active(round)
        base, reply = Base(start), _reply_of(training)
        weight = training.examples if options.weighted_by else 1.0
        own = _Input(weight, reply) if trained is not None else _Input(0.0, None, has_model=False)
        trained = trained or start
        try:
            survey = base.survey(trained, own.weight)
        except ModelError as error:
            training = TrainingOutcome(training.call_s, Fault(str(error), is_invalid=True))
            own = _Input(0.0, None, has_model=False)
            survey = base.survey(start, 0.0)

        key = _digest("train", content_digest(start))
        planned = frozenset(active) - {VACANT}
        terms = self._terms(key, round, records, planned, quorum_of(len(planned)))
        first = self._member(terms, own, lambda group: Vector(survey))
        surveyed = self._transport(round, Purpose.SURVEY).run(first, lambda: None)
        transport = self._transport(round, Purpose.UPDATE)
        if isinstance(surveyed, Skipped):
            transport.decline()
            return Pooled(None, _without_result(training, surveyed, first.attempt))

        members, bounds = surveyed.group.members, surveyed.total.head
        scale = base.scale(bounds, len(members), self.secure.update_bits, options.roles)
        dither = options.seed, round, self.session.link.context.node

        def input_for(group: Group) -> Vector:
            head = self._metrics(group).words(own.reply, own.weight, own.hides)
            return Vector(head, base.body(trained, own.weight, scale, dither))

        label = _digest(terms.label, members, [hex(word) for word in bounds])
        second = self._member(
            replace(terms, label=label, planned=frozenset(members)), own, input_for
        )
        # If no member has changed anything, the model stays, and must not bind the next round.
        end = transport.run(second, lambda: self._note(key, second) if scale.codings else None)
        retries = first.attempt + second.attempt
        if isinstance(end, Skipped):
            return Pooled(None, _without_result(training, end, retries))

        pooled, report = self._pooled(own, end, retries)
        if not own.has_model:
            return Pooled(None, replace(training, secure_sum=report))
        total_weight = self._metrics(end.group).weight(end.total.head)
        mean = base.mean(end.total.body, total_weight, scale)
        with_model = {node for node in end.group.members if _about(end.group, node).has_model}
        training = replace(
            training,
            metrics=pooled and pooled.metrics,
            records=pooled.records if pooled else {},
            examples=total_weight / len(with_model),
            checksums=options.roles.watched_checksums(mean) if training.checksums else {},
            secure_sum=report,
        )
        absent = [slot for slot, node in enumerate(active) if node in planned - with_model]
        failed = [slot for slot in absent if active[slot] in end.group.members]
        return Pooled(mean, training, tuple(absent), tuple(failed))

    def pool_evaluation(
        self, round: int, model: Model | None, records: RecordDict, own: EvaluationOutcome | None
    ) -> EvaluationOutcome | None:
        """Return an evaluation of ``model`` with the group's metrics, or with none."""
        if self.secure.site_metrics:
            return own
        run, transport = self.session.run, self._transport(round, Purpose.EVALUATION)
        if model is None or own is None or own.fault:
            transport.decline()
            return own
        count = own.metrics.get(run.options.weighted_by)
        weight = float(count or 0) if is_examples(count) else 1.0
        given = _Input(weight, Reply(own.metrics, own.records))
        key = _digest("evaluate", content_digest(run.layout.arranged(model)))
        # No majority: two results of an evaluation do no harm.
        terms = self._terms(key, round, records, frozenset(run.evaluators), SMALLEST_GROUP)

        def input_for(group: Group) -> Vector:
            return Vector(self._metrics(group).words(given.reply, given.weight, given.hides))

        member = self._member(terms, given, input_for)
        end = transport.run(member, lambda: self._note(key, member))
        if isinstance(end, Skipped):
            report = SumReport(retries=member.attempt, skipped=end.reason)
            return EvaluationOutcome(round, own.seconds, secure_sum=report)
        pooled, report = self._pooled(given, end, member.attempt)
        means = pooled or Reply({}, {})
        return EvaluationOutcome(
            round, own.seconds, means.metrics, means.records, secure_sum=report
        )

    def _terms(
        self, key: bytes, round: int, records: RecordDict, planned: frozenset[int], quorum: int
    ) -> Terms:
        """Return terms that only nodes with the same model, config and options agree to.

        Otherwise an order could give all but one node a learning rate of zero.
        """
        run = self.session.run
        order = run.training, run.run_no, run.members.version, round, sorted(planned)
        options = self.secure, run.options.weighted_by, run.options.seed
        label = _digest(key, order, options, _contents(records))
        return Terms(label, planned, quorum, self.minimum, self.ledger.members(key))

    def _member(self, terms: Terms, own: _Input, input_for: Callable[[Group], Vector]) -> Member:
        is_summed = own.reply is not None and own.hides and not self.secure.site_metrics
        layout = Layout.of(own.reply) if own.reply and is_summed else Layout()
        about = msgspec.msgpack.encode(_About(own.has_model, layout))
        return Member(self.session.link.context.node, terms, own.hides, about, input_for)

    def _transport(self, round: int, purpose: Purpose) -> Transport:
        session = self.session
        order = session.run.members.version
        return Transport(session.link, session.exchange.timeouts, order, round, purpose, self.log)

    def _note(self, key: bytes, member: Member) -> None:
        if member.hides:
            self.ledger.note(key, member.exposed_with or member.terms.bound_to)

    def _metrics(self, group: Group) -> MetricSum:
        layouts = [_about(group, node).layout for node in sorted(group.hiding)]
        return MetricSum(self.secure.count_key, Layout.common(layouts))

    def _pooled(self, own: _Input, end: Opened, retries: int) -> tuple[Reply | None, SumReport]:
        """Return the node's reply after a sum, and its report."""
        report = SumReport(members=tuple(sorted(end.group.hiding)), retries=retries)
        if own.reply is None or self.secure.site_metrics:
            return own.reply, report
        metrics = self._metrics(end.group)
        withheld = metrics.withheld(own.reply)[:MOST_WITHHELD] if own.hides else []
        report = msgspec.structs.replace(report, withheld=tuple(map(brief, withheld)))
        return metrics.reply(end.total.head), report


def secure_group(session: Session, minimum: int = SMALLEST_GROUP) -> SecureGroup | None:
    """Return the node's group, if the run has secure sums with masks."""
    secure = session.run.options.secure
    if secure is None or secure.in_turn:
        return None
    return SecureGroup(session, secure, minimum, Ledger(session.link))


def _reply_of(training: TrainingOutcome) -> Reply | None:
    return None if training.metrics is None else Reply(training.metrics, training.records)


def _without_result(training: TrainingOutcome, end: Skipped, retries: int) -> TrainingOutcome:
    """Return the outcome of a training whose sum was skipped: nothing of it may leave the node."""
    report = SumReport(retries=retries, skipped=brief(end.reason, 500))
    return TrainingOutcome(call_s=training.call_s, fault=training.fault, secure_sum=report)


def _about(group: Group, node: int) -> _About:
    """Return a member's statement; all members read an invalid one as an empty one."""
    try:
        return msgspec.msgpack.decode(group.about[node], type=_About)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return _About(has_model=True)


def _contents(records: RecordDict) -> list[Any]:
    """Return the records for a function of the user as plain values, in a fixed order."""
    contents = []
    for key, record in sorted(records.items()):
        values: Mapping[str, Any] = record
        if isinstance(record, ArrayRecord):
            values = {name: hashlib.sha256(array.data).digest() for name, array in record.items()}
        contents.append(ascii((key, sorted(values.items()))))
    return contents


def _digest(*values: Any) -> bytes:
    return hashlib.sha256(msgspec.msgpack.encode(values)).digest()
