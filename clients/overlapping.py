"""Mixes and trains at the same time, as the option ``overlap`` says.

The numbers are those of :mod:`..server_free.algorithms.overlap`, whether a node overlaps or not.

The user's functions run in the calling thread, as always. Another thread mixes the models, with
both steps of an average in parts. The connections belong to a child process of the client, so a
``DataLoader`` may fork its workers at any time without disturbing a transfer. This costs about
0.8 s of processor time for each lease, and the child's memory. The client also keeps its start and
the mixed model during the training.

Within a segment, the mixed model is evaluated after the training during which it has arrived. The
evaluation still gets the private layers from before that training, but whatever the user's code
keeps in ``context.state`` is one round ahead.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from flwr_gossip.server_free.algorithms.overlap import START
from flwr_gossip.server_free.arrays.models import Model

from .exchange import HalfStep, Mixed
from .instructions import Instructions
from .local_training import Start, half_step
from .outcomes import Progress
from .session import Session
from .steps import LocalStep, Participant, observe


def overlap_start(session: Session, slot: int, round: int, before: Progress) -> Model | None:
    """Return the model to train while those for ``round`` arrive; None if it must wait for them."""
    # Whether a node pauses depends on the models that arrive.
    if not session.overlaps or before.backoff.pauses_in(round):
        return None
    return session.exchange.fetcher.overlap_start(slot, round - 1)


def train_while_mixing(
    node: Participant, told: Instructions, slot: int, round: int, own: Model, before: Progress
) -> tuple[Mixed, float, HalfStep, LocalStep]:
    """Train the ``own`` start in this thread, while another one mixes the previous round.

    Also returns the monotonic time at which the training would have begun after the same wait.
    """
    session = node.session
    began = time.monotonic()
    session.begin(round, round)
    # The mixed model belongs to the private layers from before the training.
    earlier = node.code.with_current_layers()
    start = Start(round, before.layout, dict(own))
    with ThreadPoolExecutor(1, "flwr-gossip-mixing") as pool:
        mixing = pool.submit(session.exchange.mix, slot, round - 1, trains=True)
        try:
            trained, training = node.trainer.train(told, start)
            trained = trained or start.untrained()
            del start  # the mixing needs the memory
            trained_at = time.monotonic()
            mixed = mixing.result()
        except BaseException as error:
            if not mixing.done():  # or the pool would wait for it, up to a deadline
                session.abort(error)
            raise
    ready_at = began + time.monotonic() - trained_at
    state, _ = session.take_state(mixed)
    observation = observe(session, earlier, told, round - 1, state, before.layout)
    # The mixed state lacks this start if the node's own model was missing.
    state = replace(state, own={**state.own, START: own})
    _, kept, earlier_findings = session.algorithm.before_training(state)
    h, findings = half_step(session.algorithm, trained, kept, training)
    return mixed, ready_at, h, LocalStep(training, observation, earlier_findings | findings)
