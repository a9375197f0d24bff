"""Tells the peers that a finished run's automatic checkpoint no longer needs anything of them."""

from __future__ import annotations

import time
from logging import INFO

from ....server_free.errors import GossipError, PeerUnreachable
from ....server_free.peers.types import EXPIRING, RELEASED
from ....server_free.support.logs import log
from ....strategies.loop.carrier import Briefing
from ....strategies.loop.training_run import TrainingRun
from ....strategies.values.order import SegmentOrder, Task, UserRecords
from ..server.checkpoint import Checkpoint
from .training import current_training

WAIT_S = 60.0

NOT_RELEASED = "Some sites may keep their part of the checkpoint: %s."


def release_sites(run: TrainingRun, checkpoint: Checkpoint | None) -> None:
    """Send one more order, without work. The result is complete, so nothing here may fail it."""
    training, state = current_training(), run.state
    if not (training and checkpoint and training.is_automatic(checkpoint.folder)):
        return
    is_saved = run.checkpointer.round in (-1, state.last)
    if not (run.runtime.deployed and state.is_over and is_saved):
        return
    deadline = time.monotonic() + WAIT_S

    def give_up(_: object) -> None:
        # Not by the order's timeout, which stands still in an outage.
        if time.monotonic() > deadline:
            raise PeerUnreachable(f"no answer in {WAIT_S:.0f} s")

    # A revoked run is resumed after all if the SuperLink has only forgotten it.
    mark = EXPIRING if training.ending == "revoked" else RELEASED
    layout = state.layout(run.spec)
    briefing = Briefing(run.spec, state.plan, layout, run.codecs.current, mark, state.cuttings)
    order = SegmentOrder.after(state.last, dict.fromkeys(sorted(run.roster.live), Task()), ())
    try:
        run.carrier.carry_out(order, UserRecords(run.spec.train_config), briefing, give_up)
    except GossipError as error:
        log(INFO, NOT_RELEASED, str(error).rstrip("."))
