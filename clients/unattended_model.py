"""The final model of a site that has trained the last round while the ServerApp is away.

In the last segment one node computes the mean anyway. Usually the ServerApp then names its digest,
and tells all nodes to save it. If it stays silent, they take that mean without the digest.
"""

from __future__ import annotations

from functools import partial
from logging import INFO, WARNING
from pathlib import Path

from flwr.app import RecordDict
from msgspec.structs import replace

from ..server_free.errors import one_line
from ..server_free.flower_internals import message_with
from ..server_free.messages import EvaluationRequest, SegmentRequest
from ..server_free.support.logs import log
from .evaluation import save_final_model
from .lease import if_server_is_silent
from .outcomes import Work
from .session import Session, open_session
from .user.user_code import UserCode


def provide_for_final_model(
    request: SegmentRequest, session: Session, work: Work, code: UserCode
) -> None:
    """After the last segment of a run, have the final model saved if no further order comes."""
    link = session.link
    is_cut_short = 0 < link.context.last < request.last
    if not (request.save_as and link.info.save_models and work.rounds) or is_cut_short:
        return
    progress = work.rounds[-1].progress
    if work.fault or not progress.completed or progress.awaits_shapes:
        return
    own = EvaluationRequest(
        run=replace(request.run, layout=progress.layout, voters=()),
        node=request.node,
        checkpoint=request.checkpoint,
        cut=request.cut,
        unread_by=request.unread_by,
        relayed=request.relayed,
        relays=request.relays,
        round=request.last,
        slot=-1,
        holders=[request.mean_holder],
        evaluate=False,
        save_as=request.save_as,
    )
    if_server_is_silent(code.metadata, partial(_save_mean, own, code))


def _save_mean(request: EvaluationRequest, code: UserCode) -> None:
    """Fetch the mean and save it. Any other model must not pass for the final one."""
    log(INFO, "gossip: the last round is trained, but the ServerApp is silent.")
    layout = request.run.layout
    try:
        with open_session(request, message_with(RecordDict(), code.metadata), code.ctxt) as session:
            mean = session.exchange.fetch_mean(request.holders, request.round, "", layout)
            folder = Path(session.link.info.save_models)
    except Exception as error:  # any error: the lease must go on, since the ServerApp may return
        log(WARNING, "gossip: no final model without the ServerApp: %s", one_line(error))
        return
    if mean is not None:  # else the log has the reason
        # Without a digest, the own peer goes on asking for the model that the ServerApp signs.
        save_final_model(folder, mean, {}, request, code)
