"""Saves the final model at a site, also if that site or the ServerApp is away at the end.

In the last segment one node computes the mean anyway. Usually the ServerApp then names its digest,
and tells all nodes to save it. If it stays silent, they take that mean without the digest.
"""

from __future__ import annotations

from functools import partial
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import RecordDict
from msgspec.structs import replace

from flwr_gossip.server_free.arrays.models import Model, content_digest, short
from flwr_gossip.server_free.errors import one_line
from flwr_gossip.server_free.flower_internals import message_with
from flwr_gossip.server_free.messages.requests import EvaluationRequest, Request, SegmentRequest
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.late_models import AwaitedModel, awaited_path
from flwr_gossip.server_free.runs.saved_models import ModelInfo, save_model, scarcity_text
from flwr_gossip.server_free.support.logs import log

from .assembly import open_session
from .lease import if_server_is_silent
from .outcomes import Metrics, Work
from .session import Session
from .user.user_code import UserCode


def save_final_model(
    folder: Path, model: Model, metrics: Metrics, request: EvaluationRequest, code: UserCode
) -> str:
    """Save the final model in ``folder``; return a warning for the ServerApp's log, or ""."""
    layout = request.run.layout
    digest, run = content_digest(layout.arranged(model)), str(code.ctxt.run_id)
    info = ModelInfo(
        request.save_as,
        run,
        request.round,
        digest,
        metrics,
        training=request.run.training,
        is_whole=True,
    )
    try:
        path = save_model(folder, request.node, layout.arranged(code.full_model(model)), info)
        if digest == request.digest:  # else the own peer goes on asking for the common model
            awaited_path(folder, request.run.training, request.node).unlink(missing_ok=True)
        _forget_discarded(folder, request)  # this node may have been absent since its first segment
        scarcity = scarcity_text(path)
    except Exception as error:  # any error: a full disk, for instance, must not fail the run
        log(WARNING, "gossip: the final model could not be saved: %s", one_line(error))
        reason = getattr(error, "strerror", None) or one_line(error)  # without the site's paths
        return f"the final model could not be saved there: {reason}"
    if request.run.local:  # all nodes share one terminal, and the ServerApp names the folder
        return scarcity
    log(INFO, "gossip: saved the final model, digest %s: %s", short(digest), path)
    if scarcity:
        log(WARNING, "gossip: %s: %s", scarcity, folder)
    return scarcity


def await_final_model(link: PeerClient, request: SegmentRequest, run_id: int) -> None:
    """Let the own peer get the final model in case this node is away when the run ends."""
    folder = Path(link.info.save_models)
    try:
        AwaitedModel(link.context, str(run_id), request.save.final_key).write(folder)
        _forget_discarded(folder, request)
    except OSError as error:
        text = "gossip: if this node is offline when the run ends, it gets no final model: %s"
        log(WARNING, text, one_line(error))


def _forget_discarded(folder: Path, request: Request) -> None:
    """Let the own peer stop asking for the model of a training that this one has replaced."""
    if discarded := request.run.attempt.discarded:
        awaited_path(folder, discarded, request.node).unlink(missing_ok=True)


def provide_for_final_model(
    request: SegmentRequest, session: Session, work: Work, code: UserCode
) -> None:
    """After the last segment of a run, have the final model saved if no further order comes."""
    link = session.peer_client
    is_cut_short = 0 < link.context.last < request.last
    if not (request.save.save_as and link.info.save_models and work.rounds) or is_cut_short:
        return
    progress = work.rounds[-1].progress
    if work.fault or not progress.completed or progress.awaits_shapes:
        return
    own = EvaluationRequest(
        run=replace(
            request.run, layout=progress.layout, nodes=replace(request.run.nodes, voters=())
        ),
        node=request.node,
        checkpoint=request.checkpoint,
        routes=replace(request.routes, probe=[]),
        round=request.last,
        slot=-1,
        holders=[request.save.mean_holder],
        evaluate=False,
        save_as=request.save.save_as,
    )
    if_server_is_silent(code.metadata, partial(_save_mean, own, code))


def _save_mean(request: EvaluationRequest, code: UserCode) -> None:
    """Fetch the mean and save it. Any other model must not pass for the final one."""
    log(INFO, "gossip: the last round is trained, but the ServerApp is silent.")
    layout = request.run.layout
    try:
        with open_session(request, message_with(RecordDict(), code.metadata), code) as session:
            mean = session.exchange.mean.fetch(request.holders, request.round, "", layout)
            folder = Path(session.peer_client.info.save_models)
    except Exception as error:  # any error: the lease must go on, since the ServerApp may return
        log(WARNING, "gossip: no final model without the ServerApp: %s", one_line(error))
        return
    if mean is not None:  # else the log has the reason
        # Without a digest, the own peer goes on asking for the model that the ServerApp signs.
        save_final_model(folder, mean, {}, request, code)
