"""The middle of a round: from the mixed model z to the half-step model h = train(z)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from msgspec import Struct, structs

from flwr_gossip.server_free.algorithms import State
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.messages import (
    HAS_FAILED,
    MIXER_FAILED,
    OTHER_SHAPES,
    SITS_OUT,
    Findings,
)
from flwr_gossip.server_free.peers.types import SegmentEnded
from flwr_gossip.server_free.sections.secure_sums import SUM_SKIPPED

from .exchange import HalfStep, Mixed
from .instructions import Instructions
from .local_arrays import keep_local, with_local
from .local_training import LocalTrainer, Start, TrainedModel, half_step
from .outcomes import EvaluationOutcome, Progress, RoundFailed, RoundOutcome, TrainingOutcome
from .seams import Addition, Group
from .session import Session
from .user.first_reply import NO_START, awaits_shapes, is_placeholder
from .user.records import join, split
from .user.user_code import UserCode
from .user.user_errors import mixer_fault


class Participant(Struct, frozen=True):
    """A node that takes part in rounds: its connections, the user's code, and its trainer."""

    session: Session
    code: UserCode
    trainer: LocalTrainer
    group: Group | None = None
    additions: Sequence[Addition] = ()


class Observation(Struct, frozen=True):
    """The sketch and the evaluation of the mixed model of ``round``, as far as they are wanted."""

    round: int = 0
    sketches: Mapping[int, bytes] = {}
    evaluation: EvaluationOutcome | None = None
    postponed: Model | None = None  # the model, if it is evaluated after the publication
    findings: Findings = frozenset()

    @property
    def seconds(self) -> float:
        """The time of the evaluation, unless it was postponed."""
        return self.evaluation.seconds if self.evaluation else 0.0


class NoModel(NamedTuple):
    """The reason why a slot publishes no model, and the state from which it continues."""

    reason: str
    unchanged: Model


class LocalStep(Struct, frozen=True):
    """All that the middle of a round yields besides the model to publish."""

    training: TrainingOutcome = TrainingOutcome()
    observation: Observation = Observation()
    findings: Findings = frozenset()


@contextmanager
def still_reporting(step: LocalStep, round: int, before: Progress) -> Iterator[None]:
    """Turn an error into ``RoundFailed``, so that the report has the ``step`` that came before it.

    Its observation belongs to the previous round, which this node has completed. Of its training,
    only a failure counts: a model that was not published must reveal nothing.
    """
    try:
        yield
    except SegmentEnded:
        raise
    except Exception as error:
        outcome = RoundOutcome(
            round=round,
            progress=before,
            training=step.training if step.training.fault else TrainingOutcome(),
            seconds=0.0,
            published=None,
            sketches=step.observation.sketches,
            evaluation=step.observation.evaluation,
            clipped=(),
            stale=(),
            findings=step.observation.findings,
        )
        raise RoundFailed(error, outcome) from error


def train_mixed(
    node: Participant, told: Instructions, slot: int, round: int, mixed: Mixed, before: Progress
) -> tuple[HalfStep | NoModel, LocalStep]:
    """Observe the model that was mixed for ``round``, and train it; this empties ``mixed.model``.

    A node that does not train publishes its start if the algorithm needs that, or for want of
    examples or of a privacy budget, or during a pause. That leaves no gap in the topology, so the
    others count alike and need not wait.
    """
    session = node.session
    if told.request.first == 1 and awaits_shapes(session.exchange, mixed, before):
        return NoModel(OTHER_SHAPES, mixed.model), LocalStep(TrainingOutcome(awaits_shapes=True))
    start, kept, observation = _start_of(node, told, slot, round, mixed, before.layout)
    if (
        told.request.train.all_sit_out
        and session.plan._averages(round)
        and not start.is_placeholder
    ):
        # The model keeps its weight in the mean, and momentum must not move it.
        model, state = split(start.unchanged, session.plan.algorithm.own)
        h = HalfStep(model, join({}, state), mixed.metadata.examples or 0.0, is_trained=False)
        return h, LocalStep(observation=observation)
    # If no neighbour trains either, a pause helps nobody, and all might pause at once.
    others_train = bool(mixed.received_metadata.trained_by - {told.request.node})
    pauses = before.backoff.pauses_in(start.round)
    with still_reporting(LocalStep(observation=observation), start.round, before):
        if pauses and others_train:
            trained, training = None, TrainingOutcome()
        elif mixed.error:
            trained, training = None, TrainingOutcome(fault=mixer_fault(mixed.error, session.run))
        else:
            trained, training = node.trainer.train(told, start)
        reason = _why_no_model(told, start, training)
        if node.group:
            own = None if reason else (trained or start.untrained()).model
            charge = node.trainer.budget.charge_sum
            pooled = node.group.pool_training(
                start.round, start.model, told.records, own, training, charge
            )
            del own, trained  # from here on, nothing is left of this node's own model
            training = pooled.training
            if pooled.mean is None:
                reason = _why_no_model(told, start, training)
                return NoModel(reason, start.unchanged), LocalStep(training, observation)
            mean = TrainedModel(pooled.mean, {}, {})
            h, findings = half_step(session.algorithm, mean, kept, training)
            h = structs.replace(h, absent=pooled.absent, failed=pooled.failed)
            return h, LocalStep(training, observation, findings)
        # Neighbours that pause together may try in every round, which must not leave a lasting gap.
        # With weights by examples, an untrained model would close none.
        closes_gap = pauses and mixed.is_average and not session.run.options.weighted_by
        leaves_gap = reason and not (session.plan._passes_on or (training.fault and closes_gap))
        if leaves_gap or (trained is None and session.plan.mixer and session.plan.mixer.shares):
            reason = reason or "it pauses after repeated failures"  # and so has no metrics to share
            return NoModel(reason, start.unchanged), LocalStep(training, observation)
        trained = trained or start.untrained()
        del start  # the algorithm needs the memory
        h, findings = half_step(session.algorithm, trained, kept, training)
    if mixed.is_average:
        keep_local(h, node.code, mixed.next_round)
    h = structs.replace(h, metrics=training.shared, local={})
    return h, LocalStep(training, observation, findings)


def _start_of(
    node: Participant, told: Instructions, slot: int, round: int, mixed: Mixed, layout: ArrayLayout
) -> tuple[Start, Any, Observation]:
    """Return the start that the algorithm makes of a mixed model, and what it keeps meanwhile."""
    session = node.session
    stands_in = is_placeholder(session.exchange, mixed, layout)
    unchanged = {} if session.plan._passes_on else dict(mixed.model)
    state, beside = session.take_state(mixed)
    observation = observe(session, node.code, told, round - 1, state, layout)
    if (masses := session.plan.masses(mixed.next_round)) is not None:
        state = replace(state, mass=float(masses[slot]))
    if mixed.is_average:  # the way back to an older model is no progress
        state = with_local(state, node.code, mixed.next_round)
    model, kept, findings = session.algorithm.before_training(state)
    # A dict of its own, since the algorithm may have kept the same object.
    start = Start(mixed.next_round, layout, dict(model), beside, unchanged, stands_in)
    return start, kept, structs.replace(observation, findings=observation.findings | findings)


def _why_no_model(told: Instructions, start: Start, training: TrainingOutcome) -> str:
    """Return a fixed text, since other sites get it. The ServerApp has the node's own report."""
    if training.shapes:
        return OTHER_SHAPES
    if training.fault:
        is_mixers = training.fault.reason.startswith(MIXER_FAILED)
        return MIXER_FAILED if is_mixers else HAS_FAILED
    if told.request.train.sits_out:
        return SITS_OUT
    if training.secure_sum and training.secure_sum.skipped:
        return f"{SUM_SKIPPED}: {training.secure_sum.skipped}"
    if start.is_placeholder and training.metrics is None:
        return NO_START
    return ""


def observe(
    session: Session,
    code: UserCode,
    told: Instructions,
    round: int,
    state: State,
    layout: ArrayLayout,
) -> Observation:
    """Sketch and evaluate the mixed model of ``round``, if the ServerApp asks for it.

    A node that is idle in the next round evaluates after its publication, so that nobody waits.
    """
    request = told.request
    is_sketched = round in request.train.sketch_after
    will_idle = round in request.train.evaluate_idle
    # The training replaces private layers, so their evaluation cannot be put off.
    is_due = round in request.train.evaluate_after or (will_idle and code.private is not None)
    if not (is_sketched or will_idle or is_due):
        return Observation()
    model, findings = session.algorithm.model(state)
    sketches = {round: session.sketch(model)} if is_sketched else {}
    if is_due:
        evaluation = code.evaluation(round, told.evaluate_config, model, layout, {})
        return Observation(round, sketches, evaluation, findings=findings)
    return Observation(round, sketches, postponed=model if will_idle else None, findings=findings)


def evaluation_of(
    observation: Observation, code: UserCode, told: Instructions, layout: ArrayLayout
) -> EvaluationOutcome | None:
    """Return the evaluation of the observed model; it is made now if it was postponed."""
    if observation.postponed is None:
        return observation.evaluation
    round, model = observation.round, observation.postponed
    return code.evaluation(round, told.evaluate_config, model, layout, {})
