"""Forecasts the duration and the traffic of a run from what its nodes measure in a rehearsal.

A node fetches the models of a round when it has published its own, waits for those that are not
ready, and then trains. With the time of each training and each transfer, this gives the time of any
number of rounds, over any topology. With overlap, it trains while it fetches and waits.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from .plans import Plan, holders
from .run_forecast import Forecast, Pair, SiteForecast

__all__ = ["Forecast", "SiteForecast"]


def fetches(plan: Plan, round: int, slots: Mapping[int, int]) -> Counter[Pair]:
    """Return how many models go from node to node when the models of ``round`` are mixed.

    ``slots`` maps each node that mixes to the slot for which it does. Each part of the state of a
    slot counts as a model of its own; only the next holder fetches it.
    """
    found: Counter[Pair] = Counter()
    for node, slot in slots.items():
        for source in plan.row(slot, round):
            if source.node != node:
                state = len(plan.algorithm.own) if source.slot == slot else 0
                found[node, source.node] += 1 + state
    return found


def fetches_per_node(plan: Plan, num_rounds: int = 8) -> float:
    """Return how many models an active node fetches in a round, on average."""
    rounds = range(2, 2 + num_rounds)
    total = sum(fetches(plan, t - 1, holders(plan, t)).total() for t in rounds)
    return total / max(1, sum(len(holders(plan, t)) for t in rounds))


@dataclass(frozen=True, slots=True)
class MeasuredSpeed:
    """The speed of the nodes and of the links between them, in seconds.

    Parameters
    ----------
    first_s, round_s : sequence of float
        Node -> seconds for the first round of a message, and for each further one, from the moment
        when all models are there until its own is published. The first one takes longer, since the
        client's process has just started.
    evaluation_s : sequence of float
        Node -> seconds of the evaluate function.
    links : dict of (reader, holder) to float
        Seconds for the transfer of a model, while all nodes exchange theirs.
    sequential : bool (default: False)
        True if the nodes work one after another, as in a simulation.
    postpones : bool (default: True)
        True if a node that will be idle evaluates after it has published its model. It cannot with
        private layers, which the training replaces.
    """

    first_s: Sequence[float]
    round_s: Sequence[float]
    evaluation_s: Sequence[float]
    links: Mapping[Pair, float] = field(default_factory=dict)
    sequential: bool = False
    postpones: bool = True

    def scaled(self, work: float, transfer: float) -> MeasuredSpeed:
        """Return the speed with all times of the nodes, and of the links, multiplied."""
        return replace(
            self,
            first_s=[work * seconds for seconds in self.first_s],
            round_s=[work * seconds for seconds in self.round_s],
            evaluation_s=[work * seconds for seconds in self.evaluation_s],
            links={pair: transfer * seconds for pair, seconds in self.links.items()},
        )

    def shortened(self, seconds: float) -> MeasuredSpeed:
        """Return the speed with rounds that are so much shorter."""
        return replace(
            self,
            first_s=[max(0.0, one - seconds) for one in self.first_s],
            round_s=[max(0.0, one - seconds) for one in self.round_s],
        )

    def lines(self) -> tuple[dict[int, float], dict[int, float]]:
        """Return each node's fastest transfer as a reader and as a holder.

        These show the speed of its own line. A pair that was not measured is as slow as the slower
        of its two lines.
        """
        reading: dict[int, float] = {}
        sending: dict[int, float] = {}
        for (reader, holder), seconds in self.links.items():
            reading[reader] = min(seconds, reading.get(reader, seconds))
            sending[holder] = min(seconds, sending.get(holder, seconds))
        return reading, sending


def finish_times(
    plan: Plan, speed: MeasuredSpeed, first: int, last: int, evaluate_every: int | None = None
) -> dict[int, float]:
    """Return node -> the seconds from the start of the clients until it has finished all rounds.

    With ``evaluate_every``, nodes evaluate the models of its multiples before they train them.
    A node that will be idle at that point evaluates in its last turn.
    """
    last_turns: set[tuple[int, int]] = set()
    if evaluate_every and plan.has_idle_nodes:
        for round in plan.next_evaluations(first, last, evaluate_every):
            last_turns.update(plan.last_turns(round, evaluate_every).items())
    reading, sending = speed.lines()
    overlaps = plan.algorithm.overlaps and not speed.sequential
    free: dict[int, float] = {}  # node -> when it has finished its latest round
    ready: dict[int, float] = {}  # node -> when it has published its model of the previous round
    now = 0.0
    for round in range(first, last + 1):
        finished: dict[int, float] = {}
        evaluates = evaluate_every is not None and round > 1 and (round - 1) % evaluate_every == 0
        for node, slot in holders(plan, round).items():
            asks = began = now if speed.sequential else free.get(node, 0.0)
            for source in plan.row(slot, round - 1) if round > 1 else ():
                if (holder := source.node) != node:
                    slower = max(reading.get(node, 0.0), sending.get(holder, 0.0))
                    transfer_s = speed.links.get((node, holder), slower)
                    began = max(began, asks + transfer_s, ready.get(holder, 0.0) + transfer_s)
            work_s = speed.round_s[node] if node in free else speed.first_s[node]
            trained = max(asks + work_s, began) if overlaps else began + work_s
            finished[node] = trained + evaluates * speed.evaluation_s[node]
            idle_evaluation_s = speed.evaluation_s[node] if (node, round) in last_turns else 0.0
            free[node] = now = finished[node] + idle_evaluation_s
            if not speed.postpones:
                finished[node] = now
        ready = finished
    return free
