"""The work of a client for one message: the rounds of a segment, or an evaluation.

In each round a client mixes the models of its neighbours, trains, and publishes the result. The
ServerApp takes no part in this until the segment ends.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from logging import INFO, WARNING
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

from ..server_free.algorithms import Algorithm, State, Tensors
from ..server_free.errors import GossipError, ModError, PlanMismatch, one_line
from ..server_free.flower_internals import ClientAppCallable, mods_in, to_record
from ..server_free.logs import log
from ..server_free.messages import (
    BUDGET_RECORD,
    EVALUATION_RECORD,
    RECORD,
    EvaluationRequest,
    Measured,
    MissingModel,
    Report,
    Request,
    SegmentRequest,
    StaleModel,
    plugin_version,
)
from ..server_free.models import Model, content_digest, short, with_metadata
from ..server_free.peers.client.connect import PeerClient
from ..server_free.peers.late_models import AwaitedModel, awaited_path, final_metadata
from ..server_free.peers.types import ModelId, Traffic
from ..server_free.plans import VACANT
from ..server_free.runs.saved_models import ModelInfo, save_model
from ..server_free.sketches import sketch
from .adapters import Adapter, PrivateLayers, checked_reply
from .gatherer import MEAN, ROUND, Latest, with_note
from .privacy import PrivacyBudget, local_noise
from .records import join, record_of, split, state_key
from .session import Session, config_in, open_session, user_config
from .user_errors import explained, log_traceback


class _ErrorReply(Exception):
    """The user's function, or a mod after ``gossip_mod``, returned an error reply."""

    def __init__(self, reply: Message) -> None:
        super().__init__(reply.error.reason)
        self.reply = reply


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
    failure ends the segment; the report then has the error and the rounds that were completed.
    """
    evaluate_config = record_of(msg.content, EVALUATION_RECORD, ConfigRecord) or ConfigRecord()
    config = user_config(request, msg)
    runner = _Runner(request, adapter, msg, ctxt, train, evaluate, config, evaluate_config)
    failure = traceback = ""
    try:
        with open_session(request, msg, ctxt) as session:
            if request.final_key and session.link.info.save_models:
                _await_final(session.link, request.final_key, ctxt)
            runner.run(session)
    except _ErrorReply as error:
        # Copy the error into a reply to this message: a mod may have addressed it to another one.
        return Message(error.reply.error, reply_to=msg)
    except GossipError as error:
        failure = str(error)
    except Exception as error:
        traceback = log_traceback(error, "train", request)
        failure = explained(error, msg.content, "train_config")
    return Message(runner.reply(failure, traceback), reply_to=msg)


def _await_final(link: PeerClient, key: bytes, ctxt: Context) -> None:
    """Let the own peer get the final model in case this node is away when the run ends."""
    try:
        AwaitedModel(link.context, str(ctxt.run_id), key).write(Path(link.info.save_models))
    except OSError as error:
        text = "gossip: if this node is offline when the run ends, it gets no final model: %s"
        log(WARNING, text, one_line(error))


@dataclass(slots=True)
class _Runner:
    """Runs one segment at one client and collects the results.

    ``current_round`` is the round in progress, or 0. ``collected`` is the mixed model for the
    ServerApp, if it asked for one. ``ready_at`` is when the newest round had all its models, and
    ``mixing`` the traffic without that for the mean model. ``privacy`` is the field of the report.
    ``unevaluated`` is the mixed model of the current round, if its evaluation was postponed.
    """

    request: SegmentRequest
    adapter: Adapter
    msg: Message
    ctxt: Context
    train: ClientAppCallable
    evaluate: ClientAppCallable
    config: ConfigRecord
    evaluate_config: ConfigRecord
    current_round: int = 0
    done: list[int] = field(default_factory=list)
    metrics: list[dict[str, Any]] = field(default_factory=list)
    missing: list[MissingModel] = field(default_factory=list)
    stale: list[StaleModel] = field(default_factory=list)
    sketches: dict[int, bytes] = field(default_factory=dict)
    evaluations: dict[int, dict[str, Any]] = field(default_factory=dict)
    unevaluated: Model | None = None
    evaluation_failure: str = ""
    evaluation_traceback: str = ""
    collected: ArrayRecord | None = None
    seconds: float = 0.0
    traffic: Traffic = field(default_factory=Traffic)
    mixing: Traffic = field(default_factory=Traffic)
    ready_at: float = 0.0
    rounds_s: list[float] = field(default_factory=list)
    probed: str = ""
    clipped: list[int] = field(default_factory=list)
    averaged: list[int] = field(default_factory=list)
    privacy: str = ""

    def run(self, session: Session) -> None:
        """Run all rounds and the final mixing; record time and traffic even if one fails."""
        self._check_digest(session)
        request, self.missing, self.probed = self.request, session.gatherer.missing, session.probed
        budget = PrivacyBudget(
            session.link,
            session.gatherer.timeouts,
            request.node,
            self.ctxt.state,
            max_epsilon=request.max_epsilon or None,
            noise=local_noise(mods_in(self.train)),
            key=state_key(self.ctxt.state, BUDGET_RECORD, request.training),
        )
        self.stale = session.gatherer.stale
        started, newest = time.monotonic(), 0
        try:
            for round in range(request.first, request.last + 1):
                slot = session.plan.slot(request.node, round)
                if slot is not None and round > newest:
                    newest = self._run_round(session, budget, round, slot)
                if self.unevaluated is not None:
                    self._evaluate(round - 1, self.unevaluated)
                    self.unevaluated = None
            self._mix_last_round(session)
        finally:
            self.privacy = budget.report(session.plan.num_rounds - request.last)
            self.seconds = time.monotonic() - started
            self.traffic = session.link.traffic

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

        Returns the round of h. With ``max_staleness`` it may be later than ``round``: a node that
        has fallen behind joins the round of its neighbours.
        """
        self.current_round = round
        plan, gatherer, node = session.plan, session.gatherer, self.request.node
        num_missing_before = len(self.missing)
        h, private = self._train(session, budget, slot, round)
        round = self.current_round
        id = ModelId(round=round, slot=slot, node=node)
        # The peer keeps the last model of a segment, whoever has read it. It will be read again: by
        # this node, by evaluations, and by other readers if the next segment has fewer live nodes.
        last = round == self.request.last
        compressor = gatherer.validator.compressor
        newly_missing = [m for m in self.missing[num_missing_before:] if m.reader == node]
        messages, seen = gatherer.all_reduce.encode(slot, round, h)
        if not messages:
            message, seen = compressor.encode(slot, round, h, whole=last)
            readers = plan.readers(node, round)
            if gatherer.max_staleness:
                message = with_metadata(message, **{ROUND: str(round)})
                # Do not keep each model for a slow node, which will skip most of them.
                readers = readers if last else ()
            messages = [(id, message, readers)]
        for published_id, message, wanted_by in messages:
            noted = with_note(message, newly_missing) if newly_missing else message
            session.link.publish(published_id, noted, wanted_by, keep=last)
        next_holders = {plan.next_holder(slot, round)} - {node, VACANT}
        published: Model = private | h if compressor.feeds_back else private
        kept = published
        if private and next_holders and not compressor.feeds_back:
            # The negative number selects random bits that no model uses.
            published, kept = compressor.encode(~slot, round, private, whole=last)
        gatherer.latest = Latest(id, seen, kept)
        if published and (next_holders or last):
            session.link.publish(gatherer.private_id(id), published, next_holders, keep=last)
        self.clipped += gatherer.clipped
        if len(self.metrics) > len(self.done):  # it has trained
            self.rounds_s.append(time.monotonic() - self.ready_at)
            self.done.append(round)
        self.current_round = 0
        return round

    def _train(
        self, session: Session, budget: PrivacyBudget, slot: int, round: int
    ) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
        """Return the half-step model h, and the arrays that only the slot's next holder needs.

        Without a privacy budget for another round, h is the mixed model. It reveals nothing new
        about this node's data, and the neighbours need not wait for a model that never comes.

        While the user's function runs, only its message refers to a model, unless the algorithm,
        an evaluation or a maximum of the budget needs one. So the function can free its input.
        """
        algorithm = session.plan.algorithm
        state, beside = _mixed_state(session, slot, round - 1, trains=True)
        self.ready_at = time.monotonic()
        session.gatherer.latest = None  # it is part of the mixed model now
        self._measure(round - 1, algorithm, state)
        self.current_round = round = session.gatherer.next_round
        if (masses := session.plan.masses(round)) is not None:
            state = replace(state, mass=float(masses[slot]))
        start, kept = algorithm.before_training(state)
        if budget.is_used_up():
            return _half_step(algorithm, start, beside, kept)
        untrained = (start, beside) if budget.max_epsilon is not None else None
        config = config_in(round, self.config)
        self.msg.content = self.adapter.wrap(start, beside, config, evaluating=False)
        # Of the arrays, only the names and dtypes are needed later.
        given = {name: np.empty(0, array.dtype) for name, array in start.items()}
        del state, start, beside
        reply = checked_reply(self.train(self.msg, self.ctxt), "train")
        if reply.has_error():
            raise _ErrorReply(reply)
        returned, beside = self.adapter.arrays(reply.content, given)
        # All models keep their order and their float dtypes. A train function in numpy easily turns
        # float32 into float64, which is cast back here, as PyTorch's ``load_state_dict`` does.
        names = given if given.keys() == returned.keys() else returned
        trained = {name: returned[name] for name in names}
        for name, array in trained.items():
            if name in given and array.dtype.kind == given[name].dtype.kind == "f":
                trained[name] = array.astype(given[name].dtype, copy=False)
        metrics = self.adapter.metrics(reply.content)
        session.gatherer.validator.check(join(trained, beside), "its trained model")
        if not budget.charge(metrics) and untrained:
            return _half_step(algorithm, *untrained, kept)
        self.metrics.append(metrics)
        return _half_step(algorithm, trained, beside, kept)

    def _measure(self, round: int, algorithm: Algorithm, state: State) -> None:
        """Sketch and evaluate the mixed model of ``round``, if the ServerApp asks for it."""
        if round in self.request.sketch_after:
            self.sketches[round] = self._sketch(algorithm.model(state))
        will_idle = round in self.request.evaluate_idle
        # The training replaces private layers, so their evaluation cannot be put off.
        has_private = isinstance(self.adapter, PrivateLayers)
        if round in self.request.evaluate_after or (will_idle and has_private):
            self._evaluate(round, algorithm.model(state))
        elif will_idle:
            self.unevaluated = algorithm.model(state)

    def _sketch(self, model: Model) -> bytes:
        return sketch(model, self.request.seed).astype("<f4").tobytes()

    def _evaluate(self, round: int, model: Model) -> None:
        """Run the user's evaluate function. If it fails, the training goes on, as with FedAvg."""
        config = config_in(round, self.evaluate_config)
        self.msg.content = self.adapter.wrap(model, {}, config, evaluating=True)
        self.msg.metadata.message_type = MessageType.EVALUATE
        try:
            reply = checked_reply(self.evaluate(self.msg, self.ctxt), "evaluate")
            if reply.has_error():
                raise ModError(reply.error.reason)
            self.evaluations[round] = self.adapter.metrics(reply.content)
        except GossipError as error:
            self.evaluation_failure = str(error)
        except Exception as error:
            self.evaluation_traceback = log_traceback(error, "evaluate", self.request)
            self.evaluation_failure = explained(error, self.msg.content, "evaluate_config")
        finally:
            self.msg.metadata.message_type = MessageType.TRAIN

    def _mix_last_round(self, session: Session) -> None:
        """Mix the models of the last round once more, if the ServerApp asks for it."""
        request, gatherer = self.request, session.gatherer
        if request.slot >= 0:
            model = _mixed_model(session, request.slot, request.last)
            if request.sketch:
                self.sketches[request.last] = self._sketch(model)
            if request.collect:
                self.collected = to_record(model)
            if request.offer:
                gatherer.offer(request.slot, request.last, model)
        self.mixing = gatherer.all_reduce.in_models(session.link.traffic)
        if request.average:
            mean, self.averaged = gatherer.mean(request.average, request.last)
            if request.offer and mean:
                gatherer.offer(MEAN, request.last, mean)
            self.collected = to_record(mean)

    def reply(self, failure: str, traceback: str) -> RecordDict:
        """Return the content of the reply to the ServerApp."""
        request = self.request
        regular, odd = stacked(self.done, self.metrics)
        evaluated = list(self.evaluations)
        evaluation, odd_evaluations = stacked(evaluated, list(self.evaluations.values()))
        report = Report(
            node=request.node,
            rounds=self.done,
            missing_models=MissingModel.dump(self.missing),
            stale_models=StaleModel.dump(self.stale),
            failure=failure and f"{self._where()}: {failure}",
            traceback=traceback if failure else self.evaluation_traceback,
            odd_metrics=odd,
            seconds=self.seconds,
            bytes_fetched=self.traffic.bytes_fetched,
            bytes_published=self.traffic.bytes_published,
            bytes_relayed=self.traffic.bytes_relayed,
            probed=self.probed,
            sketched=list(self.sketches),
            sketches=list(self.sketches.values()),
            clipped=self.clipped,
            averaged=self.averaged,
            evaluated=evaluated,
            odd_evaluations=odd_evaluations,
            evaluation_failure=self.evaluation_failure,
            measured=_measured(request, self.mixing, rounds_s=self.rounds_s),
            privacy=self.privacy,
        )
        content = RecordDict({RECORD: ConfigRecord(report.to_values()), "metrics": regular})
        if evaluated:
            content[EVALUATION_RECORD] = evaluation
        if self.collected is not None:
            content[request.arrays_key] = self.collected
        return content

    def _where(self) -> str:
        """Return the point at which the segment failed."""
        if self.current_round:
            return f"round {self.current_round}"
        if self.done:
            return f"after round {self.request.last}"
        return f"before round {self.request.first}"


def _measured(request: Request, mixing: Traffic, **seconds: Any) -> str:
    """Return the measurements for the report, or "" if the request does not ask for them."""
    if not request.measures:
        return ""
    memory = 0
    if not request.local:  # in a simulation, a process works for several nodes
        import resource  # missing on Windows, where simulations may work

        unit = 1 if sys.platform == "darwin" else 1024
        memory = unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return Measured(
        links=dict(mixing.links),
        fetches=mixing.fetches,
        bytes_fetched=mixing.bytes_fetched,
        memory=memory,
        **seconds,
    ).dump()


def _mixed_state(
    session: Session, slot: int, round: int, *, trains: bool = False
) -> tuple[State, dict[str, Model]]:
    """Return the state of a slot after the mixing of ``round``, and the records that travel.

    ``trains`` is True if this node trains the slot in the next round.
    """
    algorithm, gatherer = session.plan.algorithm, session.gatherer
    names = [*gatherer.travelling, *algorithm.mixed, *algorithm.own]
    model, beside = split(gatherer.mixed(slot, round, with_all_others=trains), names)
    state = algorithm.init(Tensors(model))
    parts = [
        {name: Tensors(beside.pop(name, first)) for name, first in part.items()}
        for part in (state.mixed, state.own)
    ]
    return State(state.model, *parts), beside


def _half_step(
    algorithm: Algorithm, trained: Model, beside: Mapping[str, Model], kept: Any
) -> tuple[dict[str, np.ndarray], dict[str, np.ndarray]]:
    """Return the half-step model, and the arrays that only the slot's next holder needs."""
    state = algorithm.after_training(Tensors(trained), kept)
    return join(state.model, {**beside, **state.mixed}), join({}, state.own)


def _mixed_model(session: Session, slot: int, round: int) -> Model:
    """Return the model that is evaluated or collected after the mixing of ``round``."""
    state, _ = _mixed_state(session, slot, round)
    model: Model = session.plan.algorithm.model(state)
    return model


def stacked(rounds: list[int], metrics: list[dict[str, Any]]) -> tuple[MetricRecord, str]:
    """Return the metrics as lists with one value per round, and those that have another form.

    The second value is JSON, metric -> round -> value. It has the metrics that are lists themselves
    or absent in some rounds. It is written by :mod:`json`, since msgspec would turn NaN into null.
    """
    completed = metrics[: len(rounds)]  # a round may fail after its training
    regular: dict[str, Any] = {}
    odd: dict[str, dict[int, Any]] = {}
    for key in dict.fromkeys(key for one in completed for key in one):
        column = {t: one[key] for t, one in zip(rounds, completed, strict=True) if key in one}
        if len(column) < len(rounds) or any(isinstance(v, list) for v in column.values()):
            odd[key] = column
        else:
            regular[key] = _one_type(list(column.values()))
    return MetricRecord(regular), json.dumps(odd) if odd else "{}"


def _one_type(values: list[Any]) -> list[Any]:
    """Return the values as floats unless all are ints: a Flower list has a single type."""
    if all(isinstance(value, int) for value in values):
        return values
    return [float(value) for value in values]


def run_evaluation(
    request: EvaluationRequest,
    adapter: Adapter,
    msg: Message,
    ctxt: Context,
    call_next: ClientAppCallable,
) -> Message:
    """Evaluate or save a model, or both, and return the reply to the ServerApp.

    The reply has a report and the user's metrics, but no arrays.
    """
    config = config_in(request.round, user_config(request, msg))
    missing: list[MissingModel] = []
    metrics, failure, traceback = MetricRecord(), "", ""
    traffic, probed, evaluation_s = Traffic(), "", 0.0
    model: Model | None = None
    folder = ""  # for the final model
    try:
        with open_session(request, msg, ctxt) as session:
            missing, probed = session.gatherer.missing, session.probed
            folder = session.link.info.save_models
            model = session.gatherer.fetch_mean(request.holders, request.round, request.digest)
            if model is None:
                model = _mixed_model(session, request.slot, request.round)
            elif not request.local:  # else all nodes have the same peer
                about = (request.save_as, request.round, request.final_signature)
                session.gatherer.offer_final(model, final_metadata(*about))
            traffic = session.link.traffic
        if request.evaluate:
            msg.content = adapter.wrap(model, {}, config, evaluating=True)
            began = time.monotonic()
            reply = checked_reply(call_next(msg, ctxt), "evaluate")
            evaluation_s = time.monotonic() - began
            if reply.has_error():
                return Message(reply.error, reply_to=msg)
            metrics = MetricRecord(adapter.metrics(reply.content))
    except GossipError as error:
        failure = str(error)
    except Exception as error:
        traceback = log_traceback(error, "evaluate", request)
        failure = explained(error, msg.content, "evaluate_config")
    finally:
        if request.save_as and folder and model is not None:
            _save(Path(folder), model, metrics, request, adapter, ctxt)
    report = Report(
        node=request.node,
        missing_models=MissingModel.dump(missing),
        failure=failure,
        traceback=traceback,
        bytes_fetched=traffic.bytes_fetched,
        bytes_relayed=traffic.bytes_relayed,
        probed=probed,
        measured=_measured(request, Traffic(), evaluation_s=evaluation_s),
    )
    content = RecordDict({RECORD: ConfigRecord(report.to_values())})
    if request.evaluate:
        content["metrics"] = metrics
    return Message(content, reply_to=msg)


def _save(
    folder: Path,
    model: Model,
    metrics: MetricRecord,
    request: EvaluationRequest,
    adapter: Adapter,
    ctxt: Context,
) -> None:
    """Save the final model in ``folder``; a failure is a warning."""
    digest, run = content_digest(model), str(ctxt.run_id)
    info = ModelInfo(request.save_as, run, request.round, digest, dict(metrics))
    whole = adapter.complete(model) if isinstance(adapter, PrivateLayers) else model
    try:
        path = save_model(folder, request.node, whole, info)
        if digest == request.digest:  # else the own peer goes on asking for the common model
            awaited_path(folder, request.training, request.node).unlink(missing_ok=True)
    except Exception as error:  # any error: a full disk, for instance, must not fail the run
        log(WARNING, "gossip: the final model could not be saved: %s", one_line(error))
    else:
        log(INFO, "gossip: saved the final model, digest %s: %s", short(digest), path)
