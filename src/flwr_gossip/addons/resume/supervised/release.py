"""Cleans up after ``flwr-gossip run``: notifies the sites that nobody will resume a finished run.

The sites can then delete its models. After a first order (``RELEASED``) they still offer the final
model. If no site lacks it, a second order (``CLEARED``) deletes that copy too. Each site checks by
itself that it has saved its own model.

The stores are kept if the ServerApp dies while it tells the sites to clean up. They are also kept
if it dies just before that, and a site is offline.

A site that saves no models keeps a copy of the final model for a week, or everything if it has
private layers or a model of its own. One that was offline at the end keeps everything until it has
fetched the model. Everything also stays for a week after the second run of ``compare="alone"``.

The sites keep a stopped run, which can be continued, until it is dropped; see :mod:`.dropping`.
"""

from __future__ import annotations

import time
from logging import INFO

from flwr_gossip.addons.resume.server.checkpoint import Checkpoint
from flwr_gossip.server_free.errors import GossipError, PeerUnreachable
from flwr_gossip.server_free.peers.late_models import RELEASE
from flwr_gossip.server_free.peers.types import CLEARED, RELEASED
from flwr_gossip.server_free.support.logs import log, node_list
from flwr_gossip.strategies.loop.carrier import Briefing
from flwr_gossip.strategies.loop.training_run import TrainingRun
from flwr_gossip.strategies.planning.mean_model import is_shared
from flwr_gossip.strategies.values.order import EvaluationOrder, EvaluationTask, UserRecords

from .dropping import dropped_names, note_sent
from .training import current_training

WAIT_S = 60.0

NOT_RELEASED = "Some sites may keep their part of the checkpoint: %s."


def release_sites(run: TrainingRun, checkpoint: Checkpoint | None) -> None:
    """Let the sites delete the run's models. The result is complete, so this must not fail it."""
    training, state = current_training(), run.state
    if not training:
        return
    training.replace_earlier()
    if not (run.runtime.deployed and run.spec.has_common_model and state.is_over):
        return
    is_users = checkpoint is not None and not training.is_automatic(checkpoint.folder)
    may_go_on = training.ending != "completed" and run.checkpointer.round >= 0
    is_saved = run.checkpointer.round in (-1, state.last)
    try:
        if names := dropped_names():
            _send(run, run.checkpointer.round, tuple(names))
            note_sent(names)
        if is_users or may_go_on or not is_saved:
            return
        if checkpoint and not training.note_release(checkpoint.folder):
            log(INFO, NOT_RELEASED, "the end of the run could not be recorded")
        elif unconfirmed := _send(run, RELEASED):
            log(INFO, NOT_RELEASED, f"{node_list(unconfirmed)} may lack the final model")
        else:
            _send(run, CLEARED)
    except GossipError as error:
        log(INFO, NOT_RELEASED, str(error).rstrip("."))


def _send(run: TrainingRun, mark: int, dropped: tuple[str, ...] = ()) -> list[int]:
    """Send a cleanup ``mark`` to the live nodes; return the members that did not confirm it.

    With ``dropped``, the order concerns only these other trainings.
    """
    spec, state, roster = run.spec, run.state, run.roster
    deadline = time.monotonic() + WAIT_S

    def give_up(_: object) -> None:
        # Not by the order's timeout, which stands still in an outage.
        if time.monotonic() > deadline:
            raise PeerUnreachable(f"no answer in {WAIT_S:.0f} s")

    is_common = spec.orders_models or (is_shared(spec, state.plan) and not state.plan.robust)
    order = EvaluationOrder(
        round=state.last,
        tasks=dict.fromkeys(sorted(roster.live), EvaluationTask(slot=0, evaluate=False)),
        digest=state.result.digest if is_common else "",
        is_signed=not dropped,
        save_as=RELEASE,
        dropped=dropped,
    )
    layout, codec = state.layout(spec), run.codecs.current
    briefing = Briefing(spec, state.plan, layout, codec, mark, state.cuttings, needs_initial=False)
    answers = run.carrier.carry_out(order, UserRecords(spec.train_config), briefing, give_up)
    confirmed = {
        node
        for node, reply in answers.reports.items()
        if not (reply.report.failure or reply.report.evaluations.lacks_mean)
    }
    return sorted(set(range(len(roster.members))) - roster.removed - confirmed)
