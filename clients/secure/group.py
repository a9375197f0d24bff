"""Replaces a node's trained model and its metrics by the means of its group."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from typing import Any, NamedTuple

import msgspec
from flwr.app import ArrayRecord, RecordDict

from ...server_free.arrays.models import Model, content_digest
from ...server_free.errors import ModelError
from ...server_free.plans import VACANT
from ...server_free.secure.masks import Body, Vector
from ...server_free.secure.metrics import Reply
from ...server_free.secure.noise import NoisyBodies, noise_key
from ...server_free.secure.orders import Secure, SumReport, quorum_of
from ...server_free.secure.pooling import NO_MODEL, Bodies, Heads, Input
from ...server_free.secure.protocol import SMALLEST_GROUP, Group, Member, Opened, Skipped, Terms
from ...server_free.secure.updates import Base
from ...server_free.support.logs import RateLimitedLog, brief
from ..outcomes import EvaluationOutcome, Fault, TrainingOutcome
from ..session import Session
from ..user.user_code import UserCode
from . import site_rules
from .ledger import Ledger
from .transport import Purpose, Transport


class Pooled(NamedTuple):
    """The result of a training's sums."""

    mean: Model | None
    """None if the sum was skipped, or if this node had no model."""
    training: TrainingOutcome
    absent: tuple[int, ...] = ()
    """The slots whose models are not in the mean."""
    failed: tuple[int, ...] = ()
    """Those of them whose nodes were there, but had no model."""


class _Summed(NamedTuple):
    """The end of the sum of the updates, with the mean if this node has a model."""

    end: Opened | Skipped
    retries: int
    mean: Model | None = None


@dataclass(frozen=True, slots=True)
class SecureGroup:
    """The sums of one node during one message; ``minimum`` is the smallest group that it joins."""

    session: Session
    secure: Secure
    minimum: int
    ledger: Ledger
    message_type: str  # it selects the user's function
    log: RateLimitedLog = field(default_factory=RateLimitedLog)

    def pool_training(
        self,
        round: int,
        start: Model,
        records: RecordDict,
        trained: Model | None,
        training: TrainingOutcome,
        charge: Callable[[], None],
    ) -> Pooled:
        """Return the group's mean of a training from ``start``, which has got these ``records``.

        A node without a ``trained`` model adds zeros: it counts toward the majority, and does its
        share of the work. ``charge`` counts the privacy that a sum with shared noise costs.
        """
        options, active = self.session.run.options, self.session.plan.active(round)
        base = Base(start)
        own = Input.of_training(_reply_of(training), training.examples, options.weighted_by)
        if trained is None:
            own = NO_MODEL
        trained = trained or start
        key = _digest("train", content_digest(start))
        planned = frozenset(active) - {VACANT}
        terms = self._terms(key, round, records, planned, quorum_of(len(planned)))
        if self.secure.noise:
            bodies = partial(NoisyBodies, base, self.secure.noise)
            end, retries, mean = self._noisy_sum(round, key, terms, own, trained, bodies, charge)
        else:
            try:
                survey = base.survey(trained, own.weight)
            except ModelError as error:
                training = TrainingOutcome(training.call_s, Fault(str(error), is_invalid=True))
                own = NO_MODEL
                survey = base.survey(start, 0.0)
            end, retries, mean = self._surveyed_sum(round, key, terms, own, trained, base, survey)
        if isinstance(end, Skipped):
            return Pooled(None, _without_result(training, end, retries))

        heads = Heads(self.secure, end.group)
        pooled, report = heads.result(own, end.total.head, retries)
        if mean is None:
            return Pooled(None, replace(training, secure_sum=report))
        total_weight, with_model = heads.weight(end.total.head), heads.with_model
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
        given = Input.of_evaluation(Reply(own.metrics, own.records), run.options.weighted_by)
        key = _digest("evaluate", content_digest(run.layout.arranged(model)))
        # No majority: two results of an evaluation do no harm.
        terms = self._terms(key, round, records, frozenset(run.evaluators), SMALLEST_GROUP)

        def input_for(group: Group) -> Vector:
            return Vector(Heads(self.secure, group).head(given))

        member = self._member(terms, given, input_for)
        end = transport.run(member, lambda: self._note(key, member))
        if isinstance(end, Skipped):
            report = SumReport(retries=member.attempt, skipped=end.reason)
            return EvaluationOutcome(round, own.seconds, secure_sum=report)
        pooled, report = Heads(self.secure, end.group).result(given, end.total.head, member.attempt)
        means = pooled or Reply({}, {})
        return EvaluationOutcome(
            round, own.seconds, means.metrics, means.records, secure_sum=report
        )

    def _surveyed_sum(
        self,
        round: int,
        key: bytes,
        terms: Terms,
        own: Input,
        trained: Model,
        base: Base,
        survey: tuple[int, ...],
    ) -> _Summed:
        """Add up the bounds of the updates, and then the updates."""
        first = self._member(terms, own, lambda group: Vector(survey))
        surveyed = self._transport(round, Purpose.SURVEY).run(first, lambda: None)
        transport = self._transport(round, Purpose.UPDATE)
        if isinstance(surveyed, Skipped):
            transport.decline()
            return _Summed(surveyed, first.attempt)

        members, bounds = surveyed.group.members, surveyed.total.head
        bodies = Bodies.after_survey(base, bounds, len(members), self.session.run.options, round)

        def input_for(group: Group) -> Vector:
            body = bodies.body(self.session.link.context.node, trained, own.weight)
            return Vector(Heads(self.secure, group).head(own), body)

        label = _digest(terms.label, members, [hex(word) for word in bounds])
        second = self._member(
            replace(terms, label=label, planned=frozenset(members)), own, input_for
        )
        # If no member has changed anything, the model stays, and must not bind the next round.
        binds = bool(bodies.scale.codings)
        end = transport.run(second, lambda: self._note(key, second) if binds else None)
        retries = first.attempt + second.attempt
        if isinstance(end, Skipped) or not own.has_model:
            return _Summed(end, retries)
        return self._with_mean(end, retries, bodies.mean)

    def _noisy_sum(
        self,
        round: int,
        key: bytes,
        terms: Terms,
        own: Input,
        trained: Model,
        bodies: Callable[[int], NoisyBodies],
        charge: Callable[[], None],
    ) -> _Summed:
        """Add up clipped updates with noise; ``bodies`` takes the number of members that add it."""

        def input_for(group: Group) -> Vector:
            body = bodies(len(group.hiding)).body(trained if own.hides else None, noise_key())
            return Vector(Heads(self.secure, group).head(own), body)

        member = self._member(terms, own, input_for)
        charge_once = cache(charge)  # of all its attempts, at most one can be read

        def before_sending() -> None:
            if member.hides and member.exposed_with:
                charge_once()
            self._note(key, member)

        end = self._transport(round, Purpose.UPDATE).run(member, before_sending)
        if isinstance(end, Skipped) or not own.has_model:
            return _Summed(end, member.attempt)
        noisy = bodies(len(end.group.hiding))
        return self._with_mean(end, member.attempt, lambda total, weight: noisy.mean(total))

    def _with_mean(
        self, end: Opened, retries: int, mean_of: Callable[[Body, float], Model]
    ) -> _Summed:
        """Return a sum with its mean, or a skip if a member's false input has left it none."""
        try:
            weight = Heads(self.secure, end.group).weight(end.total.head)
            return _Summed(end, retries, mean_of(end.total.body, weight))
        except ModelError as error:
            return _Summed(Skipped(f"{error}, so a member may have sent false numbers"), retries)

    def _terms(
        self, key: bytes, round: int, records: RecordDict, planned: frozenset[int], quorum: int
    ) -> Terms:
        """Return terms that only nodes with the same model, config and order agree to.

        Otherwise an order could give all but one node a learning rate of zero.
        """
        order = self.session.run.encoded, self.message_type, round
        label = _digest(key, order, plain_contents(records))
        return Terms(label, planned, quorum, self.minimum, self.ledger.members(key))

    def _member(self, terms: Terms, own: Input, input_for: Callable[[Group], Vector]) -> Member:
        about = own.about(self.secure)
        return Member(self.session.link.context.node, terms, own.hides, about, input_for)

    def _transport(self, round: int, purpose: Purpose) -> Transport:
        session = self.session
        order = session.run.members.version
        return Transport(session.link, session.exchange.timeouts, order, round, purpose, self.log)

    def _note(self, key: bytes, member: Member) -> None:
        if member.hides:
            self.ledger.note(key, member.exposed_with or member.terms.bound_to)


def secure_group(session: Session, code: UserCode) -> SecureGroup | None:
    """Return the node's group, if the run has secure sums with masks."""
    secure = session.run.options.secure
    if secure is None or secure.in_turn:
        return None
    site_rules.check_peers(session.run, session.link.info)
    minimum = site_rules.min_group(code.ctxt.node_config)
    if minimum and not session.run.local:
        ledger = Ledger.of_site(session.peer, session.link.info, site_rules.identities(session.run))
    else:
        ledger = Ledger.of_training(session.link, session.plan.num_nodes)
    kind = code.metadata.message_type
    return SecureGroup(session, secure, minimum or SMALLEST_GROUP, ledger, kind)


def _reply_of(training: TrainingOutcome) -> Reply | None:
    return None if training.metrics is None else Reply(training.metrics, training.records)


def _without_result(training: TrainingOutcome, end: Skipped, retries: int) -> TrainingOutcome:
    """Return the outcome of a training whose sum was skipped: nothing of it may leave the node."""
    report = SumReport(retries=retries, skipped=brief(end.reason, 500))
    return TrainingOutcome(call_s=training.call_s, fault=training.fault, secure_sum=report)


def plain_contents(records: RecordDict) -> list[Any]:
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
