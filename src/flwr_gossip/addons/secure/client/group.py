"""Replaces a node's trained model and metrics by its group's means, using secure aggregation.

The client calls this after a training or an evaluation, before it publishes or reports anything.
The *ledger* records earlier sums, so that two sums from one model cannot reveal an update by their
difference.

A first sum, the *survey*, finds the quantization range; with *shared noise* (differential privacy),
clipping fixes it instead. A sum's *head* has the weights and metrics. An input *hides* others if it
is real, unlike a failed training's zeros.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from flwr.app import ArrayRecord, RecordDict
from msgspec import structs

from flwr_gossip.addons.secure.metrics import Reply
from flwr_gossip.addons.secure.pooling import NO_MODEL, Heads, Input
from flwr_gossip.addons.secure.protocol import Skipped, SumParams
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.clients.outcomes import EvaluationOutcome, Fault, TrainingOutcome
from flwr_gossip.clients.seams import Pooled
from flwr_gossip.clients.session import Session
from flwr_gossip.clients.user.user_code import UserCode
from flwr_gossip.server_free.arrays.models import Model, content_digest
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.plans import VACANT
from flwr_gossip.server_free.schedules import SMALLEST_GROUP
from flwr_gossip.server_free.sections.secure_sums import Secure, SumReport
from flwr_gossip.server_free.support.logs import RateLimitedLog, sanitize

from . import site_rules
from .ledger import Ledger
from .sums import NodeSums, digest, transport_of
from .transport import Purpose

_ROUND = re.compile(
    r"((server|curr?|current|global|fl)[-_ ]?)?(round|rnd)([-_ ]?(no|num|number|id|idx|index))?",
    re.I,
)
"""The usual keys of the round's number in a config. Under any other, it binds like a setting."""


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
        """Return the group's mean of a training from ``start``, which received these ``records``.

        A node without a ``trained`` model adds zeros, and does its share of the work. ``charge``
        counts the privacy that a sum with shared noise costs.
        """
        options, active = self.session.run.options, self.session.plan.active(round)
        base = StartModel(start)
        local_input = training_input(base, trained, training, options.weighted_by, self.secure)
        trained = trained or start
        survey: tuple[int, ...] = ()
        if not self.secure.noise:
            try:
                survey = base.survey(
                    trained, local_input.weight, self.secure.update_bits, options.roles
                )
            except ModelError as error:
                training = TrainingOutcome(training.call_s, Fault(str(error), is_invalid=True))
                local_input = NO_MODEL
                survey = base.survey(start, 0.0, self.secure.update_bits, options.roles)

        key = digest("train", content_digest(start))
        planned = frozenset(active) - {VACANT}
        sums = self._sums(key, round, records, local_input, SumParams.of_training(planned))
        if self.secure.noise:
            summed = sums.add_noisy_updates(base, trained, self.secure.noise, charge)
        else:
            summed = sums.add_updates(base, trained, survey)
        outcome, retries, mean = summed
        if isinstance(outcome, Skipped):
            self._log_skip(f"round {round}", outcome)
            return Pooled(None, without_result(training, outcome, retries))

        heads = Heads(self.secure, outcome.group)
        pooled, report = heads.result(self._node, local_input, outcome.total.head, retries)
        if mean is None:
            return Pooled(None, structs.replace(training, secure_sum=report))
        total_weight, with_model = heads.weight(outcome.total.head), heads.with_model
        training = structs.replace(
            training,
            metrics=pooled and pooled.metrics,
            records=pooled.records if pooled else {},
            examples=total_weight / len(with_model),
            secure_sum=report,
        )
        absent = [slot for slot, node in enumerate(active) if node in planned - with_model]
        failed = [slot for slot in absent if active[slot] in outcome.group.members]
        return Pooled(mean, training, tuple(absent), tuple(failed))

    def pool_evaluation(
        self,
        round: int,
        model: Model | None,
        records: RecordDict,
        evaluation: EvaluationOutcome | None,
    ) -> EvaluationOutcome | None:
        """Return an evaluation of ``model`` with the group's metrics, or with none."""
        if self.secure.site_metrics:
            return evaluation
        if model is None or evaluation is None or evaluation.fault:
            transport_of(self.session, round, Purpose.EVALUATION).decline(frozenset())
            return evaluation
        run = self.session.run
        local_input = Input.of_evaluation(
            Reply(evaluation.metrics, evaluation.records), self.secure
        )
        key = digest("evaluate", content_digest(run.layout.arranged(model)))
        params = SumParams.of_evaluation(frozenset(run.evaluators))
        outcome, retries, *_ = self._sums(key, round, records, local_input, params).add_metrics()
        if isinstance(outcome, Skipped):
            self._log_skip(f"the evaluation after round {round}", outcome)
            report = SumReport(
                retries=retries, skipped=outcome.reason, is_refusal=outcome.is_refusal
            )
            return EvaluationOutcome(round, evaluation.seconds, secure_sum=report)
        heads = Heads(self.secure, outcome.group)
        pooled, report = heads.result(self._node, local_input, outcome.total.head, retries)
        means = pooled or Reply({}, {})
        return EvaluationOutcome(
            round, evaluation.seconds, means.metrics, means.records, secure_sum=report
        )

    @property
    def _node(self) -> int:
        return self.session.peer_client.context.node

    def _log_skip(self, subject: str, skipped: Skipped) -> None:
        reason = sanitize(skipped.reason, 500)
        self.log.warning(f"gossip: this node has skipped the secure sum of {subject}: {reason}.")

    def _sums(
        self,
        key: bytes,
        round: int,
        records: RecordDict,
        local_input: Input,
        shared_params: SumParams,
    ) -> NodeSums:
        """Return sums that only nodes with the same model, config and order can join.

        Otherwise an order could give all but one node a learning rate of zero.
        """
        order = self.session.run.encoded, self.message_type, round
        label = digest(key, order, ascii((sorted(records), plain_contents(records))))
        conditions = self._conditions(records, local_input) if local_input.hides else b""
        bound_to = self.ledger.bound_to(key, conditions)
        params = replace(shared_params, label=label, minimum=self.minimum, bound_to=bound_to)
        return NodeSums(
            self.session, self.secure, round, params, local_input, self.ledger, key, conditions
        )

    def _conditions(self, records: RecordDict, local_input: Input) -> bytes:
        """Return a digest of all but the model by which an order can change this node's input.

        Ledgers store it, so later releases must compute the same. It lacks the round's number,
        since the round after a lost sum begins from the same model.
        """
        config = [entry for entry in plain_contents(records) if not _ROUND.fullmatch(entry[1])]
        noise = self.secure.noise
        clipping = noise and (noise.clipping_norm, noise.unchanged)
        weights = float(local_input.weight), local_input.metric_weight, self.secure.count_key
        return digest(ascii(config), self.message_type, clipping, weights)


def secure_group(session: Session, code: UserCode, secure: Secure) -> SecureGroup:
    """Return the node's group in a run whose secure sums have masks."""
    site_rules.check_peers(session.run, session.peer_client.info)
    minimum = site_rules.min_group(code.ctxt.node_config)
    if minimum and not session.run.local:
        # With other weights, the same sites are another group: two such sums would show one's size.
        weighting = session.run.options.weighted_by
        names = [f"{identity} {weighting}" for identity in site_rules.identities(session.run)]
        ledger = Ledger.of_site(session.peer, session.peer_client.info, names)
    else:
        ledger = Ledger.of_training(session.peer_client, session.plan.num_nodes)
    kind = code.metadata.message_type
    return SecureGroup(session, secure, minimum or SMALLEST_GROUP, ledger, kind)


def training_input(
    base: StartModel,
    trained: Model | None,
    training: TrainingOutcome,
    weighted_by: str,
    secure: Secure,
) -> Input:
    """Return a node's input to the sums of a training."""
    if trained is None:
        return NO_MODEL
    reply = None if training.metrics is None else Reply(training.metrics, training.records)
    return Input.of_training(reply, training.examples, weighted_by, secure, base.equals(trained))


def without_result(training: TrainingOutcome, skipped: Skipped, retries: int) -> TrainingOutcome:
    """Return the outcome of a training whose sum was skipped: nothing of it may leave the node."""
    report = SumReport(
        retries=retries, skipped=sanitize(skipped.reason, 500), is_refusal=skipped.is_refusal
    )
    return TrainingOutcome(training.call_s, training.fault, secure_sum=report, wider=training.wider)


def plain_contents(records: RecordDict) -> list[tuple[str, str, str]]:
    """Return record, name and value of all that a function of the user gets, in a fixed order."""
    contents = []
    for key, record in sorted(records.items()):
        values: Mapping[str, Any] = record
        if isinstance(record, ArrayRecord):
            values = {name: hashlib.sha256(array.data).digest() for name, array in record.items()}
        contents += [(key, name, ascii(value)) for name, value in sorted(values.items())]
    return contents
