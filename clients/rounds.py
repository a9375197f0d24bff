"""The rounds of a segment at one client.

In each round a client mixes the models of its neighbours, trains, and publishes the result. The
ServerApp takes no part in this until the segment ends.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field, replace
from logging import WARNING
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import (
    ArrayRecord,
    ConfigRecord,
    Context,
    Message,
    MessageType,
    MetricRecord,
    RecordDict,
)

from ..server_free.algorithms import State
from ..server_free.algorithms.overlap import START
from ..server_free.algorithms.weights_only import ClientAlgorithm
from ..server_free.arrays.layouts import ArrayLayout
from ..server_free.arrays.models import Model, same_bits
from ..server_free.arrays.sketches import sketch
from ..server_free.arrays.weighting import examples_in
from ..server_free.backoff import Backoff
from ..server_free.errors import GossipError, ModelError, ModError, PlanMismatch, one_line
from ..server_free.flower_internals import ClientAppCallable, from_record, to_record
from ..server_free.messages import (
    BUDGET_RECORD,
    EVALUATION_RECORD,
    GIVEN_RECORD,
    OTHER_SHAPES,
    RECORD,
    SITS_OUT,
    Findings,
    OddMetrics,
    Report,
    SegmentRequest,
    findings_to_table,
)
from ..server_free.peers.client.connect import PeerClient
from ..server_free.peers.late_models import AwaitedModel
from ..server_free.peers.types import SegmentEnded, Traffic
from ..server_free.support.logs import log
from ..server_free.support.versions import plugin_version
from .adapters import (
    Adapter,
    PrivateLayers,
    Returned,
    checked_reply,
    in_round,
    records_in,
    views_of,
)
from .exchange import HalfStep, Mixed, frozen_arrays
from .first_reply import FirstReply
from .noise import NoisyTraining
from .privacy import PrivacyBudget
from .records import free_content, join, record_of, state_key, users_records
from .session import Session, config_in, open_session, reply_content, user_config
from .trained import OtherShapes
from .user_errors import explained, log_traceback

Arrays = tuple[dict[str, np.ndarray], dict[str, np.ndarray]]
"""The half-step model h, and the arrays that only the slot's next holder needs."""

_NO_START = "no model has arrived, and the initial arrays have other shapes than the trained ones."


def run_segment(
    request: SegmentRequest,
    adapter: Adapter,
    msg: Message,
    ctxt: Context,
    train: ClientAppCallable,
    evaluate: ClientAppCallable,
) -> Message:
    """Run the rounds of ``request`` and return the reply to the ServerApp.

    ``train`` and ``evaluate`` are the user's functions, with their mods. The reply has a report,
    the metrics as lists with one value per round, and the mixed model if the request asks for it. A
    failure of the training costs that round. Any other one ends the segment; the report then has
    the error and the rounds that were completed.
    """
    evaluate_config = record_of(msg.content, EVALUATION_RECORD, ConfigRecord) or ConfigRecord()
    config = user_config(request, msg)
    added = users_records(msg.content, request.run.config_key)
    runner = _Runner(request, adapter, msg, ctxt, train, evaluate, config, evaluate_config, added)
    report = runner.report
    runner.given = record_of(msg.content, GIVEN_RECORD, ArrayRecord)
    kept = FirstReply.take_from(ctxt.state)
    runner.repeated = None if runner.given is None else kept
    del kept
    try:
        with open_session(request, msg, ctxt, report) as session:
            if request.final_key and session.link.info.save_models:
                _await_final(session.link, request.final_key, ctxt)
            runner.run(session)
    except GossipError as error:
        report.failure = f"{runner.where()}: {error}"
        report.traceback = ""  # that of an evaluation
    except Exception as error:
        report.traceback = log_traceback(error, "train", request)
        report.failure = f"{runner.where()}: {explained(error, msg.content, 'train_config')}"
    if runner.first_reply and report.returned is None:
        runner.first_reply.keep_in(ctxt.state)
    return Message(runner.reply(), reply_to=msg)


def _await_final(link: PeerClient, key: bytes, ctxt: Context) -> None:
    """Let the own peer get the final model in case this node is away when the run ends."""
    try:
        AwaitedModel(link.context, str(ctxt.run_id), key).write(Path(link.info.save_models))
    except OSError as error:
        text = "gossip: if this node is offline when the run ends, it gets no final model: %s"
        log(WARNING, text, one_line(error))


def _begin(link: PeerClient, round: int, mixed: Mixed) -> Mixed:
    """Return the training's start; raises ``SegmentEnded`` if ``round`` is no longer due."""
    link.begin(mixed.next_round)
    last = link.context.last
    if round > last:
        raise SegmentEnded
    if mixed.next_round > last:  # a node that skips rounds must still train the last one
        stale = [replace(one, next_round=last) for one in mixed.stale]
        return replace(mixed, next_round=last, stale=stale)
    return mixed


@dataclass(slots=True)
class _Runner:
    """Runs one segment at one client and collects the results.

    ``current_round`` is the round in progress, or 0. ``collected`` is the mixed model for the
    ServerApp, if it asked for one. ``mixing`` is the traffic without that for the mean model.
    ``unevaluated`` is the mixed model of the current round, if its evaluation was postponed.
    ``added`` are further records for the train function, from the user's ``configure_train``.
    ``backoff`` has the failures in a row within this segment, which the ServerApp cannot know yet.
    ``layout`` follows the replies of the segment, which the ServerApp cannot know either.
    """

    request: SegmentRequest
    adapter: Adapter
    msg: Message
    ctxt: Context
    train: ClientAppCallable
    evaluate: ClientAppCallable
    config: ConfigRecord
    evaluate_config: ConfigRecord
    added: RecordDict
    report: Report = field(default_factory=Report)
    current_round: int = 0
    metrics: list[dict[str, Any]] = field(default_factory=list)
    evaluations: dict[int, dict[str, Any]] = field(default_factory=dict)
    unevaluated: Model | None = None
    collected: Model | None = None
    mixing: Traffic = field(default_factory=Traffic)
    rounds_s: list[float] = field(default_factory=list)
    evaluations_s: list[float] = field(default_factory=list)
    backoff: Backoff = field(default_factory=Backoff)
    layout: ArrayLayout = field(init=False)
    given: ArrayRecord | None = None
    repeated: FirstReply | None = None
    first_reply: FirstReply | None = None
    lacks_start: bool = False
    findings: Findings = frozenset()
    frozen: Model = field(default_factory=dict)
    trained_by: frozenset[int] = frozenset()

    def __post_init__(self) -> None:
        self.layout = self.request.run.layout

    def run(self, session: Session) -> None:
        """Run all rounds and the final mixing; record time and privacy even if one fails."""
        self._check_digest(session)
        request = self.request
        budget = PrivacyBudget(
            session.link,
            session.exchange.timeouts,
            self.ctxt.state,
            max_epsilon=request.max_epsilon or None,
            train=NoisyTraining(self.train, request.run),
            key=state_key(self.ctxt.state, BUDGET_RECORD, request.run.training),
        )
        started, newest = time.monotonic(), 0
        try:
            with suppress(SegmentEnded):
                for round in range(request.first, request.last + 1):
                    slot = session.plan.slot(request.node, round)
                    if slot is not None and round > newest:
                        newest = self._run_round(session, budget, round, slot)
                    if self.unevaluated is not None:
                        self._evaluate(round - 1, self.unevaluated)
                        self.unevaluated = None
                    if round == session.link.context.last < request.last:
                        raise SegmentEnded
                self._mix_last_round(session)
        finally:
            last = session.link.context.last or request.last
            self.report.privacy = budget.report(session.plan.num_rounds - last)
            self.report.seconds = time.monotonic() - started

    def _check_digest(self, session: Session) -> None:
        """Raise ``PlanMismatch`` if this client computes another plan than the ServerApp.

        Two versions of the package might: the nodes would then wait for models that never come.
        """
        request = self.request
        computed = session.plan.digest(request.node, request.first, request.last)
        if computed != request.digest:
            theirs = self.msg.content[RECORD].get("version")
            raise PlanMismatch(
                f"node {request.node} (flwr-gossip {plugin_version()}) computes another plan for "
                f"rounds {request.first}..{request.last} than the ServerApp (flwr-gossip "
                f"{theirs!r}); install the same version on both."
            )

    def _run_round(self, session: Session, budget: PrivacyBudget, round: int, slot: int) -> int:
        """Compute the mixed model z, train h = train(z), and publish the half-step model h.

        Returns the round of h. It is later than ``round`` if this node has skipped some.
        """
        self.current_round = round
        # A missing model would change the sum of the nodes' corrections, and so bias the result.
        passes_on = session.plan.algorithm.mixed or session.plan.algorithm.needs_same_node
        unchanged: dict[str, np.ndarray] = {}
        num_evaluations = len(self.evaluations_s)
        # Whether a node pauses depends on the models that arrive.
        may_overlap = session.overlaps and round > self.backoff.paused_until
        if may_overlap and (start := session.exchange.own_start(slot, round - 1)) is not None:
            began = time.monotonic()
            mixed, waited_s, (h, private) = self._train_while_mixing(session, budget, slot, start)
            ready_at = began + waited_s  # as if it had waited first
        else:
            mixed = session.exchange.mix(slot, round - 1, trains=True)
            self.findings |= mixed.findings
            self.trained_by = mixed.trained_by
            mixed = _begin(session.link, round, mixed)
            ready_at = time.monotonic()
            self._follow_others(mixed, round)
            self.report.stale_models += mixed.stale
            if self._awaits_shapes(session, slot, mixed):
                round = mixed.next_round
                session.exchange.publish_failure(
                    slot, round, mixed.model, OTHER_SHAPES, mixed.notes
                )
                self.current_round = 0
                return round
            self.lacks_start = self.layout.has_stand_ins and (
                round == 1 or (not mixed.is_average and _is_initial(session, slot, mixed.model))
            )
            unchanged = {} if passes_on else dict(mixed.model)
            h, private = self._train_mixed(session, budget, mixed, slot, unchanged)
        free_content(self.msg)
        round = mixed.next_round
        has_trained = len(self.metrics) > len(self.report.rounds)
        key = self.request.run.options.weighted_by
        examples = examples_in(self.metrics[-1], key) if key and has_trained else 0.0
        left_out = SITS_OUT if self.request.sits_out else ""
        if not passes_on and (failure := self.report.failed_rounds.get(round, left_out)):
            if round == 1 and self.first_reply:
                failure = OTHER_SHAPES
            session.exchange.publish_failure(slot, round, unchanged, failure, mixed.notes)
        else:
            half = HalfStep(h, private, examples, has_trained, self.layout.names, self.frozen)
            self.frozen = {}
            published = session.exchange.publish(slot, round, half, mixed.notes)
            self.report.published = published.sizes
            self.report.omitted = list(published.omitted)
        self.report.clipped += mixed.clipped
        if has_trained:
            evaluation_s = sum(self.evaluations_s[num_evaluations:])
            self.rounds_s.append(max(0.0, time.monotonic() - ready_at - evaluation_s))
            self.report.rounds.append(round)
        self.current_round = 0
        return round

    def _awaits_shapes(self, session: Session, slot: int, mixed: Mixed) -> bool:
        """Return whether the segment is likely to begin again, so that a training would be lost."""
        if self.request.first > 1 or self.report.returned is not None:
            return False
        is_told = self.first_reply or any(OTHER_SHAPES in one.reason for one in mixed.missing)
        return bool(is_told) and _is_initial(session, slot, mixed.model)

    def _follow_others(self, mixed: Mixed, round: int) -> None:
        """Take the layout from the mixed models, unless this node has trained the round before."""
        has_own = self.report.rounds[-1:] == [round - 1] and self.report.returned is not None
        names = mixed.names
        if round > self.request.first and not has_own and names is not None:
            self.layout = self.layout.after(names, self.request.run.signature)

    def _train_mixed(
        self,
        session: Session,
        budget: PrivacyBudget,
        mixed: Mixed,
        slot: int,
        unchanged: dict[str, np.ndarray],
    ) -> Arrays:
        """Measure the mixed model, and then train the start that the algorithm makes of it."""
        algorithm = session.algorithm
        state, beside = session.take_state(mixed)
        self._measure(self.current_round - 1, algorithm, state)
        self.current_round = round = mixed.next_round
        if (masses := session.plan.masses(round)) is not None:
            state = replace(state, mass=float(masses[slot]))
        start, kept, findings = algorithm.before_training(state)
        self.findings |= findings
        start = dict(start)  # the algorithm may have kept the same object
        del state
        return self._half_step(
            algorithm, *self._train(session, budget, start, beside, unchanged), kept
        )

    def _train_while_mixing(
        self, session: Session, budget: PrivacyBudget, slot: int, start: Model
    ) -> tuple[Mixed, float, Arrays]:
        """Train ``start`` in this thread, while another one mixes the models of the last round.

        Also returns the seconds for which this thread has waited for the other one.
        """
        link, round, adapter = session.link, self.current_round, self.adapter
        _begin(link, round, Mixed({}, round))
        earlier = adapter
        # The mixed model belongs to the private layers from before the training.
        if isinstance(adapter, PrivateLayers):
            earlier = replace(adapter, state=RecordDict(dict(adapter.state)))
        with ThreadPoolExecutor(1, "flwr-gossip-mixing") as pool:
            mixing = pool.submit(session.exchange.mix, slot, round - 1, trains=True)
            try:
                trained = self._train(session, budget, dict(start), {}, {})
                trained_at = time.monotonic()
                mixed = mixing.result()
            except BaseException as error:
                if not mixing.done():  # or the pool would wait for it, up to a deadline
                    link.close(f"{type(error).__name__}: {error}")
                raise
        waited_s = time.monotonic() - trained_at
        algorithm = session.algorithm
        state, _ = session.take_state(mixed)
        self.adapter = earlier
        self._measure(round - 1, algorithm, state)
        self.adapter = adapter
        # The mixed state lacks this start if the node's own model was missing.
        _, kept, _ = algorithm.before_training(replace(state, own={**state.own, START: start}))
        return mixed, waited_s, self._half_step(algorithm, *trained, kept)

    def _half_step(
        self, algorithm: ClientAlgorithm, trained: Model, beside: Mapping[str, Model], kept: Any
    ) -> Arrays:
        """Return what the slot publishes and keeps after a training."""
        state, findings = algorithm.after_training(trained, kept)
        self.findings |= findings
        return join(state.model, {**beside, **state.mixed}), join({}, state.own)

    def _model(self, algorithm: ClientAlgorithm, state: State) -> Model:
        model, findings = algorithm.model(state)
        self.findings |= findings
        return model

    def _train(
        self,
        session: Session,
        budget: PrivacyBudget,
        start: dict[str, np.ndarray],
        beside: dict[str, Model],
        unchanged: dict[str, np.ndarray],
    ) -> tuple[Model, Mapping[str, Model]]:
        """Return the trained model and the records beside it; may empty ``start`` and ``beside``.

        Without a privacy budget for another round, that is the start itself. It reveals nothing
        new about this node's data, and the neighbours need not wait for a model that never comes.
        The same holds if the training fails, and during a pause after several failures: a node
        that passes the models on leaves no gap in the topology, so the others count alike.

        While the user's function runs, only its message has a copy of the model, unless the
        algorithm or an evaluation needs one. So the arrays of ``unchanged``, the mixed state from
        which the slot continues after a failure, become views of that message where possible.
        """
        round = self.current_round
        # If no neighbour trains either, a pause helps nobody, and all might pause at once.
        others = self.trained_by - {self.request.node}
        pauses = others and round <= self.backoff.paused_until
        if budget.is_used_up() or pauses or self.request.sits_out:
            return start, beside
        own = self.request.train_configs.get(round, self.config)
        config = config_in(round, own, self.adapter.as_sent)
        self.msg.content = self.adapter.wrap(start, self.layout, beside, config, evaluating=False)
        untrained = views_of(start, self.layout, self.msg.content)
        _share_memory(unchanged, join(start, beside), join(*untrained))
        if self.given is not None and round == 1:
            given = from_record(self.given)
            self.msg.content = self.adapter.wrap(given, ArrayLayout(), {}, config, evaluating=False)
        self.msg.content.update(self.added)
        start.clear()
        beside.clear()
        try:
            trained, metrics = self._call_train(session, budget, untrained[0])
        except Exception as error:
            self._add_failure(round, error)
            self.backoff = self.backoff.after_failure(session.plan, round)
            return untrained
        self.backoff = Backoff()
        unchanged.clear()
        if trained and not budget.charge(metrics):
            return untrained
        self.metrics.append(metrics)
        if trained is None:
            return untrained
        run = self.request.run
        self.layout = self.layout.after(trained.names, run.signature)
        self.report.returned = trained.names
        self.report.checksums = run.options.roles.watched_checksums(trained.model)
        self.frozen = frozen_arrays(trained.model, untrained[0], run.options.roles)
        return trained.model, trained.beside

    def _call_train(
        self, session: Session, budget: PrivacyBudget, given: Model
    ) -> tuple[Returned | None, dict[str, Any]]:
        """Run the user's train function; return its model with further records, and its metrics.

        The model is valid, or None if it has no weight because the node has no examples.
        """
        if self.lacks_start and self.current_round > 1:
            raise ModError(_NO_START)
        reply = self._reply_of_train(budget.train)
        if reply.has_error():
            raise ModError(reply.error.reason or f"error code {reply.error.code}")
        key = self.request.run.options.weighted_by
        try:
            trained = self.adapter.arrays(reply.content, given, self.layout)
        except OtherShapes as error:
            if not key or examples_in(self.adapter.metrics(reply.content), key):
                if self.current_round == 1 and self.layout.follows_shapes:
                    self.report.shapes = error.shapes
                    seeds = budget.train.drew_seeded, budget.train.is_predictable
                    self.first_reply = FirstReply(reply.content, self.report.call_s or 0.0, *seeds)
                raise
        else:
            self.report.travelled = sorted({*self.report.travelled, *trained.beside})
        metrics = self.adapter.metrics(reply.content)
        if self.request.run.wants_train_records and (
            records := records_in(self.adapter, reply, without=reply.content.keys())
        ):
            self.report.train_records[self.current_round] = records
        if key and not examples_in(metrics, key):  # whatever it has returned
            return None, metrics
        session.exchange.check(join(trained.model, trained.beside), "its trained model")
        if isinstance(self.adapter, PrivateLayers):
            self.adapter.keep()
        return trained, metrics

    def _reply_of_train(self, train: NoisyTraining) -> Message:
        """Call the user's train function, unless its reply for this round was kept."""
        kept, self.repeated = self.repeated, None
        if kept and self.current_round == 1:
            self.report.call_s = kept.call_s
            train.drew_seeded, train.is_predictable = kept.drew_seeded, kept.is_predictable
            return Message(kept.content, reply_to=self.msg)
        began = time.perf_counter()
        try:
            with in_round(self.adapter, self.msg, self.current_round):
                return train(self.msg, self.ctxt)
        finally:
            self.report.call_s = time.perf_counter() - began

    def _add_failure(self, round: int, error: Exception) -> None:
        """Report that the training of ``round`` has failed."""
        traceback, reason = "", str(error)
        if not isinstance(error, GossipError):
            traceback = log_traceback(error, "train", self.request)
            reason = explained(error, self.msg.content, "train_config")
        if not self.report.failed_rounds:
            self.report.traceback = traceback
        self.report.failed_rounds[round] = reason or type(error).__name__
        self.report.is_invalid = isinstance(error, ModelError)

    def _measure(self, round: int, algorithm: ClientAlgorithm, state: State) -> None:
        """Sketch and evaluate the mixed model of ``round``, if the ServerApp asks for it."""
        if round in self.request.sketch_after:
            self.report.sketches[round] = self._sketch(self._model(algorithm, state))
        will_idle = round in self.request.evaluate_idle
        # The training replaces private layers, so their evaluation cannot be put off.
        has_private = isinstance(self.adapter, PrivateLayers)
        if round in self.request.evaluate_after or (will_idle and has_private):
            self._evaluate(round, self._model(algorithm, state))
        elif will_idle:
            self.unevaluated = self._model(algorithm, state)

    def _sketch(self, model: Model) -> bytes:
        options = self.request.run.options
        return sketch(options.roles.measured(model), options.seed).astype("<f4").tobytes()

    def _evaluate(self, round: int, model: Model) -> None:
        """Run the user's evaluate function. If it fails, the training goes on, as with FedAvg."""
        own = self.request.evaluate_configs.get(round, self.evaluate_config)
        config = config_in(round, own, self.adapter.as_sent)
        self.msg.content = self.adapter.wrap(model, self.layout, {}, config, evaluating=True)
        self.msg.metadata.message_type = MessageType.EVALUATE
        began = time.monotonic()
        try:
            with in_round(self.adapter, self.msg, round):
                reply = checked_reply(self.evaluate(self.msg, self.ctxt), "evaluate")
            if reply.has_error():
                raise ModError(reply.error.reason)
            self.evaluations[round] = self.adapter.metrics(reply.content)
            if self.request.run.wants_evaluate_records and (
                records := records_in(self.adapter, reply, without=[self.request.run.arrays_key])
            ):
                self.report.evaluate_records[round] = records
        except GossipError as error:
            self.report.evaluation_failure = str(error)
        except Exception as error:
            traceback = log_traceback(error, "evaluate", self.request)
            if not self.report.failed_rounds:
                self.report.traceback = traceback
            self.report.evaluation_failure = explained(error, self.msg.content, "evaluate_config")
        finally:
            self.evaluations_s.append(time.monotonic() - began)
            self.msg.metadata.message_type = MessageType.TRAIN
            free_content(self.msg)

    def _mix_last_round(self, session: Session) -> None:
        """Mix the models of the last round once more, if the ServerApp asks for it."""
        request = self.request
        exchange = session.exchange
        if request.slot >= 0:
            model, notes, findings = session.mixed_model(request.slot, request.last)
            self.findings |= findings
            if request.sketch:
                self.report.sketches[request.last] = self._sketch(model)
            if request.collect:
                self.collected = model
            if request.offer:
                exchange.offer(request.slot, request.last, model, notes)
            del model  # the mean needs the memory
        self.mixing = exchange.traffic
        if request.average:
            self.collected, self.report.averaged = exchange.compute_mean(
                request.average, request.last, request.offer
            )

    def reply(self) -> RecordDict:
        """Return the content of the reply to the ServerApp."""
        request, report = self.request, self.report
        regular, report.odd_metrics = stacked(report.rounds, self.metrics)
        if key := request.run.options.weighted_by:
            completed = self.metrics[: len(report.rounds)]
            report.unpublished = sum(not examples_in(metrics, key) for metrics in completed)
        # A round whose model was not published must not reveal anything either.
        for round in report.train_records.keys() - set(report.rounds):
            del report.train_records[round]
        report.findings = findings_to_table(self.findings)
        report.evaluated = list(self.evaluations)
        evaluation, report.odd_evaluations = stacked(report.evaluated, [*self.evaluations.values()])
        longest_s = max(self.evaluations_s, default=0.0)
        content = reply_content(
            report, request.run, self.mixing, rounds_s=self.rounds_s, evaluation_s=longest_s
        )
        content["metrics"] = regular
        if report.evaluated:
            content[EVALUATION_RECORD] = evaluation
        if self.collected is not None:
            arrays, record = dict(self.collected), ArrayRecord()
            self.collected = None
            for name in list(arrays):  # each copy can use the memory of the array before it
                record.update(to_record({name: arrays.pop(name)}))
            content[request.run.arrays_key] = record
        return content

    def where(self) -> str:
        """Return the point at which the segment failed."""
        if self.current_round:
            return f"round {self.current_round}"
        if self.report.rounds:
            return f"after round {self.request.last}"
        return f"before round {self.request.first}"


def _is_initial(session: Session, slot: int, model: Model) -> bool:
    initial = session.exchange.initial()
    return all(same_bits(model[name], array) for name, array in initial.items())


def _share_memory(model: dict[str, np.ndarray], originals: Model, views: Model) -> None:
    """Replace those arrays of ``model`` that are among the ``originals`` by their ``views``."""
    model.update({name: views[name] for name, one in originals.items() if model.get(name) is one})


def stacked(rounds: list[int], metrics: list[dict[str, Any]]) -> tuple[MetricRecord, OddMetrics]:
    """Return the metrics as lists with one value per round, and those that have another form."""
    completed = metrics[: len(rounds)]  # a round may fail after its training
    regular: dict[str, Any] = {}
    odd: OddMetrics = {}
    for key in dict.fromkeys(key for one in completed for key in one):
        column = {t: one[key] for t, one in zip(rounds, completed, strict=True) if key in one}
        if len(column) < len(rounds) or any(isinstance(v, list) for v in column.values()):
            odd[key] = column
        else:
            regular[key] = _one_type(list(column.values()))
    return MetricRecord(regular), odd


def _one_type(values: list[Any]) -> list[Any]:
    """Return the values as floats unless all are ints: a Flower list has a single type."""
    if all(isinstance(value, int) for value in values):
        return values
    return [float(value) for value in values]
