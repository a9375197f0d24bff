"""The middle of a client's round: from the mixed model z to the half-step model h = train(z).

The node evaluates or sketches z if asked, and runs the local update between the algorithm's hooks.
With secure sums, its group's mean replaces the trained model.

From *count-sketches*, the ServerApp estimates distances between models. *Findings* note what has
happened to an array, such as a skipped step or rounding. If the run has adopted other shapes than
those of the initial arrays, *placeholder* zeros stand in for these.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ArrayRecord
from msgspec import Struct, structs

from flwr_gossip.server_free.algorithms import State, Tensors
from flwr_gossip.server_free.arrays.layouts import ArrayLayout
from flwr_gossip.server_free.arrays.models import Model
from flwr_gossip.server_free.flower_internals import from_record, to_record
from flwr_gossip.server_free.messages import (
    HAS_FAILED,
    MIXER_FAILED,
    OTHER_FORM,
    RECORD,
    SITS_OUT,
    Findings,
)
from flwr_gossip.server_free.sections.secure_sums import NOTHING_TO_ADD, SUM_SKIPPED

from .exchange import HalfStep, Mixed
from .instructions import Instructions
from .local_training import LocalTrainer, Start, TrainedModel, half_step
from .outcomes import EvaluationOutcome, Progress, RoundFailed, RoundOutcome, TrainingOutcome
from .seams import TrainingGroup
from .session import Session
from .user.kept_calls import NO_START, awaits_form, is_placeholder
from .user.records import join, record_of, split, state_key
from .user.user_code import UserCode
from .user.user_errors import mixer_fault

_LOCAL_ROUND = "round"


class Participant(Struct, frozen=True):
    """A node that takes part in rounds: its connections, the user's code, and its trainer."""

    session: Session
    code: UserCode
    trainer: LocalTrainer
    group: TrainingGroup | None = None


class Observation(Struct, frozen=True):
    """The count-sketch and the evaluation of the mixed model of ``round``, if requested."""

    round: int = 0
    sketches: Mapping[int, bytes] = {}
    evaluation: EvaluationOutcome | None = None
    postponed: Model | None = None  # the model, if it is evaluated after the publication
    findings: Findings = frozenset()


class NoModel(NamedTuple):
    """The reason why a slot publishes no model, and the state from which it continues."""

    reason: str
    unchanged: Model


class LocalStep(Struct, frozen=True):
    """The results of a local update, apart from the model to publish."""

    training: TrainingOutcome = TrainingOutcome()
    observation: Observation = Observation()
    findings: Findings = frozenset()
    sum_s: float = 0.0  # the time in a masked sum, which includes the wait for the slowest node

    @property
    def other_s(self) -> float:
        """The time that does not belong to the local update."""
        evaluation = self.observation.evaluation  # None if it was postponed
        return (evaluation.seconds if evaluation else 0.0) + self.sum_s


@contextmanager
def still_reporting(step: LocalStep, round: int, progress: Progress) -> Iterator[None]:
    """Wrap an error in ``RoundFailed``, so that the report still includes ``step``.

    The step's observation belongs to the previous round, which this node has completed. Of its
    training, only a failure is reported: an unpublished model must reveal nothing.
    """
    try:
        yield
    except Exception as error:
        outcome = RoundOutcome(
            round=round,
            progress=progress,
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
    node: Participant,
    instructions: Instructions,
    slot: int,
    round: int,
    mixed: Mixed,
    progress: Progress,
) -> tuple[HalfStep | NoModel, LocalStep]:
    """Observe the model that was mixed for ``round``, and train it; this empties ``mixed.model``.

    A node that does not train publishes its start model if the algorithm needs that, if it has no
    examples or privacy budget, or during a backoff pause after repeated failures. That leaves no
    gap in the topology, so the other nodes keep an equal influence on the mean, and need not wait.
    """
    session = node.session
    if round > instructions.request.first and awaits_form(mixed, progress):
        waiting = TrainingOutcome(awaits_form=True)
        if node.group:  # the others must not wait for this node
            charge = node.trainer.budget.charge_sum
            node.group.pool_training(
                round, mixed.model, instructions.records, None, waiting, charge
            )
        return NoModel(OTHER_FORM, mixed.model), LocalStep(waiting)
    start, saved_state, observation = _start_of(
        node, instructions, slot, round, mixed, progress.layout
    )
    if (
        instructions.request.train.all_sit_out
        and session.plan._averages(round)
        and not start.is_placeholder
    ):
        # The model keeps its weight in the mean, and momentum must not move it.
        model, state = split(start.unchanged, session.plan.algorithm.own)
        h = HalfStep(model, join({}, state), mixed.metadata.examples or 0.0, is_trained=False)
        return h, LocalStep(observation=observation)
    # If no neighbour trains either, a pause helps nobody, and all might pause at once.
    others_train = bool(mixed.received_metadata.trained_by - {instructions.request.node})
    pauses = progress.backoff.pauses_in(start.round)
    with still_reporting(LocalStep(observation=observation), start.round, progress):
        if pauses and others_train:
            trained, training = None, TrainingOutcome()
        elif mixed.error:
            trained, training = None, TrainingOutcome(fault=mixer_fault(mixed.error, session.run))
        else:
            trained, training = node.trainer.train(instructions, start)
        reason = _why_no_model(instructions, start, training)
        if node.group:
            local_model = None if reason else (trained or start.untrained()).model
            charge, trained_at = node.trainer.budget.charge_sum, time.monotonic()
            pooled = node.group.pool_training(
                start.round, start.model, instructions.records, local_model, training, charge
            )
            del local_model, trained  # from here on, nothing is left of this node's own model
            training = pooled.training
            step = LocalStep(training, observation, sum_s=time.monotonic() - trained_at)
            if pooled.mean is None:
                unsummed = OTHER_FORM if training.rounded else NOTHING_TO_ADD
                reason = _why_no_model(instructions, start, training) or unsummed
                return NoModel(reason, start.unchanged), step
            mean = TrainedModel(pooled.mean, {}, {})
            h, findings = half_step(session.algorithm, mean, saved_state, training)
            h = structs.replace(h, absent=pooled.absent, failed=pooled.failed)
            return h, structs.replace(step, findings=findings)
        # If its neighbours pause too, a node retries in every round, and its failures must not
        # leave a lasting gap. If models are weighted by examples, an untrained model closes none.
        closes_gap = pauses and mixed.is_average and not session.run.options.weighted_by
        # With `_passes_on`, a gap would bias the algorithm's corrections.
        leaves_gap = reason and not (session.plan._passes_on or (training.fault and closes_gap))
        if leaves_gap or (trained is None and session.plan.mixer and session.plan.mixer.shares):
            reason = reason or "it pauses after repeated failures"  # and so has no metrics to share
            return NoModel(reason, start.unchanged), LocalStep(training, observation)
        trained = trained or start.untrained()
        del start  # the algorithm needs the memory
        h, findings = half_step(session.algorithm, trained, saved_state, training)
    if mixed.is_average:
        _keep_local(h, node.code, mixed.next_round)
    h = structs.replace(h, metrics=training.shared, local={})
    return h, LocalStep(training, observation, findings)


def _start_of(
    node: Participant,
    instructions: Instructions,
    slot: int,
    round: int,
    mixed: Mixed,
    layout: ArrayLayout,
) -> tuple[Start, Any, Observation]:
    """Return the local update's input, the algorithm's saved state, and the observation."""
    session = node.session
    placeholder = is_placeholder(session.exchange, mixed, layout)
    unchanged = {} if session.plan._passes_on else dict(mixed.model)
    state, extra_records = session.take_state(mixed)
    observation = observe(session, node.code, instructions, round - 1, state, layout)
    if (masses := session.plan.masses(mixed.next_round)) is not None:
        state = replace(state, mass=float(masses[slot]))
    if mixed.is_average:  # else momentum would take the fallback to an older model for progress
        state = _with_local(state, node.code, mixed.next_round)
    model, saved_state, findings = session.algorithm.before_training(state)
    # Copy the dict, since the algorithm may have kept the same object.
    is_repeated = layout.repeats and round == instructions.request.first
    start = Start(
        mixed.next_round, layout, dict(model), extra_records, unchanged, placeholder, is_repeated
    )
    return (
        start,
        saved_state,
        structs.replace(observation, findings=observation.findings | findings),
    )


def _with_local(state: State, code: UserCode, round: int) -> State:
    """Return ``state`` with this node's stored arrays, and their age in rounds as ``gap``.

    These arrays (``State.local``) are never sent. They live in Flower's ``Context.state``, so
    checkpoints include them.
    """
    record = record_of(code.ctxt.state, _local_key(code), ArrayRecord) if state.local else None
    if record is None:
        return state
    header, stored = split(from_record(record), state.local)
    local = {
        name: Tensors({**initial, **stored.get(name, {})}) for name, initial in state.local.items()
    }
    return replace(state, local=local, gap=max(1, round - int(header[_LOCAL_ROUND])))


def _keep_local(h: HalfStep, code: UserCode, round: int) -> None:
    """Store ``h.local``, omitting the arrays of frozen weights to save memory."""
    if not h.local:
        return
    unfrozen = {
        key: {name: array for name, array in arrays.items() if name not in h.frozen}
        for key, arrays in h.local.items()
    }
    code.ctxt.state[_local_key(code)] = to_record(join({_LOCAL_ROUND: np.array(round)}, unfrozen))


def _local_key(code: UserCode) -> str:
    return state_key(code.ctxt.state, f"{RECORD}.local", code.run.training)


def _why_no_model(instructions: Instructions, start: Start, training: TrainingOutcome) -> str:
    """Return why there is no model, or "". The texts are fixed, since other sites see them.

    The ServerApp has the node's own report.
    """
    if training.is_unfit and training.fault and start.may_restart:  # its readers then wait
        return OTHER_FORM
    if training.fault:
        from_mixer = training.fault.reason.startswith(MIXER_FAILED)
        return MIXER_FAILED if from_mixer else HAS_FAILED
    if instructions.request.train.sits_out:
        return SITS_OUT
    if training.secure_sum and training.secure_sum.skipped:
        return f"{SUM_SKIPPED}: {training.secure_sum.skipped}"
    if start.is_placeholder and training.metrics is None:
        return NO_START
    return ""


def observe(
    session: Session,
    code: UserCode,
    instructions: Instructions,
    round: int,
    state: State,
    layout: ArrayLayout,
) -> Observation:
    """Sketch and evaluate the mixed model of ``round``, if the ServerApp asks for it.

    A node that is idle in the next round evaluates after its publication, so that nobody waits.
    """
    request = instructions.request
    is_sketched = round in request.train.sketch_after
    will_idle = round in request.train.evaluate_idle
    # The training replaces private layers, so their evaluation cannot be put off.
    is_due = round in request.train.evaluate_after or (will_idle and code.private is not None)
    if not (is_sketched or will_idle or is_due):
        return Observation()
    model, findings = session.algorithm.model(state)
    sketches = {round: session.sketch(model)} if is_sketched else {}
    if is_due:
        evaluation = code.evaluation(round, instructions.evaluate_config, model, layout, {})
        return Observation(round, sketches, evaluation, findings=findings)
    return Observation(round, sketches, postponed=model if will_idle else None, findings=findings)


def evaluation_of(
    observation: Observation, code: UserCode, instructions: Instructions, layout: ArrayLayout
) -> EvaluationOutcome | None:
    """Return the evaluation of the observed model; it is made now if it was postponed."""
    if observation.postponed is None:
        return observation.evaluation
    round, model = observation.round, observation.postponed
    return code.evaluation(round, instructions.evaluate_config, model, layout, {})
