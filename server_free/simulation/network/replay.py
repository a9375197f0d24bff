"""Advises on ``overlap`` (training while fetching) by simulating a finished run's rounds again.

The clock replays up to 17 rounds with and without overlap, and runs no client. It assumes that
outages and the server cost each round what they did in the run.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from flwr_gossip.server_free.forecast import fetches_per_node
from flwr_gossip.server_free.options.overlap_advice import compare
from flwr_gossip.server_free.plans import Plan

from .networks import Network
from .timeline import Timeline

_MOST_ROUNDS, _MOST_STEPS = 17, 20_000
"""Limits of a replay: rounds, and trainings and transfers. It has two rounds in any case."""


def affordable_rounds(plan: Plan) -> int:
    """Return how many rounds of a plan the clock simulates in about a second."""
    steps = plan.num_slots * (1 + fetches_per_node(replace(plan, live=()), 1))
    return int(_MOST_STEPS / steps)


def replayed_advice(
    plan: Plan,
    other: Plan | None,
    times: Sequence[float],
    network: Network,
    new_timeline: Callable[[Network, Plan], Timeline],
) -> str:
    """Return the advice to take the ``other`` plan, or "" if there is none or it does not pay.

    ``times`` has the seconds until each round of ``plan`` was over, the last with the whole run.
    The replay has no outages and no server: overlap hides neither, and outages would hit the two
    plans at different moments.
    """
    if other is None or len(times) < 3:
        return ""
    # The first and the last round include what a run does only once.
    round_s = (times[-2] - times[0]) / (len(times) - 2)
    network = replace(network, availability=None, message_s=0.0, server_bytes_per_s=None)
    count = min(len(times), _MOST_ROUNDS, max(2, affordable_rounds(plan)))

    def pace_s(candidate: Plan) -> float:
        timeline = new_timeline(network, replace(candidate, live=()))
        ends = [timeline.play(round).seconds for round in range(1, count + 1)]
        return (ends[-1] - ends[0]) / (count - 1)

    same_s = pace_s(plan)
    # The run may have been faster than its replay, if the slowest nodes were offline.
    change_s = (pace_s(other) - same_s) * (round_s / same_s if round_s < same_s else 1.0)

    def switched_s(rounds: int) -> float:
        return times[-1] + (rounds - len(times)) * round_s + (rounds - 1) * change_s

    advice = compare(plan, times[-1], switched_s)
    return advice.text if advice else ""
