"""An evaluation outside a segment, and saving the final model."""

from __future__ import annotations

import time
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import (
    Context,
    Message,
    MetricRecord,
)

from ..server_free.arrays.models import Model, content_digest, short
from ..server_free.errors import GossipError, one_line
from ..server_free.flower_internals import ClientAppCallable
from ..server_free.messages import (
    EvaluationRequest,
    Report,
    findings_to_table,
)
from ..server_free.peers.late_models import awaited_path, final_metadata
from ..server_free.peers.types import Traffic
from ..server_free.runs.saved_models import ModelInfo, save_model
from ..server_free.support.logs import log
from .adapters import Adapter, PrivateLayers, checked_reply, in_round, records_in
from .records import users_records
from .session import config_in, open_session, reply_content, user_config
from .user_errors import explained, log_traceback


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
    config = config_in(request.round, user_config(request, msg), adapter.as_sent)
    layout = request.run.layout
    report = Report()
    metrics = MetricRecord()
    evaluation_s = 0.0
    model: Model | None = None
    folder = ""  # for the final model
    try:
        with open_session(request, msg, ctxt, report) as session:
            folder = session.link.info.save_models
            model = session.exchange.fetch_mean(
                request.holders, request.round, request.digest, layout
            )
            if model is None:
                report.lacks_mean = bool(request.holders)
                model, _, findings = session.mixed_model(request.slot, request.round)
                report.findings = findings_to_table(findings)
            elif request.final_signature and not request.run.local:  # local: one peer for all
                about = (request.save_as, request.round, request.final_signature)
                session.exchange.offer_final(layout.arranged(model), final_metadata(*about))
        if request.evaluate:
            added = users_records(msg.content, request.run.config_key)
            msg.content = adapter.wrap(model, layout, {}, config, evaluating=True)
            msg.content.update(added)
            began = time.monotonic()
            with in_round(adapter, msg, request.round):
                reply = checked_reply(call_next(msg, ctxt), "evaluate")
            evaluation_s = time.monotonic() - began
            if reply.has_error():
                return Message(reply.error, reply_to=msg)
            metrics = MetricRecord(adapter.metrics(reply.content))
            if request.run.wants_evaluate_records and (
                records := records_in(adapter, reply, without=[request.run.arrays_key])
            ):
                report.evaluate_records[request.round] = records
    except GossipError as error:
        report.failure = str(error)
    except Exception as error:
        report.traceback = log_traceback(error, "evaluate", request)
        report.failure = explained(error, msg.content, "evaluate_config")
    finally:
        if request.save_as and folder and model is not None:
            _save(Path(folder), model, metrics, request, adapter, ctxt)
    content = reply_content(report, request.run, Traffic(), evaluation_s=evaluation_s)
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
    layout = request.run.layout
    digest, run = content_digest(layout.arranged(model)), str(ctxt.run_id)
    info = ModelInfo(request.save_as, run, request.round, digest, dict(metrics))
    whole = adapter.complete(model) if isinstance(adapter, PrivateLayers) else model
    try:
        path = save_model(folder, request.node, layout.arranged(whole), info)
        if digest == request.digest:  # else the own peer goes on asking for the common model
            awaited_path(folder, request.run.training, request.node).unlink(missing_ok=True)
    except Exception as error:  # any error: a full disk, for instance, must not fail the run
        log(WARNING, "gossip: the final model could not be saved: %s", one_line(error))
    else:
        log(INFO, "gossip: saved the final model, digest %s: %s", short(digest), path)
