"""Lets a site's peer delete its checkpointed models once a run is over.

The request carries a mark: ``EXPIRING`` lets the stored models expire, ``RELEASED`` deletes all but
the final model, and ``CLEARED`` deletes that too. Records of privacy budgets and secure sums always
stay. A site that saves models keeps its store unless its final model is on disk.

The request may instead name earlier trainings, which the peer then marks as ``DROPPED``.
"""

from __future__ import annotations

from dataclasses import replace
from logging import WARNING
from pathlib import Path

from flwr.app import Context

from flwr_gossip.server_free.arrays.models import with_metadata
from flwr_gossip.server_free.messages.reports import EvaluationFacts, Report
from flwr_gossip.server_free.messages.requests import EvaluationRequest
from flwr_gossip.server_free.peers.client.connect import connect, describe
from flwr_gossip.server_free.peers.late_models import (
    RELEASE,
    awaited_path,
    final_metadata,
    release_id,
)
from flwr_gossip.server_free.peers.types import CLEARED, DROPPED, EXPIRING, RELEASED
from flwr_gossip.server_free.runs.saved_models import has_whole_model
from flwr_gossip.server_free.support.logs import log

from .session import context_of, local_peer_address


def release_store(request: EvaluationRequest, ctxt: Context) -> Report:
    """Forward the request's mark to the local peer, or report that the final model is missing."""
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
