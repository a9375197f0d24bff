"""The results of a comparison so far, and the rules that rank its entrants."""

from __future__ import annotations

from dataclasses import dataclass, field

from flwr_gossip.tools.report.judge import Competitor, Finish, faster, finalists

from .predictor import Predictor
from .trials import FinishedTrial
from .values import CONVERTED, OWN, PLAIN, Candidate, Goal, Mixing, Setup
from .wording import name_of

NUM_DRAWS = 3
"""The draws on which the winner is chosen."""

_PROTECTING = ("secure", "robust", "max_epsilon")


@dataclass
class Leaderboard:
    """The results so far, as entrant -> its trials in the order of the draws.

    A failure after the first draw counts as a slow run, but rules out a switch if it is the
    baseline's. ``fresh`` has the trials of the challenger and then of the baseline on further
    draws, if the challenger was clearly ahead. These trials play no part in choosing it.
    """

    goal: Goal
    forecast: Predictor
    horizon_s: float
    results: dict[Candidate, list[FinishedTrial]] = field(default_factory=dict)
    fresh: dict[Candidate, list[FinishedTrial]] = field(default_factory=dict)
    skipped: list[Candidate] = field(default_factory=list)
    is_complete: bool = False

    @property
    def setup(self) -> Setup:
        """The setup of the project's own runs, which may have a lower minimum of nodes."""
        return self.results[OWN][0].trial.setup

    @property
    def runs(self) -> list[FinishedTrial]:
        """The trials of all entrants."""
        return [run for runs in (*self.results.values(), *self.fresh.values()) for run in runs]

    @property
    def baseline(self) -> Candidate:
        """The line that is in the project now."""
        return CONVERTED if self.forecast.strategy.written else OWN

    def best_s(self) -> float:
        """Return the best time in the first draw among the entrants that could be advised."""
        return min(
            (self.score(entrant, 1) for entrant in self.advisable(1)), default=self.horizon_s
        )

    def objection(self, entrant: Candidate) -> str:
        """Return a clause on why an entrant is never advised, or "" if it may be."""
        strategy = self.forecast.strategy
        if entrant.deadline_s:
            return "its deadline fits the simulated devices, and may let no real one reply"
        protections = [name for name in _PROTECTING if strategy.kept.get(name)]
        if entrant.has_server and strategy.written and protections:
            return f"it would drop your option {protections[0]}"
        return "" if self.counts(entrant) else "its gain may come from momentum alone"

    def advisable(self, num_draws: int) -> list[Candidate]:
        """Return the entrants with so many draws that could be advised, the fastest first."""
        return [entrant for entrant in self.ranked(num_draws) if not self.objection(entrant)]

    def beats_baseline(self, entrant: Candidate) -> bool:
        """Return whether an entrant is clearly faster than the baseline in their shared draws."""
        if self.failure(self.baseline):  # a run that has crashed would pass for a slow one
            return False
        times = self.competitor(entrant).times
        baseline = self.competitor(self.baseline, len(times)).draws.values()
        return faster(times, [finish.not_before for finish in baseline])

    def name(self, entrant: Candidate) -> str:
        """Return the name of an entrant."""
        return name_of(entrant, self.forecast.strategy, self.forecast.num_nodes)

    def competitor(self, entrant: Candidate, num_draws: int = NUM_DRAWS) -> Competitor[Finish]:
        """Return an entrant in its first draws, as the judge sees it."""
        runs = self.results[entrant][:num_draws]
        draws: dict[object, Finish] = {run.trial.seed: run.finish(self.goal) for run in runs}
        return Competitor(self.name(entrant), entrant.has_server, draws)

    def mixing(self, entrant: Candidate) -> Mixing:
        """Return the momentum and the evaluations of any entrant."""
        mixing = self.forecast.strategy.converted if entrant.is_converted else entrant.mixing
        return mixing or PLAIN

    def counts(self, entrant: Candidate) -> bool:
        """Return False for an entrant with momentum that the server cannot get."""
        return self.forecast.strategy.can_add_momentum or not self.mixing(entrant).momentum

    def ranked(self, num_draws: int) -> list[Candidate]:
        """Return the entrants that count and have so many draws, the fastest in these first."""
        able = [entrant for entrant, runs in self.results.items() if len(runs) >= num_draws]
        able = [
            entrant for entrant in able if self.counts(entrant) and not self.cannot_run(entrant)
        ]
        return sorted(able, key=lambda entrant: self.competitor(entrant, num_draws).rank)

    def score(self, entrant: Candidate, num_draws: int = NUM_DRAWS) -> float:
        """Return the median time of the first draws."""
        return self.competitor(entrant, num_draws).seconds

    def leaders(self, num_draws: int = NUM_DRAWS) -> list[Candidate]:
        """Return the fastest entrant of each side that has one, the faster of them first."""
        entrants = {
            self.competitor(entrant, num_draws): entrant for entrant in self.ranked(num_draws)
        }
        return [entrants[finalist] for finalist in finalists(entrants)]

    def rounds(self, entrant: Candidate) -> list[int]:
        """Return the rounds to the target in those runs of an entrant that reach it."""
        runs = [*self.results[entrant], *self.fresh.get(entrant, ())]
        return [point.round for run in runs if (point := run.result.arrival(self.goal))]

    def cannot_run(self, entrant: Candidate) -> bool:
        """Return True if an entrant fails in its first draw."""
        return self.failure(entrant) is self.results[entrant][0]

    def failure(self, entrant: Candidate) -> FinishedTrial | None:
        """Return the first trial of an entrant that has ended with an error."""
        runs = [*self.results[entrant], *self.fresh.get(entrant, ())]
        failed = (run for run in runs if run.result.error)
        return next((run for run in failed if run.result.cause != "too slow"), None)
