"""Saves the final model at a site, even if that site or the ServerApp is offline at the end.

In the last segment, one node computes the mean. Usually the ServerApp then sends its digest and
asks all nodes to save it. If the ServerApp stays silent, they save that mean unverified. If a site
is offline, a marker file makes its peer fetch the model later.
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
from flwr_gossip.server_free.messages.reports import Report
from flwr_gossip.server_free.messages.requests import EvaluationRequest, Request, SegmentRequest
from flwr_gossip.server_free.peers.client.connect import PeerClient
from flwr_gossip.server_free.peers.late_models import AwaitedModel, awaited_path
from flwr_gossip.server_free.runs.saved_models import (
    ModelInfo,
    save_model,
    scarcity_text,
    write_model,
)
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
        if digest == request.digest:  # else the local peer keeps polling for the final model
            awaited_path(folder, request.run.training, request.node).unlink(missing_ok=True)
        _forget_discarded(folder, request)  # this node may have been absent since its first segment
        disk_warning = scarcity_text(path)
    except Exception as error:  # any error: a full disk, for instance, must not fail the run
        log(WARNING, "gossip: the final model could not be saved: %s", one_line(error))
        reason = getattr(error, "strerror", None) or one_line(error)  # without the site's paths
        return f"the final model could not be saved there: {reason}"
    if request.run.local:  # all nodes share one terminal, and the ServerApp names the folder
        return disk_warning
    log(INFO, "gossip: saved the final model, digest %s: %s", short(digest), path)
    if disk_warning:
        log(WARNING, "gossip: %s: %s", disk_warning, folder)
    return disk_warning


def save_private_layers(request: EvaluationRequest, code: UserCode) -> Report:
    """Save only the private layers of a simulated node, under their names in the final model."""
    if not (code.is_simulated and code.private):
        return Report(failure="it has no private layers to save")
    aliases = {name: alias for alias, name in request.run.layout.names}
    arrays = {aliases.get(name, name): array for name, array in code.private.load().items()}
    folder = Path(request.storage.save_in)
    try:
        folder.mkdir(exist_ok=True)
        write_model(folder / f"node-{request.node}.safetensors", arrays, {})
    except Exception as error:  # any error: a full disk, for instance, must not fail the run
        log(WARNING, "gossip: the private layers could not be saved: %s", one_line(error))
        return Report(failure=one_line(error))
    return Report()


def await_final_model(peer_client: PeerClient, request: SegmentRequest, run_id: int) -> None:
    """Write the marker that makes the local peer fetch the final model if this node misses it."""
    folder = Path(peer_client.info.save_models)
    try:
        AwaitedModel(peer_client.context, str(run_id), request.save.final_key).write(folder)
        _forget_discarded(folder, request)
    except OSError as error:
        warning = "gossip: if this node is offline when the run ends, it gets no final model: %s"
        log(WARNING, warning, one_line(error))


def _forget_discarded(folder: Path, request: Request) -> None:
    """Stop the local peer from polling for the final model of a discarded training."""
    if discarded := request.run.attempt.discarded:
        awaited_path(folder, discarded, request.node).unlink(missing_ok=True)


def provide_for_final_model(
    request: SegmentRequest, session: Session, work: Work, code: UserCode
) -> None:
    """After a run's last segment, arrange to save the final model if the ServerApp goes silent."""
    peer_client = session.peer_client
    is_cut_short = 0 < peer_client.context.last < request.last
    if not (request.save.save_as and peer_client.info.save_models and work.rounds) or is_cut_short:
        return
    progress = work.rounds[-1].progress
    if work.fault or not progress.completed or progress.awaits_shapes:
        return
    save_request = EvaluationRequest(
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
    if_server_is_silent(code.metadata, partial(_save_mean, save_request, code))


def _save_mean(request: EvaluationRequest, code: UserCode) -> None:
    """Fetch and save the mean. There is no fallback: no other model may be saved as final."""
    log(INFO, "gossip: the last round is trained, but the ServerApp is silent.")
    layout = request.run.layout
    try:
        with open_session(request, message_with(RecordDict(), code.metadata), code) as session:
            mean = session.exchange.mean.fetch(request.holders, request.round, "", layout)
            folder = Path(session.peer_client.info.save_models)
    except Exception as error:  # any error: the lease must go on, since the ServerApp may return
        log(WARNING, "gossip: no final model without the ServerApp: %s", one_line(error))
        return
    if mean is not None:  # else the reason has been logged
        # Without a digest, the local peer keeps polling for the model that the ServerApp signs.
        save_final_model(folder, mean, {}, request, code)
