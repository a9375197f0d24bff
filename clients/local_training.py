"""One local update: call the user's train function, validate its reply, charge the privacy budget.

If the replies of a round have other shapes or wider floats than the model, the round may be
repeated with these. It then reuses the results of the train function (:mod:`.user.kept_calls`).
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, MessageType, RecordDict
from msgspec import Struct
from msgspec.structs import replace

from flwr_gossip.server_free.algorithms.weights_only import ClientAlgorithm
from flwr_gossip.server_free.arrays.layouts import ArrayLayout, too_wide
from flwr_gossip.server_free.arrays.models import Model, is_finite, signature
from flwr_gossip.server_free.arrays.weighting import examples_in, is_examples
from flwr_gossip.server_free.errors import ModelError, PlanError
from flwr_gossip.server_free.flower_internals import from_record
from flwr_gossip.server_free.messages import Findings
from flwr_gossip.server_free.sections.secure_sums import SharedNoise

from .exchange import HalfStep, frozen_arrays
from .instructions import Instructions
from .outcomes import Fault, Metrics, TrainingOutcome, TrainReply
from .seams import Budget, TrainCall
from .user.adapters import views_of
from .user.kept_calls import NO_START, Call, Calls, without_arrays
from .user.records import form_of, join, records_of
from .user.trained import OtherShapes, needed_dtypes
from .user.user_code import UserCode
from .user.user_errors import fault_of


class TrainedModel(NamedTuple):
    """A validated trained model, the records that travel with it, and its frozen arrays."""

    model: Model
    extra_records: dict[str, Model]
    frozen: Model


class Start(Struct, frozen=True):
    """The input of a local update. This object owns its dicts."""

    round: int
    layout: ArrayLayout
    model: dict[str, np.ndarray]
    extra_records: dict[str, Model] = {}
    # The mixed state, from which the slot continues if it publishes no model.
    unchanged: dict[str, np.ndarray] = {}
    is_placeholder: bool = False  # placeholder for initial arrays that had other shapes
    is_repeated: bool = False  # the run has just adopted the form of this round's replies

    @property
    def may_restart(self) -> bool:
        """True if this round's replies decide the shapes or the dtypes of the run's model."""
        return self.layout.may_restart_in(self.round) and not self.is_repeated

    def share_memory(self, content: RecordDict) -> None:
        """Replace the arrays by views of their copies in ``content``.

        While the user's function runs, its message then holds the only copy of the model, unless
        the algorithm or an evaluation needs another.
        """
        model, extra_records = views_of(self.model, self.layout, content)
        views = join(model, extra_records)
        for name, array in join(self.model, self.extra_records).items():
            if self.unchanged.get(name) is array:
                self.unchanged[name] = views[name]
        self.model.update(model)
        self.extra_records.update(extra_records)

    def untrained(self) -> TrainedModel:
        """Return the unchanged input in place of a trained model."""
        return TrainedModel(self.model, self.extra_records, {})


class LocalTrainer(Struct, frozen=True):
    """Runs a node's local updates; ``check`` raises ``ModelError`` for an invalid model."""

    code: UserCode
    call: TrainCall
    budget: Budget
    check: Callable[[Model, str], None]
    calls: Calls

    def train(
        self, instructions: Instructions, start: Start
    ) -> tuple[TrainedModel | None, TrainingOutcome]:
        """Return the trained model and the outcome, which records a failure instead of raising it.

        The model is None after a failure, without examples, or without a privacy budget for the
        round. ``start`` then takes its place, which reveals nothing new about this node's data.
        """
        kept = self.calls.take(start.round)
        if kept is None:
            if instructions.request.train.sits_out or self.budget.is_used_up():
                return None, TrainingOutcome()
            if _lacks_model(instructions, start):
                return None, TrainingOutcome(fault=Fault(NO_START))
        elif isinstance(kept.result, Fault):
            return None, TrainingOutcome(fault=kept.result)
        elif not records_of(kept.result.content, ArrayRecord):  # it had no examples
            return None, self._completed(kept.result)
        with self.code.message(
            MessageType.TRAIN, start.round, self._content(instructions, start)
        ) as msg:
            started_at = time.perf_counter()
            try:
                reply = cast(TrainReply, kept.result) if kept else self.call(msg, self.code.ctxt)
                trained, outcome = self._read(reply, start)
            except Exception as error:
                fault = fault_of(error, MessageType.TRAIN, msg.content, self.code.run)
                self._keep(start, fault)
                return None, TrainingOutcome(call_s=time.perf_counter() - started_at, fault=fault)
            if outcome.fits:
                self.calls.clear()
            elif outcome.is_unfit:
                self._keep(start, reply, is_unfit=True, is_published=trained is not None)
            else:
                self._keep(start, outcome.fault or without_arrays(reply))
            noise, is_charged = reply.noise, kept is not None and kept.is_charged
            del reply, kept  # a reply may reference the message's records, which are freed next
        if is_charged:
            self.budget.recall()  # for the report
        elif trained and not self.budget.charge(outcome.metrics or {}, noise):
            self.calls.clear()
            return None, TrainingOutcome(call_s=outcome.call_s, travelled=outcome.travelled)
        return trained, self.budget.disclosed(outcome)

    def _keep(
        self,
        start: Start,
        result: TrainReply | Fault,
        is_unfit: bool = False,
        is_published: bool = False,
    ) -> None:
        """Keep the result of a call whose round may be repeated."""
        if not start.may_restart:
            if start.layout.may_restart and not start.is_repeated:
                self.calls.wasted.append(start.round)
            return
        # Round 1 is repeated as a new training, from the initial arrays and a privacy count of 0.
        is_later = start.round > 1
        needs_start = is_later and (is_unfit or bool(self.code.run.plan.algorithm.own))
        mixed = dict(start.unchanged) if needs_start else {}
        self.calls.kept = Call(start.round, result, mixed, is_charged=is_later and is_published)

    @property
    def _shared_noise(self) -> SharedNoise | None:
        secure = self.code.run.options.secure
        return secure.noise if secure else None

    def _content(self, instructions: Instructions, start: Start) -> RecordDict:
        kind, round = MessageType.TRAIN, start.round
        config, noise = instructions.config, self._shared_noise
        if noise and noise.tells_norm:
            config = ConfigRecord({**config, "clipping_norm": noise.clipping_norm})
        if start.is_placeholder and instructions.original_arrays is not None:
            original = from_record(instructions.original_arrays)
            content = self.code.content(kind, round, config, original, ArrayLayout(), {})
        else:
            content = self.code.content(
                kind, round, config, start.model, start.layout, start.extra_records
            )
            start.share_memory(content)
        content.update(instructions.user_records)
        return content

    def _read(self, reply: TrainReply, start: Start) -> tuple[TrainedModel | None, TrainingOutcome]:
        """Validate a reply, store its private layers, and return the model and the outcome.

        The model is None if it does not fit the run, or has no weight because it has no examples.
        """
        code, options = self.code, self.code.run.options
        full_start = code.full_model(start.model)
        try:
            returned = code.adapter.arrays(reply.content, full_start, start.layout)
        except OtherShapes as error:
            form = TrainingOutcome(shapes=signature(error.arrays))
            return None, self._unfit(reply, error.arrays, str(error), form)
        unrounded = {**returned.model, **returned.wider}
        wider = self._needed_dtypes(returned.wider, full_start, start)
        if wider and not (start.may_restart and start.layout.follows_dtypes):
            reason = f"its training {too_wide(wider)}"
            return None, self._unfit(reply, unrounded, reason, TrainingOutcome(wider=wider))
        model: Model = returned.model
        private: Model = {}
        if code.private:
            model, private = code.private.separate(model)
        outcome = replace(self._completed(reply), travelled=tuple(returned.extra_records))
        if options.weighted_by and not outcome.examples and not self._may_count(model, start):
            return None, outcome
        try:
            self.check(join(model, returned.extra_records), "its trained model")
        except ModelError as error:
            if not wider:
                raise
            # The numbers are too large for the model's dtype, which a repetition would change.
            return None, self._unfit(reply, unrounded, str(error), TrainingOutcome(rounded=wider))
        if code.private:
            code.private.keep(private)
        trained = TrainedModel(
            model, returned.extra_records, frozen_arrays(model, start.model, options.roles)
        )
        # Other nodes may have models that fit. FedAvg then adds the wider ones in place, too.
        return trained, replace(outcome, names=returned.names, rounded=wider)

    def _needed_dtypes(self, wider: Model, full_start: Model, start: Start) -> dict[str, str]:
        """Return the dtypes that the model would need for a reply with these ``wider`` arrays."""
        if not wider or start.layout.predates_0_15:
            return {}
        if self._shared_noise:  # epsilon would not cover an answer that depends on the numbers
            halves = (name for name in wider if full_start[name].dtype == np.float16)
            return {name: wider[name].dtype.name for name in halves}
        is_first = start.round == 1
        # A run in place of a project's strategy keeps the precision that this strategy would.
        is_wanted = self.code.run.wishes.as_sent or any(
            full_start[name].dtype == np.float16 for name in wider
        )
        follows_all = start.may_restart and start.layout.follows_dtypes and is_wanted
        return needed_dtypes(wider, full_start, is_first, follows_all)

    def _non_finite(self, content: RecordDict) -> list[str]:
        """Return the shared arrays with NaN or infinities, for a strategy that tests replies."""
        run, private = self.code.run, self.code.private
        if run.options.secure or not run.wishes.as_sent:
            return []
        hidden = private.state[private.key] if private else ()
        return [
            name
            for key, record in records_of(content, ArrayRecord).items()
            for name, array in from_record(record).items()
            if key not in run.options.travelling and name not in hidden and not is_finite(array)
        ]

    def _may_count(self, model: Model, start: Start) -> bool:
        """Return whether to publish a model without examples, since a strategy may still weight it.

        An unchanged model is not needed, because ``start`` is published instead.
        """
        if self.code.run.ordered is None:
            return False
        if all(np.array_equal(model[name], start.model[name]) for name in model):
            return False
        try:
            self.check(model, "its trained model")
        except ModelError:
            return False
        return True

    def _completed(self, reply: TrainReply) -> TrainingOutcome:
        """Return the outcome of a completed round, as far as it does not depend on the arrays."""
        adapter, run, content = self.code.adapter, self.code.run, reply.content
        metrics = adapter.metrics(content)
        key = run.options.weighted_by
        if self._shared_noise:
            examples = 1.0  # even without examples, since epsilon would not cover that difference
        elif run.ordered and not is_examples(metrics.get(key)):
            examples = 1.0  # the order has the weights, which may be based on any metric
        elif key not in metrics and not run.wishes.needs_examples:
            examples = 1.0
        else:
            examples = examples_in(metrics, key) if key else 0.0
        return TrainingOutcome(
            call_s=reply.call_s,
            metrics=metrics,
            records=adapter.records(content, content.keys()) if run.wishes.train_records else {},
            form=form_of(content, run.options.travelling) if run.wishes.as_sent else None,
            non_finite=self._non_finite(content),
            examples=examples,
            shared=_shared(metrics, run.plan.mixer.shares) if run.plan.mixer else {},
        )

    def _unfit(
        self, reply: TrainReply, arrays: Model, reason: str, form: TrainingOutcome
    ) -> TrainingOutcome:
        """Return the outcome of a reply whose ``arrays`` cannot be published, given their ``form``.

        Raises ``ModelError`` if their values are invalid, since a run that took the form of such a
        reply would give up its model for nothing.
        """
        if self.code.run.options.weighted_by:
            outcome = self._completed(reply)
            if not outcome.examples:
                return outcome
        self.code.run.options.roles.check_values(arrays, "its trained model")
        return replace(form, call_s=reply.call_s, fault=Fault(reason, is_invalid=True))


def _lacks_model(instructions: Instructions, start: Start) -> bool:
    """Return whether ``start`` only stands in for a model that this node does not have."""
    if start.is_repeated and start.round > 1:
        return True
    is_first = start.round == instructions.request.first
    return start.is_placeholder and not (is_first and instructions.original_arrays is not None)


def _shared(metrics: Metrics, names: Sequence[str]) -> dict[str, float]:
    """Return the metrics sent with a model for the mixer; raise ``PlanError`` unless finite."""
    for name in names:
        value = metrics.get(name)
        if not (isinstance(value, int | float) and math.isfinite(value)):
            raise PlanError(
                f"the mixer shares {name!r}, which is {value!r:.40} after the training: return a "
                "finite number of that name in the MetricRecord."
            )
    return {name: float(metrics[name]) for name in names}


def half_step(
    algorithm: ClientAlgorithm, trained: TrainedModel, saved_state: Any, outcome: TrainingOutcome
) -> tuple[HalfStep, Findings]:
    """Build the half-step model; ``saved_state`` comes from the algorithm's ``before_training``."""
    state, findings = algorithm.after_training(trained.model, saved_state)
    step = HalfStep(
        model=join(state.model, {**trained.extra_records, **state.mixed}),
        private=join({}, state.own),
        examples=outcome.examples,
        is_trained=outcome.metrics is not None,
        is_rounded=bool(outcome.rounded),
        frozen=trained.frozen,
        local=state.local,
    )
    return step, findings
