"""Overlaps communication with computation in a client's round (the option ``overlap``).

The node trains from a start model that it kept from its previous round, while that round's models
are mixed. The numbers follow :mod:`..server_free.algorithms.overlap`, whether a node overlaps or
not.

The user's functions run in the calling thread, as always. Another thread mixes, including both
phases of an all-reduce. A child process owns the connections, so a ``DataLoader`` may fork its
workers at any time without disturbing a transfer. This costs about 0.8 s of CPU time per lease, and
the child's memory. The client also holds the start model and the mixed model while it trains.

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


def overlap_start(session: Session, slot: int, round: int, progress: Progress) -> Model | None:
    """Return the start model for ``round``, or None if the node must mix before it trains."""
    # Whether a node in backoff pauses depends on the models that arrive.
    if not session.overlaps or progress.backoff.pauses_in(round):
        return None
    return session.exchange.fetcher.overlap_start(slot, round - 1)


def train_while_mixing(
    node: Participant,
    instructions: Instructions,
    slot: int,
    round: int,
    start_model: Model,
    progress: Progress,
) -> tuple[Mixed, float, HalfStep, LocalStep]:
    """Train ``start_model`` in this thread, while another thread mixes the previous round.

    The returned float is the monotonic time at which training would have begun, had the wait for
    the mixing come first.
    """
    session = node.session
    started_at = time.monotonic()
    session.peer_client.begin_training()
    # The mixed model is evaluated with the private layers from before the training.
    previous_code = node.code.with_current_layers()
    start = Start(round, progress.layout, dict(start_model))
    with ThreadPoolExecutor(1, "flwr-gossip-mixing") as pool:
        mixing = pool.submit(session.exchange.mix, slot, round - 1, trains=True)
        try:
            trained, training = node.trainer.train(instructions, start)
            trained = trained or start.untrained()
            del start  # the mixing needs the memory
            trained_at = time.monotonic()
            mixed = mixing.result()
        except BaseException as error:
            if not mixing.done():  # or the pool would wait for it, up to a deadline
                session.abort(error)
            raise
    ready_at = started_at + time.monotonic() - trained_at
    state, _ = session.take_state(mixed)
    observation = observe(session, previous_code, instructions, round - 1, state, progress.layout)
    # The mixed state lacks this start if the node's own model was missing.
    state = replace(state, own={**state.own, START: start_model})
    _, saved_state, earlier_findings = session.algorithm.before_training(state)
    h, findings = half_step(session.algorithm, trained, saved_state, training)
    return mixed, ready_at, h, LocalStep(training, observation, earlier_findings | findings)
