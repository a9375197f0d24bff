"""Saves the final model at a site, even if that site or the ServerApp is offline at the end.

In the last segment, one node computes the mean. Usually the ServerApp then sends its digest and
asks all nodes to save it. If the ServerApp stays silent, they save that mean unverified. If a site
is offline, a marker file makes its peer fetch the model later. Once the run is over, the peer may
delete its checkpointed models.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import Context, RecordDict
from msgspec import structs

from flwr_gossip.server_free.arrays.models import Model, content_digest, short, with_metadata
from flwr_gossip.server_free.errors import one_line
from flwr_gossip.server_free.flower_internals import message_with
from flwr_gossip.server_free.messages.reports import EvaluationFacts, Report
from flwr_gossip.server_free.messages.requests import EvaluationRequest, Request, SegmentRequest
from flwr_gossip.server_free.peers.client.connect import PeerClient, connect, describe
from flwr_gossip.server_free.peers.late_models import (
    RELEASE,
    AwaitedModel,
    awaited_path,
    final_metadata,
    release_id,
)
from flwr_gossip.server_free.peers.types import CLEARED, DROPPED, EXPIRING, RELEASED
from flwr_gossip.server_free.runs.saved_models import (
    ModelInfo,
    has_whole_model,
    save_model,
    scarcity_text,
    write_model,
)
from flwr_gossip.server_free.support.logs import log

from .assembly import open_session
from .lease.serving import if_server_is_silent
from .outcomes import Metrics, Work
from .session import Session, context_of, local_peer_address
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
    if not (request.save.save_as and peer_client.info.save_models and work.rounds):
        return
    progress = work.rounds[-1].progress
    if work.fault or not progress.completed or any(r.training.awaits_form for r in work.rounds):
        return
    save_request = EvaluationRequest(
        run=structs.replace(request.run, layout=progress.layout),
        node=request.node,
        checkpoint=request.checkpoint,
        routes=structs.replace(request.routes, probe=[]),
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


def release_store(request: EvaluationRequest, ctxt: Context) -> Report:
    """Forward the request's mark to the local peer, or report that the final model is missing.

    ``EXPIRING`` lets the checkpointed models expire, ``RELEASED`` deletes all but the final model,
    and ``CLEARED`` deletes that too. Records of privacy budgets and secure sums always stay. A site
    that saves models keeps its store unless its final model is on disk.

    The request may instead name earlier trainings, which the peer then marks as ``DROPPED``.
    """
    run, node, mark = request.run, request.node, request.checkpoint
    peer = local_peer_address(request, ctxt)
    if request.storage.dropped:
        for training in request.storage.dropped:
            context = replace(context_of(request), training=training, checkpoint=DROPPED)
            connect(peer, replace(context, relays=None)).close()
        return Report()
    has_private = any(spec.shape == (0,) for spec in run.signature)  # they travel as empty arrays
    if folder := describe(peer).save_models:
        if not has_whole_model(Path(folder), node, run.training, request.round, request.digest):
            warning = "gossip: the store keeps training %s, since its final model is not in %s."
            log(WARNING, warning, run.training, folder)
            return Report(evaluations=EvaluationFacts(lacks_mean=True))
        # Without this marker file, the peer stops polling other peers for the final model.
        awaited_path(Path(folder), run.training, node).unlink(missing_ok=True)
    elif has_private or not request.digest:  # nobody else has this site's model
        mark = EXPIRING
    elif mark == CLEARED:  # keep the site's only copy of the final model
        mark = RELEASED

    # The peer acts on the mark as soon as a client connects with it.
    context = replace(context_of(request), checkpoint=mark)
    with connect(peer, context) as peer_client:
        if mark == RELEASED:
            # This empty model carries the ServerApp's signed release. The peers of absent nodes
            # fetch it later, as proof that they may release their stores too.
            metadata = final_metadata(RELEASE, request.round, request.final_signature)
            peer_client.publish(release_id(node), with_metadata({}, **metadata), ())
    # If the run has restarted under a new training id, clean up the abandoned one too.
    if discarded := run.attempt.discarded:
        connect(peer, replace(context, training=discarded, relays=None)).close()
    return Report()
