"""A node's part in simulated secure aggregation, if the clients run one after another.

The node cannot wait for the others. So it publishes its own model, from which
:class:`.UnmaskedMean` computes the mean, and reports its own metrics, which the ServerApp replaces
by the group's.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, replace

from flwr.app import RecordDict
from msgspec import structs

from flwr_gossip.addons.secure.metrics import Reply
from flwr_gossip.addons.secure.pooling import Input
from flwr_gossip.addons.secure.updates import StartModel
from flwr_gossip.clients.outcomes import EvaluationOutcome, Fault, TrainingOutcome
from flwr_gossip.clients.seams import Pooled
from flwr_gossip.clients.session import Session
from flwr_gossip.server_free.arrays.models import Model, content_digest
from flwr_gossip.server_free.errors import ModelError
from flwr_gossip.server_free.sections.secure_sums import Secure, SumReport, Unsummed

from .group import plain_contents, training_input


@dataclass(frozen=True, slots=True)
class InTurnGroup:
    """Replaces :class:`.SecureGroup`, and leaves the sums to the readers and the ServerApp."""

    session: Session
    secure: Secure

    def pool_training(
        self,
        round: int,
        start: Model,
        records: RecordDict,
        trained: Model | None,
        training: TrainingOutcome,
        charge: Callable[[], None],
    ) -> Pooled:
        """Return the node's own model, and its outcome with what the ServerApp needs to know.

        Shared noise is counted at once, since the node does not learn if its sum is skipped.
        """
        options, base = self.session.run.options, StartModel(start)
        local_input = training_input(base, trained, training, options.weighted_by, self.secure)
        unsummed = Unsummed(content_digest(start), _config_of(records))
        if trained is not None and not self.secure.noise:
            try:
                base.survey(trained, local_input.weight, self.secure.update_bits, options.roles)
            except ModelError as error:
                training = TrainingOutcome(training.call_s, Fault(str(error), is_invalid=True))
                trained = None
        if trained is not None:
            weight, is_unchanged = local_input.weight, local_input.is_unchanged
            binds = bool(self.secure.noise) or (weight > 0 and not is_unchanged)
            unsummed = Unsummed(unsummed.model, unsummed.config, weight, binds, is_unchanged)
            if self.secure.noise and training.metrics is not None:
                charge()
        return Pooled(trained, structs.replace(training, secure_sum=SumReport(unsummed=unsummed)))

    def pool_evaluation(
        self,
        round: int,
        model: Model | None,
        records: RecordDict,
        evaluation: EvaluationOutcome | None,
    ) -> EvaluationOutcome | None:
        """Return the node's own evaluation of ``model``, with what the ServerApp needs to know."""
        if self.secure.site_metrics or model is None or evaluation is None or evaluation.fault:
            return evaluation
        run = self.session.run
        local_input = Input.of_evaluation(
            Reply(evaluation.metrics, evaluation.records), self.secure
        )
        digest = content_digest(run.layout.arranged(model))
        unsummed = Unsummed(digest, _config_of(records), local_input.weight, binds=True)
        return replace(evaluation, secure_sum=SumReport(unsummed=unsummed))


def _config_of(records: RecordDict) -> str:
    return hashlib.sha256(ascii(plain_contents(records)).encode()).hexdigest()
