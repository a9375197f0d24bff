"""The simulated time at which an evaluated model existed in one place.

The HTML report's *race*, which ranks runs by their time to a target metric, uses this time:

- A server holds the model of each round.
- The mean that ``evaluate_fn`` gets is held once it has reached the ServerApp.
- Nodes that average exactly hold the model that they evaluate, from the end of the round on.
- On a sparse graph, the nodes have different models, and nobody has their mean. The time for which
  the run collected its final model is added, as if it had ended with that round.

That time is unknown if a run has not finished, in vectorized runs that ``save`` has written, and in
runs without ``server_bytes_per_s`` that show none, as those of earlier releases. The race says so.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from flwr_gossip.server_free.plans import Plan
from flwr_gossip.server_free.runs.reader import Run


@dataclass(frozen=True, slots=True)
class Delivery:
    """A run's simulated times: each round's end, and when the server has that round's mean."""

    ends: dict[int, float]
    served: dict[int, float]
    last: int
    collection_s: float
    is_common: bool

    @staticmethod
    def of(run: Run, plan: Plan | None) -> Delivery:
        """Return the times in the rows of a run."""
        rows = [(row.last, row.simulated_seconds) for row in run.segments]
        rows += [(row.round, row.simulated_seconds) for row in run.rounds]
        ends = {round: seconds for round, seconds in rows if seconds is not None}
        served = {}
        if _pays_for_mean(run, ends):
            timed = ((row.round, row.simulated_seconds) for row in run.server_evaluations)
            served = {round: seconds for round, seconds in timed if seconds is not None}
        last = run.end.round if run.end else -1
        return Delivery(ends, served, last, _collection_s(run, ends), _is_common(run, plan))

    def held(self, round: int, seconds: float) -> tuple[float, float]:
        """Return when somebody held the model that was evaluated at this round and time.

        The second number is the part that was added for collecting it. It is NaN if such a part is
        missing, since the run has not recorded it.
        """
        if round in self.served:
            seconds = self.served[round]
            # In older folders, the last row has the time of the round, without the mean's way.
            if round == self.last and seconds == self.ends.get(round) and self.collection_s > 0:
                return seconds + self.collection_s, 0.0
            return seconds, 0.0
        if self.is_common or not round:
            return seconds, 0.0
        added_s = 0.0 if math.isnan(self.collection_s) else self.collection_s
        return seconds + added_s, self.collection_s


def _is_common(run: Run, plan: Plan | None) -> bool:
    """Return whether each round ends with one model."""
    if plan is None:
        return not run.config.plan_json
    options = run.config.strategy.get("settings")
    if isinstance(options, dict) and (options.get("robust") or options.get("max_staleness")):
        return False
    if plan.mixer or plan._has_decided_rows:
        return False
    return plan.topology.spec == "complete" or plan.num_slots == 1


def _after_last_round(run: Run, ends: dict[int, float]) -> float:
    end = run.end
    if not end or end.status != "finished" or end.simulated_seconds is None:
        return math.nan
    return end.simulated_seconds - ends.get(end.round, math.nan)


def _pays_for_mean(run: Run, ends: dict[int, float]) -> bool:
    """Return whether the clock charged the way to the server; an unlimited link is not recorded."""
    return "server_bytes_per_s" in (run.config.network or {}) or _after_last_round(run, ends) > 0


def _collection_s(run: Run, ends: dict[int, float]) -> float:
    """Return the time for which the run collected its final model, or would have; else NaN."""
    if not run.config.plan_json:
        return 0.0
    if run.end and run.end.collection_s is not None:
        return run.end.collection_s
    return _after_last_round(run, ends) if _pays_for_mean(run, ends) else math.nan
